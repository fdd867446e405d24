//! This project: the lab's nodes, as the `overlay` command sets them up.

use anyhow::Result;
use overlay_core::key::rotation::RotationSettings;

use super::VNI;
use crate::{
    bench::{Cipher, cipher},
    hostile::maps,
    lab::{Family, Lab, NetworkSpec, NodeSpec, Spec},
};

pub(super) const NETWORK: &str = "net";

/// Settings and lanes are an agent's defaults. What it would renew is there for good.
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
