//! Decides which published SCTP ports are closed, and reports them.
//!
//! Docker forwards SCTP through its own network `ingress`, to which policies do not apply.

use std::collections::BTreeSet;

use overlay_api::status::{Problem, Severity};
use overlay_ebpf::abi::Vni;
use overlay_policy::{PolicyDirection, PolicyMode, PolicySet};
use overlay_primitives::diagnostic::{ProblemCode, Subject};

use super::plan::Snapshot;
use crate::Driver;

impl Driver {
    /// Returns the networks whose tasks accept no SCTP packet from Docker's ingress network.
    pub(super) fn networks_closed_to_sctp(&self) -> BTreeSet<Vni> {
        let Ok(runtime) = self.agent.current.runtime() else {
            return BTreeSet::new();
        };
        let set = runtime.read(|machine| machine.policy_set().clone());
        let view = runtime.view();
        let all = view.networks.values().map(|network| network.vni);
        all.filter(|vni| is_closed(&set, *vni)).collect()
    }
}

/// The decision covers the whole network, so that a manager reports exactly what the tasks' hosts do.
fn is_closed(set: &PolicySet, vni: Vni) -> bool {
    set.isolates(vni, None, PolicyDirection::Ingress)
        && set.modes.of(vni, None) == PolicyMode::Enforce
}

/// Returns one problem for each service that publishes SCTP ports from one of the `closed` networks.
pub fn closed_port_problems(snapshot: &Snapshot, closed: &BTreeSet<Vni>) -> Vec<Problem> {
    if !snapshot.serves_services {
        return Vec::new();
    }
    let problems = snapshot.swarm_services.iter().filter_map(|service| {
        let ports = Vec::from_iter(service.sctp_ingress_ports().map(|it| format!("{it}/sctp")));
        let ports = (!ports.is_empty()).then(|| ports.join(", "))?;
        let attached = service.endpoint.virtual_ips.iter();
        let mut networks = attached.filter_map(|it| snapshot.known.by_id(&it.network));
        let network = &networks.find(|it| closed.contains(&it.vni))?.name;
        Some(Problem {
            severity: Severity::Warning,
            code: ProblemCode::DOCKER_SWARM_PORT_CLOSED,
            subjects: vec![Subject::network(network)],
            message: format!(
                "the agent has closed {ports} of Swarm service {}, because the policies of \
                 network {network} cannot filter the SCTP ports that the swarm publishes",
                service.spec.name
            ),
            remedy: "publish the ports with `mode: host`, to which policies apply".into(),
        })
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_cluster::testing::{BLUE, vni};
    use overlay_policy::{NetworkPolicy, PolicyId, PolicySource};

    use super::*;

    #[test]
    fn sctp_is_closed_only_by_enforced_ingress_rules() {
        let id = PolicyId {
            namespace: "shop".into(),
            name: "deny".into(),
            network: None,
            source: PolicySource::Cluster,
        };
        let mut set = PolicySet::default();
        assert!(!is_closed(&set, vni(BLUE)));
        let policy = NetworkPolicy {
            ingress: Some(Vec::new()),
            ..NetworkPolicy::default()
        };
        set.policies.insert(id, Arc::new(policy));
        assert!(is_closed(&set, vni(BLUE)));
        set.modes.scopes.insert((None, None), PolicyMode::Audit);
        assert!(!is_closed(&set, vni(BLUE)));
    }
}
