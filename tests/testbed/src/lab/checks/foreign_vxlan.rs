//! Checks coexistence with other software that uses VXLAN between the same hosts and on the same
//! port.

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Family, Lab, WIRE, traffic::Ping};

/// Creates a kernel VXLAN device on nodes 1 and 2, as Flannel, Calico and Docker do.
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
            .context("the VXLAN port is unavailable")?;
    }
    Ok(())
}

/// Checks that node 1 can ping node 2 through the VXLAN devices created by [`add`].
pub fn check_connectivity(lab: &Lab, vni: u8) -> Result<()> {
    let target_ip = [10, 244, vni, 2].into();
    let result = Ping::new(&lab.node(1)?.netns, target_ip).run()?;
    ensure!(result.received > 0, "VNI {vni}: {}", result.output);
    Ok(())
}
