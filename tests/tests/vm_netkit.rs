//! On the newest kernel endpoints are netkit devices, and all that is promised of veth holds for them.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::previous_release,
    ensure_invariant,
    hostile::{AttackFixture, faults, maps},
    lab::{
        Family, Lab, Netns, NetworkSpec, Node, NodeSpec, RawSocket, Spec, checks, command,
        overlay_binary,
        wire::{Capture, Direction},
    },
};
use serde_json::Value;

/// The host's ends of the endpoints of a kind.
fn devices(node: &Node, kind: &str) -> Result<Vec<String>> {
    let listed = node.netns.ip(&format!("-brief link show type {kind}"))?;
    let names = listed.lines().filter_map(|line| line.split('@').next());
    Ok(names
        .filter(|name| name.starts_with("ovle"))
        .map(str::to_owned)
        .collect())
}

#[test]
fn whatever_is_taken_away_nothing_leaves_in_clear_or_reaches_the_host() -> Result<()> {
    let mut siege = AttackFixture::start(Family::V4)?;
    let netkit = devices(siege.lab.node(1)?, "netkit")?;
    ensure!(netkit.len() == 1, "{netkit:?}");
    siege.inject_fault("program", |siege| {
        let node = siege.lab.node(1)?;
        let host = Capture::start(&node.netns, &netkit, Direction::Received)?;
        ensure!(faults::unpin(node, "endpoint_tx")?);
        thread::sleep(Duration::from_secs(1));
        let ping = siege.lab.ping("b", "a", "blue")?.run()?;
        ensure!(ping.received == 0, "the program is there: {}", ping.output);
        let seen = siege.stop_capture(host)?;
        ensure_invariant!(seen.max_frame_len() == 0, "the host got {}", seen.summary());
        Ok(())
    });
    siege.inject_fault("device", |siege| {
        faults::delete_device(siege.lab.node(1)?, &netkit[0])
    });
    siege.inject_fault("map", |siege| {
        maps::clear(siege.lab.node(1)?, "local_ports")
    });
    siege.inject_fault("policies", |siege| {
        faults::flush_policies(siege.lab.node(1)?)
    });
    siege.inject_fault("SAs", |siege| faults::flush_states(siege.lab.node(1)?));
    siege.finish()
}

/// Replaces the node's only endpoint by a veth pair. Release 0.3 created those, and they last as long as their container.
fn replace_by_veth(lab: &Lab, container: &str) -> Result<()> {
    let (node, inside) = (lab.node(1)?, lab.netns(container)?);
    let link = |netns: &Netns, name: &str| -> Result<Value> {
        let listed: Value = serde_json::from_str(&netns.ip(&format!("-json link show {name}"))?)?;
        Ok(listed[0].clone())
    };
    let name = devices(node, "netkit")?.pop().context("no endpoint")?;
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
fn endpoints_of_earlier_releases_keep_working_beside_new_ones() -> Result<()> {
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
    ensure!((devices(node, "veth")?.len(), devices(node, "netkit")?.len()) == (1, 1));
    ensure!(node.apply(&lab.keyring)?.changes()? == 0);
    checks::multicast_is_replicated(&lab, "green", "b", &["a", "c"])?;
    checks::frames_of_every_length(&lab, "green", &[("a", "b"), ("b", "a"), ("b", "c")])?;
    checks::traffic(&lab, "b", "c", "green", checks::Load::LIGHT)?;
    // As on a wire, the sender of a frame that is dropped gets no error.
    RawSocket::open(lab.netns("b")?, "eth0")?.send(&[2; 60])?;
    ensure!(node.drops("SpoofedMac")? == 1);
    Ok(())
}
