//! Reports the endpoints and tables for which new connections to services are rejected.

use std::path::PathBuf;

use overlay_api::{
    service::Service,
    status::{Drop, Problem},
};
use overlay_ebpf::abi::EndpointKey;
use overlay_kernel::bpf::{BpfError, PinnedBpf, may_have_many_connections};
use overlay_node_runtime::{ConnectionCounts, NodeRuntime};
use overlay_primitives::diagnostic::{Finding, ProblemCode, Subject};
use overlay_service::table_usage::{ExternalOwner, Shortage, TableUsage};
use tokio::task::spawn_blocking;

use crate::agent::status::drop_history::recent_packets;

/// Returns a problem for each current shortage. The connection tables are large, so they are read
/// only if connections were rejected recently or many entries may be in use.
pub(crate) async fn problems(
    runtime: &NodeRuntime,
    pins: PathBuf,
    drops: &[Drop],
) -> Result<Vec<Problem>, BpfError> {
    let mut rejections = TableUsage::REJECTIONS.to_vec();
    rejections.retain(|reason| recent_packets(drops, *reason) > 0);
    let has_rejections = !rejections.is_empty();
    let read = spawn_blocking(move || {
        if (has_rejections || may_have_many_connections(&pins)?)
            && let Some(pinned) = PinnedBpf::open(&pins)?
        {
            return pinned.maps().table_usage();
        }
        Ok(TableUsage::default())
    });
    // The task fails only if the agent is shutting down.
    let Ok(usage) = read.await else {
        return Ok(Vec::new());
    };
    let usage = usage?;
    let shortages = usage.shortages(&rejections).into_iter();
    let findings = shortages.filter_map(|shortage| describe(shortage, &usage, runtime));
    Ok(findings.map(Problem::from).collect())
}

/// Returns the names of a local endpoint's network and of the endpoint, or `None` if it has just
/// been detached.
pub(crate) fn endpoint_names(runtime: &NodeRuntime, key: EndpointKey) -> Option<(String, String)> {
    let mut endpoints = runtime.endpoints().into_iter();
    let endpoint = endpoints.find(|it| (it.vni.get(), it.mac.0) == (key.vni, key.mac))?;
    let network = runtime.view().networks.get(&endpoint.vni)?.name.to_string();
    Some((network, endpoint.name))
}

/// Returns a description of an owner in `external_conns` and its subject, or `None` if it has been
/// removed.
fn name_owner(runtime: &NodeRuntime, owner: ExternalOwner) -> Option<(String, Subject)> {
    match owner {
        ExternalOwner::Backend(key) => {
            let (network, name) = endpoint_names(runtime, key)?;
            let text = format!("endpoint {name} in network {network}");
            Some((text, Subject::endpoint(network, name)))
        }
        ExternalOwner::Service { vni, address } => {
            let mut services: Vec<Service> = runtime
                .backends
                .services(&ConnectionCounts::default(), |it| {
                    it.network.get() == vni && it.attributes.addresses.contains(&address)
                });
            let Service { name, network, .. } = services.pop()?;
            let text = format!("service {name} in network {network}");
            Some((text, Subject::service(network, name)))
        }
    }
}

/// Describes a shortage. Returns `None` if its endpoint or service has just been removed.
fn describe(shortage: Shortage, usage: &TableUsage, runtime: &NodeRuntime) -> Option<Finding> {
    let names = |key| endpoint_names(runtime, key);
    let capacity = usage.capacity;
    Some(match shortage {
        Shortage::Quota { endpoint, held } => {
            let (network, name) = names(endpoint)?;
            Finding::new(
                ProblemCode::SERVICE_QUOTA_REACHED,
                format_args!(
                    "endpoint {name} in network {network} holds {held} of this node's {capacity} \
                     entries for connections to services and has reached its quota, so its new \
                     connections are rejected"
                ),
            )
            .with_subjects([Subject::endpoint(network, name)])
        }
        Shortage::LargeShare { endpoint, held } => {
            let (network, name) = names(endpoint)?;
            Finding::new(
                ProblemCode::SERVICE_CONNECTIONS_HIGH,
                format_args!(
                    "endpoint {name} in network {network} holds {held} of this node's {capacity} \
                     entries for connections to services, and is approaching its quota"
                ),
            )
            .with_subjects([Subject::endpoint(network, name)])
        }
        Shortage::SourcePorts {
            endpoint,
            backend,
            held,
        } => {
            let (network, name) = names(endpoint)?;
            Finding::new(
                ProblemCode::SERVICE_SOURCE_PORTS_EXHAUSTED,
                format_args!(
                    "endpoint {name} in network {network} has {held} connections to the backend \
                     {backend}, so new ones find no free source port and are rejected"
                ),
            )
            .with_subjects([Subject::endpoint(network, name)])
        }
        Shortage::Table { held } => Finding::new(
            ProblemCode::SERVICE_CONNECTIONS_FULL,
            format_args!(
                "the BPF map `connections` was full, so new connections to services were rejected, \
                 and {held} of its {capacity} entries are still in use"
            ),
        ),
        Shortage::ExternalTable { held } => Finding::new(
            ProblemCode::EXTERNAL_CONNECTIONS_FULL,
            format_args!(
                "the BPF map `external_conns` was nearly full, so new connections to published \
                 services were rejected, and {held} of its {} entries are still in use",
                usage.external_capacity
            ),
        ),
        Shortage::ExternalShare { owner, held } => {
            let (owner, subject) = name_owner(runtime, owner)?;
            Finding::new(
                ProblemCode::EXTERNAL_CONNECTIONS_HIGH,
                format_args!(
                    "{owner} holds the most of this node's {} entries for external clients \
                     ({held}), so its new connections are rejected first",
                    usage.external_capacity
                ),
            )
            .with_subjects([subject])
        }
    })
}
