//! Reads which local endpoints have failed the source checks of the BPF programs.

use std::{collections::BTreeMap, path::Path};

use overlay_ebpf::abi::{RejectedFrames, RejectedSender, map};

use super::{
    error::BpfError,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
};

/// The result is empty if no data plane with the map `rejected_senders` is pinned at `root`.
pub fn rejected_senders(root: &Path) -> Result<BTreeMap<RejectedSender, RejectedFrames>, BpfError> {
    let pins = PinRoot::new(root);
    if !pins.has_map(map::REJECTED_SENDERS) {
        return Ok(BTreeMap::new());
    }
    let senders: table!(RejectedSender => RejectedFrames) =
        open_table(&pins, map::REJECTED_SENDERS)?;
    senders.read()
}
