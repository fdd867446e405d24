//! Connection tracking for services: the maps `connections`, `connection_keys`, `fragments` and
//! `translation`.
//!
//! These maps track the connections from this node's endpoints to services, and only the BPF
//! programs write them. An entry is reused once its connection has been idle for its
//! [lifetime](Connection::lifetime). The table therefore needs no garbage collection by the agent,
//! and a full table never evicts a live connection.

use bytemuck::{Pod, Zeroable};

use super::{Ip, Service};
use crate::packet::{
    ip_protocol::{ICMP, TCP, UDP},
    tcp,
    tuple::{Packet, Tuple},
};

/// Name of the BPF global constant that holds the number of entries in `connections`.
pub const CONNECTIONS_LENGTH: &str = "CONNECTIONS_LENGTH";
/// Name of the BPF global constant that holds the number of entries in `external_conns`.
pub const EXTERNAL_LENGTH: &str = "EXTERNAL_LENGTH";
/// Number of entries in `fragments`. A datagram holds an entry from its first fragment until
/// another datagram overwrites the entry.
pub const FRAGMENTS: usize = 1 << 12;

/// Value of the `connections` map: the NAT state of one connection from a local endpoint to a
/// service.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Connection {
    pub client: Ip,
    pub service: Ip,
    pub backend: Ip,
    /// [`Self::tick`] at which the last packet was seen, or one of [`Self::FREE`] and
    /// [`Self::CLAIMED`].
    pub seen: u64,
    /// Interface index of the host-side device of the client's endpoint.
    pub device: u32,
    pub client_port: u16,
    pub service_port: u16,
    /// The client's port after translation, which is the source port that the backend sees.
    pub source_port: u16,
    pub backend_port: u16,
    /// Lower 32 bits of the `generation` map's value when the backend was last validated.
    pub generation: u32,
    /// Lower 16 bits of the positions of this connection's two keys in `connection_keys`, indexed
    /// by [`Side`].
    pub keys: [u16; 2],
    pub backend_mac: [u16; 3],
    /// The state of each [`Side`]: 0 (not yet open), [`OPEN`], [`FINISHED`] or [`RESET`].
    pub states: [u8; 2],
    /// IP protocol number as in [`Tuple::protocol`], or [`Self::AFFINITY`].
    pub protocol: u8,
    /// 1 if the backend is the client's own endpoint. The source address is then translated to the
    /// service address, because replies would otherwise never leave the container.
    pub hairpin: u8,
    /// The session affinity timeout, copied from [`Service::affinity`].
    pub affinity: u16,
}

/// The end of a service connection that sent a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Client = 0,
    Backend = 1,
}

/// State of a side that is established. A backend is open once it has replied. A client is open
/// once it has sent a TCP segment other than its SYN, or has kept sending UDP beyond an initial
/// burst.
pub const OPEN: u8 = 1;
pub const FINISHED: u8 = 2;
pub const RESET: u8 = 3;

impl Connection {
    /// Maximum number of entries in `connections`. A key in `connection_keys` has 22 bits for the
    /// connection's index.
    pub const MOST: u32 = 1 << 22;
    pub const FREE: u64 = 0;
    /// Value of `seen` while a BPF program is initializing the entry.
    pub const CLAIMED: u64 = 1;
    /// Pseudo protocol number of a session affinity entry, which records the backend that receives
    /// a client's connections.
    pub const AFFINITY: u8 = 255;

    /// Start of Linux's default ephemeral port range. [`Self::source_port`] always returns a lower
    /// port.
    pub const CHOSEN: u32 = 32_768;

    /// Converts `CLOCK_MONOTONIC` nanoseconds to ticks of about 1.07 s. The result never equals
    /// [`Self::FREE`] or [`Self::CLAIMED`].
    #[inline(always)]
    pub const fn tick(nanoseconds: u64) -> u64 {
        (nanoseconds >> 30) + 2
    }

    /// Returns the tuple of the packets that `side` sends, before translation.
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

    /// Returns the tuple of the packets that `side` sends, after translation.
    #[inline(always)]
    pub fn translated(&self, side: Side) -> Tuple {
        match side {
            Side::Client => self.sent_by(Side::Backend).reversed(),
            Side::Backend => self.sent_by(Side::Client).reversed(),
        }
    }

    /// Returns whether the TCP connection was reset, or both sides have sent a FIN.
    #[inline(always)]
    pub const fn is_closed(&self) -> bool {
        let [client, backend] = self.states;
        client == RESET || backend == RESET || (client == FINISHED && backend == FINISHED)
    }

    /// Returns the idle timeout of the entry, in ticks.
    #[inline(always)]
    pub const fn lifetime(&self) -> u64 {
        let [client, backend] = self.states;
        match self.protocol {
            // Keep the entry briefly for retransmissions of the final segments.
            TCP if self.is_closed() => 4,
            TCP if client == 0 || backend == 0 => 60,
            TCP if client == OPEN && backend == OPEN => 5 * 24 * 3600,
            TCP => 3600,
            UDP if client == OPEN => 180,
            UDP | ICMP => 30,
            _ => 2 * self.affinity as u64,
        }
    }

    /// Returns whether an entry that was last used at [tick](Self::tick) `seen` may be reused for
    /// another connection.
    #[inline(always)]
    pub const fn has_expired(&self, seen: u64, now: u64) -> bool {
        // `seen` may exceed `now`, because another CPU may already be one tick ahead.
        seen != Self::CLAIMED && (seen == Self::FREE || seen + self.lifetime() < now)
    }

    /// Returns the new state of `side` after it sends a TCP segment with these flags.
    #[inline(always)]
    pub const fn after(state: u8, side: Side, flags: u8) -> u8 {
        if flags & tcp::RST != 0 {
            RESET
        } else if flags & tcp::FIN != 0 || state == FINISHED {
            FINISHED
        } else if flags & tcp::SYN != 0 && matches!(side, Side::Client) {
            state
        } else {
            // This also reopens a side that sent a reset, because the receiver may have ignored
            // that reset.
            OPEN
        }
    }

    /// Returns a candidate for the translated source port. The caller increments `attempt` until it
    /// finds a port that no other connection uses.
    ///
    /// Ephemeral client ports are mapped below the ephemeral range. Otherwise a direct connection
    /// to the backend's own address could use the same port, and the backend could not distinguish
    /// the two connections.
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

/// Value of the `connection_keys` map: a hash bucket of keys that point into `connections`. Each
/// connection has one key per direction.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct ConnectionKeys {
    /// Each word packs two [`Self::key`] values, because only 64-bit words can be swapped
    /// atomically. A zero key ends the list. The key of a finished connection remains until it is
    /// overwritten.
    pub pairs: [u64; 8],
}

impl ConnectionKeys {
    pub const WAYS: u32 = 16;

    /// Returns the number of buckets for a table of `connections` entries, sized so that the
    /// buckets are half full when the table is full.
    #[inline(always)]
    pub const fn length(connections: u32) -> u32 {
        connections / 4 + 1
    }

    /// Packs 10 bits of a tuple's hash and a 22-bit connection index into a nonzero key.
    #[inline(always)]
    pub const fn key(hash: u32, connection: u32) -> u32 {
        ((hash | 1) << 22) | connection
    }
}

/// Value of the per-CPU `translation` map: scratch space for translating one packet, which does not
/// fit on the BPF stack.
#[repr(C)]
#[derive(Debug, Clone, Copy, Pod, Zeroable)]
pub struct Translation {
    pub packet: Packet,
    /// The tuple to look up in the connection table.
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
    fn claimed_or_recently_seen_connection_entry_is_not_expired() {
        let closed = tcp_after(&[(Side::Client, tcp::RST)]);
        assert!(closed.has_expired(Connection::FREE, 2) && closed.has_expired(100, 105));
        assert!(!closed.has_expired(100, 104) && !closed.has_expired(100, 99));
        assert!(!closed.has_expired(Connection::CLAIMED, 100));
    }

    proptest! {
        #[test]
        fn connection_source_port_avoids_ephemeral_and_privileged_ranges(port: u16, attempt in 0..8_u32) {
            let source = Connection::source_port(port, attempt);
            prop_assert!(source < 32_768);
            prop_assert!(source >= 1024 || (source == port && attempt == 0));
            prop_assert_ne!(source, Connection::source_port(port, attempt + 1));
        }
    }
}
