//! `counting`, `counted_flows`, `counted_pairs`: what containers exchange, for as long as somebody looks.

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
    /// The end of the time for which flows are counted, nanoseconds of `CLOCK_MONOTONIC`; 0 is never.
    pub until: u64,
    /// Packets for which neither map had room.
    pub missed: u64,
}

/// Key of `counted_flows`: both directions of a connection, as they are between the hosts. In `counted_pairs` the ports
/// are 0.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Pod, Zeroable)]
pub struct CountedFlowKey {
    /// The lesser by [`Ip::words`] first.
    pub addresses: [Ip; 2],
    pub ports: [u16; 2],
    pub vni: u32,
    /// As in [`Tuple`].
    pub protocol: u64,
}

impl CountedFlowKey {
    /// Entries of `counted_flows`.
    pub const MOST: usize = 16_384;
    /// Entries of `counted_pairs`, which takes what finds no room there.
    pub const MOST_PAIRS: usize = 4096;

    /// Makes this the key of a packet, and returns which of its ends is the sender.
    #[inline(always)]
    pub fn set(&mut self, tuple: &Tuple, vni: u32) -> usize {
        let (&[a, b], &[c, d]) = (tuple.source.words(), tuple.destination.words());
        let sender = usize::from(if a == c { b > d } else { a > c });
        self.addresses[sender & 1] = Ip::of([a, b]);
        self.addresses[!sender & 1] = Ip::of([c, d]);
        self.ports[sender & 1] = tuple.source_port;
        self.ports[!sender & 1] = tuple.destination_port;
        self.vni = vni;
        self.protocol = tuple.protocol;
        sender
    }
}

/// Value of `counted_flows` and `counted_pairs`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct CountedFlow {
    /// What each end of the key has sent.
    pub ends: [FlowEnd; 2],
    /// The service that the client asked for, or zeros. Only the client's host knows it.
    pub service: Ip,
    /// Time of the last packet, as [`Counting::until`].
    pub seen: u64,
    /// Node index of the other host; 0 if there is none, or no packet came so far.
    pub peer: u32,
    /// Number of the [`DropReason`](super::DropReason) of the last packet that was dropped.
    pub reason: u32,
    pub service_port: u16,
    /// The client's port before the service moved it.
    pub client_port: u16,
    pub reserved: u32,
}

/// What one end of a flow has sent. Only the counters are atomic: two processors may spoil one sample of the rest.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct FlowEnd {
    /// That went on. A GSO packet counts as its segments.
    pub packets: u64,
    /// Of the frames that went on.
    pub bytes: u64,
    pub dropped: u64,
    /// TCP segments that were sent before.
    pub retransmits: u64,
    /// When the segment was sent that ends at `timed`; 0 if none waits for its acknowledgement.
    pub timed_at: u64,
    pub timed: u32,
    /// The sequence number behind all that was sent.
    pub next: u32,
    /// Smoothed as in RFC 6298; 0 before the first sample.
    pub round_trip_micros: u32,
    /// [`Self::LOCAL`] and the bits after it.
    pub flags: u32,
}

impl FlowEnd {
    /// It is on this host. Retransmits and round trips are known only of such an end.
    pub const LOCAL: u32 = 1;
    /// `next` is known.
    pub const NUMBERED: u32 = 2;
    /// It is the client.
    pub const OPENED: u32 = 4;
    /// It has sent FIN or RST.
    pub const CLOSED: u32 = 8;
    /// It has sent the first packet that was counted.
    pub const FIRST: u32 = 16;

    #[inline(always)]
    pub const fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }

    /// Follows a TCP segment that this end sends at `now`. Returns whether it was sent before.
    #[inline(always)]
    pub fn send(&mut self, segment: &Segment, now: u64) -> bool {
        let flags = segment.packet.flags as u8;
        let end = segment.sequence.wrapping_add(segment.numbers);
        if flags & SYN != 0 && end != self.next {
            // A new connection has the ports of an old one.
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
            // Nobody knows which copy the acknowledgement is for (Karn's algorithm).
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

    /// Follows a TCP segment that this end gets at `now`.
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

/// Sequence numbers wrap (RFC 9293 section 3.4).
#[inline(always)]
const fn seq_before(one: u32, other: u32) -> bool {
    (one.wrapping_sub(other) as i32) < 0
}

/// Value of `counted_packet` (one entry on each processor): what the steps of counting pass on, for want of stack.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct CountedPacket {
    pub headers: [u16; MAX_HEADERS_LEN / 2],
    pub segment: Segment,
    pub key: CountedFlowKey,
    /// Stays zeros: what a new entry begins as.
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
        fn both_directions_share_a_key_with_opposite_ends(one: [u64; 2], other: [u64; 2], ports: [u16; 2]) {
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

            // The same ports once more, with lower numbers.
            let again = segment(SYN, first.wrapping_sub(5000), 1, 0);
            prop_assert!(!end.send(&again, 400 * NANOS_PER_MILLI));
            prop_assert!(!end.has(FlowEnd::CLOSED));
            prop_assert!(end.send(&again, 1400 * NANOS_PER_MILLI));
        }
    }
}
