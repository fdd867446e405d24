//! The benchmark setup for this project's overlay: lab nodes that the `overlay` command configures.

use anyhow::Result;
use overlay_cluster::key::rotation::RotationSettings;

use super::{ENCRYPTED_OVERHEAD, VNI};
use crate::{
    bench::{Cipher, cipher},
    hostile::maps,
    lab::{CONTROL_PORT, Family, Lab, NetworkSpec, NodeSpec, Spec},
};

pub(super) const NETWORK: &str = "net";
/// Bytes that ESP in UDP adds to native ESP.
const UDP_OVERHEAD: u32 = 8;

/// Builds two nodes with the agent's default settings and default number of SA lanes. The lease
/// that lets the BPF programs cache flows is set never to expire, because no agent runs to renew
/// it.
pub(super) fn build(cipher: Cipher, underlay: Family, wire_mtu: u32) -> Result<Lab> {
    let network = if cipher.is_encrypted() {
        NetworkSpec::encrypted(NETWORK, VNI)
    } else {
        NetworkSpec::plain(NETWORK, VNI)
    };
    start(Lab::new(spec(network, underlay, wire_mtu))?, cipher)
}

/// Like [`build`] with AES-GCM, but the nodes send ESP in UDP, with one source port per SA lane.
pub(super) fn build_udp(wire_mtu: u32) -> Result<Lab> {
    let mtu = wire_mtu - ENCRYPTED_OVERHEAD - UDP_OVERHEAD;
    let network = NetworkSpec::encrypted(NETWORK, VNI).mtu(mtu);
    let mut lab = Lab::new(spec(network, Family::V4, wire_mtu))?;
    for node in &mut lab.nodes {
        node.desired.udp_port = Some(CONTROL_PORT);
        for peer in &mut node.desired.peers {
            peer.udp_address = Some((peer.vtep, CONTROL_PORT).into());
            peer.udp_spreads_lanes = true;
        }
    }
    start(lab, Cipher::AesGcm)
}

fn spec(network: NetworkSpec, underlay: Family, wire_mtu: u32) -> Spec {
    let node = |container: &str| {
        NodeSpec::new()
            .family(underlay)
            .container(container, &[NETWORK])
    };
    let mut spec = Spec::new()
        .cabled()
        .lanes(RotationSettings::default().inbound_lanes(1))
        .mtu(wire_mtu)
        .network(network.only(Family::V4))
        .node(node("a"))
        .node(node("b"));
    spec.settings.clear();
    spec
}

fn start(lab: Lab, cipher: Cipher) -> Result<Lab> {
    lab.apply()?;
    for node in lab.nodes.iter().filter(|_| cipher.is_encrypted()) {
        maps::set_flow_lease(node, u64::MAX)?;
        if cipher == Cipher::Null {
            cipher::replace_sas(&node.netns, cipher)?;
        }
    }
    Ok(lab)
}
