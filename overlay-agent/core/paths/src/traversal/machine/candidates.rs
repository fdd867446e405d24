//! Passes join addresses and DNS results to the address book, and tests the new candidates.

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::HostPort;

impl Traversal {
    /// Adds addresses and names of managers that the operator has specified.
    pub fn add_join_hosts(&mut self, hosts: &[HostPort], now: Instant) {
        self.book.add_join_hosts(hosts, &mut self.changes);
        for node in self.members.managers().clone() {
            self.update_search(node, |search| search.recheck_if_failing(now));
        }
    }

    /// Removes and returns the DNS names to look up, for [`Self::handle_lookup`].
    pub fn take_lookups(&mut self) -> Vec<String> {
        self.book.take_lookups()
    }

    /// Whether `name` is a join name or the name of a manager. A worker cannot add such a name.
    pub fn is_manager_name(&self, name: &str) -> bool {
        let mut managers = self.members.managers().iter();
        managers.any(|it| self.book.has_name(it, name, &self.members))
    }

    /// Processes the addresses of a DNS name. They are empty if the lookup has failed.
    pub fn handle_lookup(&mut self, name: &str, found: &[IpAddr], now: Instant) {
        for node in self.book.record_lookup(name, found, &self.members) {
            self.update_search(node, |search| search.recheck_if_failing(now));
        }
    }

    /// Returns the addresses at which to probe `node`, in ascending order.
    pub(super) fn candidates(&self, node: &NodeId, with_fallbacks: bool) -> Vec<SocketAddr> {
        let Some(search) = self.searches.get(node) else {
            return Vec::new();
        };
        let compares_families = self.compares_families(node);
        (self.book).candidates(
            node,
            search,
            &self.members,
            compares_families,
            with_fallbacks,
        )
    }

    /// Whether all known addresses of `node` are in an IP family in which this node has no address.
    pub fn is_in_another_family(&self, node: &NodeId) -> bool {
        let contact = self.members.get(node).map(|it| &it.contact);
        let listed = contact.filter(|it| !it.is_placeholder(node));
        let listed = listed.into_iter().flat_map(|it| it.addresses());
        let listed = listed.map(|ip| HostPort::Address((ip, 0).into()));
        let mut hosts = listed
            .chain(self.book.hosts(node, &self.members, false))
            .peekable();
        hosts.peek().is_some()
            && !self.responds(node)
            && hosts.all(
                |it| matches!(it, HostPort::Address(to) if self.members.source_for(to).is_none()),
            )
    }

    /// Updates the addresses at which TCP connections try a manager that answers no probes. A
    /// firewall can admit TCP and drop UDP.
    pub(super) fn refresh_alternatives(&mut self, node: NodeId) {
        let is_lost = self.members.is_manager(&node)
            && (self.searches.get(&node)).is_some_and(|it| it.selected.is_none() || it.is_silent);
        let mut addresses = match is_lost {
            true => self.candidates(&node, true),
            false => Vec::new(),
        };
        addresses.retain(|it| self.members.listed(&node) != Some(*it));
        self.book
            .set_alternatives(node, addresses, &mut self.changes);
    }
}
