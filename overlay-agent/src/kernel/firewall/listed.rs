//! Defines the collection that holds the tables listed from nftables and legacy iptables.

use std::collections::BTreeMap;

use overlay_core::{dataplane::objects::ChainFamily, firewall::Table};

/// Firewall tables, keyed by family and name.
pub(super) type Tables = BTreeMap<(ChainFamily, String), Table>;
