//! Tests `overlay dataplane apply`, `show` and `clear`, including repeated applies under traffic.

use std::{net::UdpSocket, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    SharedFixture,
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec,
        checks::{self, Load},
        command, eventually,
        traffic::{Stream, UdpEcho},
    },
    one_cluster,
};

const VNI: u32 = 4097;
const VXLAN_PORT: u16 = 4789;

fn lab() -> Result<Lab> {
    Lab::new(
        Spec::new()
            .network(NetworkSpec::plain("green", VNI))
            .node(NodeSpec::new().container("a", &["green"]))
            .node(NodeSpec::new().container("b", &["green"])),
    )
}

#[test]
fn dataplane_apply_is_idempotent_and_show_reports_no_differences() -> Result<()> {
    let lab = lab()?;
    lab.apply()?;
    for node in &lab.nodes {
        let again = node.apply(&lab.keyring)?;
        ensure!(again.changes()? == 0, "{again:?}");
        let shown = node.show()?;
        let differences = shown["differences"].as_array();
        ensure!(
            differences.is_some_and(Vec::is_empty),
            "{:#}",
            shown["differences"]
        );
        let networks = shown["networks"].as_array();
        ensure!(networks.is_some_and(|networks| {
            networks.len() == 1 && networks[0]["name"] == "green" && networks[0]["open"] == true
        }));
    }
    Ok(())
}

/// Each test starts with an apply, which repairs the changes of an earlier test.
static LAB: SharedFixture<Lab> = SharedFixture::new(lab);

one_cluster! {
    LAB:
    dataplane_show_counts_local_injections_dropped_by_the_firewall,
    dataplane_show_lists_missing_kernel_state_and_exits_with_status_1,
    repeated_dataplane_apply_under_traffic_loses_no_packets,
    apply_removes_an_endpoint_whose_namespace_was_deleted,
}

fn dataplane_show_counts_local_injections_dropped_by_the_firewall(lab: &mut Lab) -> Result<()> {
    let node = &lab.nodes[0];
    node.apply(&lab.keyring)?;
    let counted = || -> Result<Option<u64>> {
        let shown = node.show()?;
        let mut drops = shown["kernel_drops"].as_array().into_iter().flatten();
        let drop = drops.find(|drop| drop["counter"] == "local_injection");
        Ok(drop.and_then(|drop| drop["packets"].as_u64()))
    };
    ensure!(counted()? == Some(0), "{:?}", counted()?);
    let port = (lab.underlay.vtep(2, Family::V4)?, VXLAN_PORT);
    let sent = node
        .netns
        .enter(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"inject", port))?;
    ensure!(sent.is_err(), "{sent:?}");
    ensure!(counted()? == Some(1), "{:?}", counted()?);
    Ok(())
}

fn dataplane_show_lists_missing_kernel_state_and_exits_with_status_1(lab: &mut Lab) -> Result<()> {
    let node = &lab.nodes[0];
    node.apply(&lab.keyring)?;
    let show = || -> Result<(Option<i32>, String)> {
        let output = node.overlay()?.args(["dataplane", "show"]).output()?;
        let text = String::from_utf8(output.stdout)?;
        Ok((output.status.code(), text))
    };
    let (status, text) = show()?;
    ensure!(status == Some(0), "{status:?}: {text}");
    node.netns.run("nft", "delete table inet overlay")?;
    let shown = node.show()?;
    let differences = shown["differences"].as_array();
    ensure!(
        differences.is_some_and(|steps| {
            steps.len() == 1
                && steps[0]
                    .as_str()
                    .is_some_and(|s| s.contains("set firewall"))
        }),
        "{:#}",
        shown["differences"]
    );
    let (status, text) = show()?;
    ensure!(
        status == Some(1) && text.contains("set firewall"),
        "{status:?}: {text}"
    );
    Ok(())
}

fn repeated_dataplane_apply_under_traffic_loses_no_packets(lab: &mut Lab) -> Result<()> {
    lab.apply()?;
    lab.wait_for_ping("a", "b", "green")?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", "green")?, 7)?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 1000, 200, b"x")?;
    for _ in 0..3 {
        lab.apply()?;
    }
    // The traffic must also continue after the last apply, when no overlay process is running.
    std::thread::sleep(Duration::from_millis(500));
    let result = stream.stop()?;
    result
        .expect_no_loss()
        .with_context(|| checks::drop_summary(lab))
        .map(drop)
}

#[test]
fn adding_and_removing_a_network_does_not_disturb_other_traffic() -> Result<()> {
    let spec = Spec::new()
        .network(NetworkSpec::plain("green", VNI))
        .network(NetworkSpec::plain("amber", VNI + 1))
        .node(
            NodeSpec::new()
                .container("a", &["green"])
                .container("c", &["amber"]),
        )
        .node(
            NodeSpec::new()
                .container("b", &["green"])
                .container("d", &["amber"]),
        );
    let mut lab = Lab::new(spec)?;
    let full: Vec<_> = lab.nodes.iter().map(|node| node.desired.clone()).collect();
    for node in &mut lab.nodes {
        node.desired
            .networks
            .retain(|network| network.name == "green");
        node.desired
            .endpoints
            .retain(|endpoint| endpoint.network == "green");
        node.desired
            .remote_endpoints
            .retain(|endpoint| endpoint.network == "green");
    }
    let reduced: Vec<_> = lab.nodes.iter().map(|node| node.desired.clone()).collect();
    lab.apply()?;
    lab.wait_for_ping("a", "b", "green")?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", "green")?, 7)?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 500, 200, b"x")?;
    for (node, desired) in lab.nodes.iter_mut().zip(full) {
        node.desired = desired;
    }
    lab.apply()?;
    checks::traffic(&lab, "c", "d", "amber", Load::LIGHT)?;
    for (node, desired) in lab.nodes.iter_mut().zip(reduced) {
        node.desired = desired;
    }
    lab.apply()?;
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| checks::drop_summary(&lab))?;
    let links = lab.netns("c")?.ip("-o link")?;
    ensure!(
        !links.contains("eth0"),
        "an endpoint was not removed: {links}"
    );
    Ok(())
}

fn apply_removes_an_endpoint_whose_namespace_was_deleted(lab: &mut Lab) -> Result<()> {
    lab.apply()?;
    let node = &lab.nodes[0];
    let name = lab.netns("a")?.name().to_owned();
    command::run_args("ip", &format!("netns del {name}"))?;
    // Retry, because the kernel deletes the namespace's devices asynchronously.
    let applied = eventually(Duration::from_secs(20), || {
        let applied = node.try_apply(&lab.keyring)?;
        let is_reported = applied
            .stderr
            .contains("endpoint a-green: closed: its network namespace");
        ensure!(is_reported, "{applied:?}");
        Ok(applied)
    })?;
    ensure!(
        applied.status == 1 && !applied.stderr.contains("failed"),
        "{applied:?}"
    );
    let endpoints = node.show()?["endpoints"].to_string();
    ensure!(!endpoints.contains("local"), "{endpoints}");
    command::run_args("ip", &format!("netns add {name}"))?;
    lab.apply()?;
    eventually(Duration::from_secs(20), || {
        lab.ping("a", "b", "green")?.expect_no_loss()
    })?;
    Ok(())
}

#[test]
fn dataplane_clear_leaves_no_kernel_state_behind() -> Result<()> {
    for family in Family::BOTH {
        let node = || NodeSpec::new().family(family);
        let lab = Lab::new(
            Spec::new()
                .network(NetworkSpec::plain("green", VNI))
                .network(NetworkSpec::plain("amber", VNI + 1).replicate())
                .node(node().container("a", &["green", "amber"]))
                .node(node().container("b", &["green", "amber"])),
        )?;
        let before = lab.nodes[0].netns.snapshot_state()?;
        lab.apply()?;
        lab.wait_for_ping("a", "b", "green")?;
        let during = lab.nodes[0].netns.snapshot_state()?;
        ensure!(during.len() > before.len(), "apply changed nothing");
        lab.nodes[0].clear()?;
        let after = lab.nodes[0].netns.snapshot_state()?;
        let added: Vec<_> = after.difference(&before).collect();
        let removed: Vec<_> = before.difference(&after).collect();
        ensure!(
            added.is_empty() && removed.is_empty(),
            "left behind: {added:#?}\nremoved: {removed:#?}"
        );
        let pins = lab.nodes[0].pins();
        let left: Vec<_> = list_files(pins);
        ensure!(left.is_empty(), "pins left: {left:?}");
        let links = lab.netns("a")?.ip("-o link")?;
        ensure!(!links.contains("eth"), "the container keeps {links}");
        // The data plane can be applied again after a clear.
        lab.nodes[0].apply(&lab.keyring)?;
        checks::traffic(&lab, "a", "b", "green", Load::LIGHT)?;
    }
    Ok(())
}

/// Lists all files under `directory` recursively.
fn list_files(directory: &std::path::Path) -> Vec<std::path::PathBuf> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .flat_map(|path| {
            if path.is_dir() {
                list_files(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}
