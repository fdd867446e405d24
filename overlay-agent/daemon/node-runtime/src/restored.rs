//! Recovers remote endpoints, service backends and Kubernetes state from the previous agent
//! process.
//!
//! The node uses this state after a restart, until gossip and Kubernetes deliver the current state.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_dataplane::{routing::OrchestratorServices, step::from_mapped_bytes};
use overlay_ebpf::abi::{BackendKey, Location, MacAddr, Service, Vni};
use overlay_gossip::record::EndpointRecord;
use overlay_kernel::bpf::{BpfError, PinnedBpf};
use overlay_primitives::address::list::Addresses;
use overlay_service::backends::{RestoredBackends, RestoredService};
use overlay_storage::{
    Directories,
    last_desired::LastDesired,
    readiness::{self, StoredReadiness},
};

/// Recovers the other nodes' endpoints from the pinned BPF maps. If the maps cannot be read, falls
/// back to the data plane stored on disk, which may be older.
pub fn restore_remote_endpoints(
    directories: &Directories,
    view: &ClusterView,
) -> Vec<(NodeId, EndpointRecord)> {
    let owners: BTreeMap<_, _> = view
        .peers
        .iter()
        .map(|(id, peer)| (peer.index.get(), *id))
        .collect();
    let from_maps = endpoints_from_maps(&directories.pins).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read remote endpoints from the BPF maps; using the last stored data plane \
             state instead");
        None
    });
    let endpoints = from_maps.unwrap_or_else(|| endpoints_from_disk(&directories.run));
    endpoints
        .into_iter()
        .filter_map(|(peer, endpoint)| Some((*owners.get(&peer)?, endpoint)))
        .collect()
}

/// Reads the remote endpoints, each with its owner's peer index, from the pinned BPF maps. Returns
/// `None` if no maps are pinned.
fn endpoints_from_maps(pins: &Path) -> Result<Option<Vec<(u32, EndpointRecord)>>, BpfError> {
    let Some(pinned) = PinnedBpf::open(pins)? else {
        return Ok(None);
    };
    let maps = pinned.maps();
    let mut addresses = Vec::new();
    for (key, value) in maps.addresses.read()? {
        addresses.push(((key.vni, value.mac), from_mapped_bytes(&key.address)));
    }
    addresses.sort_by_key(|it| it.0);
    let addresses_of = |owner: (u32, [u8; 6])| -> Addresses {
        let rest = addresses[addresses.partition_point(|it| it.0 < owner)..].iter();
        rest.take_while(|it| it.0 == owner).map(|it| it.1).collect()
    };
    let entries = maps.endpoints.read()?.into_iter();
    let remote = entries.filter(|(_, entry)| entry.location == Location::Remote);
    let endpoints = remote.filter_map(|(key, entry)| {
        let endpoint = EndpointRecord {
            vni: Vni::new(key.vni).ok()?,
            mac: MacAddr(key.mac),
            ips: addresses_of((key.vni, key.mac)),
            // The BPF maps do not store endpoint names.
            name: Default::default(),
        };
        Some((entry.peer, endpoint))
    });
    Ok(Some(endpoints.collect()))
}

/// Reads the remote endpoints, each with its owner's peer index, from the last stored data plane.
fn endpoints_from_disk(run: &Path) -> Vec<(u32, EndpointRecord)> {
    let read = LastDesired::read(run).map_err(|error| error.to_string());
    let last = read.and_then(|last| {
        let desired = last.map(|last| last.desired()).transpose();
        desired.map_err(|error| error.to_string())
    });
    let last = last.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the stored data plane state; traffic to other nodes is interrupted \
             until they announce their endpoints");
        None
    });
    let endpoints = last.iter().flat_map(|last| last.remote_endpoints.iter());
    endpoints
        .map(|endpoint| {
            let record = EndpointRecord {
                vni: endpoint.vni,
                mac: endpoint.mac,
                ips: endpoint.addresses.clone(),
                name: Default::default(),
            };
            (endpoint.peer.get(), record)
        })
        .collect()
}

/// Rebuilds the Kubernetes state from the Service CIDRs on disk. No other part of that state
/// survives a reboot.
pub fn restore_service_cidrs(directories: &Directories) -> Option<OrchestratorServices> {
    let stored = overlay_storage::service_subnets::read(&directories.state);
    let cluster_ip_rules = stored.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the stored Service CIDRs");
        None
    })?;
    Some(OrchestratorServices {
        cluster_ip_rules,
        services: Default::default(),
        details: Default::default(),
    })
}

/// Reads the readiness that the previous agent process published for the local backends.
pub fn restore_readiness(run: &Path) -> StoredReadiness {
    readiness::read(run).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the stored readiness of service backends");
        StoredReadiness::new()
    })
}

/// Reads the pinned BPF maps to find the services that each backend address belongs to.
pub fn restore_backends(pins: &Path) -> RestoredBackends {
    backends_from_maps(pins).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read service backends from the BPF maps; remote backends are unavailable \
             until their nodes announce them");
        RestoredBackends::new()
    })
}

fn backends_from_maps(pins: &Path) -> Result<RestoredBackends, BpfError> {
    let mut restored = RestoredBackends::new();
    let pinned = PinnedBpf::open(pins)?;
    let Some(maps) = pinned
        .as_ref()
        .and_then(|it| it.maps().service_maps.as_ref())
    else {
        return Ok(restored);
    };
    let backends = maps.backends.read()?;
    // Each port has its own list, but most ports of a service share one.
    let services = maps.services.read()?.into_iter();
    let lists = services.flat_map(|(key, Service { list, .. })| {
        [list, list | Service::DRAINING].map(|list| (key.vni, key.address.bytes, list))
    });
    for (vni, address, list) in lists.collect::<BTreeSet<_>>() {
        let Ok(vni) = Vni::new(vni) else { continue };
        let listed = backends.range(BackendKey { list, position: 0 }..);
        for (_, backend) in listed.take_while(|(key, _)| key.list == list) {
            let services_of_backend = restored.entry((vni, from_mapped_bytes(&backend.bytes)));
            services_of_backend.or_default().push(RestoredService {
                address: from_mapped_bytes(&address),
                is_active: list & Service::DRAINING == 0,
            });
        }
    }
    Ok(restored)
}
