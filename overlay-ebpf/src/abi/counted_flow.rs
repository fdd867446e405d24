//! Flow monitoring: the maps `counting`, `counted_flows` and `counted_pairs`, which count container
//! traffic while monitoring is enabled.

use bytemuck::{Pod, Zeroable};

use super::Ip;
use crate::packet::{
    segment::{MAX_HEADERS_LEN, Segment},
    tcp::{self, ACK, FIN, RST, SYN},
    tuple::Tuple,
};

/// Value of the `counting` array (one entry, index 0).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Counting {
    /// Flows are counted until this time, in nanoseconds of `CLOCK_MONOTONIC`. 0 disables counting.
    pub until: u64,
    /// Number of packets that were not counted because both flow maps were full.
    pub missed: u64,
}

/// Key of `counted_flows` and `counted_pairs`. It identifies both directions of a connection, by
/// the addresses and ports used between the hosts. In `counted_pairs` the ports are 0.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct CountedFlowKey {
    /// The addresses of the two ends, in ascending order of [`Ip::words`].
    pub addresses: [Ip; 2],
    pub ports: [u16; 2],
    pub vni: u32,
    /// IP protocol number, as in [`Tuple::protocol`].
    pub protocol: u64,
}

impl CountedFlowKey {
    /// Maximum number of entries in `counted_flows`.
    pub const MOST: usize = 16_384;
    /// Maximum number of entries in `counted_pairs`, which counts traffic per address pair when
    /// `counted_flows` is full.
    pub const MOST_PAIRS: usize = 4096;

    /// Sets this key from a packet's tuple, and returns the index (0 or 1) of the end that sent the
    /// packet.
    #[inline(always)]
    pub fn set(&mut self, tuple: &Tuple, vni: u32) -> usize {
        let sender;
        (*self, sender) = Self::of(tuple, vni);
        sender
    }

    /// Returns the key for a packet's tuple, and the index of the end that sent the packet.
    #[inline(always)]
    pub fn of(tuple: &Tuple, vni: u32) -> (Self, usize) {
        let (&[a, b], &[c, d]) = (tuple.source.words(), tuple.destination.words());
        let (source, destination) = (tuple.source_port, tuple.destination_port);
        let (words, ports, sender) = match if a == c { b > d } else { a > c } {
            false => ([a, b, c, d], [source, destination], 0),
            true => ([c, d, a, b], [destination, source], 1),
        };
        let key = Self {
            addresses: [Ip::of([words[0], words[1]]), Ip::of([words[2], words[3]])],
            ports,
            vni,
            protocol: tuple.protocol,
        };
        (key, sender)
    }
}

/// Value of `counted_flows` and `counted_pairs`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct CountedFlow {
    /// Statistics of the traffic that each end sent, in the same order as the addresses in the key.
    pub ends: [FlowEnd; 2],
    /// The service address to which the client connected, or all zeros. It is set only on the
    /// client's host.
    pub service: Ip,
    /// Time of the last packet, in nanoseconds of `CLOCK_MONOTONIC`. It may lag by one timer tick.
    pub seen: u64,
    /// Node index of the remote host, or 0 if the flow has no remote host or that host is not known
    /// yet.
    pub peer: u32,
    /// Numeric [`DropReason`](super::DropReason) of the most recently dropped packet.
    pub reason: u32,
    pub service_port: u16,
    /// The client's original port, before the service's port translation.
    pub client_port: u16,
    /// The index of the end whose [quota](super::ReportUser) the entry counts against.
    pub reserved: u32,
}

/// Statistics of the traffic that one end of a flow has sent. Only the counters are updated
/// atomically, so a race between two CPUs may corrupt one sample of the other fields.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct FlowEnd {
    /// Number of forwarded packets. A GSO packet counts as its number of segments.
    pub packets: u64,
    /// Total size of the forwarded frames.
    pub bytes: u64,
    pub dropped: u64,
    /// Number of retransmitted TCP segments.
    pub retransmits: u64,
    /// Send time of the segment that is being timed for an RTT sample, which ends at sequence
    /// number `timed`. 0 if no segment is being timed.
    pub timed_at: u64,
    pub timed: u32,
    /// The next new TCP sequence number, like `SND.NXT`.
    pub next: u32,
    /// Smoothed round-trip time as in RFC 6298, or 0 before the first sample.
    pub round_trip_micros: u32,
    /// A bitwise OR of [`Self::LOCAL`] and the other flag constants of this type.
    pub flags: u32,
}

impl FlowEnd {
    /// This end is on this host. Retransmits and round-trip times are measured only for local ends.
    pub const LOCAL: u32 = 1;
    /// [`Self::next`] holds a valid sequence number.
    pub const NUMBERED: u32 = 2;
    /// This end opened the connection, so it is the client.
    pub const OPENED: u32 = 4;
    /// This end has sent a FIN or RST.
    pub const CLOSED: u32 = 8;
    /// This end sent the first counted packet of the flow.
    pub const FIRST: u32 = 16;

    #[inline(always)]
    pub const fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }

    /// Records a TCP segment that this end sends at time `now`. Returns whether the segment is a
    /// retransmission.
    #[inline(always)]
    pub fn send(&mut self, segment: &Segment, now: u64) -> bool {
        let flags = segment.packet.flags as u8;
        let end = segment.sequence.wrapping_add(segment.numbers);
        if flags & SYN != 0 && end != self.next {
            // A new connection is reusing the ports of an earlier one, so reset the state.
            self.flags &= Self::LOCAL;
        }
        if tcp::is_initial_syn(flags) {
            self.flags |= Self::OPENED;
        }
        if flags & (FIN | RST) != 0 {
            self.flags |= Self::CLOSED;
        }
        if segment.numbers == 0 {
            return false;
        }
        if self.has(Self::NUMBERED) && !seq_before(self.next, end) {
            // Discard the RTT sample, because the acknowledgement could be for either copy (Karn's
            // algorithm).
            self.timed_at = 0;
            return true;
        }
        if self.timed_at == 0 || !self.has(Self::NUMBERED) {
            (self.timed, self.timed_at) = (end, now);
        }
        self.next = end;
        self.flags |= Self::NUMBERED;
        false
    }

    /// Records a TCP segment that this end receives at time `now`, and updates the round-trip time
    /// if it acknowledges the timed segment.
    #[inline(always)]
    pub fn receive(&mut self, segment: &Segment, now: u64) {
        let acknowledges = segment.packet.flags as u8 & ACK != 0;
        if !acknowledges || self.timed_at == 0 || seq_before(segment.acknowledged, self.timed) {
            return;
        }
        let sample = now.saturating_sub(self.timed_at) / 1000 + 1;
        self.timed_at = 0;
        self.round_trip_micros = match u64::from(self.round_trip_micros) {
            0 => sample,
            smoothed => (7 * smoothed + sample) / 8,
        } as u32;
    }
}

/// Returns whether sequence number `one` precedes `other`, allowing for wraparound (RFC 9293
/// section 3.4).
#[inline(always)]
const fn seq_before(one: u32, other: u32) -> bool {
    (one.wrapping_sub(other) as i32) < 0
}

/// Value of the per-CPU `counted_packet` map: scratch space for counting one packet, which does not
/// fit on the BPF stack.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct CountedPacket {
    /// Unused. It keeps the layout of the pinned map.
    pub headers: [u16; MAX_HEADERS_LEN / 2],
    pub segment: Segment,
    pub key: CountedFlowKey,
    /// Always all zeros. It is the initial value for new flow entries.
    pub empty: CountedFlow,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NANOS_PER_MILLI: u64 = 1_000_000;

    fn segment(flags: u8, sequence: u32, numbers: u32, acknowledged: u32) -> Segment {
        let mut segment = Segment::zeroed();
        segment.packet.flags = flags.into();
        Segment {
            sequence,
            numbers,
            acknowledged,
            ..segment
        }
    }

    proptest! {
        #[test]
        fn both_directions_of_a_flow_share_one_counter_key_with_opposite_ends(one: [u64; 2], other: [u64; 2], ports: [u16; 2]) {
            prop_assume!(one != other);
            let tuple = Tuple {
                source: Ip::of(one),
                destination: Ip::of(other),
                source_port: ports[0],
                destination_port: ports[1],
                ..Tuple::zeroed()
            };
            let (mut forward, mut reverse) = (CountedFlowKey::zeroed(), CountedFlowKey::zeroed());
            let sender = forward.set(&tuple, 7);
            prop_assert_eq!(reverse.set(&tuple.reversed(), 7), 1 - sender);
            prop_assert_eq!(forward, reverse);
            prop_assert_eq!((forward.addresses[sender], forward.ports[sender]), (tuple.source, ports[0]));
        }

        #[test]
        fn retransmits_are_detected_and_excluded_from_rtt(first in prop_oneof![any::<u32>(), u32::MAX - 300..]) {
            let at = |offset| first.wrapping_add(offset);
            let mut end = FlowEnd::zeroed();
            prop_assert!(!end.send(&segment(SYN, at(0), 1, 0), NANOS_PER_MILLI));
            end.receive(&segment(SYN | ACK, 0, 1, at(1)), 9 * NANOS_PER_MILLI);
            prop_assert_eq!(end.round_trip_micros, 8001);

            prop_assert!(!end.send(&segment(ACK, at(1), 0, 0), 10 * NANOS_PER_MILLI));
            prop_assert!(!end.send(&segment(ACK, at(1), 100, 0), 10 * NANOS_PER_MILLI));
            prop_assert!(!end.send(&segment(ACK, at(101), 100, 0), 11 * NANOS_PER_MILLI));
            end.receive(&segment(ACK, 0, 0, at(1)), 12 * NANOS_PER_MILLI);
            prop_assert!(end.send(&segment(ACK, at(1), 100, 0), 200 * NANOS_PER_MILLI));
            end.receive(&segment(ACK, 0, 0, at(201)), 201 * NANOS_PER_MILLI);
            prop_assert_eq!(end.round_trip_micros, 8001);

            prop_assert!(!end.send(&segment(ACK | FIN, at(201), 101, 0), 300 * NANOS_PER_MILLI));
            end.receive(&segment(ACK, 0, 0, at(302)), 316 * NANOS_PER_MILLI);
            prop_assert_eq!(end.round_trip_micros, 9001);
            prop_assert!(end.has(FlowEnd::OPENED) && end.has(FlowEnd::CLOSED));

            // A new connection reuses the same ports with lower sequence numbers.
            let again = segment(SYN, first.wrapping_sub(5000), 1, 0);
            prop_assert!(!end.send(&again, 400 * NANOS_PER_MILLI));
            prop_assert!(!end.has(FlowEnd::CLOSED));
            prop_assert!(end.send(&again, 1400 * NANOS_PER_MILLI));
        }
    }
}
