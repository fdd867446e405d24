//! Traces connections with one fault each, and finds the same faults in the history.

use std::{fs, net::TcpListener};

use anyhow::{Context as _, Result, ensure};
use overlay_api::{
    history::History,
    trace::{HopResult, Trace},
};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::eventually,
};

use super::run;
use crate::plain_services::ServiceFixture;

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: only-http }
spec:
  podSelector: { matchLabels: { app: web } }
  ingress: [{ ports: [{ port: 8080 }] }]
";

/// Checks that a trace on `node` ends with the hop `last`, or reaches its destination if `last` is
/// `None`. Some hop's message must contain `text`.
pub fn check_trace(
    cluster: &Cluster,
    node: u32,
    ends: &str,
    last: Option<&str>,
    text: &str,
) -> Result<()> {
    let output = run(cluster, node, &format!("trace {ends} --format json"))?;
    let trace: Trace =
        serde_json::from_str(&output.stdout).with_context(|| format!("{ends}: {output:?}"))?;
    let failed = trace.hops.iter().find(|it| it.result == HopResult::Failed);
    ensure!(
        failed.map(|it| it.kind.name()) == last
            && failed.is_none_or(|it| !it.remedy.is_empty())
            && trace.hops.iter().any(|it| it.message.contains(text))
            && (trace.reached, output.status.success()) == (last.is_none(), last.is_none()),
        "{ends}: {trace:#?}"
    );
    Ok(())
}

#[test]
fn trace_stops_at_each_fault_and_the_history_records_it() -> Result<()> {
    let mut fixture = ServiceFixture::start(&[&[], &["client"], &["db"]], &[])?;
    let (service, db) = (fixture.addresses[1], fixture.cluster.lab.netns("db")?);
    let cluster = &fixture.cluster;
    cluster.overlay(
        1,
        &["service", "create", "empty", "--network=blue", "--port=80"],
    )?;
    let _local_only = db.enter(|| TcpListener::bind("127.0.0.1:81"))??;
    let forwarded = "forwards 80/tcp to db";
    for (node, ends, last, text) in [
        (1, "client web:80", None, forwarded),
        (3, &format!("client [{service}]:80"), None, forwarded),
        (2, "client web:53/udp", None, "port 8080"),
        (1, "db web:80", None, "stays on node-3"),
        (1, "client db", None, "db replies on icmp"),
        (1, "client dbb.invalid:80", Some("name"), "dbb.invalid"),
        (
            1,
            "client web:81",
            Some("service"),
            "does not forward 81/tcp",
        ),
        (1, "client empty", Some("service"), "has no backend"),
        (
            1,
            "client 198.51.100.1:80",
            Some("path"),
            "outside network blue",
        ),
        (1, "client db:81", Some("port"), "only at 127.0.0.1:81"),
        (
            3,
            "client db:82/udp",
            Some("port"),
            "it listens on [::]:8080",
        ),
    ] {
        check_trace(cluster, node, ends, last, text)?;
    }
    // Both nodes must recognize a probe that gets no response.
    db.set_sysctl("net/ipv4/icmp_echo_ignore_all", "1")?;
    check_trace(
        cluster,
        1,
        "client db",
        Some("port"),
        "node-3 delivers the probe",
    )?;
    for (node, ends, status, text) in [
        (3, "client 198.51.100.1:80", 1, "a worker may not probe"),
        (1, "clinet db:80", 1, "is not a container"),
        (1, "client web", 2, "does not have exactly one port"),
        (1, "client 127.0.0.1:80", 2, "loopback"),
    ] {
        let output = run(cluster, node, &format!("trace {ends}"))?;
        ensure!(
            output.status.code() == Some(status) && output.stderr.contains(text),
            "{output:?}"
        );
    }

    let file = cluster.lab.directory().join("policy.yaml");
    fs::write(&file, POLICY)?;
    cluster.overlay(1, &["policy", "apply", "-f", &file.to_string_lossy()])?;
    eventually(SETTLE_TIMEOUT, || {
        check_trace(
            cluster,
            1,
            "client db:81",
            Some("policy"),
            "isolated by default/only-http",
        )
    })?;
    check_trace(
        cluster,
        1,
        "client web:80",
        None,
        "rule 1 of policy default/only-http",
    )?;

    cluster.block_traffic(&format!("ip daddr {} udp dport 4789", cluster.address(3)?))?;
    check_trace(cluster, 1, "client db:8080", Some("path"), "UDP 4789")?;
    cluster.unblock_traffic()?;
    check_history(cluster)?;

    // Traffic continues without the destination's agent, and the trace must say so.
    fixture.cluster.agent_mut(3)?.kill()?;
    check_trace(&fixture.cluster, 1, "client db:8080", None, "db accepts")?;
    let output = run(&fixture.cluster, 1, "top --since 1m")?;
    ensure!(
        output.status.code() == Some(1) && output.stderr.contains("agent on node-3"),
        "{output:?}"
    );
    Ok(())
}

/// Flow monitoring plays no part in the history, which any node can query.
fn check_history(cluster: &Cluster) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let listed = cluster.overlay(2, &["flows", "--since", "1h"])?;
        for text in [
            "denied by ingress policy default/only-http",
            "service has no backend",
            "were refused",
        ] {
            ensure!(listed.contains(text), "{listed}");
        }
        let history: History =
            serde_json::from_value(cluster.cli_json(2, &["top", "--since", "10m"])?)?;
        let container = |name| {
            history
                .containers
                .iter()
                .find(|it| it.name == name)
                .context(name)
        };
        let (client, db) = (container("client")?, container("db")?);
        ensure!(
            client.sent_bytes > 1000 && client.failed > 0 && db.denied > 0,
            "{history:#?}"
        );
        ensure!(
            history.points[0].is_none() && history.points[59].is_some(),
            "{history:#?}"
        );
        Ok(())
    })?;
    let denied = cluster.overlay(
        2,
        &[
            "flows",
            "--since",
            "1h",
            "--filter",
            "destination=db",
            "--filter",
            "port=81",
        ],
    )?;
    ensure!(
        denied.lines().count() == 2 && denied.contains("tcp 81"),
        "{denied}"
    );
    for arguments in [
        "flows --since 2h",
        "flows --since 1m --filter name=clinet",
        "flows --since 1m --filter verdict=dropped",
    ] {
        ensure!(
            run(cluster, 2, arguments)?.status.code() == Some(2),
            "{arguments}"
        );
    }
    Ok(())
}
