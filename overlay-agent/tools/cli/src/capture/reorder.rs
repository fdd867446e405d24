//! Sorts the packets from several capture sources by timestamp, and matches drop records with the
//! captured packets.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

/// A packet that was captured on a container's interface or reported as dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedPacket {
    /// Capture time, relative to the Unix epoch.
    pub time: Duration,
    /// Interface ID in the pcapng file.
    pub interface: u32,
    pub direction: PacketDirection,
    /// Original length of the packet in bytes. `bytes` may be truncated to less.
    pub length: u32,
    pub bytes: Vec<u8>,
    /// Set if the data plane dropped the packet.
    pub drop_reason: Option<String>,
}

/// The direction of a packet from the container's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketDirection {
    Sent,
    Received,
}

/// Maximum time between a container sending a packet and the data plane dropping it. The window can
/// be short because both happen in the same kernel call chain.
const DROP_MATCH_WINDOW: Duration = Duration::from_millis(20);

/// Holds captured packets until they can be written in timestamp order.
#[derive(Debug, Default)]
pub struct ReorderBuffer {
    seen: BTreeMap<(Duration, u64), CapturedPacket>,
    dropped: Vec<CapturedPacket>,
    sequence: u64,
}

impl ReorderBuffer {
    /// Adds a packet that was captured on a container's interface.
    pub fn push_seen(&mut self, packet: CapturedPacket) {
        self.sequence += 1;
        self.seen.insert((packet.time, self.sequence), packet);
    }

    /// Adds a packet that a BPF program dropped. If a local container sent the packet, it was also
    /// captured on that container's interface, and the two records are merged later.
    pub fn push_dropped(&mut self, packet: CapturedPacket) {
        self.dropped.push(packet);
    }

    /// Removes and returns the packets with timestamps up to `time`, oldest first. The caller must
    /// already have pushed all packets up to that time.
    pub fn drain_until(&mut self, time: Duration) -> impl Iterator<Item = CapturedPacket> + use<> {
        for packet in self
            .dropped
            .extract_if(.., |packet| packet.time <= time)
            .collect::<Vec<_>>()
        {
            match self.find_sent(&packet) {
                Some(sent) => sent.drop_reason = packet.drop_reason,
                None => self.push_seen(packet),
            }
        }
        let later = self.seen.split_off(&(time, u64::MAX));
        std::mem::replace(&mut self.seen, later).into_values()
    }

    /// Finds the copy of a dropped packet that was captured on the sending container's interface.
    fn find_sent(&mut self, dropped: &CapturedPacket) -> Option<&mut CapturedPacket> {
        if dropped.direction != PacketDirection::Sent {
            return None;
        }
        let from = Bound::Included((dropped.time.saturating_sub(DROP_MATCH_WINDOW), 0));
        let to = Bound::Included((dropped.time + DROP_MATCH_WINDOW, u64::MAX));
        let mut around = self.seen.range_mut((from, to)).map(|(_, packet)| packet);
        around.find(|packet| {
            packet.direction == PacketDirection::Sent
                && packet.drop_reason.is_none()
                && packet.length == dropped.length
                && packet.bytes.iter().zip(&dropped.bytes).all(|(a, b)| a == b)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn packet(
        millis: u64,
        direction: PacketDirection,
        bytes: &[u8],
        dropped: Option<&str>,
    ) -> CapturedPacket {
        CapturedPacket {
            time: Duration::from_millis(millis),
            interface: 1,
            direction,
            length: 100,
            bytes: bytes.to_vec(),
            drop_reason: dropped.map(str::to_owned),
        }
    }

    #[test]
    fn dropped_packet_appears_once_in_capture_with_its_drop_reason() {
        let mut buffer = ReorderBuffer::default();
        buffer.push_dropped(packet(11, PacketDirection::Sent, &[1, 2], Some("spoofed")));
        buffer.push_dropped(packet(
            12,
            PacketDirection::Received,
            &[1, 2],
            Some("not a member"),
        ));
        buffer.push_seen(packet(10, PacketDirection::Sent, &[1, 2, 3, 4], None));
        buffer.push_seen(packet(9, PacketDirection::Sent, &[5, 5, 5, 5], None));
        buffer.push_seen(packet(13, PacketDirection::Received, &[1, 2, 3, 4], None));
        let drained: Vec<_> = buffer
            .drain_until(Duration::from_millis(12))
            .map(|packet| (packet.time.as_millis(), packet.drop_reason))
            .collect();
        assert_eq!(
            drained,
            [
                (9, None),
                (10, Some("spoofed".into())),
                (12, Some("not a member".into()))
            ]
        );
        let last: Vec<_> = buffer.drain_until(Duration::MAX).collect();
        assert_eq!(last.len(), 1);
    }

    proptest! {
        #[test]
        fn reorder_buffer_returns_every_packet_once_in_timestamp_order(
            times in proptest::collection::vec(0..50_u64, 0..60),
            drain_times in proptest::collection::vec(0..60_u64, 0..5),
        ) {
            let mut buffer = ReorderBuffer::default();
            for time in &times {
                buffer.push_seen(packet(*time, PacketDirection::Received, &[], None));
            }
            let mut drain_times = drain_times;
            drain_times.sort_unstable();
            let mut found = Vec::new();
            for drain_time in drain_times.into_iter().chain([u64::MAX]) {
                found.extend(buffer.drain_until(Duration::from_millis(drain_time)).map(|packet| packet.time));
            }
            prop_assert_eq!(found.len(), times.len());
            prop_assert!(found.is_sorted());
        }
    }
}
