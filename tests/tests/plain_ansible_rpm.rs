//! Tests the RPM and its installation by the Ansible role, with Debian's `rpm` and `dnf`.

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{Site, mounted_package},
    cluster::SETTLE_TIMEOUT,
    lab::eventually,
};
use serde_json::json;

use crate::plain_ansible::{LIST_LEFTOVERS, inventory};

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

#[test]
#[ignore = "runs the playbook three times: run with --long"]
fn rpm_upgrade_is_lossless_and_removal_keeps_the_node() -> Result<()> {
    let mut site = Site::boot_two_hosts()?.with_newest_ansible();
    site.host(2)?
        .shell(include_str!("plain_ansible/rpm_host.sh"))?;
    let mut inventory = inventory(&[1], &[2]);
    inventory.variables["overlay_config"] = json!({"metrics": {"listen": "127.0.0.1:7791"}});
    let variables =
        |package: &str| json!({"ansible_host": "192.0.2.2", "overlay_package": package});
    let (previous, current) = (
        mounted_package("OVERLAY_PREVIOUS_RPM")?,
        mounted_package("OVERLAY_RPM")?,
    );

    site.host_variables.insert(2, variables(&previous));
    site.play(&inventory, "")?.expect_success()?;
    site.host(2)?
        .shell("grep 'dport 7790' /etc/sysconfig/nftables.conf")?;
    ensure!(
        site.cluster.release_of(2, 1)? != CURRENT_VERSION,
        "both packages have release {CURRENT_VERSION}"
    );
    for container in ["a", "b"] {
        site.cluster.attach(container, "green", &[])?;
    }
    site.cluster.wait_for_ping("a", "b", "green")?;

    let (_echo, stream) = site.cluster.start_stream("a", "b", "green")?;
    site.host_variables.insert(2, variables(&current));
    site.play(&inventory, "")?.expect_success()?;
    eventually(SETTLE_TIMEOUT, || {
        let release = site.cluster.release_of(2, 1)?;
        ensure!(release == CURRENT_VERSION, "node 2 runs {release}");
        Ok(())
    })?;
    stream.stop()?.expect_no_loss()?;
    let again = site.play_without_effect(&inventory, "")?.expect_success()?;
    let changes = again.changes();
    ensure!(changes.values().eq(&[0_u32; 2]), "{changes:?}");

    let host = site.host(2)?;
    host.shell("dnf remove --assumeyes overlay")?;
    let left = host.shell(LIST_LEFTOVERS)?;
    ensure!(left.is_empty(), "a removal leaves {left}");

    host.shell(&format!("dnf install --assumeyes {current}"))?;
    host.shell("grep '^listen.*7791' /etc/overlay/overlay-agent.toml")?;
    for unit in ["overlay-agent", "overlay-docker.socket", "overlay-routes"] {
        host.shell(&format!("systemctl is-enabled {unit}"))?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let status = site.cluster.status(2)?;
        ensure!(status["state"] == "member", "{status}");
        Ok(())
    })?;

    // `overlay uninstall` leaves the package's files to rpm.
    host.shell(
        "systemctl stop overlay-docker.socket overlay-agent && overlay uninstall --yes &&
         ls /usr/lib/cni/ovl /etc/cni/net.d/99-ovl.conflist && test ! -e /var/lib/overlay",
    )?;
    Ok(())
}
