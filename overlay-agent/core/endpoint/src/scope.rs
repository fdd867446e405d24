//! Describes which endpoints a validation covers.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::{MacAddr, Vni};

/// The endpoints of one node that a validation covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    All,
    /// The endpoints with these VNIs and MAC addresses, including those that no longer exist.
    Only(BTreeSet<(Vni, MacAddr)>),
}

/// The nodes that a validation covers, each with its scope.
pub type Scopes = BTreeMap<NodeId, Scope>;

impl Scope {
    /// Returns the covered endpoints, or `None` if all are covered.
    pub const fn keys(&self) -> Option<&BTreeSet<(Vni, MacAddr)>> {
        match self {
            Self::All => None,
            Self::Only(keys) => Some(keys),
        }
    }

    pub fn contains(&self, key: (Vni, MacAddr)) -> bool {
        self.keys().is_none_or(|keys| keys.contains(&key))
    }

    pub fn insert(&mut self, key: (Vni, MacAddr)) {
        if let Self::Only(keys) = self {
            keys.insert(key);
        }
    }
}
