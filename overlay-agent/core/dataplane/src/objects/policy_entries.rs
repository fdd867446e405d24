//! The contents of the BPF maps for [network policies](overlay_ebpf::abi::policy).

use std::collections::BTreeMap;

use overlay_ebpf::abi;
use overlay_primitives::shared_map::SharedMap;

/// The compiled network policies. All tables are empty if no policy selects a local endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyEntries {
    pub targets: BTreeMap<abi::EndpointKey, abi::PolicyTarget>,
    pub peers: SharedMap<abi::AddressKey, abi::PolicyPeer>,
    /// The class of each prefix.
    pub blocks: SharedMap<abi::PrefixKey, u64>,
    /// The selector at each position of each class.
    pub classes: SharedMap<abi::PolicyClassKey, u64>,
    pub rules: SharedMap<abi::PolicyRuleKey, abi::PolicyRule>,
}
