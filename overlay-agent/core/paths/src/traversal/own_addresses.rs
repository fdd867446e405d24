//! Decides which addresses this node announces, and whether it is hidden behind NAT.

use std::{collections::BTreeSet, net::SocketAddr};

use overlay_cluster::{id::NodeId, identity::Role, replicated::view::ViewPeer};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::{
    HostPort, Members, NodeAddresses, PathChanges, StoredRoutes, addresses::ObservedAddresses,
    peer::Selection, set_membership,
};

/// The address at which a peer sees this node, according to the peer's reply.
pub(super) struct Observation {
    pub reporter: NodeId,
    pub address: SocketAddr,
    /// The source of the reply.
    pub from: SocketAddr,
    /// The reporter's selected address.
    pub selected: Option<Selection>,
}

/// This node's address row, and the evidence from which it is derived.
#[derive(Debug, Default)]
pub(super) struct OwnAddresses {
    configured: Vec<HostPort>,
    observed: ObservedAddresses,
    /// The peers behind NAT that have reached this node with an unsolicited request.
    open_to: BTreeSet<NodeId>,
    row: NodeAddresses,
    /// Whether the addresses in `row` reflect the other fields and the member list.
    is_current: bool,
}

impl OwnAddresses {
    pub fn restore(
        &mut self,
        stored: &StoredRoutes,
        members: &SharedMap<NodeId, ViewPeer>,
        now: Instant,
    ) {
        for (node, ip) in &stored.observed {
            if let Some(member) = members.get(node) {
                (self.observed).insert(*node, member.role == Role::Manager, (*ip, 0).into(), now);
            }
        }
        self.is_current = false;
    }

    pub fn store(&self, stored: &mut StoredRoutes) {
        stored.observed = self.observed.ips.clone();
    }

    pub const fn row(&self) -> &NodeAddresses {
        &self.row
    }

    pub fn set_configured(&mut self, public: &[HostPort]) {
        public.clone_into(&mut self.configured);
        self.is_current = false;
    }

    pub const fn on_members_changed(&mut self) {
        self.is_current = false;
    }

    /// Discards the report of a node that is no longer a member.
    pub fn remove_member(&mut self, node: NodeId, changes: &mut PathChanges) {
        changes.stored |= self.observed.remove(node);
    }

    /// Records whether `node` is behind NAT and has reached this node with an unsolicited request.
    pub fn set_open_to(&mut self, node: NodeId, is_open: bool) {
        set_membership(&mut self.open_to, node, is_open);
    }

    /// Whether this node is a worker without a forwarded port, as far as it knows.
    pub fn may_be_hidden(&self, members: &Members) -> bool {
        self.open_to.is_empty() && self.configured.is_empty() && !members.is_manager(&members.local)
    }

    /// Records the address at which a peer sees this node.
    ///
    /// A report that changed with each candidate would change this node's row in every recheck.
    /// Without NAT, a reply that has crossed a load balancer must not cause a row at all.
    pub fn observe(
        &mut self,
        observation: Observation,
        has_address_rows: bool,
        members: &Members,
        changes: &mut PathChanges,
        now: Instant,
    ) {
        let Observation {
            reporter,
            mut address,
            from,
            selected,
        } = observation;
        if members.own_ips().any(|ip| ip == address.ip()) {
            if self.observed.withdraw(reporter, now) {
                (changes.stored, self.is_current) = (true, false);
            }
            return;
        }
        let translated = selected.filter(|it| it.is_translated);
        let counts = translated.map_or(has_address_rows, |it| it.address == from);
        if counts && members.is_usable(address) {
            if translated.is_none() || address.port() == members.own_port() {
                address.set_port(0);
            }
            let is_manager = members.is_manager(&reporter);
            let before = self.observed.ips.get(&reporter);
            if is_manager && before.is_some_and(|it| *it != address.ip()) {
                changes.moved.insert(reporter);
            }
            if self.observed.insert(reporter, is_manager, address, now) {
                (changes.stored, self.is_current) = (true, false);
            }
        }
    }

    /// Derives the row again if necessary. Returns whether it has changed.
    pub fn update_row(&mut self, members: &Members) -> bool {
        let is_hidden = !self.row.is_empty() && self.may_be_hidden(members);
        if std::mem::replace(&mut self.is_current, true) && is_hidden == self.row.is_hidden {
            return false;
        }
        let mut row = NodeAddresses {
            private: members.private,
            mappings: self.observed.mappings.clone(),
            ..NodeAddresses::default()
        };
        let observed = self.observed.best.iter();
        let observed = observed.map(|ip| HostPort::Address((*ip, 0).into()));
        for host in self.configured.iter().cloned().chain(observed) {
            match host.or_port(members.own_port()) {
                HostPort::Address(address) if row.public.contains(&address) => {}
                HostPort::Address(address) => row.public.push(address),
                name @ HostPort::Name(..) => row.names.push(name),
            }
        }
        row.is_hidden = !row.is_empty() && self.may_be_hidden(members);
        let has_changed = row != self.row;
        self.row = row;
        has_changed
    }
}
