//! VXLAN of other software between the same hosts, on the same port.

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Family, Lab, WIRE, traffic::Ping};

/// Makes a kernel vxlan device on nodes 1 and 2, as flannel, Calico and Docker do.
pub fn add(lab: &Lab, vni: u8) -> Result<()> {
    for (index, other) in [(1, 2), (2, 1)] {
        let (local, remote) = (
            lab.underlay.vtep(index, Family::V4)?,
            lab.underlay.vtep(other, Family::V4)?,
        );
        let netns = &lab.node(index)?.netns;
        netns.ip(&format!(
            "link add other{vni} type vxlan id {vni} dstport 4789 local {local} remote {remote} dev {WIRE}"
        ))?;
        netns.ip(&format!("addr add 10.244.{vni}.{index}/24 dev other{vni}"))?;
        netns
            .ip(&format!("link set other{vni} up"))
            .context("the port is taken from it")?;
    }
    Ok(())
}

/// Whether the device of [`add`] on node 1 reaches the other one.
pub fn check_connectivity(lab: &Lab, vni: u8) -> Result<()> {
    let target_ip = [10, 244, vni, 2].into();
    let result = Ping::new(&lab.node(1)?.netns, target_ip).run()?;
    ensure!(result.received > 0, "VNI {vni}: {}", result.output);
    Ok(())
}
