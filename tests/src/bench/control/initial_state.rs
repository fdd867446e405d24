//! The initial desired state for the reconcilers that run inside the benchmark process.

use std::net::Ipv4Addr;

use anyhow::Result;
use overlay_dataplane::desired::{DataPlane, DataPlaneSettings, DesiredNetwork, LocalNode, Peer};
use overlay_ebpf::abi::{PeerIndex, Vni};

use crate::lab::{Family, Lab};

/// Returns a data plane for node 1 with one network and `peers` peers. The peers are numbered from
/// 2 and have no SAs.
pub fn data_plane(lab: &Lab, peers: u32, encrypted: bool) -> Result<DataPlane> {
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
