//! What a member knows of the endpoints behind services.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::{MacAddr, Vni};
use rand::CryptoRng;

use super::Member;
use crate::{
    cluster::id::NodeId,
    dataplane::routing::KubernetesState,
    endpoint::row::EndpointAttributes,
    probe::PathId,
    service::backends::{Backend, Candidate, Earlier, Services},
    time::Instant,
};

impl Member {
    pub const fn services(&self) -> &Services {
        &self.services
    }

    /// Takes over the backends that the previous agent left in the kernel, for as long as [`Self::remember`] its endpoints.
    pub fn remember_backends(&mut self, earlier: Earlier) {
        self.services.remember(earlier);
    }

    /// Takes over what the previous agent was told: the orchestrator may be away. It must be called before [`Self::announce`].
    pub fn remember_orchestration(&mut self, earlier: Option<KubernetesState>) {
        self.orchestration = earlier;
    }

    pub const fn orchestration(&self) -> Option<&KubernetesState> {
        self.orchestration.as_ref()
    }

    pub fn orchestrate(&mut self, wanted: KubernetesState, now: Instant, rng: &mut impl CryptoRng) {
        self.orchestration = Some(wanted);
        self.plan_changed = true;
        self.settle(now, rng);
    }

    /// The paths to the backends of this node's endpoints.
    pub fn backend_paths(&self) -> BTreeSet<PathId> {
        let hosted = self.hosted();
        let services = self.services.iter();
        let here = services.filter(|(service, _)| hosted.contains(&service.network));
        here.flat_map(|(service, backends)| {
            backends.filter_map(|backend| Services::path(&self.view, service.network, backend))
        })
        .collect()
    }

    /// Takes those of them that do not answer.
    pub fn set_silent(&mut self, paths: BTreeSet<PathId>, now: Instant, rng: &mut impl CryptoRng) {
        self.backends_changed |= self.services.set_silent(paths);
        self.settle(now, rng);
    }

    /// The networks of this node's endpoints.
    pub fn hosted(&self) -> BTreeSet<Vni> {
        self.endpoints.iter().map(|endpoint| endpoint.vni).collect()
    }

    /// Chooses among the accepted endpoints, of which rows have told these facts.
    pub(super) fn choose_others_backends(
        &mut self,
        facts: &BTreeMap<(NodeId, Vni, MacAddr), EndpointAttributes>,
    ) {
        let networks = self.view.networks.keys().copied();
        let networks: BTreeSet<_> = networks
            .filter(|it| self.services.has_network(*it))
            .collect();
        let endpoints = self.accepted.endpoints();
        let endpoints = endpoints.filter(|(_, endpoint)| networks.contains(&endpoint.vni));
        let candidates = endpoints.map(|(node, endpoint)| {
            let facts = facts.get(&(*node, endpoint.vni, endpoint.mac));
            let names = facts.into_iter().flat_map(|facts| &facts.names);
            let untold = !self.informed || endpoint.name.is_empty();
            Candidate {
                network: endpoint.vni,
                backend: Backend {
                    node: *node,
                    name: endpoint.name.clone(),
                    addresses: endpoint.ips.clone(),
                },
                aliases: names.map(String::as_str).collect(),
                labels: facts.map(EndpointAttributes::labels).unwrap_or_default(),
                untold: (untold, untold),
            }
        });
        self.services.choose_others(candidates);
    }

    /// Chooses among this node's endpoints, and says what the kernel needs of all.
    pub(super) fn follow_backends(&mut self) {
        if !self.services.is_empty() {
            let mut aliases: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for alias in self.aliases.iter() {
                let of = aliases.entry((alias.vni, alias.addresses.first().copied()));
                of.or_default().push(alias.name.as_str());
            }
            let endpoints = self.endpoints.iter();
            let candidates = endpoints.map(|endpoint| {
                let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
                let aliases = aliases.remove(&(endpoint.vni, addresses.clone().next()));
                Candidate {
                    network: endpoint.vni,
                    backend: Backend {
                        node: self.view.node,
                        name: endpoint.name.as_str().into(),
                        addresses: addresses.collect(),
                    },
                    // Its engine is asked for them after the start.
                    untold: (aliases.is_none(), false),
                    aliases: aliases.unwrap_or_default(),
                    labels: endpoint.labels.clone(),
                }
            });
            self.services.choose_own(candidates);
        }
        let desired = self.services.desired(&self.view, &self.hosted());
        if desired != *self.desired_services {
            self.desired_services = desired.into();
            self.plan_changed = true;
        }
    }
}
