//! Measures attach and detach latency on a node with many endpoints, through the API socket of a
//! real agent.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use overlay_api::{
    client::ApiClient,
    endpoint::{EndpointAttach, Netns as Where},
};
use serde_json::{Map, Value, json};

use super::percentiles;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster},
    lab::{Netns, NodeSpec, Spec, command},
    process_memory,
};

/// Number of networks. Each container namespace has one endpoint in each network.
const NETWORK_COUNT: u32 = 4;
/// Number of attach operations that are measured through the `overlay` command instead of the API.
const CLI_ATTACH_COUNT: u32 = 20;
/// Time to let the agent finish its checks after the last attach, before its memory use is read.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

/// Attaches `count` endpoints. Then measures `attaches` further attach operations, each followed
/// immediately by a detach.
pub fn measure(count: u32, attaches: u32) -> Result<()> {
    let cluster = Cluster::up(
        Spec::new()
            .default_map_sizes()
            .node(NodeSpec::new())
            .node(NodeSpec::new()),
    )?;
    for number in 0..NETWORK_COUNT {
        let subnet = format!("10.{}.0.0/16", 64 + number);
        cluster.create_network(&network_name(number), &["--subnet", &subnet])?;
        cluster.wait_for_network(1, &network_name(number))?;
    }
    let prefix = cluster.lab.node(1)?.netns.name().to_owned();
    let namespaces = (0..count.div_ceil(NETWORK_COUNT) + 1)
        .map(|number| Netns::new(&format!("{prefix}e{number}")))
        .collect::<Result<Vec<_>>>()?;
    let (last, filled) = namespaces
        .split_last()
        .context("no network namespace is available")?;
    let bench = Bench {
        cluster: &cluster,
        client: ApiClient::new(cluster.agent(1)?.socket()),
        runtime: tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?,
        count,
    };
    let empty = bench.agent_rss_kib()?;
    let mut filling = Vec::new();
    for number in 0..count {
        let netns = &filled[(number / NETWORK_COUNT) as usize];
        let request = attach_request(number % NETWORK_COUNT, &format!("e{number}"), netns);
        filling.push(bench.time_call(bench.client.attach(&request))?);
    }
    bench.print("attach, filling", &mut filling, &[]);
    thread::sleep(SETTLE_DELAY);
    let resident = bench.agent_rss_kib()?;

    let (mut attached, mut detached) = (Vec::new(), Vec::new());
    for number in 0..attaches {
        let (network, name) = (network_name(number % NETWORK_COUNT), format!("x{number}"));
        let request = attach_request(number % NETWORK_COUNT, &name, last);
        attached.push(bench.time_call(bench.client.attach(&request))?);
        detached.push(bench.time_call(bench.client.detach(&network, &name))?);
    }
    let memory = [
        ("agent_rss_empty_kib", json!(empty)),
        ("agent_rss_kib", json!(resident)),
    ];
    bench.print("attach", &mut attached, &memory);
    bench.print("detach", &mut detached, &memory);

    let mut cli_durations = Vec::new();
    for _ in 0..CLI_ATTACH_COUNT {
        let args = ["endpoint", "attach", "n0", "--name", "y"];
        let args = [&args[..], &["--netns", last.name()]].concat();
        let started = Instant::now();
        command::capture(&mut bench.cluster.command(1, &args)?, COMMAND_TIMEOUT)?;
        cli_durations.push(started.elapsed());
        bench.time_call(bench.client.detach("n0", "y"))?;
    }
    bench.print("attach, command", &mut cli_durations, &[]);
    Ok(())
}

struct Bench<'a> {
    cluster: &'a Cluster,
    client: ApiClient,
    runtime: tokio::runtime::Runtime,
    count: u32,
}

impl Bench<'_> {
    fn time_call<T>(
        &self,
        call: impl Future<Output = Result<T, overlay_api::client::ClientError>>,
    ) -> Result<Duration> {
        let started = Instant::now();
        self.runtime
            .block_on(call)
            .with_context(|| self.cluster.diagnostics())?;
        Ok(started.elapsed())
    }

    /// Returns the agent's current resident set size in KiB.
    fn agent_rss_kib(&self) -> Result<u64> {
        process_memory::kib(self.cluster.agent(1)?.pid()?, "VmRSS")
    }

    fn print(
        &self,
        operation: &str,
        durations: &mut [Duration],
        extra_columns: &[(&'static str, Value)],
    ) {
        let mut line = Map::new();
        line.insert("does".into(), json!(operation));
        line.insert("local_endpoints".into(), json!(self.count));
        let columns = percentiles::columns(durations)
            .into_iter()
            .chain(extra_columns.iter().cloned());
        line.extend(columns.map(|(name, value)| (name.to_owned(), value)));
        println!("{}", Value::Object(line));
    }
}

fn network_name(number: u32) -> String {
    format!("n{number}")
}

/// Builds a request to attach `netns` to network `number`. The interface is named after the
/// network, so that one namespace can join several networks.
pub fn attach_request(number: u32, name: &str, netns: &Netns) -> EndpointAttach {
    EndpointAttach {
        network: network_name(number),
        name: Some(name.to_owned()),
        netns: Where::Name(netns.name().to_owned()),
        interface: Some(format!("eth{number}")),
        mac: None,
        addresses: Vec::new(),
        routes: Vec::new(),
        labels: Default::default(),
        managed: false,
        owns: Default::default(),
        publish: Default::default(),
    }
}
