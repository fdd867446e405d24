//! Brings packets of many sources into the order of their time, and tells which of them were dropped.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

/// A container's packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedPacket {
    /// Since 1970.
    pub time: Duration,
    /// Number of the interface in the file.
    pub interface: u32,
    pub direction: PacketDirection,
    /// Length of the packet, of which there may be less.
    pub length: u32,
    pub bytes: Vec<u8>,
    /// Why it was dropped.
    pub drop_reason: Option<String>,
}

/// As the container sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketDirection {
    Sent,
    Received,
}

/// The time from a container's sending to the drop, at the most: both are in one call of the kernel.
const DROP_MATCH_WINDOW: Duration = Duration::from_millis(20);

/// Packets that are not written yet.
#[derive(Debug, Default)]
pub struct ReorderBuffer {
    seen: BTreeMap<(Duration, u64), CapturedPacket>,
    dropped: Vec<CapturedPacket>,
    sequence: u64,
}

impl ReorderBuffer {
    /// A packet that passed a container's interface.
    pub fn push_seen(&mut self, packet: CapturedPacket) {
        self.sequence += 1;
        self.seen.insert((packet.time, self.sequence), packet);
    }

    /// A packet that a program dropped. If a container sent it, it was also seen there.
    pub fn push_dropped(&mut self, packet: CapturedPacket) {
        self.dropped.push(packet);
    }

    /// The packets until this time, in their order. By now everything from that time must be here.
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

    /// The same packet where the container sent it.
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
    fn dropped_packet_appears_once_with_its_reason() {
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
        fn every_packet_is_drained_once_and_in_order(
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
