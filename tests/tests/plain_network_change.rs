//! Tests the changes of a running network that need no IPsec.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, previous_release, resolve, spec_with_containers},
    lab::{NodeSpec, Spec, command, eventually, traffic::wait_for_source},
};
use serde_json::{Value, json};

pub fn inspect(cluster: &Cluster, node: u32, network: &str) -> Result<Value> {
    let listed = cluster.json(node, &["network", "ls"])?;
    let mut all = listed.as_array().into_iter().flatten();
    let found = all.find(|it| it["name"] == network);
    found.cloned().with_context(|| format!("{listed}"))
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn refusal(cluster: &Cluster, node: u32, line: &str, expected: &str) -> Result<()> {
    let (_, text) = cluster.expect_failure(node, &words(line))?;
    ensure!(text.contains(expected), "{line}: {text}");
    Ok(())
}

/// Waits until the output of `ip` in a container does or does not contain `text`.
fn wait_for_ip(
    cluster: &Cluster,
    container: &str,
    line: &str,
    text: &str,
    has: bool,
) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let output = cluster.lab.netns(container)?.ip(line)?;
        ensure!(output.contains(text) == has, "{line}: {output}");
        Ok(())
    })
    .with_context(|| cluster.diagnostics())
}

fn apply(cluster: &Cluster, network: &Value, flags: &str) -> Result<command::Output> {
    let mut apply = cluster.command(1, &words(&format!("apply -f -{flags}")))?;
    let file = json!({"networks": [network]}).to_string();
    command::run_with_input(&mut apply, Some(&file), Duration::from_secs(60))
}

#[test]
fn settings_change_under_traffic_and_bad_changes_are_refused() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    let options = ["--subnet=10.0.9.0/24", "--opt=publish=web:8000:80"];
    cluster.create_connected_network("blue", &options, &["a", "b"])?;
    let (_echo, stream) = cluster.start_stream("a", "b", "blue")?;
    let update = |cluster: &Cluster, line: &str| {
        cluster.overlay(1, &words(&format!("network update {line} blue")))
    };
    for (node, line, expected) in [
        (2, "--encrypted", "manager"),
        (1, "--opt=mtu=9000", "node-2: "),
        (1, "--opt=mtu=20", "MTU"),
        (1, "--opt=vni=5000", "cannot be changed"),
        (1, "--subnet=10.0.9.0/25", "cannot shrink"),
        (1, "--subnet-rm=10.0.9.0/24", "cannot shrink"),
        (1, "--encrypted --cut-off=nobody", "nobody"),
    ] {
        refusal(
            &cluster,
            node,
            &format!("network update {line} blue"),
            expected,
        )?;
    }

    update(
        &cluster,
        "--opt=mtu=1300 --opt=replicate --label-add=team=shop",
    )?;
    wait_for_ip(&cluster, "b", "link show eth0", " mtu 1300 ", true)?;
    let changed = inspect(&cluster, 2, "blue")?;
    ensure!(changed["replicate"] == true && changed["labels"]["team"] == "shop");
    update(&cluster, "--attachable=false")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(inspect(&cluster, 3, "blue")?["attachable"] == false);
        Ok(())
    })?;
    cluster.expect_attach_failure("c", "blue", &[], "--attachable")?;

    let host = &cluster.lab.node(2)?.netns;
    host.ip("route add 10.0.9.128/25 via 192.0.2.254")?;
    eventually(2 * SETTLE_TIMEOUT, || {
        let line = "network update --dry-run --opt=egress blue";
        refusal(&cluster, 1, line, "node-2: the network's subnet")
    })?;
    host.ip("route del 10.0.9.128/25")?;
    eventually(2 * SETTLE_TIMEOUT, || {
        update(&cluster, "--attachable --opt=egress")
    })?;
    wait_for_ip(&cluster, "b", "route", "default via 10.0.9.1", true)?;
    cluster.attach("c", "blue", &["--publish=8080:80"])?;
    let closing = "network update --opt=gateway=false blue";
    eventually(SETTLE_TIMEOUT, || {
        let dry_run = format!("{closing} --dry-run");
        let listed = command::run(&mut cluster.command(1, &words(&dry_run))?, SETTLE_TIMEOUT)?;
        ensure!(listed.stderr.contains("8080:80"), "{}", listed.stderr);
        Ok(())
    })?;
    refusal(&cluster, 1, closing, "--yes")?;

    // The file omits every option, so it turns them all off.
    let file = json!({"name": "blue", "encrypted": false});
    let refused = apply(&cluster, &file, "")?;
    ensure!(!refused.status.success() && refused.stderr.contains("of c on node-3"));
    ensure!(inspect(&cluster, 1, "blue")?["mtu"] == 1300);
    for expected in ["network blue configured\n", ""] {
        let applied = apply(&cluster, &file, " --yes")?;
        ensure!(
            applied.status.success() && applied.stdout == expected,
            "{applied:?}"
        );
    }
    wait_for_ip(&cluster, "b", "link show eth0", " mtu 1450 ", true)?;
    wait_for_ip(&cluster, "c", "route", "default", false)?;
    cluster.wait_until_healthy()?;

    check_requirement(&cluster)?;
    // This fails on a kernel without IPsec, and must not disturb the traffic on either kind.
    let checked = "network update --encrypted --dry-run blue";
    let checked = command::run(&mut cluster.command(1, &words(checked))?, SETTLE_TIMEOUT)?;
    let names_nodes = checked.stderr.contains("node-2: ") && checked.stderr.contains("IPsec");
    ensure!(checked.status.success() || names_nodes, "{checked:?}");
    cluster.wait_until_healthy()?;
    let result = stream.stop()?;
    result
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    Ok(())
}

#[test]
fn full_network_grows_under_traffic() -> Result<()> {
    let spec = Spec::new()
        .node(NodeSpec::new().container("a", &[]).container("c", &[]))
        .node(NodeSpec::new().container("b", &[]).container("d", &[]));
    let mut cluster = Cluster::up(spec)?;
    let options = ["--subnet=10.0.9.0/29", "--opt=egress"];
    cluster.create_connected_network("blue", &options, &["a", "b"])?;
    let (_echo, stream) = cluster.start_stream("a", "b", "blue")?;
    let wait_for_reminder = |cluster: &Cluster, is_expected: bool| {
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.overlay(1, &["status"])?;
            let is_shown = status.contains("blue uses 4 of its 5 IPv4 addresses");
            ensure!(is_shown == is_expected, "{status}");
            Ok(())
        })
    };
    wait_for_reminder(&cluster, true)?;

    let host = &cluster.lab.node(2)?.netns;
    host.ip("route add 10.0.7.128/25 via 192.0.2.254")?;
    let line = "network update --subnet=10.0.7.0/24 blue";
    refusal(&cluster, 1, line, "node-2: after the change, subnet")?;
    cluster.overlay(1, &words("network update --subnet=10.0.2.0/24 blue"))?;
    let subnets = ["10.0.9.0/24", "10.0.2.0/24"];
    let file =
        json!({"name": "blue", "encrypted": false, "subnets": subnets, "options": ["egress"]});
    for expected in ["network blue configured\n", ""] {
        let applied = apply(&cluster, &file, "")?;
        ensure!(
            applied.status.success() && applied.stdout == expected,
            "{applied:?}"
        );
    }
    wait_for_reminder(&cluster, false)?;
    wait_for_ip(&cluster, "b", "route", "10.0.9.0/24 dev eth0", true)?;
    cluster.attach("c", "blue", &["--ip=10.0.9.100"])?;
    cluster.attach("d", "blue", &["--ip=10.0.2.100", "--publish=8080:80"])?;
    wait_for_ip(&cluster, "c", "route", "default via 10.0.9.1 ", true)?;
    wait_for_ip(&cluster, "d", "route", "default via 10.0.2.1 ", true)?;
    let lab = &cluster.lab;
    for (from, to) in [("a", "d"), ("b", "c"), ("c", "d"), ("d", "b")] {
        let (source, address) = (lab.ip(from, "blue")?, format!("{}:80", lab.ip(to, "blue")?));
        wait_for_source(
            lab.netns(from)?,
            &address,
            lab.netns(to)?,
            &source.to_string(),
        )?;
    }
    // The host must send from its own address, and not from one that all gateways share.
    let (host, server) = (&lab.node(1)?.netns, lab.netns("d")?);
    wait_for_source(host, "10.0.2.100:80", server, "10.0.9.6")?;
    let published = format!("{}:8080", cluster.address(2)?);
    wait_for_source(host, &published, server, &cluster.address(1)?.to_string())?;
    let routes = host.ip("route")?;
    ensure!(routes.contains("unreachable 10.0.2.0/24"), "{routes}");
    eventually(SETTLE_TIMEOUT, || {
        ensure!(resolve(lab.netns("a")?, "d")? == [lab.ip("d", "blue")?]);
        Ok(())
    })?;
    cluster.wait_until_healthy()?;
    let result = stream.stop()?;
    result
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    Ok(())
}

fn check_requirement(cluster: &Cluster) -> Result<()> {
    cluster.overlay(1, &words("network require-encryption on"))?;
    refusal(cluster, 1, "network create red", "requires encryption")?;
    cluster.overlay(1, &words("network create --encrypted red"))?;
    let status = cluster.overlay_allowing_problems(1, &["status"])?;
    ensure!(status.contains("network blue is not encrypted"), "{status}");
    refusal(
        cluster,
        1,
        "network update --opt=encrypted=false red",
        "never",
    )?;
    cluster.overlay(1, &words("network require-encryption off"))?;
    cluster.overlay(1, &words("network create green")).map(drop)
}

#[test]
fn changes_reach_a_worker_and_a_later_manager_of_the_previous_release() -> Result<()> {
    let old = previous_release().context("OVERLAY_PREVIOUS_BIN is not set")?;
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    cluster.agent_mut(2)?.set_release(old);
    (1..=2).try_for_each(|node| cluster.agent_mut(node)?.start())?;
    cluster.init(1, &[])?;
    cluster.join(2, 1, "worker")?;
    cluster.create_network("blue", &[])?;
    cluster.overlay(1, &words("network update -o mtu=1350 blue"))?;
    eventually(SETTLE_TIMEOUT, || {
        let network = inspect(&cluster, 2, "blue")?;
        ensure!(network["mtu"] == 1350, "{network}");
        Ok(())
    })?;

    cluster.overlay(2, &["leave", "--yes"])?;
    cluster.overlay(1, &words("network update -o mtu=1300 blue"))?;
    cluster.join(2, 1, "manager")?;
    cluster.wait_for_voters(1, 2)?;
    cluster.overlay(2, &words("network create green"))?;
    ensure!(inspect(&cluster, 2, "blue")?["mtu"] == 1300);
    Ok(())
}
