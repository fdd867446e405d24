//! Runs a reconciler inside the test process.

use std::{future::pending, net::Ipv4Addr};

use anyhow::{Result, ensure};
use overlay_dataplane::desired::{DataPlane, DataPlaneSettings, DesiredNetwork, LocalNode, Peer};
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_kernel::host::Host;
use overlay_reconciler::checks::Reconciler;
use overlay_storage::Directories;

use crate::lab::{Family, Lab};

/// Creates a reconciler and runs it until the kernel matches `desired`.
pub async fn start_reconciler(directories: Directories, desired: DataPlane) -> Result<Reconciler> {
    let mut host = Host::open(directories, &desired.settings, &[])?;
    host.take_over()?;
    let mut reconciler = Reconciler::new(host, desired);
    run_full_check(&mut reconciler).await?;
    Ok(reconciler)
}

pub async fn run_full_check(reconciler: &mut Reconciler) -> Result<()> {
    let report = reconciler
        .check(pending(), || false, |_| false, &mut |_| {})
        .await?;
    ensure!(report.is_complete(), "{:?}", report.failed);
    Ok(())
}

/// Returns a data plane for node 1 with one network and `peers` peers. The peers are numbered from
/// 2 and have no SAs.
pub fn initial_data_plane(lab: &Lab, peers: u32, encrypted: bool) -> Result<DataPlane> {
    let vni = Vni::new(4097)?;
    let network = DesiredNetwork {
        name: "net".to_owned(),
        vni,
        encrypted,
        replicate: false,
        mtu: None,
        mtu_at_most: None,
        mixed: false,
        proposed: None,
        subnets: Vec::new(),
    };
    let peers = (2..peers + 2).map(|number| {
        let index = PeerIndex::new(number)?;
        let [_, _, c, d] = number.to_be_bytes();
        let peer = Peer {
            index,
            name: format!("node-{number}"),
            vtep: Ipv4Addr::new(198, 18, c, d).into(),
            udp: None,
            networks: [vni].into(),
            transmit: None,
            sas: Vec::new(),
        };
        Ok((index, peer))
    });
    Ok(DataPlane {
        node: LocalNode {
            index: PeerIndex::new(1)?,
            name: "node-1".to_owned(),
            vteps: vec![lab.underlay.vtep(1, Family::V4)?],
            udp_port: None,
        },
        settings: DataPlaneSettings::default(),
        networks: [(vni, network)].into(),
        peers: peers.collect::<Result<_>>()?,
        local_endpoints: Vec::new(),
        remote_endpoints: Default::default(),
        probes: Default::default(),
        path_mtus: Default::default(),
        spans_sites: false,
        relay_links: Default::default(),
        policies: Default::default(),
        routing: Default::default(),
    })
}
