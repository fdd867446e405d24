//! Tests an inventory that attaches the hosts themselves to a network.

use anyhow::{Result, ensure};
use overlay_tests::{ansible::Site, cluster::SETTLE_TIMEOUT, ensure_invariant, lab::eventually};
use serde_json::{Value, json};

use super::names;

/// Makes systemd-resolved the resolver of a host.
pub(crate) fn use_resolved(site: &Site, node: u32) -> Result<()> {
    let settings = "[Resolve]\nFallbackDNS=\nCache=no\n";
    site.host(node)?
        .write("/etc/systemd/resolved.conf", settings)?;
    let script =
        "systemctl start systemd-resolved && echo nameserver 127.0.0.53 > /etc/resolv.conf";
    site.host(node)?.shell(script).map(drop)
}

/// Waits until SSH from the host `from` to `name` arrives at the host `expected`.
pub(crate) fn wait_for_ssh(site: &Site, from: u32, name: &str, expected: &str) -> Result<()> {
    let found = eventually(SETTLE_TIMEOUT, || site.ssh(from, name, "uname -n"))?;
    ensure!(found.trim() == expected, "{name} is {found}");
    Ok(())
}

/// Removes the state that a reboot loses, and starts a service that needs `address` with the agent.
pub(crate) fn check_reboot(site: &Site, node: u32, address: &str) -> Result<()> {
    let script = format!(
        r#"set -e; systemctl stop overlay-docker.socket overlay-agent
        overlay dataplane clear --yes; rm -rf /run/overlay
        if ip address | grep -F {address}/; then exit 1; fi
        systemd-run --wait --property=After=overlay-agent.service --property=Wants=overlay-agent.service \
            python3 -c 'import socket; socket.create_server(("{address}", 5432))'"#
    );
    site.host(node)?.shell(&script).map(drop)
}

/// Returns the network that the hosts join. It has the name of a top-level domain.
pub(super) fn network() -> Value {
    json!({"name": "com", "subnets": ["10.77.0.0/24"], "encrypted": false, "options": ["gateway"]})
}

/// Returns the variables that attach host `node` to the [`network`].
pub(super) fn variables(node: u32, name: &str) -> Value {
    let network = json!({"network": "com", "name": name, "addresses": [format!("10.77.0.1{node}")], "dns_search": true});
    json!({"ansible_host": format!("192.0.2.{node}"), "overlay_host_networks": [network]})
}

/// Host 1 must be attached as `web` and use systemd-resolved, and host 2 must be attached as `db`.
pub(super) fn check_hosts_reach_each_other_by_name(site: &Site) -> Result<()> {
    wait_for_ssh(site, 1, "db.com", "node-2")?;
    site.host(2)?
        .shell("echo nameserver 127.0.0.11 > /etc/resolv.conf")?;
    wait_for_ssh(site, 2, "web.com", "node-1")?;

    let link = site
        .host(1)?
        .shell("COLUMNS=200 resolvectl domain | grep ovlg; resolvectl default-route | grep ovlg")?;
    let settings = Vec::from_iter(link.lines().filter_map(|it| Some(it.split_once("): ")?.1)));
    let mut domains = Vec::from_iter(settings[0].split(' '));
    domains.sort_unstable();
    ensure_invariant!(
        domains
            == [
                "host-search.ovl.internal",
                "~db.com",
                "~ovl.internal",
                "~web.com"
            ]
            && settings[1] == "no",
        "{link}"
    );

    check_reboot(site, 1, "10.77.0.11")?;
    wait_for_ssh(site, 1, "db.com.ovl.internal", "node-2")?;

    names::check_beside_dnsmasq(site)?;
    names::check_with_link_server(site)?;
    names::check_with_fallback_server(site)
}
