//! The benchmark setup for this project's overlay: lab nodes that the `overlay` command configures.

use anyhow::Result;
use overlay_core::key::rotation::RotationSettings;

use super::VNI;
use crate::{
    bench::{Cipher, cipher},
    hostile::maps,
    lab::{Family, Lab, NetworkSpec, NodeSpec, Spec},
};

pub(super) const NETWORK: &str = "net";

/// Builds two nodes with the agent's default settings and default number of SA lanes. The lease
/// that lets the BPF programs cache flows is set never to expire, because no agent runs to renew
/// it.
pub(super) fn build(cipher: Cipher, wire_mtu: u32) -> Result<Lab> {
    let network = if cipher.is_encrypted() {
        NetworkSpec::encrypted(NETWORK, VNI)
    } else {
        NetworkSpec::plain(NETWORK, VNI)
    };
    let mut spec = Spec::new()
        .cabled()
        .lanes(RotationSettings::default().inbound_lanes(1))
        .mtu(wire_mtu)
        .network(network.only(Family::V4))
        .node(NodeSpec::new().container("a", &[NETWORK]))
        .node(NodeSpec::new().container("b", &[NETWORK]));
    spec.settings.clear();
    let lab = Lab::up(spec)?;
    for node in lab.nodes.iter().filter(|_| cipher.is_encrypted()) {
        maps::set_flow_lease(node, u64::MAX)?;
        if cipher == Cipher::Null {
            cipher::replace_sas(&node.netns, cipher)?;
        }
    }
    Ok(lab)
}
