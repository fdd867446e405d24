//! Reads an agent's BPF maps, to verify that the kernel holds what the fake nodes have announced.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use aya::maps::{HashMap, Map, MapData};
use overlay_ebpf::abi::{
    BackendKey, Endpoint, EndpointKey, MacAddr, Peer, PeerKey, Service, ServiceKey, Vni, map,
};

use super::{AGENT_NODES, Bench};
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually_without_backoff};

/// A hash map whose keys and values are read as bytes.
type RawMap<const K: usize, const V: usize> = HashMap<MapData, [u8; K], [u8; V]>;

fn open<const K: usize, const V: usize>(
    bench: &Bench<'_>,
    node: u32,
    name: &str,
) -> Result<RawMap<K, V>> {
    let pinned = MapData::from_pin(bench.cluster.lab.node(node)?.map_path(name))?;
    Ok(HashMap::try_from(Map::from_map_data(pinned)?)?)
}

/// The map `endpoints` of one agent.
pub struct EndpointMap {
    map: RawMap<{ size_of::<EndpointKey>() }, { size_of::<Endpoint>() }>,
    vni: Vni,
}

impl EndpointMap {
    pub fn open(bench: &Bench<'_>, node: u32) -> Result<Self> {
        Ok(Self {
            map: open(bench, node, map::ENDPOINTS)?,
            vni: bench.vni,
        })
    }

    pub fn contains(&self, mac: MacAddr) -> bool {
        let key = EndpointKey {
            vni: self.vni.get(),
            mac: mac.0,
            reserved: [0; 2],
        };
        self.map.get(&bytemuck::cast(key), 0).is_ok()
    }
}

/// Fails unless the kernel of `node` encrypts the traffic to every peer with SAs of `epoch`.
pub fn check_transmit_epoch(bench: &Bench<'_>, node: u32, epoch: u32) -> Result<()> {
    let peers: RawMap<{ size_of::<PeerKey>() }, { size_of::<Peer>() }> =
        open(bench, node, map::PEERS)?;
    let mut found = 0;
    for entry in peers.iter() {
        let peer: Peer = bytemuck::pod_read_unaligned(&entry?.1);
        found += u32::from(peer.tx.lanes > 0 && peer.tx.epoch == epoch);
    }
    let expected = bench.count + 1;
    ensure!(
        found == expected,
        "node {node} sends with epoch {epoch} to {found} of {expected} peers"
    );
    Ok(())
}

/// Waits until both kernels hold every endpoint, every service and every backend.
pub fn wait_until_complete(bench: &Bench<'_>) -> Result<()> {
    for node in AGENT_NODES {
        eventually_without_backoff(SETTLE_TIMEOUT, || {
            check_endpoints(bench, node)?;
            check_services(bench, node)
        })?;
    }
    Ok(())
}

fn check_endpoints(bench: &Bench<'_>, node: u32) -> Result<()> {
    let map = EndpointMap::open(bench, node)?;
    let owners = bench.nodes.iter();
    let macs = owners.flat_map(|owner| (0..owner.addresses.len()).map(|it| owner.mac(it)));
    let found = macs.filter(|mac| map.contains(*mac)).count();
    let expected = bench.endpoint_count() as usize;
    ensure!(
        found == expected,
        "the kernel of node {node} has {found} of {expected} remote endpoints"
    );
    Ok(())
}

fn check_services(bench: &Bench<'_>, node: u32) -> Result<()> {
    if bench.options.member_services == 0 {
        return Ok(());
    }
    let services: RawMap<{ size_of::<ServiceKey>() }, { size_of::<Service>() }> =
        open(bench, node, map::SERVICES)?;
    let backends: RawMap<{ size_of::<BackendKey>() }, 16> = open(bench, node, map::BACKENDS)?;
    let mut counts = BTreeMap::new();
    for entry in services.iter() {
        let (key, value) = entry?;
        let key: ServiceKey = bytemuck::pod_read_unaligned(&key);
        let service: Service = bytemuck::pod_read_unaligned(&value);
        let list = service.list;
        let keys = (0..u64::from(service.backends)).map(|position| BackendKey { list, position });
        let present = keys.filter(|key| backends.get(&bytemuck::cast(*key), 0).is_ok());
        let count: &mut usize = counts.entry(key.address).or_default();
        *count = present.count().max(*count);
    }
    let found = (counts.len(), counts.values().sum::<usize>());
    let expected = (
        bench.options.member_services as usize,
        match bench.options.encrypted {
            // The fake nodes cannot reply to encrypted health checks, so no backend stays reachable.
            true => 0,
            false => bench.endpoint_count() as usize,
        },
    );
    ensure!(
        found == expected,
        "the kernel of node {node} has {found:?} services and backends, expected {expected:?}"
    );
    Ok(())
}
