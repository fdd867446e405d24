//! Emits events for backends that are added, are removed or change state, and deletes the connection
//! counters of removed backends and clients.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::{routing::service_table::ServiceId, step::from_mapped_bytes};
use overlay_ebpf::abi::{BackendStatsKey, Vni};
use overlay_kernel::bpf::{BpfError, PinnedBpf, prune_client_usage};
use overlay_service::{
    backends::{Backend, BackendState, SelectedBackends},
    row::ClusterService,
    selection::{BackendReason, statuses},
};
use tokio::{task::spawn_blocking, time::sleep};

use super::{BackendMonitor, ConnectionCounts, backend_stats_keys};
use crate::status::events::{BackendChange, NodeEventKind};

/// Minimum interval between checks for added, removed or changed backends.
const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between searches for the counters of backends and clients that no longer exist.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// The state that an event reports for a removed backend.
const GONE: &str = "gone";

type Snapshot = (SelectedBackends, ClusterView);

impl BackendMonitor {
    /// Follows the backends until the node stops. The backends that exist at startup cause no events.
    pub(crate) async fn watch_backends(self: Arc<Self>) {
        let mut outcomes = self.machine.outcomes();
        // The node may be synced already, and the first change must not become the baseline.
        outcomes.mark_changed();
        let mut previous: Option<Arc<Snapshot>> = None;
        while outcomes.changed().await.is_ok() {
            if !self.machine.read(|it| it.remote().is_synced()) {
                continue;
            }
            let now = Arc::new(self.snapshot());
            let (monitor, before) = (self.clone(), previous.replace(now.clone()));
            if (before.as_ref()).is_none_or(|it| it.0.changed(&now.0).next().is_some()) {
                let result = spawn_blocking(move || match before {
                    Some(before) => monitor.emit_backend_changes(&before, &now),
                    None => monitor.delete_stale_counters(),
                });
                if let Ok(Err(error)) = result.await {
                    tracing::warn!(%error, "failed to emit events for service backend changes");
                }
            }
            sleep(MIN_EVENT_INTERVAL).await;
        }
    }

    fn emit_backend_changes(&self, before: &Snapshot, now: &Snapshot) -> Result<(), BpfError> {
        let mut removed: Vec<ObservedBackend<'_>> = Vec::new();
        let mut changed = Vec::new();
        let mut existing_keys: Vec<BackendStatsKey> = Vec::new();
        for id in before.0.changed(&now.0) {
            let mut old = observe(before, id);
            for (addresses, new) in observe(now, id) {
                match old.remove(addresses) {
                    Some(previous) if previous.reason == new.reason => continue,
                    Some(_) => existing_keys.extend(new.stats_keys()),
                    None => {}
                }
                let state = new.reason.map_or(BackendState::Ready, BackendReason::state);
                changed.push((new, state.name()));
            }
            removed.extend(old.into_values());
        }
        let removed_keys = Vec::from_iter(removed.iter().flat_map(|it| it.stats_keys()));
        existing_keys.extend_from_slice(&removed_keys);
        let counts = self.count_and_delete(&existing_keys, &removed_keys)?;
        for (it, state) in removed.into_iter().map(|it| (it, GONE)).chain(changed) {
            let (service, backend) = (it.service, it.backend);
            self.reporter
                .emit(NodeEventKind::Backend(Box::new(BackendChange {
                    service: service.name.clone(),
                    network: it.view.networks[&service.network].name.to_string(),
                    endpoint: backend.name.to_string(),
                    node: it.view.peers[&backend.node].name.to_string(),
                    state,
                    reason: it.reason.filter(|_| state != GONE),
                    connections: counts.for_backend(
                        service.network,
                        &service.attributes.addresses,
                        &backend.addresses,
                    ),
                })));
        }
        Ok(())
    }

    /// Counts the connections of the `counted` backends, and then deletes the `removed` counters.
    fn count_and_delete(
        &self,
        counted: &[BackendStatsKey],
        removed: &[BackendStatsKey],
    ) -> Result<ConnectionCounts, BpfError> {
        let mut counts = ConnectionCounts::default();
        if counted.is_empty() {
            return Ok(counts);
        }
        let Some(mut pinned) = PinnedBpf::open(&self.pins)? else {
            return Ok(counts);
        };
        if let Some(maps) = &pinned.maps().service_maps {
            for key in counted {
                let total = maps.stats.get(key)?;
                counts.total.extend(total.map(|total| (*key, total)));
            }
        }
        // The connection tables are large, and have no entry for a backend that was never used.
        if !counts.total.is_empty() {
            counts.open = pinned.maps().count_open_connections()?.by_backend;
        }
        pinned.delete_backend_stats(removed)?;
        Ok(counts)
    }

    /// Deletes the counters of removed clients and Kubernetes pods, and any that a connection has
    /// created again while its backend was being removed. Runs until the node stops.
    pub(crate) async fn prune_counters(self: Arc<Self>) {
        loop {
            let pins = self.pins.clone();
            if let Ok(Err(error)) = spawn_blocking(move || prune_client_usage(&pins)).await {
                tracing::warn!(%error, "failed to delete the quota counters of removed endpoints; retrying in a minute");
            }
            sleep(PRUNE_INTERVAL).await;
            if !self
                .machine
                .read(|it| it.remote().is_synced() && super::has_services(it))
            {
                continue;
            }
            let monitor = self.clone();
            if let Ok(Err(error)) = spawn_blocking(move || monitor.delete_stale_counters()).await {
                tracing::warn!(%error, "failed to delete the connection counters of removed backends");
            }
        }
    }

    fn delete_stale_counters(&self) -> Result<(), BpfError> {
        let Some(mut pinned) = PinnedBpf::open(&self.pins)? else {
            return Ok(());
        };
        let Some(maps) = &pinned.maps().service_maps else {
            return Ok(());
        };
        let counters = maps.stats.read()?;
        let ((selected, _), orchestrated) = (self.snapshot(), self.orchestrator_services());
        let is_live = |key: &BackendStatsKey| {
            let vni = Vni::new(u32::try_from(key.vni).ok()?).ok()?;
            let service = (vni, from_mapped_bytes(&key.service.bytes));
            let backend = from_mapped_bytes(&key.backend.bytes);
            let mut cluster_ips =
                (orchestrated.iter()).flat_map(|it| it.services.fronting((vni, backend)));
            let mut backends = selected.behind(service);
            Some(
                cluster_ips.any(|it| it == service)
                    || backends.any(|it| it.addresses.contains(&backend)),
            )
        };
        let stale = counters
            .into_keys()
            .filter(|key| is_live(key) != Some(true));
        pinned.delete_backend_stats(&stale.collect::<Vec<_>>())
    }
}

/// A backend in a snapshot. `view` contains the backend's node and the service's network.
struct ObservedBackend<'a> {
    view: &'a ClusterView,
    service: &'a ClusterService,
    backend: &'a Backend,
    /// `None` if the backend is ready.
    reason: Option<BackendReason>,
}

impl ObservedBackend<'_> {
    fn stats_keys(&self) -> Vec<BackendStatsKey> {
        let (vni, own) = (self.service.network, &self.service.attributes.addresses);
        backend_stats_keys(vni, own, &self.backend.addresses).collect()
    }
}

/// Returns the backends of one service by their addresses.
fn observe<'a>(
    snapshot: &'a Snapshot,
    id: &ServiceId,
) -> BTreeMap<&'a [IpAddr], ObservedBackend<'a>> {
    let (selected, view) = snapshot;
    let found = selected
        .get(id)
        .filter(|_| view.networks.contains_key(&id.0));
    let Some((service, backends)) = found else {
        return BTreeMap::new();
    };
    let assessed = selected.assess(view, service, backends);
    let all = backends.iter().zip(statuses(service, &assessed));
    let on_members = all.filter(|(backend, _)| view.peers.contains_key(&backend.node));
    let observed = on_members.map(|(backend, status)| ObservedBackend {
        view,
        service,
        backend,
        reason: status.reason,
    });
    observed
        .map(|it| (it.backend.addresses.as_slice(), it))
        .collect()
}
