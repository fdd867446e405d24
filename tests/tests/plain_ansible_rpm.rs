//! Tests the RPM with the Ansible role and with the manual's commands, on Debian's `rpm` and `dnf`.

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{Site, mounted_package},
    cluster::SETTLE_TIMEOUT,
    lab::eventually,
    manual::Step,
};
use serde_json::json;

use crate::{
    plain_ansible::{LIST_LEFTOVERS, inventory},
    plain_manual::{check_promotion, procedure},
};

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Runs commands of the manual, and confirms those that ask.
fn perform(site: &Site, steps: &[Step]) -> Result<()> {
    for step in steps {
        let confirmation = match Vec::from_iter(step.line.split(' '))[..] {
            ["dnf", ..] => "--assumeyes",
            ["overlay", "leave" | "uninstall", ..] => "--yes",
            _ => "",
        };
        let line = format!("{} {confirmation}", step.line);
        step.check(&site.host(step.host()?)?.shell(&line)?)?;
    }
    Ok(())
}

fn install(site: &Site, package: &str) -> Result<()> {
    let path = [("./target/dist/overlay-*.rpm", package)];
    let steps: [_; 1] = procedure("install.md", "Install the RPM", &path)?;
    perform(site, &steps)
}

fn wait_for_upgrade(site: &Site) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let release = site.cluster.release_of(2, 1)?;
        ensure!(release == CURRENT_VERSION, "node 2 runs {release}");
        Ok(())
    })
}

fn check_uninstall(site: &Site) -> Result<()> {
    let host = site.host(2)?;
    let [uninstall @ .., _purge] = procedure::<4>("operation.md", "Uninstall", &[])?;
    perform(site, &uninstall)?;
    // `overlay uninstall` leaves the package's files to rpm.
    host.shell("ls /usr/lib/cni/ovl /etc/cni/net.d/99-ovl.conflist && test ! -e /var/lib/overlay")?;
    let remove: [_; 3] = procedure("operation.md", "Uninstall the RPM", &[])?;
    perform(site, &remove)?;
    let left = host.shell(LIST_LEFTOVERS)?;
    ensure!(left.is_empty(), "the uninstallation leaves {left}");
    Ok(())
}

/// Installs the previous release on the uninstalled host, joins it, and upgrades it without the role.
fn check_manual_upgrade(site: &Site, previous: &str, current: &str) -> Result<()> {
    install(site, previous)?;
    eventually(SETTLE_TIMEOUT, || site.cluster.status(2))?;
    site.cluster.join(2, 1, "worker")?;
    let path = [("./overlay-*.rpm", current)];
    let upgrade: [_; 1] = procedure("upgrade.md", "Upgrading the RPM", &path)?;
    perform(site, &upgrade)?;
    wait_for_upgrade(site)?;
    check_promotion(&site.cluster, 1, 2)
}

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
    wait_for_upgrade(&site)?;
    stream.stop()?.expect_no_loss()?;
    let again = site.play_without_effect(&inventory, "")?.expect_success()?;
    let changes = again.changes();
    ensure!(changes.values().eq(&[0_u32; 2]), "{changes:?}");

    let host = site.host(2)?;
    host.shell("dnf remove --assumeyes overlay")?;
    let left = host.shell(LIST_LEFTOVERS)?;
    ensure!(left.is_empty(), "a removal leaves {left}");

    install(&site, &current)?;
    host.shell("grep '^listen.*7791' /etc/overlay/overlay-agent.toml")?;
    for unit in ["overlay-agent", "overlay-docker.socket", "overlay-routes"] {
        host.shell(&format!("systemctl is-enabled {unit}"))?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let status = site.cluster.status(2)?;
        ensure!(status["state"] == "member", "{status}");
        Ok(())
    })?;

    check_uninstall(&site)?;
    check_manual_upgrade(&site, &previous, &current)
}
