//! Decides which backends of a service receive new connections, and explains the decision.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_dataplane::routing::{BackendReadiness, DesiredService};
use overlay_primitives::address::{family::Family, service_port::ServicePort};
use serde::{Deserialize, Serialize};

use super::{
    backends::{Backend, BackendState},
    http_check::HttpFailure,
    readiness::{Fault, Faults, RuntimeHealth, Target},
    row::{Affinity, ClusterService},
};

/// Why a backend is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendReason {
    Unreachable,
    Drained,
    NodeDrained,
    /// The first check of the backend, or Docker's first health check, has not succeeded yet.
    Starting,
    /// Docker reports the container as unhealthy.
    Unhealthy,
    Paused,
    NotListening,
    HealthCheckFailed,
}

impl BackendReason {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Drained => "drained",
            Self::NodeDrained => "node_drained",
            Self::Starting => "starting",
            Self::Unhealthy => "unhealthy",
            Self::Paused => "paused",
            Self::NotListening => "not_listening",
            Self::HealthCheckFailed => "health_check_failed",
        }
    }

    /// Returns the state to report. Clients of the API reject a state that release 0.4 lacks.
    pub const fn state(self) -> BackendState {
        match self {
            Self::Drained | Self::NodeDrained => BackendState::Drained,
            _ => BackendState::Unreachable,
        }
    }
}

/// The readiness of a backend as shown to the operator.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BackendStatus {
    /// `None` if the backend is ready.
    pub reason: Option<BackendReason>,
    /// The reason in detail. For a ready backend, it lists any ports that are closed nevertheless,
    /// and states whether the backends in the local node's site take precedence.
    pub message: Option<String>,
}

/// A backend with everything that determines whether it receives connections.
#[derive(Debug, Clone, Copy)]
pub struct AssessedBackend<'a> {
    pub backend: &'a Backend,
    pub is_unreachable: bool,
    pub is_drained: bool,
    pub is_node_drained: bool,
    /// Whether the service prefers the local node's site, and the backend is not in that site.
    pub is_outside_site: bool,
    pub runtime: RuntimeHealth,
    pub faults: Option<&'a Faults>,
}

/// Orders backends by preference. The backends with the lowest rank receive new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_closed: bool,
    is_unhealthy: bool,
    is_drained: bool,
    is_outside_site: bool,
}

impl AssessedBackend<'_> {
    fn has(&self, fault: Fault) -> bool {
        self.faults.is_some_and(|faults| faults.contains(&fault))
    }

    fn faults(&self) -> impl Iterator<Item = Fault> {
        self.faults.into_iter().flatten().copied()
    }

    fn http_failure(&self, service: &ClusterService) -> Option<HttpFailure> {
        let failure = self.faults().find_map(|fault| match fault {
            Fault::Http(failure) => Some(failure),
            _ => None,
        });
        // The backend's agent may have been down since the check was removed.
        failure.filter(|_| !service.attributes.health.is_none())
    }

    fn is_closed(&self, family: Family, target: Target) -> bool {
        self.has(Fault::Unchecked) || self.has(Fault::Closed(family, target))
    }

    fn families(&self) -> impl Iterator<Item = Family> {
        let addresses = self.backend.addresses.iter();
        addresses.map(|address| Family::from_address(*address))
    }

    fn listens_on(&self, target: Target) -> bool {
        self.families().any(|it| !self.is_closed(it, target))
    }

    /// Returns `None` if the backend must not be used even as a last resort.
    fn rank(&self, service: &ClusterService, family: Family, target: Target) -> Option<Rank> {
        (!self.is_unreachable).then(|| Rank {
            is_closed: self.is_closed(family, target),
            is_unhealthy: self.runtime != RuntimeHealth::Healthy
                || self.http_failure(service).is_some(),
            is_drained: self.is_drained || self.is_node_drained,
            is_outside_site: self.is_outside_site,
        })
    }

    /// Describes the `targets` on which the backend does not listen, if there are any.
    fn describe_closed(&self, targets: &BTreeSet<Target>) -> Option<String> {
        let closed = targets.iter().filter_map(|target| {
            let family = self.families().find(|it| self.is_closed(*it, *target))?;
            Some(match self.listens_on(*target) {
                true => format!("{target} over {family}"),
                false => target.to_string(),
            })
        });
        let closed: Vec<_> = closed.collect();
        (!closed.is_empty()).then(|| format!("not listening on {}", closed.join(", ")))
    }

    /// `served` holds the `targets` on which at least one backend of the service listens.
    fn status(
        &self,
        service: &ClusterService,
        targets: &BTreeSet<Target>,
        served: &BTreeSet<Target>,
    ) -> BackendStatus {
        use BackendReason as Reason;
        let because = |reason, message: &str| BackendStatus {
            reason: Some(reason),
            message: Some(message.to_owned()),
        };
        match self.runtime {
            _ if self.is_unreachable => {
                return because(Reason::Unreachable, "its node does not reply to probes");
            }
            _ if self.is_drained && service.attributes.orchestrator_service().is_some() => {
                return because(Reason::Drained, "drained by an operator or by Docker Swarm");
            }
            _ if self.is_drained => return because(Reason::Drained, "drained by an operator"),
            _ if self.is_node_drained => {
                return because(Reason::NodeDrained, "its node is drained");
            }
            RuntimeHealth::Starting => {
                return because(Reason::Starting, "Docker reports the container as starting");
            }
            RuntimeHealth::Unhealthy => {
                return because(
                    Reason::Unhealthy,
                    "Docker reports the container as unhealthy",
                );
            }
            RuntimeHealth::Paused => {
                return because(Reason::Paused, "Docker reports the container as paused");
            }
            RuntimeHealth::Healthy if self.has(Fault::Unchecked) => {
                return because(Reason::Starting, "not checked yet");
            }
            RuntimeHealth::Healthy => {}
        }
        // A port on which no backend listens does not distinguish the backends, unless all ports
        // are like that.
        let is_missing = served.is_empty() || served.iter().any(|it| !self.listens_on(*it));
        match self.http_failure(service).filter(|_| !is_missing) {
            Some(failure) => {
                let reason = match failure {
                    HttpFailure::Pending => Reason::Starting,
                    _ => Reason::HealthCheckFailed,
                };
                because(reason, &format!("the health check {failure}"))
            }
            None => BackendStatus {
                reason: is_missing.then_some(Reason::NotListening),
                message: self.describe_closed(targets),
            },
        }
    }
}

/// Returns the status of each of a service's `backends`, in the same order.
pub fn statuses(service: &ClusterService, backends: &[AssessedBackend<'_>]) -> Vec<BackendStatus> {
    let targets = Target::all(&service.attributes.ports);
    let mut served = targets.clone();
    served.retain(|target| backends.iter().any(|it| it.listens_on(*target)));
    let status = |it: &AssessedBackend<'_>| it.status(service, &targets, &served);
    let mut statuses: Vec<_> = backends.iter().map(status).collect();
    let mut all = backends.iter().zip(&statuses);
    if all.any(|(it, status)| status.reason.is_none() && !it.is_outside_site) {
        for (backend, status) in backends.iter().zip(&mut statuses) {
            if status.reason.is_none() && backend.is_outside_site {
                let closed = status.message.take().map(|it| format!("; {it}"));
                let closed = closed.unwrap_or_default();
                status.message = Some(format!("on standby: not in this node's site{closed}"));
            }
        }
    }
    statuses
}

/// The addresses that receive new connections, and the state of the others.
type Selection = (Vec<IpAddr>, BackendReadiness);

fn select(
    service: &ClusterService,
    backends: &[AssessedBackend<'_>],
    family: Family,
    target: Target,
) -> Selection {
    let ranked = backends.iter().flat_map(|it| {
        let rank = it.rank(service, family, target);
        let addresses = it.backend.addresses.iter();
        let addresses = addresses.filter(move |address| Family::from_address(**address) == family);
        addresses.map(move |address| (*address, rank))
    });
    let best = ranked.clone().filter_map(|(_, rank)| rank).min();
    let mut selected = Vec::new();
    let mut readiness = BackendReadiness {
        none_ready: best.is_some_and(|best| best.is_closed || best.is_unhealthy),
        ..BackendReadiness::default()
    };
    for (address, rank) in ranked {
        let health = |it: Rank| (it.is_closed, it.is_unhealthy);
        match rank.zip(best) {
            Some((rank, best)) if rank == best => selected.push(address),
            Some((rank, best)) if health(rank) == health(best) => readiness.draining.push(address),
            _ => readiness.not_ready.push(address),
        }
    }
    (selected, readiness)
}

/// Returns the `published` ports that belong to an entry with these `ports`.
fn published_among(published: &[ServicePort], ports: &[ServicePort]) -> Vec<ServicePort> {
    let belongs = |it: &ServicePort| ports.is_empty() || ports.iter().any(|port| port.overlaps(it));
    published.iter().copied().filter(belongs).collect()
}

/// Returns the data plane's entries for a service: for each of its addresses, one entry per group
/// of ports that have the same backends.
pub fn desired_services(
    service: &ClusterService,
    backends: &[AssessedBackend<'_>],
) -> Vec<DesiredService> {
    let attributes = &service.attributes;
    let mut faults = backends.iter().flat_map(|it| it.faults());
    let ports_differ = faults.any(|fault| matches!(fault, Fault::Closed(..)));
    let published = attributes.published_service_ports();
    let mut desired = Vec::new();
    for &address in &attributes.addresses {
        let select = |target| select(service, backends, Family::from_address(address), target);
        let mut groups: Vec<(Selection, Vec<ServicePort>)> = Vec::new();
        if attributes.ports.is_empty() || !ports_differ {
            let ports = attributes.ports.iter().copied().collect();
            groups.push((select(Target::Any), ports));
        } else {
            for port in &attributes.ports {
                let selection = select(Target::of(port));
                match groups.iter_mut().find(|(other, _)| *other == selection) {
                    Some((_, ports)) => ports.push(*port),
                    None => groups.push((selection, vec![*port])),
                }
            }
        }
        let entry =
            |((backends, readiness), ports): (Selection, Vec<ServicePort>)| DesiredService {
                vni: service.network,
                name: service.name.clone(),
                addresses: vec![address],
                published: published_among(&published, &ports),
                ports,
                affinity_seconds: match attributes.affinity {
                    Affinity::None => 0,
                    Affinity::Client => 3 * 3600,
                },
                backends,
                readiness,
            };
        desired.extend(groups.into_iter().map(entry));
    }
    desired
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, id, ip, vni};
    use overlay_ebpf::abi::MacAddr;

    use super::*;
    use crate::row::ServiceAttributes;

    const TCP_CLOSED: Fault = Fault::Closed(Family::V4, Target::Tcp(8080));
    const UDP_CLOSED: Fault = Fault::Closed(Family::V4, Target::Udp(53));
    const FAILING: Fault = Fault::Http(HttpFailure::Timeout);

    /// Takes the faults of backends 0, 1 and so on, each with whether it is drained. Returns each
    /// entry as text, followed by the backends' states.
    fn outcome(backends: &[(&[Fault], bool)]) -> Vec<String> {
        let service = ClusterService {
            network: vni(BLUE),
            name: "web".into(),
            attributes: ServiceAttributes {
                addresses: vec![ip(BLUE, 200, 1)],
                ports: ["80:8080", "53/udp"].map(|it| it.parse().unwrap()).into(),
                health: "http:/".parse().unwrap(),
                ..ServiceAttributes::default()
            },
        };
        let owned = (0..).zip(backends).map(|(number, (faults, is_drained))| {
            let backend = Backend {
                node: id(1),
                mac: MacAddr([number; 6]),
                name: "web".into(),
                addresses: [ip(BLUE, 1, number)].into_iter().collect(),
                readiness: None,
            };
            (backend, faults.iter().copied().collect(), *is_drained)
        });
        let owned: Vec<(Backend, Faults, bool)> = owned.collect();
        let assessed = owned
            .iter()
            .map(|(backend, faults, drained)| AssessedBackend {
                backend,
                is_unreachable: false,
                is_drained: *drained,
                is_node_drained: false,
                is_outside_site: false,
                runtime: RuntimeHealth::Healthy,
                faults: Some(faults),
            });
        let assessed: Vec<_> = assessed.collect();
        let numbers = |addresses: &[IpAddr]| -> Vec<u8> {
            let all = 0..9;
            all.filter(|it| addresses.contains(&ip(BLUE, 1, *it)))
                .collect()
        };
        let entries = desired_services(&service, &assessed).into_iter().map(|it| {
            assert_eq!(it.all_backends().count(), backends.len());
            let ports: Vec<_> = it.ports.iter().map(|port| port.port).collect();
            let (used, draining) = (numbers(&it.backends), numbers(&it.readiness.draining));
            format!(
                "{ports:?} {used:?} {draining:?} {}",
                it.readiness.none_ready
            )
        });
        let states = statuses(&service, &assessed).into_iter();
        let states = states.map(|it| it.reason.map_or("ready", BackendReason::name).to_owned());
        entries.chain(states).collect()
    }

    #[test]
    fn backends_are_selected_per_port() {
        let expected = ["[53] [0, 1] [] false", "[80] [1] [] false"];
        assert_eq!(
            outcome(&[(&[TCP_CLOSED], false), (&[], false)]),
            [expected, ["not_listening", "ready"]].concat()
        );
        let expected = ["[53] [0, 1] [] true", "[80] [0, 1] [] false"];
        assert_eq!(
            outcome(&[(&[UDP_CLOSED], false), (&[UDP_CLOSED], false)]),
            [expected, ["ready", "ready"]].concat()
        );
    }

    #[test]
    fn drained_backend_keeps_udp_flows_only_while_it_serves() {
        let entries = outcome(&[(&[], false), (&[], true), (&[FAILING], true)]);
        assert_eq!(entries[0], "[53, 80] [0] [1] false");
    }

    #[test]
    fn last_resort_prefers_drained_to_unhealthy_to_closed_backends() {
        let all: [(&[Fault], bool); 3] = [
            (&[TCP_CLOSED, UDP_CLOSED], false),
            (&[FAILING], false),
            (&[], true),
        ];
        assert_eq!(outcome(&all)[0], "[53, 80] [2] [] false");
        assert_eq!(outcome(&all[..2])[0], "[53, 80] [1] [] true");
        assert_eq!(
            outcome(&all[..1]),
            ["[53, 80] [0] [] true", "not_listening"]
        );
    }
}
