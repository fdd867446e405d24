//! Tests the commands that manage routes.

use std::fs;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::eventually,
};
use serde_json::{Value, json};

use crate::plain_gateways::cluster;

const CREATE: &str = "route create partner --network blue --to 203.0.113.0/24";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn run(cluster: &Cluster, node: u32, line: &str) -> Result<String> {
    cluster.overlay(node, &words(line))
}

fn expect_refusal(cluster: &Cluster, node: u32, line: &str, reason: &str) -> Result<()> {
    let (_, error) = cluster.expect_failure(node, &words(line))?;
    ensure!(error.contains(reason), "`{line}`: {error}");
    Ok(())
}

fn routes(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(&run(
        cluster,
        1,
        "route ls --format json",
    )?)?)
}

#[test]
fn routes_are_managed_by_commands_and_by_a_cluster_file() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    for (node, options, reason) in [
        (2, "--via node-2", "manager"),
        (1, "", "--via"),
        (1, "--via node-9", "node node-9 does not exist"),
        (1, "--via node-2 --via node-2", "listed twice"),
        (1, "--via node-2 --except 203.0.113.1/25", "host bits"),
    ] {
        expect_refusal(&cluster, node, &format!("{CREATE} {options}"), reason)?;
    }
    let attach = "endpoint attach blue --host";
    for (options, reason) in [
        ("--route partner", "has no route partner"),
        ("--owns 0.0.0.0/0", "overlay route create"),
    ] {
        expect_refusal(&cluster, 1, &format!("{attach} {options}"), reason)?;
    }

    // The router is not attached, and creates its gateway itself.
    let create = format!("{CREATE} --via node-2");
    run(&cluster, 1, &create)?;
    expect_refusal(&cluster, 1, &create, "already has a route")?;
    run(&cluster, 1, &format!("{attach} --route partner"))?;
    cluster.attach("a", "blue", &["--label=overlay.route=partner"])?;
    cluster.wait_for_status_text(1, "partner in blue: through node-2", SETTLE_TIMEOUT)?;
    expect_refusal(&cluster, 2, "endpoint detach blue host-node-2", "router")?;
    expect_refusal(&cluster, 2, "route rm -y partner", "manager")?;
    let trace = cluster.overlay_allowing_problems(1, &words("trace a 203.0.113.9"))?;
    ensure!(trace.contains("leads through router node-2"), "{trace}");

    run(&cluster, 1, "route update partner --via self --via node-2")?;
    eventually(SETTLE_TIMEOUT, || {
        let route = &routes(&cluster)?[0];
        ensure!(route["in_use"] == "node-1", "{route}");
        ensure!(route["to"] == json!(["203.0.113.0/24"]), "{route}");
        Ok(())
    })?;
    check_cluster_file(&cluster)?;

    expect_refusal(&cluster, 1, "route rm partner", "stay blocked")?;
    run(&cluster, 1, "route rm -y partner")?;
    expect_refusal(&cluster, 1, "route rm -y partner", "does not exist")?;
    cluster.wait_for_problem(1, "route_unknown", SETTLE_TIMEOUT)?;
    run(&cluster, 1, "endpoint detach blue a")?;
    run(&cluster, 1, &format!("{attach} --route none"))?;
    cluster.wait_until_healthy()
}

/// Creates a network with a route, removes the network, and then removes its retained route.
fn check_cluster_file(cluster: &Cluster) -> Result<()> {
    let path = cluster.lab.directory().join("routes.yaml");
    let apply = |text: &str, options: &str| {
        fs::write(&path, text)?;
        run(
            cluster,
            1,
            &format!("apply -f {} {options}", path.display()),
        )
    };
    let file = "routes: [{name: out, network: red, via: [node-2]}]
networks: [{name: red, subnets: [10.0.8.0/24], encrypted: false, options: [gateway]}]";
    for options in ["--dry-run", ""] {
        let output = apply(file, options)?;
        ensure!(output.contains("route red/out created"), "{output}");
    }
    let output = apply(file, "")?;
    ensure!(output.trim().is_empty(), "{output}");
    apply("networks: [{name: red, state: absent}]", "")?;
    let listed = routes(cluster)?;
    ensure!(listed[1]["retained"] == true, "{listed}");
    expect_refusal(cluster, 1, "network create red", "left route out")?;
    apply("routes: [{name: out, network: red, state: absent}]", "")?;
    let listed = routes(cluster)?;
    ensure!(listed[1].is_null(), "{listed}");
    Ok(())
}
