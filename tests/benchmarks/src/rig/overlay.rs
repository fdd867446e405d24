//! The benchmark setup for this project's overlay: lab nodes that the `overlay` command configures.

use anyhow::Result;
use overlay_key_rotation::RotationSettings;
use overlay_tests::{
    hostile::maps,
    lab::{CONTROL_PORT, Family, Lab, NetworkSpec, NodeSpec, Spec},
};

use super::{ENCRYPTED_OVERHEAD, VNI};
use crate::{Cipher, Competitor, cipher};

pub(super) const NETWORK: &str = "net";
/// Bytes that ESP in UDP adds to native ESP.
const UDP_OVERHEAD: u32 = 8;
/// Number of queues on the link of [`Competitor::OursQueues`].
const QUEUES: u32 = 16;

/// Builds two nodes with the agent's default settings and default number of SA lanes. The lease
/// that lets the BPF programs cache flows is set never to expire, because no agent runs to renew
/// it. On older kernels, the flowtable is on `lo`, where an agent would put it under these loads on a
/// host with NAT.
pub(super) fn build(variant: Competitor, cipher: Cipher, wire_mtu: u32) -> Result<Lab> {
    let in_udp = matches!(variant, Competitor::OursUdp | Competitor::OursUdpXdp);
    let network = match (cipher.is_encrypted(), in_udp) {
        (false, _) => NetworkSpec::plain(NETWORK, VNI),
        (true, false) => NetworkSpec::encrypted(NETWORK, VNI),
        (true, true) => {
            NetworkSpec::encrypted(NETWORK, VNI).mtu(wire_mtu - ENCRYPTED_OVERHEAD - UDP_OVERHEAD)
        }
    };
    let underlay = match variant {
        Competitor::OursIpv6 => Family::V6,
        _ => Family::V4,
    };
    let node = |name: &str| NodeSpec::new().family(underlay).container(name, &[NETWORK]);
    let mut spec = Spec::new()
        .cabled()
        .lanes(RotationSettings::default().inbound_lanes(1))
        .mtu(wire_mtu)
        .network(network.only(Family::V4))
        .node(node("a"))
        .node(node("b"));
    spec.settings.clear();
    spec = spec.setting("loopback_flowtable", "on");
    match variant {
        Competitor::OursUdpXdp => spec = spec.setting("xdp", "native"),
        Competitor::OursQueues => {
            spec.link_queues = Some(QUEUES);
            spec.lanes = RotationSettings::MAX_LANES;
        }
        _ => {}
    }
    let mut lab = Lab::new(spec)?;
    for node in lab.nodes.iter_mut().filter(|_| in_udp) {
        node.desired.udp_port = Some(CONTROL_PORT);
        for peer in &mut node.desired.peers {
            peer.udp_address = Some((peer.vtep, CONTROL_PORT).into());
            peer.udp_spreads_lanes = true;
        }
    }
    lab.apply()?;
    for node in lab.nodes.iter().filter(|_| cipher.is_encrypted()) {
        maps::set_flow_lease(node, u64::MAX)?;
        if cipher == Cipher::Null {
            cipher::replace_sas(&node.netns, cipher)?;
        }
    }
    Ok(lab)
}
