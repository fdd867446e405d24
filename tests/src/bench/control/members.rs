//! Measures the memory use of agents in a large cluster, which consists of a real manager, a real
//! worker and [`super::fake_nodes`].

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_core::key::rotation::RotationSettings;
use serde_json::{Map, Value, json};

use super::{
    fake_nodes::{FakeNodes, LANES, NODES_PER_NETWORK, network_name},
    percentiles,
};
use crate::{
    cluster::Cluster,
    lab::{NodeSpec, Spec, eventually},
    process_memory,
};

/// Number of attach and detach operations that are measured once the cluster is full.
const ATTACH_COUNT: u32 = 20;
/// Number of metrics scrapes that are measured per agent.
const SCRAPE_COUNT: u32 = 20;
/// Time to let the agents free their temporary allocations before their memory use is read.
const SETTLE_DELAY: Duration = Duration::from_secs(20);
/// The indices of the nodes that run a real agent.
pub const AGENT_NODES: [u32; 2] = [1, 2];

/// Joins `count` fake nodes, and prints the agents' memory use after each phase.
pub fn measure(count: u32, encrypted: bool, pods: bool) -> Result<()> {
    let spec = Spec::new().routed();
    let mut cluster = Cluster::up(
        spec.node(NodeSpec::new().container("a", &[]))
            .node(NodeSpec::new().container("b", &[])),
    )?;
    for node in AGENT_NODES {
        let agent = cluster.agent_mut(node)?;
        agent.stop()?;
        agent.enable_metrics()?;
        agent.start()?;
    }
    let mut bench = Bench {
        count,
        encrypted,
        endpoints: 0,
    };
    for node in AGENT_NODES {
        bench.print_memory("no network", node, &cluster, &[])?;
    }
    for number in 1..=count.div_ceil(NODES_PER_NETWORK) {
        let subnet = format!("10.{}.0.0/16", 64 + number);
        let mut options = vec!["--subnet", &subnet];
        if encrypted {
            options.extend(["--opt", "encrypted"]);
        }
        cluster.create_network(&network_name(number), &options)?;
        for container in ["a", "b"] {
            // Tolerate a failure on an encrypted network, because that network is unusable if the
            // kernel lacks ESP support.
            let attached = cluster.attach(container, &network_name(number), &[]);
            ensure!(encrypted || attached.is_ok(), "{attached:?}");
        }
    }
    thread::sleep(Duration::from_secs(5));
    for node in AGENT_NODES {
        bench.print_memory("alone", node, &cluster, &[])?;
    }

    let started = Instant::now();
    let mut fake_nodes = FakeNodes::join(&cluster, count, pods)?;
    bench.endpoints = fake_nodes.endpoint_count();
    bench.print_time("joins and leases", started.elapsed());
    let started = Instant::now();
    let records = fake_nodes.records()?;
    for node in AGENT_NODES {
        fake_nodes.push_records(node, &records)?;
        eventually(crate::cluster::SETTLE_TIMEOUT, || {
            let endpoints = cluster.status(node)?["endpoints"].clone();
            let known = endpoints["remote"].as_u64().unwrap_or_default();
            ensure!(known >= bench.endpoints as u64, "{endpoints}");
            Ok(())
        })?;
    }
    bench.print_time("records", started.elapsed());
    thread::sleep(SETTLE_DELAY);
    for node in AGENT_NODES {
        bench.print_memory("full", node, &cluster, &[])?;
    }
    if encrypted {
        rotate(&bench, &cluster, &mut fake_nodes)?;
        return bench.measure_scrapes(&cluster);
    }

    let netns = cluster.lab.netns("b")?.name().to_owned();
    let (mut attached, mut detached) = (Vec::new(), Vec::new());
    for _ in 0..ATTACH_COUNT {
        let args = ["endpoint", "attach", "n1", "--name", "x"];
        let args = [&args[..], &["--netns", &netns, "--interface", "x0"]].concat();
        let started = Instant::now();
        cluster.overlay(2, &args)?;
        attached.push(started.elapsed());
        let started = Instant::now();
        cluster.overlay(2, &["endpoint", "detach", "n1", "x"])?;
        detached.push(started.elapsed());
    }
    thread::sleep(SETTLE_DELAY);
    bench.print_memory(
        "attach, command",
        2,
        &cluster,
        &percentiles::columns(&mut attached),
    )?;
    bench.print_memory(
        "detach, command",
        2,
        &cluster,
        &percentiles::columns(&mut detached),
    )?;
    bench.measure_scrapes(&cluster)
}

fn time_scrapes(cluster: &Cluster, node: u32) -> Result<Vec<(&'static str, Value)>> {
    let mut durations = Vec::new();
    let mut bytes = 0;
    for _ in 0..SCRAPE_COUNT {
        // The agent serves cached values to scrapes less than a second apart.
        thread::sleep(Duration::from_millis(1100));
        let started = Instant::now();
        bytes = cluster.scrape(node)?.len();
        durations.push(started.elapsed());
    }
    let mut columns = percentiles::columns(&mut durations).to_vec();
    columns.push(("bytes", json!(bytes)));
    Ok(columns)
}

/// Makes all fake nodes acknowledge the agents' SAs, then rotates the keys and acknowledges the
/// next epoch. Prints time and memory use for both steps.
fn rotate(bench: &Bench, cluster: &Cluster, fake_nodes: &mut FakeNodes<'_>) -> Result<()> {
    if sa_count(cluster, 1)? == 0 {
        println!("{{\"members\":\"no SAs: this kernel has no ESP\"}}");
        return Ok(());
    }
    // Use long timeouts, so that both epochs stay live until all fake nodes have acknowledged.
    let policy = ["keys", "policy", "--grace", "2h", "--deadline", "2h"];
    cluster.overlay(1, &policy)?;
    let started = Instant::now();
    fake_nodes.acknowledge()?;
    bench.print_time("acknowledgements", started.elapsed());
    bench.print_when_settled("acknowledged", 1, cluster)?;
    for node in AGENT_NODES {
        // Reset the peak resident set size (see `clear_refs` in proc(5)).
        let peak = format!("/proc/{}/clear_refs", cluster.agent(node)?.pid()?);
        fs::write(&peak, "5").with_context(|| peak)?;
    }
    let started = Instant::now();
    cluster.overlay(1, &["keys", "rotate"])?;
    let records = fake_nodes.advance_epoch()?;
    for node in AGENT_NODES {
        fake_nodes.push_records(node, &records)?;
    }
    fake_nodes.acknowledge()?;
    bench.print_time("rotation", started.elapsed());
    bench.print_when_settled("rotating", 2, cluster)
}

/// Returns the number of SAs installed in a node's network namespace.
fn sa_count(cluster: &Cluster, node: u32) -> Result<u32> {
    let output = cluster.lab.node(node)?.netns.ip("xfrm state count")?;
    let count = output.split_whitespace().last();
    let count = count.and_then(|count| count.parse().ok());
    count.with_context(|| format!("unexpected output from `ip xfrm state count`: {output:?}"))
}

struct Bench {
    count: u32,
    encrypted: bool,
    endpoints: usize,
}

impl Bench {
    fn base_line(&self, phase: &str) -> Map<String, Value> {
        let mut line = Map::new();
        line.insert("members".into(), json!(phase));
        line.insert("count".into(), json!(self.count));
        line.insert("endpoints".into(), json!(self.endpoints));
        line.insert("encrypted".into(), json!(self.encrypted));
        line
    }

    /// Prints the current and the peak memory use of a node's agent.
    fn print_memory(
        &self,
        phase: &str,
        node: u32,
        cluster: &Cluster,
        extra_columns: &[(&'static str, Value)],
    ) -> Result<()> {
        let mut line = self.base_line(phase);
        let role = if node == 1 { "manager" } else { "worker" };
        line.insert("agent".into(), json!(role));
        let process = cluster.agent(node)?.pid()?;
        for (name, field) in [
            ("rss_kib", "VmRSS"),
            ("anon_kib", "RssAnon"),
            ("file_kib", "RssFile"),
            ("peak_kib", "VmHWM"),
        ] {
            line.insert(name.into(), json!(process_memory::kib(process, field)?));
        }
        line.extend(
            extra_columns
                .iter()
                .cloned()
                .map(|(name, value)| (name.into(), value)),
        );
        println!("{}", Value::Object(line));
        Ok(())
    }

    /// Prints the latency of metrics scrapes, and each agent's memory use afterwards.
    fn measure_scrapes(&self, cluster: &Cluster) -> Result<()> {
        for node in AGENT_NODES {
            self.print_memory("scraped", node, cluster, &time_scrapes(cluster, node)?)?;
        }
        Ok(())
    }

    /// Waits until each agent has installed the SAs of `epochs` epochs for all fake nodes and has
    /// settled. Then prints its memory use.
    fn print_when_settled(&self, phase: &str, epochs: u32, cluster: &Cluster) -> Result<()> {
        let inbound = RotationSettings::default().inbound_lanes(self.count as usize + 1);
        let expected = self.count * u32::from(inbound + LANES) * epochs;
        for node in AGENT_NODES {
            eventually(crate::cluster::SETTLE_TIMEOUT, || {
                let installed = sa_count(cluster, node)?;
                ensure!(
                    installed >= expected,
                    "node {node} has {installed} SAs, expected {expected}"
                );
                Ok(())
            })?;
        }
        thread::sleep(SETTLE_DELAY);
        for node in AGENT_NODES {
            let installed = sa_count(cluster, node)?;
            self.print_memory(phase, node, cluster, &[("sas", json!(installed))])?;
        }
        Ok(())
    }

    fn print_time(&self, phase: &str, elapsed: Duration) {
        let mut line = self.base_line(phase);
        line.insert("seconds".into(), json!(elapsed.as_secs_f64()));
        println!("{}", Value::Object(line));
    }
}
