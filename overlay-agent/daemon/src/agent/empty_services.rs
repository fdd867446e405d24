//! Reports the services without a ready backend, once this node has refused their clients.
//!
//! A service without clients is not a problem, because it may be created before its containers.

use overlay_api::{
    service::Service,
    status::{Drop, Problem},
};
use overlay_ebpf::abi::DropReason;
use overlay_node::NodeMachine;
use overlay_primitives::diagnostic::{ProblemCode, REMEDY, Subject};
use overlay_program::finding::Finding;
use overlay_runtime::{ConnectionCounts, NodeRuntime};
use overlay_service::selection::BackendReason;

use super::drop_history::recent_packets;

/// Maximum number of services that are reported.
const MAX_PROBLEMS: usize = 8;

pub(super) fn problems(runtime: &NodeRuntime, drops: &[Drop]) -> Vec<Problem> {
    if recent_packets(drops, DropReason::ServiceNoBackend) == 0 {
        return Vec::new();
    }
    // The drop counters name no service, but a refused client needs an endpoint or a gateway here.
    let hosted = runtime.read(NodeMachine::hosted_networks);
    let services: Vec<Service> = runtime.services(&ConnectionCounts::default(), |it| {
        hosted.contains(&it.network)
    });
    // A backend that is not ready for any other reason still serves as a last resort.
    let is_empty = |service: &&Service| {
        let mut reasons = service.backends.iter().map(|backend| backend.reason);
        reasons.all(|it| it == Some(BackendReason::Unreachable))
    };
    let empty = services.iter().filter(is_empty).take(MAX_PROBLEMS);
    empty.map(|service| describe(service).into()).collect()
}

fn describe(service: &Service) -> Finding {
    let Service { name, network, .. } = service;
    let remedy = match service.backends.is_empty() {
        true => "start its containers, or correct its selector with `overlay service update`",
        false => {
            "restore the connection to its backends' nodes, which `overlay service inspect` lists"
        }
    };
    Finding::error(
        ProblemCode::SERVICE_NO_BACKEND,
        format_args!(
            "service {name} in network {network} has no ready backend, so its clients are \
             refused{REMEDY}{remedy}"
        ),
    )
    .with_subjects([Subject::service(network, name)])
}
