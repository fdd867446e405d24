//! Summarizes the kernel's SA counters per key slot, and finds sequence numbers that went back.

use std::collections::BTreeMap;

use overlay_ebpf::abi::PeerIndex;

use super::sa::{Direction, SlotKey};

/// The kernel's counters for the SAs of one key slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SaUsage {
    /// The highest sequence number that any lane has sent or received.
    pub sequence: u64,
    /// The total of all lanes.
    pub bytes: u64,
    /// Whether the sender's sequence number on a lane went back. For inbound SAs this is only a
    /// suspicion, because replayed and forged packets have the same effect on the counters.
    pub has_regressed: bool,
}

/// The kernel's counters for one SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneCounters {
    pub peer: PeerIndex,
    pub slot: SlotKey,
    /// The ID of the key and the installation time, which distinguish SAs with the same SPI.
    pub id: ([u8; 8], u64),
    /// The highest sequence number sent or received.
    pub sequence: u64,
    pub bytes: u64,
    pub packets: u64,
    /// The number of packets that failed the replay check or the integrity check.
    pub rejected: u64,
}

/// The sequence number and the rejected packets of each used SA at the previous reading.
#[derive(Debug, Default)]
pub struct UsageHistory(BTreeMap<([u8; 8], u64), (u64, u64)>);

impl UsageHistory {
    /// Tolerance in packets for comparing two counters, which the kernel reads without a lock.
    const READ_SKEW: u64 = 16;

    /// Records a reading of all SAs, and returns the usage of each key slot.
    pub fn update(&mut self, lanes: &[LaneCounters]) -> BTreeMap<(PeerIndex, SlotKey), SaUsage> {
        let before = std::mem::take(&mut self.0);
        let mut slots = BTreeMap::<_, SaUsage>::new();
        for lane in lanes {
            let (sequence, rejected) = before.get(&lane.id).copied().unwrap_or_default();
            let slot = slots.entry((lane.peer, lane.slot)).or_default();
            slot.sequence = slot.sequence.max(lane.sequence);
            slot.bytes = slot.bytes.saturating_add(lane.bytes);
            slot.has_regressed |= match lane.slot.direction {
                // Every packet takes at least one sequence number.
                Direction::Out => {
                    lane.sequence < sequence.max(lane.packets.saturating_sub(Self::READ_SKEW))
                }
                Direction::In => lane.sequence <= sequence && lane.rejected > rejected,
            };
            if (lane.sequence, lane.rejected) != (0, 0) {
                self.0.insert(lane.id, (lane.sequence, lane.rejected));
            }
        }
        slots
    }
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::Slot;

    use super::*;

    #[test]
    fn regression_is_found_on_any_lane_of_a_slot() {
        use Direction::{In, Out};
        // The first reading has key 1, sequence number 500, 100 packets and 3 rejected packets.
        for (direction, second, expected, case) in [
            (Out, (1, 500, 100, 3), false, "idle"),
            (Out, (1, 499, 100, 3), true, "behind the last reading"),
            (Out, (1, 501, 900, 3), true, "behind the packet count"),
            (Out, (2, 1, 1, 0), false, "a new key with the same SPI"),
            (In, (1, 500, 100, 3), false, "idle"),
            (In, (1, 600, 200, 9), false, "duplicates within traffic"),
            (In, (1, 500, 100, 4), true, "only rejected packets"),
        ] {
            let lane = |(key, sequence, packets, rejected)| LaneCounters {
                peer: PeerIndex::new(2).unwrap(),
                slot: SlotKey {
                    direction,
                    slot: Slot::new(1),
                },
                id: ([key; 8], 0),
                sequence,
                bytes: 10,
                packets,
                rejected,
            };
            let (mut history, busiest) = (UsageHistory::default(), lane((9, 7000, 7000, 0)));
            history.update(&[lane((1, 500, 100, 3)), busiest]);
            let slots = history.update(&[lane(second), busiest]);
            let expected = SaUsage {
                sequence: 7000,
                bytes: 20,
                has_regressed: expected,
            };
            assert_eq!(Vec::from_iter(slots.into_values()), [expected], "{case}");
        }
    }
}
