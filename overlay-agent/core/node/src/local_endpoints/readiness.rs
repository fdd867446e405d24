//! Records and publishes the readiness of this node's backends, and relates drains to the endpoints
//! in gossip.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use overlay_cluster::id::NodeId;
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::abi::Vni;
use overlay_gossip::{
    engine::PublishError,
    record::{RecordBody, RecordKey},
};
use overlay_primitives::time::Instant;
use overlay_service::{
    backends::{Backend, ServiceBackends},
    drain::{Drain, DrainKey},
    local_readiness::LocalReadiness,
    readiness::{EndpointKey, EndpointReadiness, RuntimeHealth},
    row::ClusterService,
};
use rand::CryptoRng;

use crate::{local_endpoints::OwnEndpoints, services::BackendLookup, shared::SharedState};

/// A local endpoint whose readiness the agent must check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalBackend {
    pub endpoint: EndpointKey,
    pub instance: u64,
    pub netns: NetnsRef,
    pub interface: String,
    pub addresses: Vec<IpAddr>,
    pub services: Vec<ClusterService>,
}

impl OwnEndpoints {
    pub const fn readiness(&self) -> &LocalReadiness {
        &self.readiness
    }

    /// Takes over the readiness that the previous agent process published.
    pub(crate) fn restore_readiness(
        &mut self,
        shared: &mut SharedState,
        stored: Vec<(EndpointKey, EndpointReadiness)>,
        now: Instant,
    ) {
        let adopted: BTreeSet<_> = self.endpoints.iter().map(|it| (it.vni, it.mac)).collect();
        for (endpoint, readiness) in stored {
            if adopted.contains(&endpoint) {
                self.readiness.restore(endpoint, readiness);
                let _unpublished = self.publish_readiness(shared, endpoint, now);
            }
        }
    }

    /// Records the health that a container runtime reports for the endpoints with the given
    /// networks and addresses.
    pub(crate) fn set_runtime_health(&mut self, reported: &BTreeMap<(Vni, IpAddr), RuntimeHealth>) {
        for endpoint in self.endpoints.iter() {
            let mut addresses = endpoint.addresses.iter();
            if let Some(health) = addresses.find_map(|(ip, _)| reported.get(&(endpoint.vni, *ip))) {
                let endpoint = (endpoint.vni, endpoint.mac);
                self.readiness.set_runtime_health(endpoint, *health);
            }
        }
    }

    /// Updates the readiness of the selected local backends, and publishes the changes. Returns
    /// whether there were any.
    pub(crate) fn sync_readiness(
        &mut self,
        shared: &mut SharedState,
        services: &mut ServiceBackends,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> bool {
        let (node, mut has_changed) = (shared.view.node, false);
        for endpoint in self.readiness.sync(services, node, rng) {
            // Ignore a failure: other nodes then count the backend as ready.
            let _unpublished = self.publish_readiness(shared, endpoint, now);
            has_changed = true;
        }
        services.set_readiness_on(node, |endpoint| self.readiness.get(endpoint).cloned());
        has_changed
    }

    /// Publishes an endpoint's readiness as rows. Withdraws the rows instead if the endpoint is
    /// detached.
    pub(crate) fn publish_readiness(
        &self,
        shared: &mut SharedState,
        endpoint: EndpointKey,
        now: Instant,
    ) -> Result<(), PublishError> {
        let value = self.readiness.get(endpoint);
        let rows = value.map(|it| it.to_rows(endpoint)).unwrap_or_default();
        shared.replace_rows(rows, |part| EndpointReadiness::key(endpoint, part), now)
    }
}

/// Reads the first row of an endpoint's readiness from gossip.
fn gossiped_readiness(
    shared: &SharedState,
    node: NodeId,
    endpoint: EndpointKey,
) -> Option<EndpointReadiness> {
    shared
        .row(node, &EndpointReadiness::key(endpoint, 0))?
        .read()
}

impl BackendLookup<'_> {
    /// Returns the local endpoints that are backends of at least one service.
    pub fn local_backends(self) -> Vec<LocalBackend> {
        let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (service, backend) in self.services.backends.backends_on(self.shared.view.node) {
            let of_backend = services.entry((service.network, backend.mac));
            of_backend.or_default().push(service.clone());
        }
        let backends = self.local.endpoints.iter().filter_map(|it| {
            let endpoint = (it.vni, it.mac);
            Some(LocalBackend {
                endpoint,
                services: services.remove(&endpoint)?,
                instance: self.local.readiness.get(endpoint)?.instance,
                netns: it.netns.clone(),
                interface: it.interface.clone(),
                addresses: it.addresses.iter().map(|(address, _)| *address).collect(),
            })
        });
        backends.collect()
    }

    /// Returns the endpoints that an operator can drain from `service`.
    ///
    /// A manager selects no backends in a network that it may not host. The result then contains
    /// all endpoints of that network.
    pub fn drain_candidates(self, service: &ClusterService) -> Vec<Backend> {
        let vni = service.network;
        if self.shared.view.networks.contains_key(&vni) {
            let found = self.services.backends.get(&service.id());
            return found.map_or_else(Vec::new, |(_, backends)| backends.to_vec());
        }
        let records = self.shared.gossip.store().live_records();
        let endpoints = records.filter_map(|(node, body)| match body {
            RecordBody::Endpoint(endpoint) if endpoint.vni == vni => Some(Backend {
                node,
                mac: endpoint.mac,
                readiness: gossiped_readiness(self.shared, node, (vni, endpoint.mac)).map(Arc::new),
                name: endpoint.name,
                addresses: endpoint.ips,
            }),
            _ => None,
        });
        endpoints.collect()
    }

    /// Whether gossip shows that a drained endpoint was detached or replaced. Returns `false` while
    /// the records of the endpoint's node are unknown.
    pub fn is_drain_obsolete(self, key: &DrainKey, drain: &Drain) -> bool {
        let Some(node) = drain
            .node
            .filter(|node| self.shared.view.peers.contains_key(node))
        else {
            return true;
        };
        let (store, vni, mac) = (self.shared.gossip.store(), key.network, key.mac);
        let readiness = gossiped_readiness(self.shared, node, (vni, mac));
        let current = Drain {
            node: Some(node),
            instance: readiness.map(|it| it.instance),
        };
        let exists = store.get(node, &RecordKey::Endpoint { vni, mac }).is_some();
        self.remote.is_synced
            && store.node_record(node).is_some()
            && !(exists && drain.matches(&current))
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::rows::log;
    use overlay_cluster::testing::view;
    use overlay_service::row::ServiceAttributes;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, endpoint, machine};

    #[test]
    fn drain_becomes_obsolete_when_its_endpoint_is_replaced_or_detached() {
        let (mut view, endpoint) = (view(), endpoint());
        let service = ClusterService {
            network: endpoint.vni,
            name: endpoint.name.clone(),
            attributes: ServiceAttributes::default(),
        };
        let write = service.to_row_write(&view.rows);
        log::write(&mut view.rows, 1, write, |_| true).unwrap();
        let network = view.networks[&endpoint.vni].name.to_string();
        let (mut member, rng) = (machine(view), &mut StdRng::seed_from_u64(2));
        member.adopt_endpoints(vec![endpoint.clone()], NOW).unwrap();
        member.advance(NOW, rng);
        let drain = Drain::of(&member.backends().drain_candidates(&service)[0]);
        let key = DrainKey {
            network: endpoint.vni,
            mac: endpoint.mac,
            service: service.name,
        };
        let earlier = Drain {
            instance: drain.instance.map(|it| !it),
            ..drain
        };
        assert!(
            !member.backends().is_drain_obsolete(&key, &earlier),
            "not synced yet"
        );
        member.remote.is_synced = true;
        assert!(member.backends().is_drain_obsolete(&key, &earlier));
        assert!(!member.backends().is_drain_obsolete(&key, &drain));
        member.detach(&network, &endpoint.name, NOW, rng).unwrap();
        assert!(member.backends().is_drain_obsolete(&key, &drain));
        let row = gossiped_readiness(
            &member.shared,
            member.shared.view.node,
            (key.network, key.mac),
        );
        assert_eq!(row, None);
    }
}
