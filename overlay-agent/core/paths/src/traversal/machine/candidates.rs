//! Collects the addresses at which a peer may be reachable, and remembers them.

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::{HostPort, addresses::is_usable};

/// The numbers of addresses and of names that are remembered for each peer.
const MAX_KNOWN: (usize, usize) = (10, 4);
/// The first release in which a dual-stack node moves its tunnels to its second IP family. Probes
/// also announce this ability, but a peer that has never responded has sent none.
const FAMILY_SWITCH_RELEASE: (u32, u32) = (0, 6);

impl Traversal {
    /// Adds addresses and names of managers that the operator has specified.
    pub fn add_join_hosts(&mut self, hosts: &[HostPort], now: Instant) {
        self.join_hosts = crate::traversal::stored::merge_join_hosts(hosts, &self.join_hosts);
        self.has_changed = true;
        for node in self.managers.clone() {
            self.update_search(node, |search| search.recheck_if_failing(now));
        }
    }

    /// Removes and returns the DNS names to look up, for [`Self::handle_lookup`].
    pub fn take_lookups(&mut self) -> Vec<String> {
        std::mem::take(&mut self.names.lookups)
    }

    /// Whether `name` is a join name or the name of a manager. A worker cannot add such a name.
    pub fn is_manager_name(&self, name: &str) -> bool {
        let mut hosts = self.managers.iter().flat_map(|it| self.hosts(it, true));
        hosts.any(|it| it.name() == Some(name))
    }

    /// Processes the addresses of a DNS name. They are empty if the lookup has failed.
    pub fn handle_lookup(&mut self, name: &str, found: &[IpAddr], now: Instant) {
        if !self.names.record(name, found) {
            return;
        }
        let has_name = |node: &NodeId| self.hosts(node, true).any(|it| it.name() == Some(name));
        let nodes = self.known.keys().chain(&self.managers).copied();
        for node in Vec::from_iter(nodes.filter(has_name)) {
            self.update_search(node, |search| search.recheck_if_failing(now));
        }
    }

    /// Looks up the names of a peer that does not respond.
    pub(super) fn refresh_names(&mut self, node: &NodeId, with_fallbacks: bool, now: Instant) {
        for host in Vec::from_iter(self.hosts(node, with_fallbacks)) {
            if let Some(name) = host.name() {
                self.names.refresh(name, now);
            }
        }
    }

    /// Iterates over the addresses and names of `node`, except those in the member list.
    ///
    /// The fallbacks are for a peer that does not respond. They can be outdated, and in a cluster
    /// without NAT the join address can be a load balancer.
    fn hosts(&self, node: &NodeId, with_fallbacks: bool) -> impl Iterator<Item = HostPort> {
        let announced = self.announced.get(node).into_iter().flat_map(|row| {
            let addresses = row.private.iter().chain(&row.public).chain(&row.mappings);
            (addresses.map(|it| HostPort::from(*it))).chain(row.names.iter().cloned())
        });
        let known = self.known.get(node).into_iter().flatten();
        let join = self.join_hosts.iter();
        let join = join.filter(move |_| self.managers.contains(node));
        let fallbacks = known.chain(join).filter(move |_| with_fallbacks);
        announced.chain(fallbacks.cloned())
    }

    /// Returns the addresses at which to probe `node`, in ascending order.
    pub(super) fn candidates(&self, node: &NodeId, with_fallbacks: bool) -> Vec<SocketAddr> {
        let (Some(member), Some(search)) = (self.members.get(node), self.searches.get(node)) else {
            return Vec::new();
        };
        let listed = member.contact.control;
        let mut candidates = Vec::new();
        if !member.contact.is_placeholder(node) {
            candidates.push(listed);
            let can_switch = member.contact.software.release() >= Some(FAMILY_SWITCH_RELEASE);
            if self.source_for(listed).is_none()
                || self.compares_families(node)
                || (with_fallbacks && search.selected.is_none() && can_switch)
            {
                let vteps = member.contact.vteps.iter();
                candidates.extend(vteps.map(|ip| SocketAddr::new(ip, listed.port())));
            }
        }
        for host in self.hosts(node, with_fallbacks) {
            match host.or_port(listed.port()) {
                HostPort::Address(address) => candidates.push(address),
                HostPort::Name(name, port) => {
                    let found = self.names.addresses(&name).iter();
                    candidates.extend(found.map(|ip| SocketAddr::new(*ip, port)));
                }
            }
        }
        candidates.extend(search.learned.last().map(|(address, _)| *address));
        let others = self.managers.iter().filter(|it| *it != node);
        let others = Vec::from_iter(others.filter_map(|it| self.members.get(it)));
        candidates.retain(|it| {
            // A peer in another site can have the private address of a manager.
            let is_other_manager = self.managers.contains(node)
                && !member.contact.is_placeholder(node)
                && !self.announced.contains_key(node)
                && others.iter().any(|other| other.contact.control == *it);
            is_usable(*it, self.vxlan_port) && !self.is_own_address(*it) && !is_other_manager
        });
        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    /// Whether all known addresses of `node` are in an IP family in which this node has no address.
    pub fn is_in_another_family(&self, node: &NodeId) -> bool {
        let contact = self.members.get(node).map(|it| &it.contact);
        let listed = contact.filter(|it| !it.is_placeholder(node));
        let listed = listed.into_iter().flat_map(|it| it.addresses());
        let listed = listed.map(|ip| HostPort::Address((ip, 0).into()));
        let mut hosts = listed.chain(self.hosts(node, false)).peekable();
        hosts.peek().is_some()
            && !self.responds(node)
            && hosts.all(|it| matches!(it, HostPort::Address(to) if self.source_for(to).is_none()))
    }

    /// Whether `address` is assigned to the host of `node`, so that no router of that peer
    /// translates it.
    pub(super) fn is_host_address(&self, node: &NodeId, address: SocketAddr) -> bool {
        let private = self.announced.get(node).and_then(|row| row.private);
        let listed = self.members.get(node).map(|it| it.contact.addresses());
        private == Some(address) || listed.into_iter().flatten().any(|it| it == address.ip())
    }

    /// Remembers the announced addresses of `node`, and the address at which `node` has responded.
    /// After a reboot, this node needs these addresses to find a path before gossip can deliver rows.
    pub(super) fn remember(&mut self, node: NodeId, responded: Option<SocketAddr>) {
        let listed = self.members.get(&node).map(|it| it.contact.control);
        let old = self.known.get(&node).map_or(&[][..], Vec::as_slice);
        // The announced addresses were already remembered when they arrived.
        if responded.is_some_and(|it| Some(it) == listed || old.contains(&HostPort::from(it))) {
            return;
        }
        let new = (responded.map(HostPort::from).into_iter()).chain(self.hosts(&node, false));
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
            self.has_changed = true;
        }
    }

    /// Updates the addresses at which TCP connections try a manager that answers no probes. A
    /// firewall can admit TCP and drop UDP.
    pub(super) fn refresh_alternatives(&mut self, node: NodeId) {
        let is_lost = self.managers.contains(&node)
            && (self.searches.get(&node)).is_some_and(|it| it.selected.is_none() || it.is_silent);
        let mut addresses = match is_lost {
            true => self.candidates(&node, true),
            false => Vec::new(),
        };
        addresses.retain(|it| self.members.get(&node).map(|it| it.contact.control) != Some(*it));
        if self.alternatives.get(&node).map_or(&[][..], Vec::as_slice) != addresses {
            (self.alternatives).set(node, (!addresses.is_empty()).then_some(addresses));
            self.has_changed = true;
        }
    }
}
