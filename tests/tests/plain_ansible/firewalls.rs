//! Opens the ports in ufw and firewalld. `install` covers nftables.

use anyhow::{Result, ensure};
use overlay_tests::ansible::{Machine, Site};

use super::inventory;

/// Replaces the firewall of node 1 with the one that `start` starts, and runs the playbook. The
/// other host can join only if the role opens the control port.
fn play_behind_firewall(start: &str) -> Result<Site> {
    let site = Site::boot()?.with_newest_ansible();
    let host = site.host(1)?;
    host.shell(&format!("nft delete table inet filter && {start}"))?;
    ensure!(is_blocked(&site, 7790)?, "the firewall is open");
    let inventory = inventory(&[1], &[2]);
    site.play_without_effect(&inventory, "--check")?
        .expect_success()?;
    site.play(&inventory, "")?.expect_success()?;
    ensure!(is_blocked(&site, 7789)?, "the role opens other ports");
    let again = site.play_without_effect(&inventory, "")?.expect_success()?;
    let changes = again.changes();
    ensure!(changes.values().eq(&[0_u32; 2]), "{changes:?}");
    Ok(site)
}

/// Tests whether node 1 filters a TCP port on which nothing listens.
fn is_blocked(site: &Site, port: u16) -> Result<bool> {
    let connect = format!("timeout 2 bash -c ': < /dev/tcp/192.0.2.1/{port}' 2>&1; true");
    let output = site.host(2)?.shell(&connect)?;
    Ok(!output.contains("Connection refused"))
}

fn expect_lines(host: &Machine, script: &str, expected: &[&str]) -> Result<()> {
    let output = host.shell(script)?;
    let lines: Vec<&str> = output.lines().collect();
    ensure!(lines == expected, "`{script}` prints {lines:#?}");
    Ok(())
}

#[test]
#[ignore = "runs the playbook three times: run with --long"]
fn ufw_gets_the_missing_rules_and_keeps_the_rules_of_the_administrator() -> Result<()> {
    let site = play_behind_firewall(
        "ufw allow 22/tcp && ufw allow 4789/udp comment mine && ufw --force enable",
    )?;
    expect_lines(
        site.host(1)?,
        "ufw show added | tail -n +2",
        &[
            "ufw allow 22/tcp",
            "ufw allow 4789/udp comment 'mine'",
            "ufw allow 7790/tcp comment 'overlay'",
            "ufw allow 7790/udp comment 'overlay'",
            "ufw allow to any proto esp comment 'overlay'",
        ],
    )
}

#[test]
#[ignore = "runs the playbook three times: run with --long"]
fn firewalld_gets_runtime_and_permanent_settings_without_a_reload() -> Result<()> {
    let site =
        play_behind_firewall("systemctl start firewalld && firewall-cmd --add-port=9999/tcp")?;
    for (option, ports) in [
        ("", "4789/udp 7790/tcp 7790/udp 9999/tcp"),
        ("--permanent", "4789/udp 7790/tcp 7790/udp"),
    ] {
        let script = format!(
            "firewall-cmd {option} --zone=public --list-ports | xargs -n 1 | sort | xargs &&
             firewall-cmd {option} --zone=public --list-protocols &&
             firewall-cmd {option} --zone=trusted --list-interfaces"
        );
        expect_lines(site.host(1)?, &script, &[ports, "esp", "ovl-in"])?;
    }
    Ok(())
}
