//! `connections`, `connection_keys`, `fragments`, `translation`: the connections of this node's endpoints to services.
//!
//! Only programs write them. An entry is given to another connection when its own has been idle for its
//! [lifetime](Connection::lifetime), so the table needs no agent, and a full one pushes nothing out.

use bytemuck::{Pod, Zeroable};

use super::{Ip, Service};
use crate::packet::{
    ip_protocol::{ICMP, TCP, UDP},
    tcp,
    tuple::{Packet, Tuple},
};

/// Name of the constant that tells the programs the length of `connections`.
pub const CONNECTIONS_LENGTH: &str = "CONNECTIONS_LENGTH";
/// Entries of `fragments`: a datagram has one from its first fragment until another takes it.
pub const FRAGMENTS: usize = 1 << 12;

/// Value of `connections`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Connection {
    pub client: Ip,
    pub service: Ip,
    pub backend: Ip,
    /// [`Self::tick`] of the last packet, [`Self::FREE`] or [`Self::CLAIMED`].
    pub seen: u64,
    /// Host-side device of the client's endpoint.
    pub device: u32,
    pub client_port: u16,
    pub service_port: u16,
    /// The client's port, as the backend sees it.
    pub source_port: u16,
    pub backend_port: u16,
    /// Lower half of `generation` when the backend was last found to be right.
    pub generation: u32,
    /// Lower halves of its places in `connection_keys`, by [`Side`].
    pub keys: [u16; 2],
    pub backend_mac: [u16; 3],
    /// What each [`Side`] has said: nothing, [`OPEN`], [`FINISHED`] or [`RESET`].
    pub states: [u8; 2],
    /// As in [`Tuple`].
    pub protocol: u8,
    /// 1 if the backend is the client's own endpoint. It then sees the service as the source, or its answers would not
    /// leave it.
    pub hairpin: u8,
    /// As in [`Service`].
    pub affinity: u16,
}

/// Who sends a packet of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Client = 0,
    Backend = 1,
}

/// By TCP it has sent more than its SYN, or by UDP for more than a moment; a backend has answered.
pub const OPEN: u8 = 1;
pub const FINISHED: u8 = 2;
pub const RESET: u8 = 3;

impl Connection {
    /// Most entries of the map: a key has 22 bits for the number of one.
    pub const MOST: u32 = 1 << 22;
    pub const FREE: u64 = 0;
    /// A program is filling it.
    pub const CLAIMED: u64 = 1;
    /// In place of a protocol: the entry says which backend has the connections of a client.
    pub const AFFINITY: u8 = 255;

    /// From here on Linux chooses ports by itself. No [`Self::source_port`] is among them.
    pub const CHOSEN: u32 = 32_768;

    /// The time of `CLOCK_MONOTONIC` in units of 1.07 s.
    #[inline(always)]
    pub const fn tick(nanoseconds: u64) -> u64 {
        (nanoseconds >> 30) + 2
    }

    /// What one side sends.
    #[inline(always)]
    pub fn sent_by(&self, side: Side) -> Tuple {
        let (source, destination, source_port, destination_port) = match side {
            Side::Client => (
                self.client,
                self.service,
                self.client_port,
                self.service_port,
            ),
            Side::Backend => (
                self.backend,
                *if self.hairpin == 0 {
                    &self.client
                } else {
                    &self.service
                },
                self.backend_port,
                self.source_port,
            ),
        };
        Tuple {
            source,
            destination,
            device: self.device,
            source_port,
            destination_port,
            protocol: self.protocol.into(),
        }
    }

    /// What the other side gets of that.
    #[inline(always)]
    pub fn translated(&self, side: Side) -> Tuple {
        match side {
            Side::Client => self.sent_by(Side::Backend).reversed(),
            Side::Backend => self.sent_by(Side::Client).reversed(),
        }
    }

    /// Whether TCP has ended.
    #[inline(always)]
    pub const fn is_closed(&self) -> bool {
        let [client, backend] = self.states;
        client == RESET || backend == RESET || (client == FINISHED && backend == FINISHED)
    }

    /// The ticks for which it keeps its entry without a packet.
    #[inline(always)]
    pub const fn lifetime(&self) -> u64 {
        let [client, backend] = self.states;
        match self.protocol {
            // What was lost before the end is sent again.
            TCP if self.is_closed() => 4,
            TCP if client == 0 || backend == 0 => 60,
            TCP if client == OPEN && backend == OPEN => 5 * 24 * 3600,
            TCP => 3600,
            UDP if client == OPEN => 180,
            UDP | ICMP => 30,
            _ => 2 * self.affinity as u64,
        }
    }

    /// Whether an entry that was `seen` then is another connection's to take.
    #[inline(always)]
    pub const fn has_expired(&self, seen: u64, now: u64) -> bool {
        // Another processor may be a tick ahead.
        seen != Self::CLAIMED && (seen == Self::FREE || seen + self.lifetime() < now)
    }

    /// The state of a side after a TCP segment with these flags.
    #[inline(always)]
    pub const fn after(state: u8, side: Side, flags: u8) -> u8 {
        if flags & tcp::RST != 0 {
            RESET
        } else if flags & tcp::FIN != 0 || state == FINISHED {
            FINISHED
        } else if flags & tcp::SYN != 0 && matches!(side, Side::Client) {
            state
        } else {
            // Also after a reset, which its receiver may have ignored.
            OPEN
        }
    }

    /// The port that a backend sees of a client, at this attempt to find one that no other connection has.
    ///
    /// Ports that Linux chooses by itself are moved below its range. Otherwise a connection to the backend's own
    /// address could have the same, and the backend could not tell them apart.
    #[inline(always)]
    pub const fn source_port(client_port: u16, attempt: u32) -> u16 {
        const PRIVILEGED: u32 = 1024;
        if attempt == 0 && (client_port as u32) < Self::CHOSEN {
            return client_port;
        }
        (PRIVILEGED
            + (client_port as u32 % Self::CHOSEN + attempt * 7919) % (Self::CHOSEN - PRIVILEGED))
            as u16
    }
}

/// Value of `connection_keys`: where the connections are whose tuples hash to it, each with both of its tuples.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct ConnectionKeys {
    /// Two of [`Self::key`] each, because only such words can be swapped; 0 ends the list. A key stays when its
    /// connection ends, until another takes its place.
    pub pairs: [u64; 8],
}

impl ConnectionKeys {
    pub const WAYS: u32 = 16;

    /// Entries of the map beside so many connections, whose keys then fill half of it.
    #[inline(always)]
    pub const fn length(connections: u32) -> u32 {
        connections / 4 + 1
    }

    /// Some bits of a tuple's hash, and the number of its connection.
    #[inline(always)]
    pub const fn key(hash: u32, connection: u32) -> u32 {
        ((hash | 1) << 22) | connection
    }
}

/// Value of `translation`: what the steps of one packet pass on, for which the stack has no room.
#[repr(C)]
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
pub struct Translation {
    pub packet: Packet,
    /// The tuple that is looked for.
    pub wanted: Tuple,
    pub service: Service,
    pub backend: Ip,
    pub now: u64,
    pub vni: u32,
    pub generation: u32,
    pub client_mac: [u16; 3],
    pub backend_mac: [u16; 3],
    pub hairpin: u32,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tcp_after(segments: &[(Side, u8)]) -> Connection {
        let mut connection = Connection {
            protocol: TCP,
            ..Connection::zeroed()
        };
        for &(side, flags) in segments {
            let state = &mut connection.states[side as usize];
            *state = Connection::after(*state, side, flags);
        }
        connection
    }

    #[test]
    fn tcp_lifetime_depends_on_connection_state() {
        use Side::{Backend, Client};
        use tcp::{ACK, FIN, RST, SYN};
        let open = [(Client, SYN), (Backend, SYN | ACK), (Client, ACK)];
        let lifetime = |more: &[(Side, u8)]| tcp_after(&[&open, more].concat()).lifetime();
        assert_eq!(tcp_after(&open[..2]).lifetime(), 60);
        assert_eq!(lifetime(&[]), 432_000);
        assert_eq!(lifetime(&[(Client, FIN), (Client, ACK)]), 3600);
        assert_eq!(lifetime(&[(Client, FIN), (Backend, FIN), (Client, ACK)]), 4);
        assert_eq!(lifetime(&[(Backend, RST)]), 4);
        assert_eq!(lifetime(&[(Backend, RST), (Backend, ACK)]), 432_000);
    }

    #[test]
    fn claimed_or_recently_seen_entry_is_not_expired() {
        let closed = tcp_after(&[(Side::Client, tcp::RST)]);
        assert!(closed.has_expired(Connection::FREE, 2) && closed.has_expired(100, 105));
        assert!(!closed.has_expired(100, 104) && !closed.has_expired(100, 99));
        assert!(!closed.has_expired(Connection::CLAIMED, 100));
    }

    proptest! {
        #[test]
        fn source_port_avoids_ephemeral_and_privileged_ranges(port: u16, attempt in 0..8_u32) {
            let source = Connection::source_port(port, attempt);
            prop_assert!(source < 32_768);
            prop_assert!(source >= 1024 || (source == port && attempt == 0));
            prop_assert_ne!(source, Connection::source_port(port, attempt + 1));
        }
    }
}
