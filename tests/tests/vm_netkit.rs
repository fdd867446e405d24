//! Tests endpoints on the newest kernel, where they are netkit devices. They must provide the same
//! guarantees as veth devices.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::objects::{SPLIT_DEVICE, WRAP_DEVICE};
use overlay_tests::{
    cluster::previous_release,
    ensure_invariant,
    hostile::{AttackFixture, MARKER, faults, maps},
    lab::{
        Counters, Family, Lab, Netns, NetworkSpec, Node, NodeSpec, RawSocket, Spec, checks,
        command, overlay_binary,
        traffic::transfer,
        wire::{Capture, Direction},
    },
};
use serde_json::Value;

use crate::encrypted_udp_transport;

/// Returns the names of the host-side endpoint devices of link type `kind`.
fn endpoint_devices(node: &Node, kind: &str) -> Result<Vec<String>> {
    let listed = node.netns.ip(&format!("-brief link show type {kind}"))?;
    let names = listed.lines().filter_map(|line| line.split('@').next());
    Ok(names
        .filter(|name| name.starts_with("ovle"))
        .map(str::to_owned)
        .collect())
}

#[test]
fn deleting_kernel_state_with_netkit_leaks_nothing_to_the_wire_or_the_host() -> Result<()> {
    let mut fixture = AttackFixture::start(Family::V4)?;
    let netkit = endpoint_devices(fixture.lab.node(1)?, "netkit")?;
    ensure!(netkit.len() == 1, "{netkit:?}");
    fixture.inject_fault("program", |fixture| {
        let node = fixture.lab.node(1)?;
        let host = Capture::start(&node.netns, &netkit, Direction::Received)?;
        ensure!(faults::unpin(node, "endpoint_tx")?);
        thread::sleep(Duration::from_secs(1));
        let ping = fixture.lab.ping("b", "a", "blue")?.run()?;
        ensure!(
            ping.received == 0,
            "the program is still attached: {}",
            ping.output
        );
        let seen = fixture.stop_capture(host)?;
        ensure_invariant!(seen.max_frame_len() == 0, "the host got {}", seen.summary());
        Ok(())
    });
    fixture.inject_fault("device", |fixture| {
        faults::delete_device(fixture.lab.node(1)?, &netkit[0])?;
        thread::sleep(Duration::from_secs(1));
        // Only a new attach recreates a deleted pair, so the endpoint is detached before the repair.
        let endpoints = std::mem::take(&mut fixture.lab.node_mut(1)?.desired.endpoints);
        let detached = fixture.lab.apply();
        fixture.lab.node_mut(1)?.desired.endpoints = endpoints;
        detached
    });
    fixture.inject_fault("map", |fixture| {
        maps::clear(fixture.lab.node(1)?, "local_ports")
    });
    fixture.inject_fault("policies", |fixture| {
        faults::flush_policies(fixture.lab.node(1)?)
    });
    fixture.inject_fault("SAs", |fixture| faults::flush_states(fixture.lab.node(1)?));
    fixture.finish()
}

/// Sends a TCP stream from node 1, and returns whether its segments have passed `ovl-split`.
fn uses_netkit_detour(lab: &Lab) -> Result<bool> {
    let count = || Counters::read(&lab.node(1)?.netns)?.get("ovl-split tx_packets");
    let (before, address) = (count()?, lab.ip("b", "blue")?);
    transfer(lab.netns("a")?, lab.netns("b")?, address, 128 << 10, MARKER)?;
    Ok(count()? > before)
}

#[test]
fn netkit_detour_of_esp_in_udp_fails_closed_and_avoids_tunnels() -> Result<()> {
    type Fault = fn(&Node) -> Result<()>;
    let cases: [(&str, Fault); 7] = [
        ("device", |it| faults::delete_device(it, SPLIT_DEVICE)),
        ("link state", |it| {
            (it.netns.ip(&format!("link set {WRAP_DEVICE} down"))).map(drop)
        }),
        ("program", |it| faults::unpin(it, "reentry").map(drop)),
        ("map", maps::corrupt_split_device),
        ("policies", faults::flush_policies),
        ("SAs", faults::flush_states),
        ("firewall", faults::flush_firewall),
    ];
    let lab = encrypted_udp_transport::start(Spec::new(), Family::V4)?;
    let mut fixture = AttackFixture::from_lab(lab)?;
    for (name, fault) in cases {
        fixture.inject_fault(name, |fixture| fault(fixture.lab.node(1)?));
        fixture.finish()?;
        ensure!(uses_netkit_detour(&fixture.lab)?, "{name}: not repaired");
    }
    let node = fixture.lab.node(1)?;
    (node.netns).ip("link add tunnel up type vxlan id 7 dstport 4999")?;
    fixture.lab.apply()?;
    ensure!(!uses_netkit_detour(&fixture.lab)?, "the host has a tunnel");
    Ok(())
}

/// Replaces node 1's only endpoint device with a veth pair. Release 0.3 created veth pairs, and
/// they remain in use until their container exits.
fn replace_by_veth(lab: &Lab, container: &str) -> Result<()> {
    let (node, inside) = (lab.node(1)?, lab.netns(container)?);
    let link = |netns: &Netns, name: &str| -> Result<Value> {
        let listed: Value = serde_json::from_str(&netns.ip(&format!("-json link show {name}"))?)?;
        Ok(listed[0].clone())
    };
    let name = endpoint_devices(node, "netkit")?
        .pop()
        .context("no endpoint")?;
    let (outer, inner) = (link(&node.netns, &name)?, link(inside, "eth0")?);
    let settings = |link: &Value| {
        let mac = link["address"].as_str().unwrap_or_default();
        format!("address {mac} mtu {}", link["mtu"])
    };
    node.netns.ip(&format!("link delete {name}"))?;
    node.netns.ip(&format!(
        "link add {name} {} type veth peer name eth0 {} netns {}",
        settings(&outer),
        settings(&inner),
        inside.name()
    ))?;
    let alias = outer["ifalias"].as_str().context("no alias")?;
    let mut ip = node.netns.command("ip");
    command::capture(
        ip.args(["link", "set", &name, "alias", alias]),
        command::DEFAULT_TIMEOUT,
    )
    .map(drop)
}

#[test]
fn kernel_logs_no_warning_about_netlink_attributes() -> Result<()> {
    let warnings = || -> Result<usize> {
        let log = std::process::Command::new("dmesg").output()?;
        ensure!(log.status.success(), "{log:?}");
        let log = String::from_utf8_lossy(&log.stdout);
        Ok(log.matches("has an invalid length").count())
    };
    let before = warnings()?;
    let fixture = AttackFixture::start(Family::V4)?;
    ensure!(!endpoint_devices(fixture.lab.node(1)?, "netkit")?.is_empty());
    ensure!(warnings()? == before, "`dmesg` shows a malformed attribute");
    Ok(())
}

#[test]
fn veth_endpoints_of_earlier_releases_coexist_with_netkit() -> Result<()> {
    let mut lab = Lab::new(
        Spec::new()
            .network(NetworkSpec::plain("green", 4097).replicate())
            .node(
                NodeSpec::new()
                    .container("a", &["green"])
                    .container("b", &["green"]),
            )
            .node(NodeSpec::new().container("c", &["green"])),
    )?;
    for node in &mut lab.nodes {
        node.release = previous_release().context("no OVERLAY_PREVIOUS_BIN")?;
    }
    let later = lab.node_mut(1)?.desired.endpoints.pop();
    lab.apply()?;
    replace_by_veth(&lab, "a")?;
    let links = lab.netns("c")?.ip("-oneline link")?;
    for node in &mut lab.nodes {
        node.release = overlay_binary()?;
    }
    lab.node_mut(1)?.desired.endpoints.extend(later);
    lab.apply()?;
    let now = lab.netns("c")?.ip("-oneline link")?;
    ensure!(now == links, "the upgrade replaced {links} by {now}");

    let node = lab.node(1)?;
    ensure!(
        (
            endpoint_devices(node, "veth")?.len(),
            endpoint_devices(node, "netkit")?.len()
        ) == (1, 1)
    );
    ensure!(node.apply(&lab.keyring)?.changes()? == 0);
    checks::multicast_is_replicated(&lab, "green", "b", &["a", "c"])?;
    checks::frames_of_every_length(&lab, "green", &[("a", "b"), ("b", "a"), ("b", "c")])?;
    checks::traffic(&lab, "b", "c", "green", checks::Load::LIGHT)?;
    // As on a physical link, the sender gets no error when its frame is dropped.
    RawSocket::open(lab.netns("b")?, "eth0")?.send(&[2; 60])?;
    ensure!(node.drops("SpoofedMac")? == 1);
    Ok(())
}
