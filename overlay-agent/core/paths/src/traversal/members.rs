//! Indexes the member list, and derives this host's own addresses from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::{
    id::NodeId,
    identity::Role,
    replicated::view::{ClusterView, ViewPeer},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_primitives::shared_map::SharedMap;

use super::{addresses::is_usable, set_membership};

/// The members of the cluster, including this node.
pub struct Members {
    pub(super) local: NodeId,
    pub(super) vxlan_port: u16,
    /// See [`Self::private_address`].
    pub(super) private: Option<SocketAddr>,
    all: SharedMap<NodeId, ViewPeer>,
    managers: BTreeSet<NodeId>,
    by_index: BTreeMap<PeerIndex, NodeId>,
}

impl Members {
    /// Returns an empty list for the node that owns `view`.
    pub(super) fn new(view: &ClusterView) -> Self {
        Self {
            local: view.node,
            vxlan_port: view.settings.port,
            private: None,
            all: SharedMap::new(),
            managers: BTreeSet::new(),
            by_index: BTreeMap::new(),
        }
    }

    /// Replaces the list, and returns the previous one. The caller must pass each difference to
    /// [`Self::reindex`].
    pub(super) fn replace(
        &mut self,
        all: &SharedMap<NodeId, ViewPeer>,
    ) -> SharedMap<NodeId, ViewPeer> {
        std::mem::replace(&mut self.all, all.clone())
    }

    pub(super) fn reindex(&mut self, node: NodeId, old: Option<&ViewPeer>, new: Option<&ViewPeer>) {
        let is_manager = new.is_some_and(|it| it.role == Role::Manager);
        set_membership(&mut self.managers, node, is_manager);
        if let Some(old) = old.filter(|it| self.by_index.get(&it.index) == Some(&node)) {
            self.by_index.remove(&old.index);
        }
        self.by_index.extend(new.map(|it| (it.index, node)));
    }

    pub const fn managers(&self) -> &BTreeSet<NodeId> {
        &self.managers
    }

    /// Returns the host's own address, if the member list has a different one.
    pub const fn private_address(&self) -> Option<SocketAddr> {
        self.private
    }

    pub(super) const fn all(&self) -> &SharedMap<NodeId, ViewPeer> {
        &self.all
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&ViewPeer> {
        self.all.get(node)
    }

    /// Like [`Self::get`], but returns `None` for this node.
    pub(super) fn peer(&self, node: &NodeId) -> Option<&ViewPeer> {
        self.get(node).filter(|_| *node != self.local)
    }

    pub(super) fn at(&self, index: PeerIndex) -> Option<NodeId> {
        self.by_index.get(&index).copied()
    }

    pub(super) fn is_manager(&self, node: &NodeId) -> bool {
        self.managers.contains(node)
    }

    /// Returns the control address of `node` in the member list.
    pub(super) fn listed(&self, node: &NodeId) -> Option<SocketAddr> {
        self.get(node).map(|it| it.contact.control)
    }

    /// Whether a member can be at `address`.
    pub(super) fn is_usable(&self, address: SocketAddr) -> bool {
        is_usable(address, self.vxlan_port)
    }

    pub(super) fn own_port(&self) -> u16 {
        self.listed(&self.local).map_or(0, |own| own.port())
    }

    /// Iterates over the IP addresses of this host from which it reaches its peers.
    pub(super) fn own_ips(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.get(&self.local).filter(|_| self.private.is_none());
        let listed = listed.into_iter().flat_map(|own| own.contact.addresses());
        listed.chain(self.private.map(|address| address.ip()))
    }

    /// Returns this host's address of the same IP family as `to`.
    pub(super) fn source_for(&self, to: SocketAddr) -> Option<IpAddr> {
        self.own_ips().find(|ip| ip.is_ipv4() == to.is_ipv4())
    }

    /// Whether this host has an address in both IP families.
    pub(super) fn is_dual_stack(&self) -> bool {
        self.own_ips().any(|ip| ip.is_ipv4()) && self.own_ips().any(|ip| ip.is_ipv6())
    }

    pub(super) fn is_own_address(&self, address: SocketAddr) -> bool {
        self.own_port() == address.port() && self.own_ips().any(|ip| ip == address.ip())
    }
}
