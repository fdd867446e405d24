//! Monitors service backends: counts their connections, and emits events when they change.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf, sync::Arc};

use overlay_api::service::{Connections, Service, ServiceBackend};
use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::step::mapped_ip;
use overlay_ebpf::abi::{BackendStatsKey, Vni};
use overlay_kernel::bpf::{BpfError, OpenConnections, PinnedBpf};
use overlay_node::NodeMachine;
use overlay_service::{
    backends::{Backend, BackendState, SelectedBackends},
    row::ClusterService,
    selection::{AssessedBackend, BackendReason, BackendStatus, statuses},
};

use crate::{machine::SharedMachine, status::reporter::Reporter};

mod changes;
mod cluster_ips;

/// The numbers of open and total connections per service backend, read from the BPF maps.
#[derive(Debug, Default)]
pub struct ConnectionCounts {
    open: BTreeMap<BackendStatsKey, u64>,
    total: BTreeMap<BackendStatsKey, u64>,
    /// The name, the number of live entries and the capacity of each connection table.
    pub tables: Vec<(&'static str, u64, u64)>,
}

impl ConnectionCounts {
    fn for_backend(&self, vni: Vni, service: &[IpAddr], backend: &[IpAddr]) -> Connections {
        let sum = |counts: &BTreeMap<_, u64>| {
            let keys = backend_stats_keys(vni, service, backend);
            keys.filter_map(|key| counts.get(&key)).sum()
        };
        Connections {
            open: sum(&self.open),
            total: sum(&self.total),
        }
    }
}

/// Returns the BPF statistics keys of one backend of a service, one key per IP family.
fn backend_stats_keys(
    vni: Vni,
    service: &[IpAddr],
    backend: &[IpAddr],
) -> impl Iterator<Item = BackendStatsKey> {
    service.iter().filter_map(move |own| {
        Some(BackendStatsKey {
            service: mapped_ip(*own),
            backend: mapped_ip(*backend.iter().find(|it| it.is_ipv4() == own.is_ipv4())?),
            vni: vni.get().into(),
        })
    })
}

/// Counts the connections of service backends, and reports their changes.
pub struct BackendMonitor {
    pub(crate) machine: Arc<SharedMachine>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) pins: PathBuf,
}

impl BackendMonitor {
    /// Counts the connections of each backend. This reads both BPF connection tables, unless
    /// the node knows neither services nor ClusterIPs.
    pub fn count_connections(&self) -> Result<ConnectionCounts, BpfError> {
        if !self.machine.read(has_services) {
            return Ok(ConnectionCounts::default());
        }
        let Some(pinned) = PinnedBpf::open(&self.pins)? else {
            return Ok(ConnectionCounts::default());
        };
        let maps = pinned.maps();
        let total = maps.service_maps.as_ref().map(|maps| maps.stats.read());
        let OpenConnections { by_backend, tables } = maps.count_open_connections()?;
        Ok(ConnectionCounts {
            open: by_backend,
            tables,
            total: total.transpose()?.unwrap_or_default(),
        })
    }

    /// Describes the services that match `filter`, with their backends. Only networks that this
    /// node may host are included. Each description is converted to `T` at once, so that a caller
    /// that needs only a summary never holds the descriptions of all backends.
    pub fn services<T: From<Service>>(
        &self,
        counts: &ConnectionCounts,
        filter: impl Fn(&ClusterService) -> bool,
    ) -> Vec<T> {
        let (selected, view) = self.snapshot();
        let matching = selected.iter().filter(|(service, _)| filter(service));
        let described = matching.filter_map(|(service, backends)| {
            describe_service(&selected, &view, service, backends.as_slice(), counts)
        });
        described.map(T::from).collect()
    }

    /// Returns the backends and the view, for use without the state machine's lock.
    fn snapshot(&self) -> (SelectedBackends, ClusterView) {
        (self.machine).read(|it| {
            let selected = SelectedBackends::clone(it.services().backends());
            (selected, it.view().clone())
        })
    }
}

fn has_services(machine: &NodeMachine) -> bool {
    !machine.services().backends().is_empty() || machine.services().orchestrated().is_some()
}

/// Describes a service with its backends. Returns `None` if `view` lacks the service's network.
fn describe_service(
    selected: &SelectedBackends,
    view: &ClusterView,
    service: &ClusterService,
    backends: &[Backend],
    counts: &ConnectionCounts,
) -> Option<Service> {
    let (vni, own) = (service.network, &service.attributes.addresses);
    let backends = selected.assess(view, service, backends);
    let backend = |(assessed, status): (&AssessedBackend<'_>, BackendStatus)| {
        let it = assessed.backend;
        Some(ServiceBackend {
            endpoint: it.name.to_string(),
            node: view.peers.get(&it.node)?.name.to_string(),
            addresses: it.addresses.to_vec(),
            state: status
                .reason
                .map_or(BackendState::Ready, BackendReason::state),
            reason: status.reason,
            message: status.message,
            connections: counts.for_backend(vni, own, &it.addresses),
        })
    };
    let mut described = Service::of(service, view.networks.get(&vni)?);
    let backends = backends.iter().zip(statuses(service, &backends));
    described.backends = backends.filter_map(backend).collect();
    (described.backends).sort_by(|a, b| (&a.node, &a.endpoint).cmp(&(&b.node, &b.endpoint)));
    Some(described)
}
