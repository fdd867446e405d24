//! Looks up the names of services and of other nodes' endpoints.
//!
//! The names stay in the node's own tables, of which this module holds snapshots. Taking a snapshot
//! copies no entry, so its cost does not depend on the size of the cluster.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use overlay_cluster::{id::NodeId, replicated::view::ViewPeer};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{aliases::RemoteAliases, claims::AcceptedEndpoints, owner_table::LookupKey};
use overlay_paths::probe::{PathId, PathKind};
use overlay_primitives::shared_map::{SharedMap, SharedSet};
use overlay_service::backends::SelectedBackends;

use super::{NameAddresses, is_original_name, is_valid_name};
use crate::attaching::AttachingEndpoints;

#[derive(Debug, Clone, Default)]
pub(super) struct ClusterNames {
    pub endpoints: AcceptedEndpoints,
    pub attaching: AttachingEndpoints,
    pub aliases: RemoteAliases,
    pub services: SelectedBackends,
    pub local_node: Option<NodeId>,
    pub members: SharedMap<NodeId, ViewPeer>,
    /// The nodes that gossip reports as up.
    pub up: SharedSet<NodeId>,
    /// The data paths on which probes are failing.
    pub failing_paths: Arc<BTreeSet<PathId>>,
    /// Whether the client has the [`MIGRATION_ALIAS`](super::MIGRATION_ALIAS).
    pub is_client_migrating: bool,
}

impl ClusterNames {
    fn is_reachable(&self, node: &NodeId, kind: PathKind) -> bool {
        let is_failing = |peer: &ViewPeer| {
            let peer = peer.index;
            self.failing_paths.contains(&PathId { peer, kind })
        };
        self.local_node == Some(*node)
            || (self.up.contains(node) && !self.members.get(node).is_some_and(is_failing))
    }

    /// Returns the virtual addresses of the service `name`. An unknown service has none.
    ///
    /// For a migrating client, an orchestrator's service has none while it has no backend. The
    /// container engine then resolves the name in its own network, where the tasks still run.
    pub fn service_addresses(&self, vni: Vni, name: &str) -> &[IpAddr] {
        let has_backend = || {
            let found = self.services.get(&(vni, name.into()));
            found.is_some_and(|(_, backends)| !backends.is_empty())
        };
        let service = self.services.service(vni, name);
        let service = service.filter(|it| {
            !self.is_client_migrating
                || it.attributes.orchestrator_service().is_none()
                || has_backend()
        });
        service.map_or(&[], |it| it.attributes.addresses.as_slice())
    }

    /// Returns the virtual addresses of the services that have `alias` and a backend.
    pub fn alias_addresses(&self, vni: Vni, alias: &str) -> Option<NameAddresses> {
        let mut found = NameAddresses::default();
        let ids = self.services.index().with_alias(vni, alias).into_iter();
        for (service, backends) in ids.filter_map(|id| self.services.get(id)) {
            if !backends.is_empty() {
                found.reachable.extend(&service.attributes.addresses);
            }
        }
        (!found.reachable.is_empty()).then_some(found)
    }

    /// Adds the addresses of the remote endpoints that have `name` as their name or alias. For
    /// `tasks.NAME`, also adds the backends of the service. `kind` is the network's kind of path.
    pub fn add_addresses(&self, vni: Vni, kind: PathKind, name: &str, found: &mut NameAddresses) {
        let mut add = |node: &NodeId, addresses: &[IpAddr]| {
            found.add(!self.is_reachable(node, kind), addresses.iter().copied());
        };
        let is_named = |network: Vni, own: &str| network == vni && own.eq_ignore_ascii_case(name);
        for (node, endpoints) in self.endpoints.candidates(LookupKey::Name(vni, name)) {
            for endpoint in endpoints.iter().filter(|it| is_named(it.vni, &it.name)) {
                if !self.attaching.contains(node, (endpoint.vni, endpoint.mac)) {
                    add(node, &endpoint.ips);
                }
            }
        }
        for (node, aliases) in self.aliases.candidates(LookupKey::Name(vni, name)) {
            for alias in aliases.iter().filter(|it| is_named(it.vni, &it.name)) {
                add(node, &alias.addresses);
            }
        }
        let service = name.strip_prefix("tasks.");
        if let Some((_, backends)) = service.and_then(|it| self.services.get(&(vni, it.into()))) {
            for backend in backends {
                add(&backend.node, &backend.addresses);
            }
        }
    }

    /// Iterates over the aliases of the remote endpoint that has `address`.
    pub fn aliases_of(&self, vni: Vni, address: IpAddr) -> impl Iterator<Item = &str> {
        let owners = self.aliases.candidates(LookupKey::Address(vni, address));
        let aliases = owners.flat_map(|(_, aliases)| aliases.iter().rev());
        let aliases = aliases.filter(move |it| it.vni == vni && it.addresses.contains(&address));
        aliases.map(|it| it.name.as_str())
    }

    /// Returns the name of the remote endpoint that has `address`, or else one of its aliases, or
    /// else the name of the service that has the address.
    pub fn name_of(&self, vni: Vni, address: IpAddr) -> Option<&str> {
        let endpoint = self.endpoints.by_address(vni, address);
        let endpoint = endpoint.map(|(_, it)| {
            let mut aliases = self.aliases_of(vni, address);
            let original = aliases.find(|alias| is_original_name(alias, &it.name));
            original.unwrap_or(it.name.as_str())
        });
        let services = self.services.index().at((vni, address));
        (endpoint.into_iter())
            .chain(self.aliases_of(vni, address))
            .chain(services.map(|it| it.name.as_str()))
            .find(|name| is_valid_name(name))
    }
}
