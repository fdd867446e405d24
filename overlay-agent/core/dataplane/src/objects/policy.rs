//! Outbound XFRM policies, which either encrypt or block overlay traffic.

use std::{fmt, net::IpAddr};

use overlay_ebpf::abi::Spi;
use overlay_primitives::shared_map::SharedMap;

use super::{Change, Drift};

/// The selector and mark that identify an XFRM policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PolicyKey {
    /// The source address to match, as a host prefix.
    pub source: IpAddr,
    /// The destination address to match, as a host prefix. `None` matches any address of the
    /// source's family.
    pub destination: Option<IpAddr>,
    /// UDP destination port selector; `None` selects any protocol.
    pub udp_port: Option<u16>,
    pub mark: u32,
    pub mark_mask: u32,
}

/// Returns the XFRM policies from `source` to `destination`, for all key slots and SA lanes.
pub fn policies_between(
    policies: &SharedMap<PolicyKey, Policy>,
    source: IpAddr,
    destination: IpAddr,
) -> impl Iterator<Item = (&PolicyKey, &Policy)> {
    let first = PolicyKey {
        source,
        destination: Some(destination),
        udp_port: None,
        mark: 0,
        mark_mask: 0,
    };
    policies
        .range(first..)
        .take_while(move |(key, _)| (key.source, key.destination) == (source, Some(destination)))
}

/// An outbound XFRM policy (`XFRM_POLICY_OUT`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    pub priority: u32,
    pub action: PolicyAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyAction {
    Block,
    /// Traffic is encrypted with exactly this SA, by ESP in transport mode.
    Encrypt {
        spi: Spi,
        reqid: u32,
    },
    /// A policy that has the agent's reqid or block priority, but is neither a valid block policy
    /// nor a valid encrypt policy. This variant occurs only in observed state.
    Other,
}

impl fmt::Display for PolicyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} → ", self.source)?;
        match self.destination {
            Some(destination) => write!(f, "{destination}")?,
            None => f.write_str("any")?,
        }
        if let Some(port) = self.udp_port {
            write!(f, " udp {port}")?;
        }
        if self.mark_mask != 0 {
            write!(f, " mark {:#010x}/{:#010x}", self.mark, self.mark_mask)?;
        }
        Ok(())
    }
}

impl fmt::Display for Change<PolicyKey, Policy> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set(key, policy) => match policy.action {
                PolicyAction::Encrypt { spi, .. } => write!(f, "set policy {key} → SA {spi}"),
                _ => write!(f, "set block policy {key}"),
            },
            Self::Remove(key) => write!(f, "remove policy {key}"),
        }
    }
}

pub fn alarm(key: &PolicyKey, drift: Drift<'_, Policy>) -> Option<String> {
    let (Drift::Removed(policy) | Drift::Changed(policy, _) | Drift::Appeared(policy)) = drift;
    Some(match policy.action {
        PolicyAction::Block => format!("block policy {key} {drift}"),
        PolicyAction::Encrypt { .. } | PolicyAction::Other => format!("policy {key} {drift}"),
    })
}
