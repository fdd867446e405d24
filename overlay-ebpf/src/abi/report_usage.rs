//! The map `report_usage`, which applies the [`Quota`](super::Quota) to the tables from which the
//! agent reports denials and flows.
//!
//! An entry belongs to the sender of its first packet, so a scan uses up the quota of the scanner
//! and not that of its targets.

use bytemuck::{Pod, Zeroable};

use super::{AddressKey, CountedFlowKey, PolicyDenialKey};

/// A table whose entries are counted in `report_usage`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportTable {
    /// `policy_denials`.
    Denials = 0,
    /// `counted_flows`.
    Flows = 1,
    /// `counted_pairs`.
    Pairs = 2,
}

impl ReportTable {
    #[inline(always)]
    pub const fn capacity(self) -> usize {
        match self {
            Self::Denials => PolicyDenialKey::CAPACITY,
            Self::Flows => CountedFlowKey::MOST,
            Self::Pairs => CountedFlowKey::MOST_PAIRS,
        }
    }

    /// Whether a sender may have reached its quota when the table has this many entries.
    pub const fn is_short(self, entries: usize) -> bool {
        entries >= self.capacity() / 4 * 3
    }
}

/// Key of `report_usage`. The value is a `u64`, which counts the sender's entries in the table.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct ReportUser {
    /// A [`ReportTable`].
    pub table: u32,
    pub sender: AddressKey,
}

impl ReportUser {
    /// Maximum number of entries in `report_usage`.
    pub const CAPACITY: usize = 4096;
    /// Stands for all addresses of a network that are not in `addresses`, such as those of external
    /// clients. A sender could otherwise get a new quota for each address of a subnet.
    pub const OTHER_ADDRESSES: [u8; 16] = [0; 16];

    /// Returns the key that counts all entries of a table.
    #[inline(always)]
    pub const fn total(table: u32) -> Self {
        let (vni, address) = (0, Self::OTHER_ADDRESSES);
        let sender = AddressKey { vni, address };
        Self { table, sender }
    }
}
