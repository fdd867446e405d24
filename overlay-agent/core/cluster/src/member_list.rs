//! The member list: the cluster's current members, the nodes that have left, and the evicted nodes.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use overlay_ebpf::abi::PeerIndex;
use serde::{Deserialize, Serialize};

use super::{
    member::{Availability, ClusterMember, Contact, ContactError, MemberKey, Presence, Role},
    member_index::{MemberIndex, UniqueValue},
};
pub use crate::identity::revocation::MemberStatus;
use overlay_primitives::{diagnostic::REMEDY, shared_map::SharedMap, time::Timestamp};

use crate::{
    id::NodeId,
    names::{Labels, NodeName},
};

/// The reason why a lookup or change of the member list failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberListError {
    /// No member has this id.
    #[error("there is no node {0} in this cluster{REMEDY}list the nodes with `overlay node ls`")]
    Unknown(NodeId),
    /// The node was evicted, so its key is permanently revoked.
    #[error(
        "node {node} was evicted (name {name}, index {index}){REMEDY}remove its node key, and \
         join with a new key"
    )]
    Evicted {
        node: NodeId,
        name: NodeName,
        index: PeerIndex,
    },
    /// The node has left the cluster and has not rejoined.
    #[error("node {name} has left the cluster{REMEDY}join it to the cluster again, or remove it")]
    HasLeft { name: NodeName },
    /// Another node already uses the requested name.
    #[error(
        "name {wanted} belongs to node {holder}{REMEDY}choose another name with `--name`, or \
         remove that node if it no longer exists"
    )]
    NameTaken { wanted: NodeName, holder: NodeId },
    /// Another node already uses the VTEP address.
    #[error(
        "address {address} belongs to node {holder}{REMEDY}advertise another address, or remove \
         that node if it no longer exists"
    )]
    AddressTaken { address: IpAddr, holder: NodeName },
    /// Another node already uses the same control address and port.
    #[error(
        "control address {address} belongs to node {holder}{REMEDY}choose another address or port"
    )]
    ControlTaken {
        address: SocketAddr,
        holder: NodeName,
    },
    /// The node's addresses are not valid.
    #[error(transparent)]
    Contact(#[from] ContactError),
    /// The joining node is already a member under a different name.
    #[error(
        "node {node} is already a member under the name {name}, not {wanted}{REMEDY}join as \
         {name}, or rename the node"
    )]
    OtherName {
        node: NodeId,
        name: NodeName,
        wanted: NodeName,
    },
    /// The joining node is already a member, and its role differs from that of the join token.
    #[error(
        "node {name} is already a {role}, but the join token is for a {wanted}{REMEDY}change its \
         role with `overlay node promote` or `overlay node demote`"
    )]
    OtherRole {
        name: NodeName,
        role: Role,
        wanted: Role,
    },
    /// The change would leave the cluster without a manager.
    #[error("node {name} is the last manager{REMEDY}promote another node first")]
    LastManager { name: NodeName },
    /// The node cannot be removed, because it is still running and has not left. It can only be
    /// evicted.
    #[error(
        "node {name} is not down and has not left the cluster{REMEDY}stop the node, run `overlay \
         leave` on it, or evict it with `--force`"
    )]
    NotDown { name: NodeName },
    /// The cluster has reached [`MemberList::MAX`] members.
    #[error(
        "the cluster has reached the limit of {limit} nodes{REMEDY}remove nodes that no longer \
         exist"
    )]
    Full { limit: usize },
    /// All node indices have been assigned. Indices are never reused.
    #[error(
        "all {max} node indices have been assigned, and indices are never reused{REMEDY}create a \
         new cluster",
        max = PeerIndex::MAX
    )]
    IndicesExhausted,
}

/// The record of an evicted node. It is kept forever, so that the node's key is never accepted
/// again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictedNode {
    pub index: PeerIndex,
    pub name: NodeName,
    pub at: Timestamp,
}

/// The key, name, addresses and labels of a node that requests to join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinCandidate {
    pub key: MemberKey,
    pub name: NodeName,
    pub contact: Contact,
    pub labels: Labels,
}

/// Describes how a successful join changed the member list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// The node is a new member with a new index.
    New,
    /// The node had left, and rejoins with its previous index.
    Back,
    /// The node was already a member. It repeated the join request, possibly with new addresses.
    Again,
}

/// The cluster's members and evicted nodes, keyed by node id. A clone shares its entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredMemberList")]
pub struct MemberList {
    members: SharedMap<NodeId, ClusterMember>,
    evicted: SharedMap<NodeId, EvictedNode>,
    /// The index for the next new member. It exceeds [`PeerIndex::MAX`] once all indices have been
    /// assigned.
    next_index: u32,
    #[serde(skip)]
    lookup: MemberIndex,
}

#[derive(Deserialize)]
struct StoredMemberList {
    members: SharedMap<NodeId, ClusterMember>,
    evicted: SharedMap<NodeId, EvictedNode>,
    next_index: u32,
}

impl From<StoredMemberList> for MemberList {
    fn from(stored: StoredMemberList) -> Self {
        let mut lookup = MemberIndex::default();
        for (node, member) in &stored.members {
            lookup.add(*node, member);
        }
        Self {
            members: stored.members,
            evicted: stored.evicted,
            next_index: stored.next_index,
            lookup,
        }
    }
}

impl Default for MemberList {
    fn default() -> Self {
        Self {
            members: SharedMap::new(),
            evicted: SharedMap::new(),
            next_index: 1,
            lookup: MemberIndex::default(),
        }
    }
}

impl MemberList {
    /// Maximum number of members, including those that have left.
    pub const MAX: usize = 16_384;

    /// Number of node indices to skip when a backup is restored. Nodes that joined after the backup
    /// was taken may be using them.
    pub const RESTORE_GAP: u32 = 4096;

    pub fn get(&self, node: &NodeId) -> Option<&ClusterMember> {
        self.members.get(node)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, &ClusterMember)> {
        self.members.iter()
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub const fn evicted(&self) -> &SharedMap<NodeId, EvictedNode> {
        &self.evicted
    }

    pub fn by_name(&self, name: &NodeName) -> Option<(&NodeId, &ClusterMember)> {
        let node = self.lookup.holder(&UniqueValue::Name(name.clone()))?;
        Some((node, self.members.get(node)?))
    }

    pub fn managers(&self) -> impl Iterator<Item = (&NodeId, &ClusterMember)> {
        let managers = self.lookup.managers();
        managers.filter_map(|node| Some((node, self.members.get(node)?)))
    }

    /// Returns the node's status, which determines whether its certificates are accepted.
    pub fn member_status(&self, node: &NodeId) -> MemberStatus {
        match self.members.get(node) {
            Some(member) if member.is_present() => MemberStatus::Member {
                role: member.role,
                joined: member.joined,
            },
            Some(_) => MemberStatus::Left,
            None if self.evicted.contains_key(node) => MemberStatus::Evicted,
            None => MemberStatus::Unknown,
        }
    }

    /// Returns the node's entry, even if the node has left. Fails if the node is unknown or was
    /// evicted.
    pub fn member(&self, node: &NodeId) -> Result<&ClusterMember, MemberListError> {
        if let Some(member) = self.members.get(node) {
            return Ok(member);
        }
        Err(match self.evicted.get(node) {
            Some(evicted) => MemberListError::Evicted {
                node: *node,
                name: evicted.name.clone(),
                index: evicted.index,
            },
            None => MemberListError::Unknown(*node),
        })
    }

    /// Returns the node's entry. Fails if the node has left, is unknown or was evicted.
    pub fn present_member(&self, node: &NodeId) -> Result<&ClusterMember, MemberListError> {
        let member = self.member(node)?;
        if member.is_present() {
            Ok(member)
        } else {
            Err(MemberListError::HasLeft {
                name: member.name.clone(),
            })
        }
    }

    /// Checks that `candidate` may join as `role`, and returns whether it would be a new, returning
    /// or existing member.
    pub fn check_join(
        &self,
        candidate: &JoinCandidate,
        role: Role,
    ) -> Result<Admission, MemberListError> {
        let node = candidate.key.id();
        self.check_contact(&node, &candidate.contact)?;
        match self.member(&node) {
            Err(MemberListError::Unknown(_)) => {
                if self.former_member_named(&candidate.name).is_none() {
                    self.check_name(&node, &candidate.name)?;
                }
                if self.members.len() >= Self::MAX {
                    return Err(MemberListError::Full { limit: Self::MAX });
                }
                PeerIndex::new(self.next_index).map_err(|_| MemberListError::IndicesExhausted)?;
                Ok(Admission::New)
            }
            Err(error) => Err(error),
            Ok(member) if member.name != candidate.name => Err(MemberListError::OtherName {
                node,
                name: member.name.clone(),
                wanted: candidate.name.clone(),
            }),
            Ok(member) if !member.is_present() => Ok(Admission::Back),
            Ok(member) if member.role != role => Err(MemberListError::OtherRole {
                name: member.name.clone(),
                role: member.role,
                wanted: role,
            }),
            Ok(_) => Ok(Admission::Again),
        }
    }

    /// Admits `candidate` if [`Self::check_join`] allows it.
    ///
    /// A repeated join updates only the node's contact. If the name belongs to a different node
    /// that has left, that node's entry is removed.
    pub fn join(
        &mut self,
        now: Timestamp,
        candidate: JoinCandidate,
        role: Role,
    ) -> Result<(PeerIndex, Admission), MemberListError> {
        let admission = self.check_join(&candidate, role)?;
        let node = candidate.key.id();
        if let Some(mut member) = self.take(&node) {
            member.contact = candidate.contact;
            if admission == Admission::Back {
                member.role = role;
                member.availability = Availability::Active;
                member.presence = Presence::Present;
                member.labels = candidate.labels;
                member.joined = now;
            }
            let index = member.index;
            self.put(node, member);
            return Ok((index, admission));
        }
        let index =
            PeerIndex::new(self.next_index).map_err(|_| MemberListError::IndicesExhausted)?;
        self.next_index += 1;
        if let Some(left) = self.former_member_named(&candidate.name) {
            self.take(&left);
        }
        let member = ClusterMember {
            index,
            name: candidate.name,
            key: candidate.key,
            role,
            availability: Availability::Active,
            presence: Presence::Present,
            contact: candidate.contact,
            labels: candidate.labels,
            joined: now,
        };
        self.put(node, member);
        Ok((index, admission))
    }

    /// Checks that `contact` is valid and does not use an address of another current member.
    pub fn check_contact(&self, node: &NodeId, contact: &Contact) -> Result<(), MemberListError> {
        contact.check()?;
        let values = contact.vteps.iter().map(UniqueValue::Vtep);
        let values = values.chain([UniqueValue::Control(contact.control)]);
        let holders = values.filter_map(|value| self.lookup.holder(&value));
        let first = holders.filter(|holder| *holder != node).min();
        if let Some(other) = first.and_then(|holder| self.members.get(holder)) {
            // VTEP addresses must be unique. Control addresses may share an IP address if their
            // ports differ.
            if let Some(address) = contact
                .vteps
                .iter()
                .find(|address| other.contact.vteps.iter().any(|vtep| vtep == *address))
            {
                return Err(MemberListError::AddressTaken {
                    address,
                    holder: other.name.clone(),
                });
            }
            return Err(MemberListError::ControlTaken {
                address: contact.control,
                holder: other.name.clone(),
            });
        }
        Ok(())
    }

    /// Returns the member with this name if it has left.
    ///
    /// A node deletes its key when it leaves, so the host returns with a new node id and may reuse
    /// the name.
    fn former_member_named(&self, name: &NodeName) -> Option<NodeId> {
        let (node, member) = self.by_name(name)?;
        (!member.is_present()).then_some(*node)
    }

    fn check_name(&self, node: &NodeId, name: &NodeName) -> Result<(), MemberListError> {
        match self.by_name(name) {
            Some((holder, _)) if holder != node => Err(MemberListError::NameTaken {
                wanted: name.clone(),
                holder: *holder,
            }),
            Some(_) | None => Ok(()),
        }
    }

    pub fn set_contact(&mut self, node: &NodeId, contact: Contact) -> Result<(), MemberListError> {
        self.check_contact(node, &contact)?;
        self.modify(node, |member| member.contact = contact)
    }

    pub fn rename(&mut self, node: &NodeId, name: NodeName) -> Result<(), MemberListError> {
        self.member(node)?;
        self.check_name(node, &name)?;
        self.modify(node, |member| member.name = name)
    }

    pub fn set_role(&mut self, node: &NodeId, role: Role) -> Result<(), MemberListError> {
        self.present_member(node)?;
        if role == Role::Worker {
            self.check_not_last_manager(node)?;
        }
        self.modify(node, |member| member.role = role)
    }

    pub fn set_availability(
        &mut self,
        node: &NodeId,
        availability: Availability,
    ) -> Result<(), MemberListError> {
        self.modify(node, |member| member.availability = availability)
    }

    pub fn set_labels(&mut self, node: &NodeId, labels: Labels) -> Result<(), MemberListError> {
        self.modify(node, |member| member.labels = labels)
    }

    pub fn leave(&mut self, now: Timestamp, node: &NodeId) -> Result<(), MemberListError> {
        self.present_member(node)?;
        self.check_not_last_manager(node)?;
        self.modify(node, |member| member.presence = Presence::Left { at: now })
    }

    /// Removes a member. The member must have left, or `down` must indicate that the managers
    /// consider it down.
    pub fn remove(&mut self, node: &NodeId, down: bool) -> Result<(), MemberListError> {
        let member = self.member(node)?;
        if member.is_present() && !down {
            return Err(MemberListError::NotDown {
                name: member.name.clone(),
            });
        }
        self.check_not_last_manager(node)?;
        self.take(node);
        Ok(())
    }

    /// Checks that the node can be evicted: it must be a member, and must not be the last manager.
    pub fn check_evict(&self, node: &NodeId) -> Result<(), MemberListError> {
        self.member(node)?;
        self.check_not_last_manager(node)
    }

    /// Removes a member, even a running one, and permanently bans its key.
    pub fn evict(&mut self, now: Timestamp, node: &NodeId) -> Result<PeerIndex, MemberListError> {
        self.check_evict(node)?;
        let Some(member) = self.take(node) else {
            return Err(MemberListError::Unknown(*node));
        };
        let evicted = EvictedNode {
            index: member.index,
            name: member.name,
            at: now,
        };
        self.evicted.insert(*node, evicted);
        Ok(member.index)
    }

    /// Skips the node indices that may have been assigned after the restored backup was taken.
    pub fn skip_indices(&mut self, count: u32) {
        self.next_index = (self.next_index.saturating_add(count)).min(PeerIndex::MAX + 1);
    }

    /// Returns the number of node indices that can still be assigned.
    pub const fn remaining_indices(&self) -> u32 {
        (PeerIndex::MAX + 1).saturating_sub(self.next_index)
    }

    fn check_not_last_manager(&self, node: &NodeId) -> Result<(), MemberListError> {
        match self.members.get(node) {
            Some(member) if member.is_manager() && self.managers().nth(1).is_none() => {
                Err(MemberListError::LastManager {
                    name: member.name.clone(),
                })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Changes the entry of a member that has not left.
    fn modify(
        &mut self,
        node: &NodeId,
        change: impl FnOnce(&mut ClusterMember),
    ) -> Result<(), MemberListError> {
        self.present_member(node)?;
        let mut member = self.take(node).ok_or(MemberListError::Unknown(*node))?;
        change(&mut member);
        self.put(*node, member);
        Ok(())
    }

    fn take(&mut self, node: &NodeId) -> Option<ClusterMember> {
        let member = self.members.remove(node)?;
        self.lookup.remove(node, &member);
        Some(member)
    }

    fn put(&mut self, node: NodeId, member: ClusterMember) {
        self.lookup.add(node, &member);
        self.members.insert(node, member);
    }

    /// Checks the member list's invariants, and returns a description of the first violation. A
    /// violation indicates disk corruption or a bug in this module.
    pub fn find_inconsistency(&self) -> Option<String> {
        if self.members.len() > Self::MAX {
            return Some(format!(
                "there are too many members ({})",
                self.members.len()
            ));
        }
        if self.managers().next().is_none() {
            return Some("there is no manager".into());
        }
        let mut names = std::collections::BTreeSet::new();
        let mut indices = std::collections::BTreeSet::new();
        let mut vteps = BTreeMap::new();
        let mut controls = BTreeMap::new();
        for (node, member) in &self.members {
            if member.key.id() != *node {
                return Some(format!("node {node} has the key of {}", member.key.id()));
            }
            if self.evicted.contains_key(node) {
                return Some(format!("node {node} is both a member and evicted"));
            }
            if !names.insert(&member.name) {
                return Some(format!("two nodes are named {}", member.name));
            }
            if !indices.insert(member.index) || member.index.get() >= self.next_index {
                return Some(format!(
                    "node index {} is a duplicate or was never assigned",
                    member.index
                ));
            }
            if let Err(error) = member.contact.check() {
                return Some(error.to_string());
            }
            if !member.is_present() {
                continue;
            }
            for address in member.contact.vteps.iter() {
                if vteps.insert(address, node).is_some() {
                    return Some(format!("two nodes have the address {address}"));
                }
            }
            if controls.insert(member.contact.control, node).is_some() {
                return Some(format!("two nodes listen on {}", member.contact.control));
            }
        }
        for evicted in self.evicted.values() {
            if !indices.insert(evicted.index) || evicted.index.get() >= self.next_index {
                return Some(format!(
                    "node index {} is a duplicate or was never assigned",
                    evicted.index
                ));
            }
        }
        (self.next_index > PeerIndex::MAX + 1).then(|| "the next node index is out of range".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::fixtures::{applicant, now};

    fn member_list(nodes: u8) -> (MemberList, Vec<NodeId>) {
        let mut members = MemberList::default();
        let ids = (1..=nodes)
            .map(|n| {
                let role = if n == 1 { Role::Manager } else { Role::Worker };
                members.join(now(0), applicant(n), role).expect("joins");
                applicant(n).key.id()
            })
            .collect();
        assert_eq!(members.find_inconsistency(), None);
        (members, ids)
    }

    #[test]
    fn repeated_join_returns_same_index() {
        let (mut members, _) = member_list(3);
        let before = members.clone();
        let (index, admission) = members
            .join(now(9), applicant(2), Role::Worker)
            .expect("joins");
        assert_eq!((index.get(), admission), (2, Admission::Again));
        assert_eq!(members, before);
    }

    #[test]
    fn node_index_is_not_reused_after_removal_or_eviction() {
        let (mut members, ids) = member_list(3);
        members.remove(&ids[1], true).expect("removed");
        members.evict(now(1), &ids[2]).expect("evicted");
        let (index, admission) = members
            .join(now(2), applicant(2), Role::Worker)
            .expect("joins");
        assert_eq!((index.get(), admission), (4, Admission::New));
        assert_eq!(members.find_inconsistency(), None);
    }

    #[test]
    fn rejoining_node_keeps_its_index() {
        let (mut members, ids) = member_list(3);
        members.leave(now(1), &ids[1]).expect("leaves");
        assert_eq!(members.member_status(&ids[1]), MemberStatus::Left);
        let (index, admission) = members
            .join(now(2), applicant(2), Role::Worker)
            .expect("joins");
        assert_eq!((index.get(), admission), (2, Admission::Back));
        let joined = now(2);
        let role = Role::Worker;
        assert_eq!(
            members.member_status(&ids[1]),
            MemberStatus::Member { role, joined }
        );
    }

    #[test]
    fn joining_node_may_reuse_name_of_node_that_left() {
        let (mut members, ids) = member_list(3);
        let mut back = applicant(4);
        back.name = applicant(2).name;
        back.contact = applicant(2).contact;
        members.leave(now(1), &ids[1]).expect("leaves");
        let name = applicant(2).name;
        assert!(
            members.rename(&ids[2], name).is_err(),
            "a rename cannot take the name of a node that left"
        );
        let (index, admission) = members
            .join(now(2), back.clone(), Role::Worker)
            .expect("joins");
        assert_eq!((index.get(), admission), (4, Admission::New));
        assert_eq!(members.member_status(&ids[1]), MemberStatus::Unknown);
        assert_eq!(members.find_inconsistency(), None);
        // The old key cannot rejoin, because the new node has taken over its name and address.
        let error = members
            .join(now(3), applicant(2), Role::Worker)
            .expect_err("the address and the name are taken");
        assert!(
            matches!(error, MemberListError::AddressTaken { .. }),
            "{error}"
        );
    }

    #[test]
    fn evicted_key_cannot_rejoin() {
        let (mut members, ids) = member_list(2);
        members.evict(now(1), &ids[1]).expect("evicted");
        assert_eq!(members.member_status(&ids[1]), MemberStatus::Evicted);
        let error = members
            .join(now(2), applicant(2), Role::Worker)
            .expect_err("evicted");
        assert!(matches!(error, MemberListError::Evicted { .. }), "{error}");
    }

    #[test]
    fn the_last_manager_neither_leaves_nor_is_demoted_removed_or_evicted() {
        let (mut members, ids) = member_list(2);
        let before = members.clone();
        let last = |result: Result<(), MemberListError>| {
            assert!(
                matches!(result, Err(MemberListError::LastManager { .. })),
                "{result:?}"
            );
        };
        last(members.leave(now(1), &ids[0]));
        last(members.set_role(&ids[0], Role::Worker));
        last(members.remove(&ids[0], true));
        last(members.evict(now(1), &ids[0]).map(|_| ()));
        assert_eq!(members, before);
        members.set_role(&ids[1], Role::Manager).expect("promoted");
        members.set_role(&ids[0], Role::Worker).expect("demoted");
    }

    #[test]
    fn duplicate_name_or_address_error_names_the_node_that_uses_it() {
        let (mut members, ids) = member_list(2);
        let mut other = applicant(3);
        other.name = applicant(2).name;
        let error = members
            .join(now(1), other, Role::Worker)
            .expect_err("a name twice")
            .to_string();
        assert!(error.contains(&ids[1].to_string()), "{error}");
        let mut other = applicant(3);
        other.contact.vteps = applicant(2).contact.vteps;
        let error = members
            .join(now(1), other, Role::Worker)
            .expect_err("an address twice")
            .to_string();
        assert!(error.contains("node node-2"), "{error}");
        let mut contact = applicant(3).contact;
        contact.control = applicant(1).contact.control;
        let error = members
            .set_contact(&ids[1], contact)
            .expect_err("a control address twice");
        assert!(
            matches!(error, MemberListError::ControlTaken { .. }),
            "{error}"
        );
        let name = applicant(1).name;
        assert!(members.rename(&ids[1], name).is_err());
    }

    #[test]
    fn active_node_cannot_be_removed() {
        let (mut members, ids) = member_list(2);
        assert!(members.remove(&ids[1], false).is_err());
        members.leave(now(1), &ids[1]).expect("leaves");
        members.remove(&ids[1], false).expect("removed");
        assert_eq!(members.member_status(&ids[1]), MemberStatus::Unknown);
    }

    #[test]
    fn join_fails_after_the_highest_node_index_is_assigned() {
        let (mut members, _) = member_list(1);
        members.next_index = PeerIndex::MAX;
        let (index, _) = members
            .join(now(1), applicant(2), Role::Worker)
            .expect("joins");
        assert_eq!(index.get(), PeerIndex::MAX);
        assert_eq!(
            members.join(now(1), applicant(3), Role::Worker),
            Err(MemberListError::IndicesExhausted)
        );
        members.skip_indices(MemberList::RESTORE_GAP);
        assert_eq!(members.find_inconsistency(), None);
    }
}
