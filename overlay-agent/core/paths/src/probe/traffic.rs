//! Infers from a peer's counters whether containers use its paths, and whether they seem to be stuck.
//!
//! A probe and its reply have the same size, whichever node sends the probe. A difference between
//! the sent and the received bytes therefore comes from containers, or from a lost probe.

use overlay_ebpf::packet::ethernet;

use super::{TrafficCounters, mtu::MtuPriority};

/// Maximum number of frames that probes and their replies cause between two polls of the counters.
const MAX_PROBE_FRAMES: u64 = 12;
/// The smallest surplus of sent bytes that can contain a packet that was too large.
const MIN_STALLED_BYTES: i64 = 1000;

impl TrafficCounters {
    /// Whether the peer has responded, and enough data was sent that a packet may have been too large.
    pub(super) const fn show_data(self) -> bool {
        self.received > 0 && self.byte_surplus.saturating_abs() >= MIN_STALLED_BYTES
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ContainerTraffic {
    /// The bytes of this node's probes minus those of their replies, since the last poll.
    probe_surplus: i64,
    was_stalled: bool,
}

fn frame_len(size: u32) -> i64 {
    i64::from(size) + ethernet::HEADER_LEN as i64
}

impl ContainerTraffic {
    pub fn on_probe(&mut self, size: u32) {
        self.probe_surplus += frame_len(size);
    }

    pub fn on_reply(&mut self, size: u32) {
        self.probe_surplus -= frame_len(size);
    }

    /// Returns the priority with which to check the MTU, or `None` if the paths were idle.
    pub fn on_poll(&mut self, old: TrafficCounters, new: TrafficCounters) -> Option<MtuPriority> {
        let surplus = new.byte_surplus.wrapping_sub(old.byte_surplus);
        let surplus = surplus.wrapping_sub(std::mem::take(&mut self.probe_surplus));
        let sent = new.sent.saturating_sub(old.sent);
        let received = new.received.saturating_sub(old.received);
        let is_stalled =
            surplus >= MIN_STALLED_BYTES && sent > received && received <= MAX_PROBE_FRAMES;
        // A one-way stream always looks stalled, so only the change is evidence.
        let was_stalled = std::mem::replace(&mut self.was_stalled, is_stalled);
        match is_stalled && !was_stalled {
            true => Some(MtuPriority::Urgent),
            false => (surplus != 0).then_some(MtuPriority::Active),
        }
    }
}
