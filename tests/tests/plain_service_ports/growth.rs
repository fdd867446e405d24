//! Checks that the BPF maps grow without disturbing traffic.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use aya::maps::MapInfo;
use overlay_dataplane::{desired::MapSizes, routing::DesiredService};
use overlay_ebpf::abi::{Vni, map};
use overlay_kernel::bpf::Bpf;

use super::{
    fixture::{Fixture, Path, Readiness, Service, VNI},
    tcp::Connection,
    udp::deliver,
};

/// The maps that can grow.
const MAPS: [&str; 8] = [
    map::SERVICES,
    map::BACKENDS,
    map::BACKEND_STATS,
    map::ENDPOINTS,
    map::ADDRESSES,
    map::MEMBERSHIPS,
    map::FLOOD_LISTS,
    map::SAS,
];
/// The sizes of [`MAPS`] in release 0.4.
const INITIAL_SIZES: [u32; 8] = [
    16_384, 65_536, 32_768, 131_072, 262_144, 131_072, 131_072, 131_072,
];

/// Returns services that need more entries in `services` than release 0.4 has room for.
fn many_services() -> Result<Vec<DesiredService>> {
    let vni = Vni::new(VNI)?;
    let ports = (1..=64).map(|port: u16| port.to_string().parse());
    let ports: Vec<_> = ports.collect::<Result<_, _>>()?;
    let service = |number: u32| DesiredService {
        vni,
        name: format!("filler-{number}"),
        addresses: vec![IpAddr::from(Ipv4Addr::from_bits(0x0a40_e000 + number))],
        ports: ports.clone(),
        affinity_seconds: 0,
        backends: Vec::new(),
        readiness: Default::default(),
        published: Vec::new(),
    };
    Ok((0..260).map(service).collect())
}

/// Enlarges one map through the reconciler, and then all other maps directly, while datagrams flow.
pub fn maps_grow_without_losing_a_packet_or_connection(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    let node = fixture.lab.node(1)?;
    let sizes = || -> Result<Vec<u32>> {
        let size = |name: &&str| Ok(MapInfo::from_pin(node.map_path(name))?.max_entries());
        MAPS.iter().map(size).collect()
    };
    ensure!(sizes()? == INITIAL_SIZES, "initial sizes: {:?}", sizes()?);
    let open = |path: &Path<'_>| Connection::open(path, 54_500, path.services[0]);
    let connections: Vec<_> = paths.iter().map(open).collect::<Result<_>>()?;
    let mut flows = Vec::new();
    for (port, path) in (54_500..).zip(paths) {
        flows.push((path.udp_client(port)?, path.services[0], &path.server));
    }
    let is_done = AtomicBool::new(false);
    let send = || -> Result<()> {
        while !is_done.load(Ordering::Relaxed) {
            for (client, service, server) in &flows {
                let from = deliver(client, *service, server)?;
                deliver(server, from, client)?;
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    };
    let grow = || -> Result<()> {
        fixture.apply_with(1, Readiness::Ready, many_services()?)?;
        ensure!(sizes()?[..2] == [32_768, 65_536], "sizes: {:?}", sizes()?);
        let (pins, old) = (node.directories().pins, MapSizes::default());
        let new = MapSizes {
            services: 2 * old.services,
            backends: 2 * old.backends,
            endpoints: 2 * old.endpoints,
            addresses: 2 * old.addresses,
            memberships: 2 * old.memberships,
            flood_lists: 2 * old.flood_lists,
            sas: 2 * old.sas,
            ..old
        };
        node.netns
            .enter(|| Bpf::load(&pins, &old)?.enlarge_maps(&new))??;
        Ok(())
    };
    thread::scope(|scope| {
        let sender = scope.spawn(send);
        let grown = grow();
        is_done.store(true, Ordering::Relaxed);
        grown.and(sender.join().map_err(|_| anyhow!("the sender panicked"))?)
    })?;
    ensure!(
        sizes()? == INITIAL_SIZES.map(|it| 2 * it),
        "final sizes: {:?}",
        sizes()?
    );
    connections.iter().try_for_each(Connection::exchange)?;

    // The attached programs must use the new maps, in which `far` stops being a backend.
    fixture.apply(1, Readiness::NotReady)?;
    let (near, rolling) = (&paths[0], Service::Rolling.at(paths[0].family, 80));
    (54_600..54_620)
        .try_for_each(|port| deliver(&near.udp_client(port)?, rolling, &near.server).map(drop))
}
