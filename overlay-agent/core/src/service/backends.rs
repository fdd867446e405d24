//! Which endpoints stand behind each service, and which of them get new connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use super::row::{self, Affinity, ClusterService};
use crate::{
    cluster::{gossip::record::Addresses, id::NodeId, member::Availability, names::Labels},
    dataplane::routing::DesiredService,
    probe::{PathId, PathKind},
    replicated::view::ClusterView,
};

/// An endpoint behind a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub node: NodeId,
    pub name: CompactString,
    pub addresses: Addresses,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendState {
    /// It gets new connections.
    Ready,
    /// Its node is drained: it gets them only where none is ready.
    Drained,
    /// Its node does not answer on the data path.
    Unreachable,
}

impl BackendState {
    pub const ALL: [Self; 3] = [Self::Ready, Self::Drained, Self::Unreachable];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Drained => "drained",
            Self::Unreachable => "unreachable",
        }
    }
}

/// An endpoint, with all by which a service may choose it.
pub struct Candidate<'a> {
    pub network: Vni,
    pub backend: Backend,
    pub aliases: Vec<&'a str>,
    pub labels: Labels,
    /// Whether its names, and whether its labels, may not have been told since the start of this agent.
    pub untold: (bool, bool),
}

/// The addresses of the services that an endpoint's address was behind when this agent started.
pub type Earlier = BTreeMap<(Vni, IpAddr), Vec<IpAddr>>;

/// The services that a node sees.
#[derive(Debug, Default)]
pub struct Services {
    /// Ascending by network and name.
    all: Vec<ClusterService>,
    /// The backends of this node and of the others, each in the order of `all`.
    own: Vec<Vec<Backend>>,
    others: Vec<Vec<Backend>>,
    earlier: Earlier,
    silent: BTreeSet<PathId>,
}

impl Services {
    /// Takes the services of a view; whether they are others, whose backends must be chosen anew.
    pub fn follow(&mut self, view: &ClusterView) -> bool {
        let all: Vec<_> = row::all(&view.rows).collect();
        if all == self.all {
            return false;
        }
        let before = std::mem::replace(&mut self.all, all);
        for old in before
            .iter()
            .filter(|_| !self.earlier.is_empty())
            .collect::<Vec<_>>()
        {
            let now = self.named(old.network, &old.name);
            if now.is_none_or(|now| self.all[now].facts.selector != old.facts.selector) {
                for services in self.earlier.values_mut() {
                    services.retain(|address| !old.facts.addresses.contains(address));
                }
            }
        }
        self.own = vec![Vec::new(); self.all.len()];
        self.others.clone_from(&self.own);
        true
    }

    /// An endpoint stays behind these services as long as it is [untold](Candidate::untold).
    pub fn remember(&mut self, earlier: Earlier) {
        self.earlier = earlier;
    }

    /// Another endpoint may get the address of one that has ended.
    pub fn forget(&mut self, network: Vni, address: IpAddr) {
        self.earlier.remove(&(network, address));
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn has_network(&self, network: Vni) -> bool {
        let first = self.all.partition_point(|it| it.network < network);
        self.all.get(first).is_some_and(|it| it.network == network)
    }

    fn named(&self, network: Vni, name: &str) -> Option<usize> {
        let name = name.bytes().map(|byte| byte.to_ascii_lowercase());
        let place = |it: &ClusterService| {
            let by_name = || it.name.bytes().cmp(name.clone());
            it.network.cmp(&network).then_with(by_name)
        };
        self.all.binary_search_by(place).ok()
    }

    pub fn choose_own<'a>(&mut self, candidates: impl Iterator<Item = Candidate<'a>>) {
        self.own = self.choose(candidates);
    }

    pub fn choose_others<'a>(&mut self, candidates: impl Iterator<Item = Candidate<'a>>) {
        self.others = self.choose(candidates);
    }

    fn choose<'a>(&self, candidates: impl Iterator<Item = Candidate<'a>>) -> Vec<Vec<Backend>> {
        let mut by_label: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        let mut by_address = BTreeMap::new();
        for (number, ClusterService { network, facts, .. }) in self.all.iter().enumerate() {
            if let Some(first) = facts.selector.iter().next() {
                by_label.entry((*network, first)).or_default().push(number);
            }
            by_address.extend(facts.addresses.iter().map(|it| ((*network, *it), number)));
        }
        let selector = |number: usize| &self.all[number].facts.selector;
        let mut chosen = vec![Vec::new(); self.all.len()];
        for candidate in candidates {
            let Candidate {
                network,
                backend,
                aliases,
                labels,
                untold: (names_untold, labels_untold),
            } = candidate;
            let names = aliases.into_iter().chain([backend.name.as_str()]);
            let named = names.filter_map(|name| self.named(network, name));
            let mut behind: Vec<_> = named.filter(|it| selector(*it).is_empty()).collect();
            for label in labels.iter() {
                let begun = by_label.get(&(network, label)).into_iter().flatten();
                behind.extend(begun.filter(|it| {
                    let mut wanted = selector(**it).iter();
                    wanted.all(|(key, value)| labels.get(key) == Some(value))
                }));
            }
            let addresses = backend.addresses.iter();
            let earlier = addresses.filter_map(|it| self.earlier.get(&(network, *it)));
            let earlier = earlier
                .flatten()
                .filter_map(|it| by_address.get(&(network, *it)));
            behind.extend(earlier.filter(|it| match selector(**it).is_empty() {
                true => names_untold,
                false => labels_untold,
            }));
            behind.sort_unstable();
            behind.dedup();
            for number in behind {
                chosen[number].push(backend.clone());
            }
        }
        chosen
    }

    /// Takes the paths that do not answer; whether they are others.
    pub fn set_silent(&mut self, silent: BTreeSet<PathId>) -> bool {
        std::mem::replace(&mut self.silent, silent) != self.silent
    }

    /// Each service with its backends.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = (&ClusterService, impl Iterator<Item = &Backend> + Clone)> {
        let backends = self.own.iter().zip(&self.others);
        let backends = backends.map(|(own, others)| own.iter().chain(others));
        self.all.iter().zip(backends)
    }

    /// `None` for a backend of this node.
    pub fn path(view: &ClusterView, network: Vni, backend: &Backend) -> Option<PathId> {
        let peer = view.peers.get(&backend.node);
        Some(PathId {
            peer: peer.filter(|_| backend.node != view.node)?.index,
            kind: PathKind::from_encrypted(view.networks.get(&network)?.encrypted),
        })
    }

    pub fn state(&self, view: &ClusterView, network: Vni, backend: &Backend) -> BackendState {
        let path = || Self::path(view, network, backend);
        if !self.silent.is_empty() && path().is_some_and(|path| self.silent.contains(&path)) {
            return BackendState::Unreachable;
        }
        match view.peers.get(&backend.node).map(|peer| peer.availability) {
            Some(Availability::Drain) => BackendState::Drained,
            _ => BackendState::Ready,
        }
    }

    /// What the kernel needs of the services in these networks.
    pub fn desired(&self, view: &ClusterView, hosted: &BTreeSet<Vni>) -> Vec<DesiredService> {
        let here = self.iter().filter(|(it, _)| hosted.contains(&it.network));
        let desired = here.map(|(service, backends)| {
            let states = backends.map(|it| (self.state(view, service.network, it), it));
            let states: Vec<_> = states.collect();
            let best = states.iter().map(|(state, _)| *state).min();
            let best = best.filter(|state| *state != BackendState::Unreachable);
            let chosen = states.iter().filter(|(state, _)| Some(*state) == best);
            DesiredService {
                vni: service.network,
                name: service.name.clone(),
                addresses: service.facts.addresses.clone(),
                ports: service.facts.ports.iter().copied().collect(),
                affinity_seconds: match service.facts.affinity {
                    Affinity::None => 0,
                    Affinity::Client => 3 * 3600,
                },
                backends: chosen
                    .flat_map(|(_, it)| it.addresses.iter().copied())
                    .collect(),
            }
        });
        desired.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::rows::log,
        node::plan::testing::{self, BLUE, id, ip, vni},
        service::row::ServiceFacts,
    };

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        let pairs = pairs
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()));
        Labels::new(pairs.collect()).unwrap()
    }

    fn write(view: &mut ClusterView, name: &str, number: u8, selector: &[(&str, &str)]) {
        let service = ClusterService {
            network: vni(BLUE),
            name: name.into(),
            facts: ServiceFacts {
                addresses: vec![ip(BLUE, 200, number)],
                selector: labels(selector),
                ..ServiceFacts::default()
            },
        };
        let write = service.write(&view.rows);
        log::write(&mut view.rows, 1, write, |_| true).unwrap();
    }

    /// The only endpoint of a node.
    fn candidate(node: u8, name: &str) -> Candidate<'static> {
        Candidate {
            network: vni(BLUE),
            backend: Backend {
                node: id(node),
                name: name.into(),
                addresses: [ip(BLUE, node, 9)].into_iter().collect(),
            },
            aliases: Vec::new(),
            labels: Labels::default(),
            untold: (false, false),
        }
    }

    /// The nodes that get new connections, by service.
    fn nodes(services: &Services, view: &ClusterView) -> Vec<Vec<u8>> {
        let node = |address: &IpAddr| (1..=5).find(|node| ip(BLUE, *node, 9) == *address).unwrap();
        let desired = services.desired(view, &[vni(BLUE)].into());
        let of = |it: &DesiredService| it.backends.iter().map(node).collect();
        desired.iter().map(of).collect()
    }

    #[test]
    fn a_service_has_the_endpoints_of_its_name_or_with_all_its_labels() {
        let mut view = testing::view();
        write(&mut view, "api", 1, &[("app", "api"), ("tier", "front")]);
        write(&mut view, "web", 2, &[]);
        let mut services = Services::default();
        assert!(services.follow(&view) && !services.follow(&view));
        let with = |node, name, pairs: &[_]| Candidate {
            labels: labels(pairs),
            ..candidate(node, name)
        };
        let candidates = [
            with(2, "Web", &[("app", "api")]),
            with(3, "api", &[]),
            with(4, "x", &[("app", "api"), ("a", "b"), ("tier", "front")]),
            Candidate {
                aliases: vec!["web", "api"],
                ..candidate(5, "web")
            },
        ];
        services.choose_others(candidates.into_iter());
        assert_eq!(nodes(&services, &view), [vec![4], vec![2, 5]]);
    }

    #[test]
    fn drained_nodes_are_the_last_resort_and_silent_ones_none() {
        let mut view = testing::view();
        write(&mut view, "web", 1, &[]);
        let mut services = Services::default();
        services.follow(&view);
        let candidates = || [2, 3].map(|node| candidate(node, "web"));
        services.choose_others(candidates().into_iter());
        let paths = candidates().map(|it| Services::path(&view, it.network, &it.backend).unwrap());
        view.peers.get_mut(&id(2)).unwrap().availability = Availability::Drain;
        assert_eq!(nodes(&services, &view), [[3]]);
        assert!(services.set_silent([paths[1]].into()));
        assert_eq!(nodes(&services, &view), [[2]]);
        assert!(services.set_silent(paths.into()) && !services.set_silent(paths.into()));
        assert_eq!(nodes(&services, &view), [[0; 0]]);
    }

    #[test]
    fn a_backend_of_the_agent_before_stays_until_something_else_is_told() {
        let mut view = testing::view();
        write(&mut view, "web", 1, &[]);
        let mut services = Services::default();
        services.follow(&view);
        let behind = |node| ((vni(BLUE), ip(BLUE, node, 9)), vec![ip(BLUE, 200, 1)]);
        services.remember([2, 3].map(behind).into());
        let untold = |node| Candidate {
            untold: (true, true),
            ..candidate(node, "")
        };
        let candidates = || [untold(2), candidate(3, "db"), untold(4)].into_iter();
        services.choose_others(candidates());
        assert_eq!(nodes(&services, &view), [[2]]);
        write(&mut view, "web", 1, &[("app", "web")]);
        services.follow(&view);
        services.choose_others(candidates());
        assert_eq!(nodes(&services, &view), [[0; 0]]);
    }
}
