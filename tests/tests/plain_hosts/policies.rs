//! Tests network policies on attached hosts.

use std::{net::UdpSocket, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    ensure_invariant,
    lab::traffic::{observed_source, wait_for_source},
};
use serde_json::json;

use super::{DB, apply, attach_host, host, wait_until_closed};
use crate::{
    plain_gateways::{attach_both, cluster},
    plain_policies::fixture::{cluster_policy, pods},
};

#[test]
fn policies_apply_only_to_a_host_that_opts_in_and_not_to_the_traffic_that_it_forwards() -> Result<()>
{
    let mut cluster = cluster(&["--opt=egress"])?;
    attach_both(&mut cluster, &["--label=app=web"])?;
    cluster.attach("d", "blue", &["--ip=10.0.9.4", "--publish=8080:80"])?;
    attach_host(&cluster, 1, "--ip=10.0.9.201")?;
    attach_host(
        &cluster,
        2,
        &format!("--ip={DB} --ip=fd00:9::202 --label=role=db"),
    )?;
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db}, spec: \
        {podSelector: {matchLabels: {role: db}}, policyTypes: [Ingress, Egress], \
        ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}";
    apply(&cluster, &["policy", "apply"], policy)?;
    let lab = &cluster.lab;
    let (one, two, outside) = (host(&cluster, 1)?, host(&cluster, 2)?, &lab.underlay.netns);
    let (a, b, d) = (lab.netns("a")?, lab.netns("b")?, lab.netns("d")?);
    let db = &format!("{DB}:80");
    wait_for_source(one, db, two, "10.0.9.201")?;

    attach_host(&cluster, 2, "--enforce-policies --label=zone=a")?;
    let underlay = cluster.address(2)?;
    let own_address = &format!("{underlay}:80");
    for (client, address) in [
        (one, db.as_str()),
        (one, "[fd00:9::202]:80"),
        (b, db),
        (b, "10.0.9.1:80"),
        (b, own_address),
    ] {
        wait_until_closed(client, address, two)?;
    }
    wait_until_closed(two, "10.0.9.2:80", a)?;
    wait_for_source(a, db, two, "10.0.9.2")?;
    observed_source(outside, own_address, two).context("another interface is filtered")?;
    observed_source(outside, &format!("{underlay}:8080"), d)
        .context("a published port is filtered")?;
    let server = format!("{}:80", cluster.address(1)?);
    observed_source(b, &server, one).context("egress is filtered")?;
    // Linux accepts a broadcast packet in a frame for the host's own MAC.
    let gateway = b.ip("neigh show 10.0.9.1")?;
    let mut words = gateway.split(' ').skip_while(|it| *it != "lladdr");
    let mac = words.nth(1).context("the gateway has no neighbour entry")?;
    b.ip(&format!(
        "neigh replace 10.0.9.255 lladdr {mac} dev eth0 nud permanent"
    ))?;
    let server = two.enter(|| UdpSocket::bind("0.0.0.0:9999"))??;
    server.set_read_timeout(Some(Duration::from_millis(500)))?;
    let client = b.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    client.set_broadcast(true)?;
    client.send_to(b"denied", "10.0.9.255:9999")?;
    ensure_invariant!(server.recv(&mut [0; 9]).is_err(), "a broadcast passes");
    let explained =
        cluster.overlay_allowing_problems(1, &["policy", "explain", "b", "host-node-2", "80"])?;
    ensure!(explained.contains("default/db"), "{explained}");

    // The host's own label makes it an allowed peer.
    attach_host(&cluster, 1, "--label=app=web --enforce-policies")?;
    wait_for_source(one, db, two, "10.0.9.201")?;
    check_admin_tier(&cluster)?;
    attach_host(&cluster, 2, "--reset")?;
    wait_for_source(a, db, two, "10.0.9.2")?;
    wait_for_source(b, db, two, "10.0.9.3")
}

/// Reverses both verdicts of the NetworkPolicy `db` with Admin rules.
fn check_admin_tier(cluster: &Cluster) -> Result<()> {
    attach_host(cluster, 2, "--label=app=db")?;
    let rules = json!({
        "ingress": [
            {"action": "Deny", "from": [pods("web")]},
            {"action": "Accept", "from": [{"namespaces": {}}]},
        ],
        "egress": [{"action": "Accept", "to": [{"domainNames": ["api.example.test"]}]}],
    });
    let policy = cluster_policy("admin", "Admin", 1, "db", rules);
    apply(cluster, &["policy", "apply"], &policy.to_string())?;
    let (lab, two, db) = (&cluster.lab, host(cluster, 2)?, &format!("{DB}:80"));
    wait_for_source(lab.netns("b")?, db, two, "10.0.9.3")?;
    wait_until_closed(lab.netns("a")?, db, two)?;
    wait_until_closed(host(cluster, 1)?, db, two)?;

    let host_notes = ["a host's own lookups", "check that with `overlay trace`"];
    for (source, destination, parts) in [
        ("a", "host-node-2", ["denied", "cluster:admin"]),
        ("b", "host-node-2", ["allowed", "cluster:admin"]),
        ("host-node-2", "api.example.test", host_notes),
    ] {
        let arguments = ["policy", "explain", source, destination, "80"];
        let text = cluster.overlay_allowing_problems(1, &arguments)?;
        ensure!(
            parts.iter().all(|it| text.contains(it)),
            "{arguments:?}: {text}"
        );
    }
    Ok(())
}
