//! Reports the services without a ready backend, once they have refused a client of this node.
//!
//! A service without clients is not a problem, because it may be created before its containers, or
//! be scaled to zero.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf};

use overlay_api::{
    service::{Service, ServiceBackend},
    status::Problem,
};
use overlay_dataplane::step::from_mapped_bytes;
use overlay_ebpf::abi::{AddressKey, Vni};
use overlay_kernel::bpf::{self, BpfError};
use overlay_node_runtime::{ConnectionCounts, NodeRuntime};
use overlay_primitives::diagnostic::{Finding, ProblemCode, REMEDY, Subject};
use overlay_service::selection::BackendReason;
use tokio::task::spawn_blocking;

use crate::agent::status::drop_history::RECENT_WINDOW;

/// Maximum number of services that are reported.
const MAX_PROBLEMS: usize = 8;

pub(crate) async fn problems(
    runtime: &NodeRuntime,
    pins: PathBuf,
) -> Result<Vec<Problem>, BpfError> {
    // The task fails only if the agent is shutting down.
    let Ok(keys) = spawn_blocking(move || bpf::recent_refusals(&pins, RECENT_WINDOW)).await else {
        return Ok(Vec::new());
    };
    let decode =
        |key: &AddressKey| Some((Vni::new(key.vni).ok()?, from_mapped_bytes(&key.address)));
    let refused: BTreeSet<(Vni, IpAddr)> = keys?.iter().filter_map(decode).collect();
    if refused.is_empty() {
        return Ok(Vec::new());
    }
    let counts = ConnectionCounts::default();
    let mut services: Vec<Service> = runtime.backends.services(&counts, |service| {
        let mut addresses = service.attributes.addresses.iter();
        addresses.any(|it| refused.contains(&(service.network, *it)))
    });
    let mut names = BTreeSet::new();
    if let Some(state) = runtime.read(|machine| machine.services().orchestrated().cloned()) {
        for &address in &refused {
            names.extend(state.services.at(address).map(|it| it.name.clone()));
        }
    }
    services.extend(
        runtime
            .backends
            .cluster_ip_services(&counts, |name| names.contains(name))?,
    );
    let findings = services.iter().filter_map(describe).take(MAX_PROBLEMS);
    Ok(findings.map(Problem::from).collect())
}

/// Returns `None` if the service has a backend that can accept this node's connections.
fn describe(service: &Service) -> Option<Finding> {
    let Service { name, network, .. } = service;
    let remedy = match service.kubernetes {
        Some(_) => cluster_ip_remedy(&service.backends)?,
        None => service_remedy(&service.backends)?,
    };
    let finding = Finding::new(
        ProblemCode::SERVICE_NO_BACKEND,
        format_args!(
            "service {name} in network {network} has no ready backend, so its clients are \
             refused{REMEDY}{remedy}"
        ),
    );
    Some(finding.with_subjects([Subject::service(network, name)]))
}

fn service_remedy(backends: &[ServiceBackend]) -> Option<&'static str> {
    let count = |reason| {
        backends
            .iter()
            .filter(|it| it.reason == Some(reason))
            .count()
    };
    let closed = count(BackendReason::NotListening);
    // A backend that is not ready for any other reason still serves as a last resort.
    if closed + count(BackendReason::Unreachable) < backends.len() {
        None
    } else if backends.is_empty() {
        Some("start its containers, or correct its selector with `overlay service update`")
    } else if closed > 0 {
        Some("make its containers listen on the ports that `overlay service inspect` lists")
    } else {
        Some("restore the connection to its backends' nodes, which `overlay service inspect` lists")
    }
}

fn cluster_ip_remedy(backends: &[ServiceBackend]) -> Option<&'static str> {
    let ready = || backends.iter().filter(|it| it.reason.is_none());
    // A ready pod has a message only if it is excluded on this node.
    if ready().any(|it| it.message.is_none()) {
        None
    } else if backends.is_empty() {
        Some("start its pods, or correct the Service's selector")
    } else if ready().next().is_some() {
        Some("run one of its pods on this node, or change the Service's traffic policy")
    } else {
        Some("check its pods, which `overlay service inspect` lists")
    }
}
