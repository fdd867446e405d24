//! Tests the metrics of real agents, and validates the metrics, alert rules and dashboard with
//! Prometheus's `promtool`.

use std::{ffi::OsString, fs, net::TcpListener, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, METRICS_ADDRESS, SETTLE_TIMEOUT},
    crate_directory,
    lab::{NodeSpec, Spec, command, eventually},
};
use serde_json::{Value, json};

/// A network name that contains every permitted kind of character.
const NETWORK: &str = "Odd.name_-1";

/// Returns the value of `metric`, given as its name and labels, from the scraped `text`.
fn metric_value(text: &str, metric: &str) -> Result<f64> {
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    let value = value.with_context(|| format!("there is no {metric}: {text}"))?;
    Ok(value.parse()?)
}

#[test]
fn configured_agent_exports_traffic_drop_and_path_metrics() -> Result<()> {
    let first = NodeSpec::new().container("a", &[]).container("c", &[]);
    let second = NodeSpec::new().container("b", &[]);
    let mut cluster = Cluster::up(Spec::new().node(first).node(second))?;
    ensure!(
        cluster.scrape(1).is_err(),
        "metrics are served without being enabled"
    );
    check_serves_once_port_is_free(&mut cluster)?;
    cluster.create_connected_network(NETWORK, &["--subnet", "10.7.0.0/24"], &["a", "b", "c"])?;

    let network_metric =
        |suffix: &str| format!("overlay_network_{suffix}{{network=\"{NETWORK}\"}}");
    let sent = network_metric("sent_packets_total");
    let received = network_metric("received_packets_total");
    let to_peer = "overlay_peer_sent_packets_total{peer=\"node-2\"}";
    let before = eventually(SETTLE_TIMEOUT, || {
        let text = cluster.scrape(1)?;
        metric_value(&text, &sent).and(metric_value(&text, to_peer))?;
        Ok(text)
    })?;
    cluster.lab.ping("a", "b", NETWORK)?.expect_no_loss()?;
    cluster.lab.ping("c", "b", NETWORK)?.expect_no_loss()?;
    // Ping an unused address to cause an `UnknownNeighbour` drop.
    let unknown = cluster.lab.netns("a")?.run("ping", "-c 1 -W 1 10.7.0.200");
    ensure!(unknown.is_err(), "an unused address responded");
    let assert_increased = |text: &str, metric: &str, min_increase: f64| -> Result<()> {
        let (then, now) = (metric_value(&before, metric)?, metric_value(text, metric)?);
        ensure!(now >= then + min_increase, "{metric}: {then}, then {now}");
        Ok(())
    };
    let mut text = String::new();
    eventually(SETTLE_TIMEOUT, || {
        text = cluster.scrape(1)?;
        assert_increased(&text, &sent, 4.0)?;
        assert_increased(&text, &received, 4.0)?;
        assert_increased(&text, to_peer, 4.0)?;
        let dropped = "overlay_dropped_packets_total{layer=\"program\",reason=\"UnknownNeighbour\",direction=\"FromEndpoint\"}";
        assert_increased(&text, dropped, 1.0)?;
        let up = metric_value(&text, "overlay_path_up{peer=\"node-2\",network=\"plain\"}")?;
        ensure!(up == 1.0, "the path is not up");
        Ok(())
    })?;
    for (metric, expected) in [
        ("overlay_node_info{node=\"node-1\",role=\"manager\"}", 1.0),
        ("overlay_state{state=\"member\"}", 1.0),
        ("overlay_managers_quorum", 1.0),
        ("overlay_manager_leads", 1.0),
        ("overlay_nodes{state=\"ready\"}", 2.0),
        ("overlay_map_entries{map=\"peers\"}", 1.0),
        (&network_metric("endpoints"), 2.0),
        (&network_metric("encrypted"), 0.0),
    ] {
        ensure!(metric_value(&text, metric)? == expected, "{metric}: {text}");
    }
    ensure!(
        metric_value(
            &text,
            "overlay_reconciler_pass_seconds_count{pass=\"check\"}"
        )? > 0.0
    );
    run_promtool("check", "metrics", Some(&text))?;

    cluster.overlay(1, &["endpoint", "detach", NETWORK, "c"])?;
    eventually(SETTLE_TIMEOUT, || {
        let now = cluster.scrape(1)?;
        ensure!(
            metric_value(&now, &network_metric("endpoints"))? == 1.0,
            "{now}"
        );
        let (then, now) = (metric_value(&text, &sent)?, metric_value(&now, &sent)?);
        ensure!(now >= then, "the total fell from {then} to {now}");
        Ok(())
    })
}

/// Checks that the agent reports a metrics port that is in use, and starts serving when the port
/// becomes free.
fn check_serves_once_port_is_free(cluster: &mut Cluster) -> Result<()> {
    let netns = &cluster.lab.node(1)?.netns;
    let other = netns.enter(|| TcpListener::bind(METRICS_ADDRESS))??;
    let agent = cluster.agent_mut(1)?;
    agent.stop()?;
    agent.enable_metrics()?;
    agent.start()?;
    let problem = |cluster: &Cluster| -> Result<Option<String>> {
        let status = cluster.status(1)?;
        let problems = status["problems"].as_array().into_iter().flatten();
        let mut texts = problems.map(ToString::to_string);
        Ok(texts.find(|text| text.contains("cannot serve metrics at 127.0.0.1:7791")))
    };
    eventually(SETTLE_TIMEOUT, || {
        let message = problem(cluster)?.context("the status does not report the port conflict")?;
        ensure!(
            message.contains("another program is using the port") && message.contains("`ss -ltnp`")
        );
        Ok(())
    })?;
    drop(other);
    eventually(SETTLE_TIMEOUT, || {
        cluster.scrape(1)?;
        ensure!(problem(cluster)?.is_none(), "the problem is still reported");
        Ok(())
    })
}

/// Runs `promtool` on a rules file, or on the metrics in `input` if `target` is `metrics`.
fn run_promtool(verb: &str, target: &str, input: Option<&str>) -> Result<()> {
    let tool: OsString = std::env::var_os("OVERLAY_PROMTOOL")
        .context("promtool is missing: run `cargo xtask test plain_metrics`")?;
    let mut tool = Command::new(tool);
    tool.arg(verb);
    if target == "metrics" {
        tool.arg(target);
    } else {
        tool.arg("rules").arg(target);
    }
    let output = command::run_with_input(&mut tool, input, Duration::from_secs(60))?;
    // `promtool` can print lint warnings and still exit successfully, so check stderr too.
    let message = output.stderr.trim();
    ensure!(
        output.status.success() && message.is_empty(),
        "{}{message}",
        output.stdout
    );
    Ok(())
}

#[test]
fn alert_rules_are_valid_and_each_has_a_passing_test() -> Result<()> {
    let tests = crate_directory();
    let file = |path: &str| -> Result<String> {
        let path = tests.join(path);
        Ok(path.to_str().context("a path in UTF-8")?.to_owned())
    };
    let (rules, fixture) = (
        "../docs/monitoring/rules.yml",
        "fixtures/monitoring/rules-test.yml",
    );
    run_promtool("check", &file(rules)?, None)?;
    run_promtool("test", &file(fixture)?, None)?;
    let read = |path: &str| fs::read_to_string(tests.join(path));
    let (rules, fixture) = (read(rules)?, read(fixture)?);
    let alerts = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "));
    for alert in alerts {
        ensure!(
            fixture.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test"
        );
    }
    Ok(())
}

#[test]
fn dashboard_queries_are_valid_promql() -> Result<()> {
    let tests = crate_directory();
    let dashboard = fs::read(tests.join("../docs/monitoring/dashboard.json"))?;
    let dashboard: Value = serde_json::from_slice(&dashboard)?;
    let panels = dashboard["panels"].as_array().into_iter().flatten();
    let targets = panels.filter_map(|panel| panel["targets"].as_array());
    let queries = targets
        .flatten()
        .filter_map(|target| target["expr"].as_str());
    // Wrap the queries in recording rules, which `promtool` can check. JSON is valid YAML.
    let rules: Vec<_> = queries
        .enumerate()
        .map(|(number, query)| {
            let query = query.replace("$__rate_interval", "5m");
            json!({ "record": format!("query{number}"), "expr": query })
        })
        .collect();
    ensure!(rules.len() > 20, "only {} queries", rules.len());
    let rules = json!({ "groups": [{ "name": "dashboard", "rules": rules }] });
    run_promtool("check", "/dev/stdin", Some(&rules.to_string()))
}
