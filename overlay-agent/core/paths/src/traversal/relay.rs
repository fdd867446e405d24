//! Selects the relay for a peer without a direct path.
//!
//! The probes take the same path as the pair's traffic, so a reply proves that the relay's kernel
//! forwards in both directions. The relay's agent takes no part.

use std::{
    collections::BTreeSet,
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use overlay_cluster::{
    id::NodeId,
    rows::{
        ManagerRowValue, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use overlay_ebpf::{abi::PeerIndex, packet::relay::RelayHeader};
use overlay_primitives::time::Instant;
use serde::{Deserialize, Serialize};

/// The time between two rounds after a miss.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of unanswered rounds after which the rounds slow down to the keepalive interval.
const QUICK_ROUNDS: u32 = 6;
/// The number of unanswered rounds after which another relay may replace the selected one.
const MISSES_UNTIL_SWITCH: u32 = 2;
/// How long the direct path may take to respond after a relay has. Both respond when the peer's
/// agent starts.
const DIRECT_HEAD_START: Duration = Duration::from_millis(1500);
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The row in which the managers list the members that may relay.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Relays {
    pub nodes: BTreeSet<NodeId>,
}

impl RowValue for Relays {
    const KIND: &'static str = "relays";
}

impl ManagerRowValue for Relays {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl Relays {
    /// Maximum number of relays. A node probes each of them for every peer that does not respond.
    pub const MAX: usize = 8;
    /// The first release that relays.
    pub const MIN_RELEASE: (u32, u32) = (0, 7);

    pub fn from_rows(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    pub fn to_row_write(&self, rows: &Rows) -> RowWrite {
        RowWrite::set(rows, RowSubject::Cluster, "", self)
    }
}

/// How this node reaches a peer through a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedRoute {
    pub relay: NodeId,
    pub relay_index: PeerIndex,
    /// The relay's address on the wire.
    pub address: SocketAddr,
    /// The node indexes of this node and of the peer.
    pub ends: (PeerIndex, PeerIndex),
    /// Whether a direct path would lead to the peer's listed address, without NAT. The SAs then use
    /// that address, so that they remain valid when the direct path returns.
    pub expects_listed: bool,
}

impl RelayedRoute {
    /// Returns the datagram that the relay forwards to the peer as `payload`.
    pub fn wrap(&self, payload: &[u8]) -> Vec<u8> {
        let header = RelayHeader::forward(self.ends.0.get(), self.ends.1.get());
        [&header.to_bytes(), payload].concat()
    }
}

/// Returns the address under which QUIC knows `node` while a relay carries the connection. It is in
/// 100::/64 (discard-only, RFC 6666), and never appears on the wire.
pub fn relayed_address(node: NodeId) -> SocketAddr {
    let id = u128::from_be_bytes(*node.as_bytes());
    SocketAddr::new(Ipv6Addr::from_bits(0x100 << 112 | id >> 64).into(), 1)
}

#[derive(Debug)]
pub(super) struct RelaySearch {
    pub selected: Option<NodeId>,
    pub next_round: Instant,
    /// Whether no relay has responded in the recent rounds.
    pub is_silent: bool,
    /// The number of rounds since the last reply that counted.
    misses: u32,
    /// When a relay first responded, while none is selected.
    first_reply: Option<Instant>,
    /// The nonce, the relay and the time of each recent request.
    pending: Vec<([u8; 12], NodeId, Instant)>,
}

impl RelaySearch {
    pub const fn new(selected: Option<NodeId>, now: Instant) -> Self {
        Self {
            selected,
            next_round: now,
            is_silent: false,
            misses: 0,
            first_reply: None,
            pending: Vec::new(),
        }
    }

    /// Starts a round. Returns the only relay to probe, or `None` to probe all.
    pub fn start_round(&mut self, keepalive: Duration, now: Instant) -> Option<NodeId> {
        (self.pending).retain(|(_, _, at)| now.since(*at) < REPLY_TIMEOUT);
        let is_quick = self.misses < QUICK_ROUNDS;
        self.next_round = now + if is_quick { RETRY_DELAY } else { keepalive };
        self.misses = self.misses.saturating_add(1);
        if self.misses > MISSES_UNTIL_SWITCH {
            (self.first_reply, self.is_silent) = (None, true);
        }
        self.selected.filter(|_| self.misses <= MISSES_UNTIL_SWITCH)
    }

    pub fn on_sent(&mut self, nonce: [u8; 12], relay: NodeId, now: Instant) {
        self.pending.push((nonce, relay, now));
    }

    /// Processes a reply. Returns whether the direct path must be tested now.
    pub fn on_reply(
        &mut self,
        nonce: [u8; 12],
        relay: NodeId,
        keepalive: Duration,
        now: Instant,
    ) -> bool {
        if !self.pending.iter().any(|it| (it.0, it.1) == (nonce, relay)) {
            return false;
        }
        // The first reply of a round decides, which prefers the relay with the lowest latency.
        self.pending.clear();
        (self.misses, self.is_silent) = (0, false);
        let first_reply = *self.first_reply.get_or_insert(now);
        if self.selected.is_none() && now.since(first_reply) < DIRECT_HEAD_START {
            return true;
        }
        (self.selected, self.next_round) = (Some(relay), now + keepalive);
        false
    }

    /// Brings the next round forward if the recent rounds got no reply.
    pub fn retry_if_failing(&mut self, now: Instant) {
        if self.misses > QUICK_ROUNDS {
            (self.misses, self.next_round) = (MISSES_UNTIL_SWITCH, now);
        }
    }
}
