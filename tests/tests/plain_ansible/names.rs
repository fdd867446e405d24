//! Checks the host's names beside the real systemd-resolved, dnsmasq and `dig`.
//!
//! Both hosts have opted in to the network `com`. Host 1 is `web` and uses systemd-resolved. Host 2 is
//! `db`, and its dnsmasq stands for the public DNS.

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{Machine, Site},
    cluster::SETTLE_TIMEOUT,
    lab::{WIRE, eventually},
};

const UPSTREAM: &str = "192.0.2.2";
const PUBLIC: &str = "203.0.113.9";
const WEB: &str = "10.77.0.11";
const DB: &str = "10.77.0.12";

/// Returns the first address that the C library finds, or an empty string.
fn lookup(host: &Machine, name: &str) -> Result<String> {
    let script = format!("getent ahostsv4 {name}. | head -n 1 | cut -d ' ' -f 1");
    Ok(host.shell(&script)?.trim().to_owned())
}

fn wait_for_name(host: &Machine, name: &str, expected: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let found = lookup(host, name)?;
        ensure!(found == expected, "{name} is {found:?} on {}", host.name);
        Ok(())
    })
}

fn wait_for_all_names(host: &Machine) -> Result<()> {
    wait_for_name(host, "db.com.ovl.internal", DB)?;
    wait_for_name(host, "db.com", DB)?;
    wait_for_name(host, "www.com", PUBLIC)?;
    wait_for_name(host, "files.corp.internal", PUBLIC)
}

fn wait_until(host: &Machine, script: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || host.shell(script).map(drop))
}

/// Restarts a unit, however often it has been started before.
fn restart(host: &Machine, unit: &str) -> Result<()> {
    let script = format!("systemctl reset-failed; systemctl restart {unit}");
    host.shell(&script).map(drop)
}

/// dnsmasq binds the wildcard address, and forwards unknown names to the servers in `resolv.conf`.
pub(super) fn check_beside_dnsmasq(site: &Site) -> Result<()> {
    let host = site.host(2)?;
    host.shell(&format!(
        "set -e; nft insert rule inet filter input th dport 53 accept
         printf 'nameserver %s\\n' 127.0.0.11 127.0.0.1 > /etc/resolv.conf
         systemd-run --unit=dnsmasq --service-type=forking dnsmasq --conf-file=/dev/null --no-hosts \
             --local=/com/internal/ --host-record=www.com,shop.com,shop.corp.internal,files.corp.internal,{PUBLIC}"
    ))?;
    for is_agent_first in [true, false] {
        if !is_agent_first {
            restart(host, "overlay-agent")?;
        }
        for transport in ["+notcp", "+tcp"] {
            for (name, address) in [("web.com.ovl.internal", WEB), ("www.com", PUBLIC)] {
                let dig = format!("dig +short {transport} {name} | grep -x {address}");
                wait_until(host, &dig)?;
            }
        }
    }
    host.shell("(echo flush ruleset; nft list ruleset) | nft --check --file -")?;
    // Only a loop between the agent and dnsmasq could answer this query.
    host.shell("dig +tries=1 +time=1 loop.example | grep -E 'status: (REFUSED|SERVFAIL)'")?;
    wait_for_all_names(host)
}

/// Both the overlay and the LAN's search domain have the name `shop`.
fn check_search_domain(host: &Machine) -> Result<()> {
    wait_for_name(host, "shop.host-search.ovl.internal", "10.77.0.20")?;
    host.shell(&format!("resolvectl domain {WIRE} corp.internal"))?;
    wait_for_name(host, "shop.host-search.ovl.internal", "")?;
    host.shell("cat /run/systemd/resolve/stub-resolv.conf > /etc/resolv.conf")?;
    for (name, address) in [("db", DB), ("shop", PUBLIC), ("files", PUBLIC)] {
        wait_until(host, &format!("getent ahostsv4 {name} | grep -F {address}"))?;
    }
    let restore = "echo nameserver 127.0.0.53 > /etc/resolv.conf";
    host.shell(&format!("{restore}; resolvectl domain {WIRE} ''"))
        .map(drop)
}

pub(super) fn check_with_link_server(site: &Site) -> Result<()> {
    let host = site.host(1)?;
    host.shell(&format!("resolvectl dns {WIRE} {UPSTREAM}"))?;
    wait_for_all_names(host)?;
    host.shell("dig -p 653 @10.77.0.1 www.com | grep 'status: REFUSED'")?;

    let netns = site.cluster.lab.netns("a")?.name();
    host.shell(&format!(
        "overlay endpoint attach com --netns {netns} --name shop --ip 10.77.0.20"
    ))?;
    wait_for_name(host, "shop.com", "10.77.0.20")?;
    check_search_domain(host)?;
    host.shell("overlay endpoint detach com shop")?;
    wait_for_name(host, "shop.com", "")?;
    let gateway = host.shell("ls /sys/class/net | grep ovlg")?;
    let gateway = gateway.trim();
    host.shell(&format!("resolvectl revert {gateway}"))?;
    wait_for_all_names(host)?;
    restart(host, "overlay-agent")?;
    host.shell(&format!("resolvectl revert {gateway}"))?;
    wait_for_all_names(host)?;
    wait_until(host, "dig shop.com | grep 'status: NXDOMAIN'")?;

    host.shell(&format!("resolvectl dns {gateway} 10.77.0.53"))?;
    wait_until(host, "overlay status | grep 'resolvectl revert'")?;
    host.shell(&format!("resolvectl dns {gateway} | grep 10.77.0.53"))?;
    host.shell(&format!("resolvectl revert {gateway}"))?;
    wait_for_all_names(host)?;

    // With this alias, which `systemctl enable` creates, D-Bus can start the service.
    host.shell(
        "set -e; ln -sf /lib/systemd/system/systemd-resolved.service \
             /etc/systemd/system/dbus-org.freedesktop.resolve1.service
         systemctl daemon-reload; systemctl stop systemd-resolved",
    )?;
    restart(host, "overlay-agent")?;
    wait_until(host, "dig +short @127.0.0.11 db.com | grep 10.77")?;
    host.shell("sleep 2; ! systemctl is-active systemd-resolved")?;
    host.shell("! overlay status | grep systemd-resolved")
        .map(drop)
}

pub(super) fn check_with_fallback_server(site: &Site) -> Result<()> {
    let host = site.host(1)?;
    let configure = |more: &str| {
        let text = format!("[Resolve]\nFallbackDNS=\nFallbackDNS={UPSTREAM}\nCache=no\n{more}");
        host.write("/etc/systemd/resolved.conf", &text)?;
        restart(host, "systemd-resolved")
    };
    let is_forwarding = "resolvectl dns ovl-dns | grep 127.0.0.11";
    let is_not_forwarding = "! ip link | grep -E 'ovl-(dns|fallback)'";
    configure("")?;
    host.shell(&format!("resolvectl revert {WIRE}"))?;
    wait_until(host, is_forwarding)?;
    wait_for_all_names(host)?;
    wait_for_name(host, "db.host-search.ovl.internal", DB)?;
    wait_for_name(host, "shop.com", "")?;
    let for_docker = "grep ^nameserver /run/systemd/resolve/resolv.conf";
    wait_until(
        host,
        &format!("test \"$({for_docker})\" = 'nameserver {UPSTREAM}'"),
    )?;

    host.shell("systemctl kill --signal=KILL overlay-agent; systemctl stop overlay-agent")?;
    wait_for_name(host, "www.com", PUBLIC)?;
    restart(host, "overlay-agent")?;
    wait_for_all_names(host)?;

    // A server on any link disables the fallback servers, even for a single routing domain.
    host.shell(&format!(
        "resolvectl domain {WIRE} '~corp.internal' && resolvectl dns {WIRE} {UPSTREAM}"
    ))?;
    wait_until(host, is_not_forwarding)?;
    wait_for_name(host, "db.com.ovl.internal", DB)?;
    wait_for_name(host, "www.com", "")?;
    host.shell(&format!("resolvectl revert {WIRE}"))?;
    wait_for_all_names(host)?;

    configure("DNSOverTLS=opportunistic")?;
    wait_until(host, "overlay status | grep 'DNS over TLS'")?;
    wait_until(host, is_not_forwarding)?;
    host.shell("! resolvectl dns | grep -E ':65[34]'").map(drop)
}
