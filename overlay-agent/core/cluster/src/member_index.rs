//! Finds members by name, address and role without scanning the member list.

use std::net::{IpAddr, SocketAddr};

use overlay_primitives::shared_map::{SharedMap, SharedSet};

use super::{id::NodeId, member::ClusterMember, names::NodeName};

/// A value that belongs to at most one member.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UniqueValue {
    Name(NodeName),
    Vtep(IpAddr),
    Control(SocketAddr),
}

/// The index of a member list. It is derived from the members, and is not stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct MemberIndex {
    holders: SharedMap<UniqueValue, NodeId>,
    managers: SharedSet<NodeId>,
}

/// A member that has left keeps its name, but not its addresses.
fn unique_values(member: &ClusterMember) -> impl Iterator<Item = UniqueValue> {
    let vteps = member.contact.vteps.iter().map(UniqueValue::Vtep);
    let addresses = vteps.chain([UniqueValue::Control(member.contact.control)]);
    let addresses = addresses.filter(|_| member.is_present());
    addresses.chain([UniqueValue::Name(member.name.clone())])
}

impl MemberIndex {
    pub fn add(&mut self, node: NodeId, member: &ClusterMember) {
        self.holders
            .extend(unique_values(member).map(|value| (value, node)));
        if member.is_manager() {
            self.managers.insert(node);
        }
    }

    pub fn remove(&mut self, node: &NodeId, member: &ClusterMember) {
        for value in unique_values(member) {
            self.holders.remove(&value);
        }
        self.managers.remove(node);
    }

    pub fn holder(&self, value: &UniqueValue) -> Option<&NodeId> {
        self.holders.get(value)
    }

    pub fn managers(&self) -> impl Iterator<Item = &NodeId> {
        self.managers.iter()
    }
}
