//! Connection tracking for services: the maps `connections`, `connection_keys`, `fragments` and
//! `translation`.
//!
//! These maps track the connections from this node's endpoints to services, and only the BPF
//! programs write them. `external_conns` and `external_keys` have the same types, and track the
//! connections of external clients to published services.
//!
//! An entry is reused once its connection has been idle for its
//! [lifetime](Connection::lifetime). The table therefore needs no garbage collection by the agent,
//! and a full table never evicts a live connection.

use bytemuck::{Pod, Zeroable};

use super::{Ip, Service};
use crate::packet::{
    flow,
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
    /// The lower 27 bits of the `generation` map's value when the backend was last validated,
    /// combined with [`ConnectionFlags`].
    pub generation: u32,
    /// Lower 16 bits of the positions of this connection's two keys in `connection_keys`, indexed
    /// by [`Side`].
    pub keys: [u16; 2],
    pub backend_mac: [u16; 3],
    /// The state of each [`Side`]: 0 (not yet open), [`OPEN`], [`FINISHED`] or [`RESET`].
    pub states: [u8; 2],
    /// IP protocol number as in [`Tuple::protocol`], [`Self::AFFINITY`] or [`Self::FRAGMENT_HINT`].
    pub protocol: u8,
    /// 1 if the backend is the client's own endpoint. The source address is then translated to the
    /// service address, because replies would otherwise never leave the container.
    pub hairpin: u8,
    /// The session affinity timeout, copied from [`Service::affinity`].
    pub affinity: u16,
}

/// The upper bits of [`Connection::generation`].
pub struct ConnectionFlags;

impl ConnectionFlags {
    /// The entry is included in `client_usage` and `total_usage`.
    pub const COUNTED: u32 = 1 << 31;
    /// If the backend refuses the TCP connection, the client's SYN is sent to another backend.
    pub const MAY_RETRY: u32 = 1 << 30;
    /// The backend opened this UDP flow by replying to another flow from a new port.
    pub const RELATED: u32 = 1 << 29;
    /// The unit of [`Self::RETRIES`].
    pub const RETRY: u32 = 1 << 27;
    /// The number of backends that were tried before this one.
    pub const RETRIES: u32 = 3 * Self::RETRY;
    /// The bits that hold the generation.
    pub const GENERATION: u32 = Self::RETRY - 1;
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

    /// Pseudo protocol number of an entry that records the backend for fragments that arrived
    /// before the first fragment of their flow.
    pub const FRAGMENT_HINT: u8 = 254;
    /// The first word of [`Self::service`] in a [return entry](Self::is_return). The second word
    /// holds the MAC address of the ingress node's gateway.
    pub const RETURN: u64 = u64::MAX;

    /// Start of Linux's default ephemeral port range.
    pub const CHOSEN: u32 = 32_768;
    /// Number of source ports that are tried for a new connection.
    pub const PORT_ATTEMPTS: u32 = 64;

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

    /// Returns the side that sends packets with `tuple`, or `None` if the tuple does not belong to
    /// this connection.
    #[inline(always)]
    pub fn sender_of(&self, tuple: &Tuple) -> Option<Side> {
        if self.device != tuple.device || u64::from(self.protocol) != tuple.protocol {
            return None;
        }
        if self.client_port == tuple.source_port
            && self.service_port == tuple.destination_port
            && self.client.difference(&tuple.source) == 0
            && self.service.difference(&tuple.destination) == 0
        {
            return Some(Side::Client);
        }
        let receiver = match self.hairpin {
            0 => &self.client,
            _ => &self.service,
        };
        let is_reply = self.backend_port == tuple.source_port
            && self.source_port == tuple.destination_port
            && self.backend.difference(&tuple.source) == 0
            && receiver.difference(&tuple.destination) == 0;
        is_reply.then_some(Side::Backend)
    }

    /// Returns whether this is a direct connection to an endpoint, whose source port is translated
    /// because it collided with a connection to a service.
    #[inline(always)]
    pub fn is_direct(&self) -> bool {
        self.service.difference(&self.backend) == 0
    }

    /// Returns whether this is a return entry, which the backend's node keeps for an external
    /// client. [`Self::device`] is then the backend's device, and [`Self::backend_mac`] is the
    /// gateway through which the replies return.
    #[inline(always)]
    pub fn is_return(&self) -> bool {
        self.service.words()[0] == Self::RETURN
    }

    #[inline(always)]
    pub const fn has_flag(&self, flag: u32) -> bool {
        self.generation & flag != 0
    }

    /// Returns whether the backend was last validated in `generation`.
    #[inline(always)]
    pub const fn is_validated(&self, generation: u32) -> bool {
        (self.generation ^ generation) & ConnectionFlags::GENERATION == 0
    }

    #[inline(always)]
    pub const fn set_validated(&mut self, generation: u32) {
        self.generation ^= (self.generation ^ generation) & ConnectionFlags::GENERATION;
    }

    /// Returns whether a new external connection may replace this one in a full table. Floods
    /// consist of connections that are never established.
    ///
    /// Another CPU may still be translating a packet of an entry that was `seen` in the current
    /// tick, and would then send that packet to the new client. That is tolerated only for TCP
    /// handshakes and resets, which carry no data.
    #[inline(always)]
    pub const fn is_evictable(&self, seen: u64, now: u64) -> bool {
        let [client, backend] = self.states;
        match self.protocol {
            _ if seen == Self::CLAIMED => false,
            TCP if client == 0 || backend == 0 => true,
            TCP => self.is_closed() && seen < now,
            _ => (client == 0 || backend == 0) && seen < now,
        }
    }

    /// Returns an odd number that identifies the owner of an entry in `external_conns`, given its
    /// [`Self::service`] and [`Self::device`]. The owner is the service, or the backend in the case
    /// of a [return entry](Self::is_return).
    #[inline(always)]
    pub fn external_owner(service: &Ip, device: u32) -> u32 {
        let &[high, low] = service.words();
        let address = if high == Self::RETURN { 0 } else { high ^ low };
        flow::mix(address, device.into()) | 1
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

    /// Returns a candidate for the source port that the backend sees. The caller increments
    /// `attempt` until it finds a free port. `seed` identifies the client's tuple, so that a client
    /// that reuses a tuple gets the same port again.
    ///
    /// The first candidate is the client's own port. The next ones avoid the ephemeral range, in
    /// which they would displace other connections. A privileged port is replaced by another
    /// privileged port if possible, because servers such as NFS require one.
    #[inline(always)]
    pub const fn candidate_port(client_port: u16, seed: u32, attempt: u32) -> u16 {
        let (first, end) = match attempt {
            0 => return client_port,
            1..=8 if client_port < 1024 => (600, 1024),
            1..=8 => (1024, Self::CHOSEN),
            _ => (1024, 1 << 16),
        };
        let random = flow::mix(seed as u64, attempt as u64) >> 16;
        (first + ((random * (end - first)) >> 16)) as u16
    }

    /// Returns a source port below the ephemeral range, as release 0.4 chose it.
    #[deprecated = "use `candidate_port`"]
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
/// connection has one key per direction. A key whose bucket is full goes into a second bucket.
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
    fn external_entries_belong_to_their_service_or_backend() {
        let owner = |words, device| Connection::external_owner(&Ip::of(words), device);
        assert_ne!(owner([0, 1], 7), owner([0, 2], 7));
        let via = |gateway| [Connection::RETURN, gateway];
        assert_eq!(owner(via(1), 7), owner(via(2), 7));
        assert_ne!(owner(via(1), 7), owner(via(1), 8));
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

    #[test]
    fn flood_evicts_only_connections_that_are_not_established() {
        use Side::{Backend, Client};
        use tcp::{ACK, RST, SYN};
        let open = [(Client, SYN), (Backend, SYN | ACK), (Client, ACK)];
        assert!(tcp_after(&open[..2]).is_evictable(100, 100));
        assert!(!tcp_after(&open[..2]).is_evictable(Connection::CLAIMED, 100));
        assert!(!tcp_after(&open).is_evictable(10, 100));
        let reset = tcp_after(&[&open[..], &[(Client, RST)]].concat());
        assert!(reset.is_evictable(99, 100) && !reset.is_evictable(100, 100));
        let udp = |states| Connection {
            protocol: UDP,
            states,
            ..Connection::zeroed()
        };
        assert!(udp([0, OPEN]).is_evictable(99, 100) && !udp([0, OPEN]).is_evictable(100, 100));
        assert!(!udp([OPEN, OPEN]).is_evictable(10, 100));
    }

    proptest! {
        #[test]
        fn source_port_is_kept_first_and_never_becomes_privileged(port: u16, seed: u32) {
            prop_assert_eq!(Connection::candidate_port(port, seed, 0), port);
            prop_assert_eq!(Connection::candidate_port(port, seed, 1) < 1024, port < 1024);
            let ports: std::collections::BTreeSet<_> = (1..Connection::PORT_ATTEMPTS)
                .map(|attempt| Connection::candidate_port(port, seed, attempt))
                .collect();
            prop_assert!(ports.len() > 55);
            let lowest = if port < 1024 { 600 } else { 1024 };
            prop_assert!(ports.iter().all(|it| *it >= lowest));
        }

        #[test]
        fn validation_keeps_the_flags(before: u32, generation: u32) {
            let mut connection = Connection { generation: before, ..Connection::zeroed() };
            connection.set_validated(generation);
            prop_assert!(connection.is_validated(generation));
            prop_assert!(!connection.is_validated(generation.wrapping_add(1)));
            prop_assert_eq!((connection.generation ^ before) & !ConnectionFlags::GENERATION, 0);
        }

        #[test]
        fn each_side_is_recognized_by_its_tuple(bytes: [[u8; 22]; 4], hairpin in 0..2_u8) {
            let mut connection: Connection = bytemuck::pod_read_unaligned(bytes.as_flattened());
            connection.hairpin = hairpin;
            for side in [Side::Client, Side::Backend] {
                let tuple = connection.sent_by(side);
                prop_assert_eq!(connection.sender_of(&tuple), Some(side));
                prop_assert_eq!(connection.sender_of(&tuple.reversed()), None);
            }
        }
    }
}
