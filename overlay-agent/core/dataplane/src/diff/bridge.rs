//! Orders the steps for `bridge_ports`. The bridge's own entry blocks the ports without an entry, so
//! it is written last and removed first.

use super::Diff;
use crate::{objects::ObjectTable as _, step::Step};

impl Diff<'_> {
    pub(super) fn set_bridge_ports(&mut self) {
        let current = &self.current.maps.bridge_ports;
        let mut entries = self.desired.maps.bridge_ports.entries_to_set(current);
        entries.sort_by_key(|(_, entry)| entry.hold_seconds);
        self.set_all(|it| Step::BridgePort(Box::new(it)), entries);
    }

    pub(super) fn remove_bridge_ports(&mut self) {
        let current = &self.current.maps.bridge_ports;
        let mut keys = self.desired.maps.bridge_ports.keys_to_remove(current);
        keys.sort_by_key(|key| current[key].hold_seconds == 0);
        self.remove_all(|it| Step::BridgePort(Box::new(it)), keys);
    }
}
