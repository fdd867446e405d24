//! Reads and removes the counts of the connections that network policies have denied.

use std::{collections::BTreeMap, path::Path};

use overlay_ebpf::abi::{PolicyDenialKey, map};

use super::{
    error::BpfError,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
};

type DenialMap = table!(PolicyDenialKey => u64);

/// Access to the map `policy_denials`. The map does not affect forwarding, so the data plane's lock
/// is not needed.
#[derive(Debug)]
pub struct PolicyDenials(DenialMap);

impl PolicyDenials {
    /// Opens the map. Returns `None` if no data plane with this map is pinned at `root`.
    pub fn open(root: &Path) -> Result<Option<Self>, BpfError> {
        let pins = PinRoot::new(root);
        if !pins.has_map(map::POLICY_DENIALS) {
            return Ok(None);
        }
        Ok(Some(Self(open_table(&pins, map::POLICY_DENIALS)?)))
    }

    pub fn read(&self) -> Result<BTreeMap<PolicyDenialKey, u64>, BpfError> {
        self.0.read()
    }

    /// Removes an entry, and returns its final count.
    pub fn take(&mut self, key: &PolicyDenialKey) -> Result<Option<u64>, BpfError> {
        self.0.take(key)
    }
}
