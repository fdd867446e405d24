//! Emits events for backends that are added, are removed or change state, and deletes the connection
//! counters of removed backends.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use overlay_core::{
    dataplane::step::from_mapped_bytes, node::NodeMachine, replicated::view::ClusterView,
    service::backends::SelectedBackends,
};
use overlay_ebpf::abi::{BackendStatsKey, Vni};
use tokio::{task::spawn_blocking, time::sleep};

use super::{BackendMonitor, ConnectionCounts, backend_stats_keys, describe_service};
use crate::{
    api::service::{Service, ServiceBackend},
    daemon::node::events::{BackendChange, NodeEventKind},
    kernel::bpf::{BpfError, PinnedBpf},
};

/// Minimum interval between checks for added, removed or changed backends.
const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between searches for the counters of backends that no longer exist.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// The state that an event reports for a removed backend.
const GONE: &str = "gone";

type Snapshot = (SelectedBackends, ClusterView);

impl BackendMonitor {
    /// Follows the backends until the node stops. The backends that exist at startup cause no events.
    pub(in crate::daemon::node) async fn watch_backends(self: Arc<Self>) {
        let mut outcomes = self.machine.outcomes();
        // The node may be synced already, and the first change must not become the baseline.
        outcomes.mark_changed();
        let mut previous: Option<Arc<Snapshot>> = None;
        while outcomes.changed().await.is_ok() {
            if !self.machine.read(NodeMachine::is_synced) {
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
        let no_counts = ConnectionCounts::default();
        let [old, new] = [before, now].map(|(selected, view)| {
            let changed = before.0.changed(&now.0).filter_map(|id| selected.get(id));
            let described = changed.filter_map(|(service, backends)| {
                describe_service(selected, view, service, backends, &no_counts)
            });
            described.collect::<Vec<_>>()
        });
        let (old, new) = (index_backends(&old), index_backends(&new));
        let removed = old.iter().filter(|(key, _)| !new.contains_key(key));
        let removed = removed.map(|(_, (service, backend))| (*service, *backend, GONE));
        let mut changes: Vec<_> = removed.collect();
        let keys = |service: &Service, backend: &ServiceBackend| {
            Vec::from_iter(backend_stats_keys(
                service.vni,
                &service.addresses,
                &backend.addresses,
            ))
        };
        let removed_keys = Vec::from_iter(changes.iter().flat_map(|it| keys(it.0, it.1)));
        let mut existing_keys = removed_keys.clone();
        for (key, &(service, backend)) in &new {
            let previous = old.get(key).map(|(_, old)| (old.state, old.reason));
            if previous != Some((backend.state, backend.reason)) {
                existing_keys.extend(previous.into_iter().flat_map(|_| keys(service, backend)));
                changes.push((service, backend, backend.state.name()));
            }
        }
        let counts = self.count_and_delete(&existing_keys, &removed_keys)?;
        for (service, backend, state) in changes {
            self.reporter
                .emit(NodeEventKind::Backend(Box::new(BackendChange {
                    service: service.name.clone(),
                    network: service.network.clone(),
                    endpoint: backend.endpoint.clone(),
                    node: backend.node.clone(),
                    state,
                    reason: backend.reason.filter(|_| state != GONE),
                    connections: counts.for_backend(
                        service.vni,
                        &service.addresses,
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

    /// Deletes the counters of removed Kubernetes pods, and any that a connection has created again
    /// while its backend was being removed. Runs until the node stops.
    pub(in crate::daemon::node) async fn prune_counters(self: Arc<Self>) {
        loop {
            sleep(PRUNE_INTERVAL).await;
            if !self
                .machine
                .read(|it| it.is_synced() && super::has_services(it))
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
        let ((selected, _), kubernetes) = (self.snapshot(), self.kubernetes_state());
        let is_live = |key: &BackendStatsKey| {
            let vni = Vni::new(u32::try_from(key.vni).ok()?).ok()?;
            let service = (vni, from_mapped_bytes(&key.service.bytes));
            let backend = from_mapped_bytes(&key.backend.bytes);
            let mut cluster_ips =
                (kubernetes.iter()).flat_map(|it| it.services.fronting((vni, backend)));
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

type BackendId<'a> = (Vni, &'a str, &'a [IpAddr]);

fn index_backends(services: &[Service]) -> BTreeMap<BackendId<'_>, (&Service, &ServiceBackend)> {
    let all = services.iter().flat_map(|service| {
        let backends = service.backends.iter();
        backends.map(move |it| {
            (
                (service.vni, service.name.as_str(), &it.addresses[..]),
                (service, it),
            )
        })
    });
    all.collect()
}
