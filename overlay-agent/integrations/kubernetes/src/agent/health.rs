//! Collects the agent's state from which [`crate::decisions::health`] derives its health,
//! and exchanges the result through gossip.

use std::collections::BTreeSet;

use overlay_api::status::Problem;
use overlay_cluster::id::NodeId;
use overlay_dataplane::endpoint_name::host_device_name;
use overlay_ebpf::abi::Vni;
use overlay_handlers::agent::{
    endpoint::gateways::find_gateway, node::current_node::HostState,
    paths::problems::gossip_unreachable,
};
use overlay_node_runtime::api_errors as errors;
use overlay_primitives::diagnostic::{Deployment, Finding, ProblemCode};

use super::KubernetesHandle;
use crate::decisions::health::{Health, Progress};

impl KubernetesHandle {
    /// Returns the problems of this host that can affect pods. Unlike the status, this reads nothing
    /// from the kernel.
    pub fn node_problems(&self) -> Vec<Problem> {
        let mut findings = Vec::new();
        let mut problems = self.problems.current();
        match self.current.state() {
            HostState::Failed(reason) => findings.push(Finding::new(
                ProblemCode::AGENT_START_FAILED,
                errors::start_failed(&reason),
            )),
            HostState::Running(runtime) => {
                if runtime.is_evicted() {
                    let reason = runtime.status().eviction_reason;
                    findings.extend(reason.map(|it| Finding::new(ProblemCode::NODE_REMOVED, it)));
                }
                let outcome = runtime.outcomes().borrow().clone();
                findings.extend(outcome.problems.iter().cloned());
                findings.extend(runtime.probing.problems());
                let tcp_reachable = runtime.tcp_reachable_peers();
                problems.extend(gossip_unreachable::problems(
                    &tcp_reachable,
                    &runtime.view(),
                ));
            }
            _ => {}
        }
        let resolve = |finding| Problem::from_finding(finding, Deployment::Kubernetes);
        findings.into_iter().map(resolve).chain(problems).collect()
    }

    /// Returns whether the kernel carries the traffic of network `vni`. The host's gateway is an
    /// endpoint like a pod, so whatever would break a new pod also breaks the gateway.
    pub fn data_path(&self, vni: Vni) -> Progress {
        let Ok(runtime) = self.current.runtime() else {
            return Progress::Pending;
        };
        let Some(gateway) = find_gateway(&runtime, vni) else {
            let problem = runtime.problem_message(&ProblemCode::GATEWAY_FAILED);
            return problem.map_or(Progress::Pending, Progress::Failed);
        };
        let is_applied = runtime.outcomes().borrow().local_endpoints > 0;
        match runtime.endpoint_problem(vni, &host_device_name(vni, gateway.mac)) {
            Some(cause) => Progress::Failed(cause),
            None if is_applied => Progress::Done,
            None => Progress::Pending,
        }
    }

    /// Returns the value of [`crate::decisions::health::Observation::unreachable_peers`].
    pub fn unreachable_peers(&self) -> BTreeSet<String> {
        let Ok(runtime) = self.current.runtime() else {
            return BTreeSet::new();
        };
        let replies_to_probes = runtime.probing.reaches_any_peer();
        let tcp_reachable = runtime.tcp_reachable_peers();
        runtime.read(|machine| {
            let up = machine.gossip().membership().up();
            // Probes use the data path, so they also succeed if a firewall blocks only gossip.
            let is_gossip_blocked = up.is_empty() && !tcp_reachable.is_empty();
            if replies_to_probes && !is_gossip_blocked {
                return BTreeSet::new();
            }
            let alive = up.union(&tcp_reachable);
            let is_sound = |id: &&NodeId| {
                let health = machine.node_row::<Health>(**id);
                health.is_none_or(|it| !it.has_own_fault())
            };
            let peers = alive.filter(is_sound);
            let peers = peers.filter_map(|id| machine.view().peers.get(id));
            peers.map(|peer| peer.name.to_string()).collect()
        })
    }

    /// Returns the health that the member `node` has reported about itself.
    pub fn reported_health(&self, node: NodeId) -> Option<Health> {
        let runtime = self.current.runtime().ok()?;
        runtime.read(|machine| machine.node_row(node))
    }

    pub fn publish_health(&self, health: &Health) {
        if let Ok(runtime) = self.current.runtime()
            && self.reported_health(runtime.view().node).as_ref() != Some(health)
        {
            // The caller repeats this call. Until then, the leader relies on the pod's readiness.
            let _unpublished =
                runtime.update(|machine, now, rng| machine.publish_node_row(health, now, rng));
        }
    }
}
