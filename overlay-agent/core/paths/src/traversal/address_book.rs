//! Collects the addresses at which a peer may be reachable, and remembers them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::{id::NodeId, replicated::view::ViewPeer};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::{
    HostPort, Members, NodeAddresses, PathChanges, StoredRoutes, names::NameCache,
    peer::PeerSearch, stored::merge_join_hosts,
};

/// The numbers of addresses and of names that are remembered for each peer.
const MAX_KNOWN: (usize, usize) = (10, 4);
/// The first release in which a dual-stack node moves its tunnels to its second IP family. Probes
/// also announce this ability, but a peer that has never responded has sent none.
const FAMILY_SWITCH_RELEASE: (u32, u32) = (0, 6);

/// The addresses and names of the peers, besides those in the member list.
#[derive(Debug, Default)]
pub(super) struct AddressBook {
    announced: BTreeMap<NodeId, NodeAddresses>,
    /// See [`StoredRoutes`] for these three fields.
    join_hosts: Vec<HostPort>,
    known: SharedMap<NodeId, Vec<HostPort>>,
    alternatives: SharedMap<NodeId, Vec<SocketAddr>>,
    names: NameCache,
}

impl AddressBook {
    pub fn restore(&mut self, stored: &StoredRoutes, members: &SharedMap<NodeId, ViewPeer>) {
        self.join_hosts = stored.all_join_hosts();
        for (node, hosts) in stored.known.iter() {
            if members.contains_key(node) {
                self.known.insert(*node, hosts.clone());
            }
        }
    }

    pub fn store(&self, stored: &mut StoredRoutes) {
        stored.join_hosts.clone_from(&self.join_hosts);
        stored.known = self.known.clone();
        stored.alternatives = self.alternatives.clone();
    }

    /// Returns the address row of each peer that has one.
    pub const fn announced(&self) -> &BTreeMap<NodeId, NodeAddresses> {
        &self.announced
    }

    /// Records the address row of a peer. Returns whether it has changed.
    pub fn set_announced(
        &mut self,
        node: NodeId,
        mut row: NodeAddresses,
        members: &Members,
    ) -> bool {
        row.sanitize(members.vxlan_port);
        let row = (!row.is_empty()).then_some(row);
        if self.announced.get(&node) == row.as_ref() || members.peer(&node).is_none() {
            return false;
        }
        match row {
            Some(row) => self.announced.insert(node, row),
            None => self.announced.remove(&node),
        };
        true
    }

    pub fn remove_member(&mut self, node: NodeId, changes: &mut PathChanges) {
        changes.stored |= self.known.remove(&node).is_some();
        self.announced.remove(&node);
        self.set_alternatives(node, Vec::new(), changes);
    }

    pub fn has_join_hosts(&self) -> bool {
        !self.join_hosts.is_empty()
    }

    pub fn add_join_hosts(&mut self, hosts: &[HostPort], changes: &mut PathChanges) {
        self.join_hosts = merge_join_hosts(hosts, &self.join_hosts);
        changes.stored = true;
    }

    /// Sets the further addresses at which TCP connections try a manager.
    pub fn set_alternatives(
        &mut self,
        node: NodeId,
        addresses: Vec<SocketAddr>,
        changes: &mut PathChanges,
    ) {
        if self.alternatives.get(&node).map_or(&[][..], Vec::as_slice) != addresses {
            (self.alternatives).set(node, (!addresses.is_empty()).then_some(addresses));
            changes.stored = true;
        }
    }

    /// Looks up the names of a peer that does not respond.
    pub fn refresh_names(
        &mut self,
        node: &NodeId,
        members: &Members,
        with_fallbacks: bool,
        now: Instant,
    ) {
        for host in Vec::from_iter(self.hosts(node, members, with_fallbacks)) {
            if let Some(name) = host.name() {
                self.names.refresh(name, now);
            }
        }
    }

    pub fn take_lookups(&mut self) -> Vec<String> {
        std::mem::take(&mut self.names.lookups)
    }

    /// Records the addresses of a DNS name. If they have changed, returns the nodes with that name.
    pub fn record_lookup(
        &mut self,
        name: &str,
        found: &[IpAddr],
        members: &Members,
    ) -> Vec<NodeId> {
        if !self.names.record(name, found) {
            return Vec::new();
        }
        let nodes = self.known.keys().chain(members.managers()).copied();
        Vec::from_iter(nodes.filter(|node| self.has_name(node, name, members)))
    }

    pub fn has_name(&self, node: &NodeId, name: &str, members: &Members) -> bool {
        self.hosts(node, members, true)
            .any(|it| it.name() == Some(name))
    }

    /// Iterates over the addresses and names of `node`, except those in the member list.
    ///
    /// The fallbacks are for a peer that does not respond. They can be outdated, and in a cluster
    /// without NAT the join address can be a load balancer.
    pub fn hosts(
        &self,
        node: &NodeId,
        members: &Members,
        with_fallbacks: bool,
    ) -> impl Iterator<Item = HostPort> {
        let announced = self.announced.get(node).into_iter().flat_map(|row| {
            let addresses = row.private.iter().chain(&row.public).chain(&row.mappings);
            (addresses.map(|it| HostPort::from(*it))).chain(row.names.iter().cloned())
        });
        let known = self.known.get(node).into_iter().flatten();
        let join = self.join_hosts.iter();
        let join = join.filter(move |_| members.is_manager(node));
        let fallbacks = known.chain(join).filter(move |_| with_fallbacks);
        announced.chain(fallbacks.cloned())
    }

    /// Returns the addresses at which to probe `node`, in ascending order.
    pub fn candidates(
        &self,
        node: &NodeId,
        search: &PeerSearch,
        members: &Members,
        compares_families: bool,
        with_fallbacks: bool,
    ) -> Vec<SocketAddr> {
        let Some(member) = members.get(node) else {
            return Vec::new();
        };
        let listed = member.contact.control;
        let mut candidates = Vec::new();
        if !member.contact.is_placeholder(node) {
            candidates.push(listed);
            let can_switch = member.contact.software.release() >= Some(FAMILY_SWITCH_RELEASE);
            if members.source_for(listed).is_none()
                || compares_families
                || (with_fallbacks && search.selected.is_none() && can_switch)
            {
                let vteps = member.contact.vteps.iter();
                candidates.extend(vteps.map(|ip| SocketAddr::new(ip, listed.port())));
            }
        }
        for host in self.hosts(node, members, with_fallbacks) {
            match host.or_port(listed.port()) {
                HostPort::Address(address) => candidates.push(address),
                HostPort::Name(name, port) => {
                    let found = self.names.addresses(&name).iter();
                    candidates.extend(found.map(|ip| SocketAddr::new(*ip, port)));
                }
            }
        }
        candidates.extend(search.learned.last().map(|(address, _)| *address));
        let others = members.managers().iter().filter(|it| *it != node);
        let others = Vec::from_iter(others.filter_map(|it| members.get(it)));
        candidates.retain(|it| {
            // A peer in another site can have the private address of a manager.
            let is_other_manager = members.is_manager(node)
                && !member.contact.is_placeholder(node)
                && !self.announced.contains_key(node)
                && others.iter().any(|other| other.contact.control == *it);
            members.is_usable(*it) && !members.is_own_address(*it) && !is_other_manager
        });
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    /// Whether `address` is assigned to the host of `node`, so that no router of that peer
    /// translates it.
    pub fn is_host_address(&self, node: &NodeId, address: SocketAddr, members: &Members) -> bool {
        let private = self.announced.get(node).and_then(|row| row.private);
        let listed = members.get(node).map(|it| it.contact.addresses());
        private == Some(address) || listed.into_iter().flatten().any(|it| it == address.ip())
    }

    /// Remembers the announced addresses of `node`, and the address at which `node` has responded.
    /// After a reboot, this node needs these addresses to find a path before gossip can deliver rows.
    pub fn remember(
        &mut self,
        node: NodeId,
        responded: Option<SocketAddr>,
        members: &Members,
        changes: &mut PathChanges,
    ) {
        let listed = members.listed(&node);
        let old = self.known.get(&node).map_or(&[][..], Vec::as_slice);
        // The announced addresses were already remembered when they arrived.
        if responded.is_some_and(|it| Some(it) == listed || old.contains(&HostPort::from(it))) {
            return;
        }
        let new =
            (responded.map(HostPort::from).into_iter()).chain(self.hosts(&node, members, false));
        let new = Vec::from_iter(new.filter(|it| it.address() != listed || it.name().is_some()));
        if new.iter().all(|it| old.contains(it)) {
            return;
        }
        let (mut addresses, mut names) = (Vec::new(), Vec::new());
        for host in new.iter().chain(old) {
            let (list, limit) = match host {
                HostPort::Address(_) => (&mut addresses, MAX_KNOWN.0),
                HostPort::Name(..) => (&mut names, MAX_KNOWN.1),
            };
            if list.len() < limit && !list.contains(host) {
                list.push(host.clone());
            }
        }
        addresses.append(&mut names);
        if addresses != old {
            self.known.insert(node, addresses);
            changes.stored = true;
        }
    }
}
