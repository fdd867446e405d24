//! XFRM states: the SAs in the kernel.

use std::{fmt, net::IpAddr};

use overlay_ebpf::abi::Spi;

use super::{Change, Drift};
use crate::desired::Keying;

/// The addresses and SPI by which the kernel looks up an XFRM state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StateKey {
    pub source: IpAddr,
    pub destination: IpAddr,
    pub spi: Spi,
}

/// An ESP SA: `rfc4106(gcm(aes))`, 128-bit ICV, ESN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct XfrmState {
    pub mode: StateMode,
    pub reqid: u32,
    pub replay_window: u32,
    /// The number of bytes after which the kernel expires the SA, or `None` for no limit.
    pub hard_byte_limit: Option<u64>,
    /// The number of seconds after which the kernel expires the SA, or `None` for no limit.
    pub hard_age_limit: Option<u64>,
    /// The UDP encapsulation of an outbound SA. An inbound SA never has one, because `underlay_rx`
    /// removes the UDP header before decryption.
    pub encap: Option<Encap>,
    /// The SA's key, if it is known. Keys are neither observed nor compared, because the kernel
    /// does not reveal them and an SA's key never changes.
    pub keying: Keying,
}

impl XfrmState {
    /// Whether all fields except the key are equal.
    pub fn eq_ignoring_key(&self, other: &Self) -> bool {
        let Self {
            mode,
            reqid,
            replay_window,
            hard_byte_limit,
            hard_age_limit,
            encap,
            keying: _,
        } = self;
        *mode == other.mode
            && *reqid == other.reqid
            && *replay_window == other.replay_window
            && *hard_byte_limit == other.hard_byte_limit
            && *hard_age_limit == other.hard_age_limit
            && *encap == other.encap
    }
}

/// Ports of ESP in UDP (RFC 3948).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encap {
    pub source_port: u16,
    pub destination_port: u16,
}

impl Encap {
    /// Returns the UDP ports for an SA. The source port is 49152 (RFC 6335 section 6) plus the low
    /// twelve bits of the SPI. Each key slot and SA lane thus has its own source port, which lets
    /// routers and NICs distribute the SAs across paths and queues.
    pub const fn new(spi: Spi, destination_port: u16) -> Self {
        Self {
            source_port: 0xc000 | (spi.get() & 0xfff) as u16,
            destination_port,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateMode {
    /// The mode of outbound SAs.
    Transport,
    /// The mode of inbound SAs. Decrypted packets appear on the xfrm interface with this `if_id`.
    /// The selector is `source/32 → destination/32` (or /128), which BEET writes into the packet.
    Beet { if_id: u32 },
    /// A state that has the agent's reqid but an unexpected mode, cipher, selector or mark, or that
    /// lacks ESN. This variant occurs only in observed state.
    Other,
}

impl fmt::Display for StateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} → {}", self.spi, self.source, self.destination)
    }
}

impl fmt::Display for StateMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Transport => "outbound",
            Self::Beet { .. } => "inbound",
            Self::Other => "foreign",
        })
    }
}

impl fmt::Display for Change<StateKey, XfrmState> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(key, state) => write!(f, "install {} SA {key}", state.mode),
            Self::Remove(key) => write!(f, "delete SA {key}"),
        }
    }
}

pub fn alarm(key: &StateKey, drift: Drift<'_, XfrmState>) -> Option<String> {
    let state = match drift {
        Drift::Changed(state, now) if state.eq_ignoring_key(now) => return None,
        Drift::Removed(state) | Drift::Changed(state, _) | Drift::Appeared(state) => state,
    };
    Some(format!("{} SA {key} {drift}", state.mode))
}
