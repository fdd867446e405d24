//! Reports the local endpoints whose network no longer exists.
//!
//! The agent does not detach such an endpoint, because the restore of a newer backup reconnects it.

use overlay_api::status::Problem;
use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_endpoint::gateway::has_network;
use overlay_node::NodeMachine;
use overlay_primitives::diagnostic::{ProblemCode, REMEDY, Subject};
use overlay_program::finding::Finding;

pub(super) fn problems(machine: &NodeMachine) -> Vec<Problem> {
    let endpoints = machine.endpoints().iter();
    let findings = endpoints.filter_map(|it| finding(machine.view(), it));
    findings.map(Problem::from).collect()
}

/// Returns `None` for a gateway, because the agent removes an orphaned gateway by itself.
pub(super) fn finding(view: &ClusterView, endpoint: &LocalEndpoint) -> Option<Finding> {
    if endpoint.is_gateway() || has_network(view, endpoint) {
        return None;
    }
    let (name, vni) = (&endpoint.name, endpoint.vni);
    let text = format_args!(
        "endpoint {name} is disconnected, because this node no longer has its network (VNI \
         {vni}){REMEDY}run `overlay endpoint detach {vni} {name}`, and attach the container to an \
         existing network"
    );
    let finding = Finding::error(ProblemCode::ENDPOINT_NETWORK_MISSING, text);
    Some(finding.with_subjects([Subject::endpoint(vni, name)]))
}
