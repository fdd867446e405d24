//! Measures a real manager and a real worker in a large cluster whose other nodes are fake.
//!
//! A fake node runs no agent. Its join, leases, signed records and acknowledgements reach the agents
//! through the normal protocols, but a fake node never responds. Only the health checks of service
//! backends get replies. An agent detects about one failed node per second, so it considers most
//! fake nodes of a large cluster up, and sends most of its gossip to them.

mod attach;
mod changes;
mod credentials;
mod fake_node;
mod join;
mod kernel_maps;
mod probe_replies;
mod records;
mod report;
mod rotation;
mod sa_counter;
mod services;
mod undecoded;
mod watchers;

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::Vni;
use serde_json::json;

use self::{
    credentials::Credentials, fake_node::FakeNode, probe_replies::ProbeReplies, report::Stopwatch,
    watchers::Watchers,
};
use super::percentiles;
use overlay_tests::{
    cluster::Cluster,
    lab::{NodeSpec, Spec},
};

const MANAGER: u32 = 1;
const WORKER: u32 = 2;
/// The indices of the nodes that run a real agent.
const AGENT_NODES: [u32; 2] = [MANAGER, WORKER];
/// The network of all endpoints and services.
const NETWORK: &str = "n0";
const SUBNET: &str = "10.64.0.0/11";
/// Number of metrics scrapes that are measured per agent.
const SCRAPE_COUNT: u32 = 20;
/// Time to let the agents free their temporary allocations before they count as idle.
const SETTLE_DELAY: Duration = Duration::from_secs(20);

/// The contents of the clusters of `--members`, and what is measured in them.
#[derive(Debug, Clone, clap::Args)]
pub struct MemberOptions {
    /// Number of endpoints that each node of --members announces by gossip
    #[arg(long, default_value_t = 50)]
    pub member_endpoints: u32,
    /// Number of services for --members. Each endpoint is a backend of one service
    #[arg(long, default_value_t = 0)]
    pub member_services: u32,
    /// Use an encrypted network for --members. On a kernel without ESP, the network stays closed
    /// and everything except the SAs is installed
    #[arg(long)]
    pub encrypted: bool,
    /// Give the endpoints of --members the labels of Kubernetes pods
    #[arg(long)]
    pub pods: bool,
    /// Let every node of --members long-poll the manager for changes, as an agent does
    #[arg(long)]
    pub watch: bool,
    /// The measurements that follow the joins of --members. Without a value, the benchmark
    /// ends after the joins
    #[arg(
        long,
        value_delimiter = ',',
        num_args = 0..,
        default_value = "memory,idle,attach,changes,services,scrape,rotation,restart"
    )]
    pub phases: Vec<Phase>,
    /// Length of the phase `idle`
    #[arg(long, default_value_t = 60)]
    pub idle_seconds: u64,
    /// Length of the phase `changes`
    #[arg(long, default_value_t = 10)]
    pub change_seconds: u32,
}

/// A measurement in the complete cluster. The phases run in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Phase {
    /// The agents' memory use
    Memory,
    /// The agents' CPU and memory use while nothing changes
    Idle,
    /// Attach and detach latency on the worker, --attaches times
    Attach,
    /// 100 changes of remote endpoints per second
    Changes,
    /// The latency of creating and removing a service
    Services,
    /// The latency of metrics scrapes
    Scrape,
    /// CPU time, memory use and packet loss of a key rotation. Requires --encrypted and ESP
    Rotation,
    /// The time from the worker's start to its first attach
    Restart,
}

/// A cluster with its fake nodes.
struct Bench<'a> {
    options: &'a MemberOptions,
    /// The number of fake nodes, including those that have not joined yet.
    count: u32,
    cluster: Cluster,
    vni: Vni,
    /// The manager's identity, and the view that it had before the fake nodes joined.
    manager: Credentials,
    nodes: Vec<FakeNode>,
}

/// Joins `count` fake nodes, and prints a JSON line for each measurement.
pub fn measure(count: u32, attaches: u32, options: &MemberOptions) -> Result<()> {
    let mut bench = Bench::start(count, options)?;
    let is_selected = |phase| options.phases.contains(&phase);
    if is_selected(Phase::Memory) {
        thread::sleep(Duration::from_secs(5));
        bench.print_memory("alone")?;
    }
    let watchers = options.watch.then(|| Watchers::start(&bench)).transpose()?;
    bench.nodes = join::measure(&bench, watchers.as_ref())?;
    if options.phases.is_empty() {
        return Ok(());
    }
    let has_services = options.member_services > 0;
    let replies = has_services.then(|| ProbeReplies::start(&bench.cluster.lab));
    let _replies = replies.transpose()?;
    bench.fill()?;
    let has_sas = options.encrypted && rotation::acknowledge_first_epoch(&bench)?;
    let can_attach = has_sas || !options.encrypted;

    if is_selected(Phase::Memory) || is_selected(Phase::Idle) {
        thread::sleep(SETTLE_DELAY);
    }
    if is_selected(Phase::Memory) {
        bench.print_memory("full")?;
    }
    if is_selected(Phase::Idle) {
        bench.measure_idle(watchers.as_ref())?;
    }
    if is_selected(Phase::Attach) && can_attach {
        attach::measure(&bench, attaches)?;
    }
    if is_selected(Phase::Changes) {
        changes::measure(&bench)?;
    }
    if is_selected(Phase::Services) {
        services::measure(&bench)?;
    }
    if is_selected(Phase::Scrape) {
        bench.measure_scrapes()?;
    }
    if is_selected(Phase::Memory) {
        bench.print_memory("used")?;
    }
    if is_selected(Phase::Rotation) && has_sas {
        rotation::measure(&mut bench)?;
    }
    if is_selected(Phase::Restart) && can_attach {
        attach::measure_restart(&mut bench)?;
    }
    kernel_maps::wait_until_complete(&bench)
}

impl<'a> Bench<'a> {
    /// Starts both agents, and gives each an endpoint in the network.
    fn start(count: u32, options: &'a MemberOptions) -> Result<Self> {
        let worker = NodeSpec::new().container("b", &[]);
        let spec = Spec::new().default_map_sizes().routed();
        let spec = spec.node(NodeSpec::new().container("a", &[]));
        let mut cluster = Cluster::up(spec.node(worker.container(attach::CONTAINER, &[])))?;
        for node in AGENT_NODES {
            let agent = cluster.agent_mut(node)?;
            agent.stop()?;
            agent.enable_metrics()?;
            agent.use_default_log_level()?;
            agent.start()?;
        }
        let mut arguments = vec!["--subnet", SUBNET];
        if options.encrypted {
            arguments.extend(["--opt", "encrypted"]);
        }
        cluster.create_network(NETWORK, &arguments)?;
        for container in ["a", "b"] {
            // An encrypted network is unusable if the kernel lacks ESP support.
            let attached = cluster.attach(container, NETWORK, &[]);
            ensure!(options.encrypted || attached.is_ok(), "{attached:?}");
        }
        let manager = Credentials::of_manager(&cluster)?;
        let network = manager.view.networks.keys().next();
        Ok(Self {
            options,
            count,
            vni: *network.context("the manager has no network")?,
            cluster,
            manager,
            nodes: Vec::new(),
        })
    }

    /// Creates the services, announces the endpoints, and waits until both kernels hold them.
    fn fill(&self) -> Result<()> {
        let stopwatch = Stopwatch::start(&self.cluster)?;
        services::create_all(self)?;
        self.print("services", stopwatch.columns()?);
        let records = self.nodes.iter().map(|node| node.records(self));
        let records = records.collect::<Result<Vec<_>>>()?;
        let records: Vec<_> = records.into_iter().flatten().collect();
        let stopwatch = Stopwatch::start(&self.cluster)?;
        records::push_to_agents(self, &records)?;
        kernel_maps::wait_until_complete(self)?;
        let mut columns = stopwatch.columns()?;
        // A profiler needs the PIDs.
        columns.push(("manager_pid", json!(self.cluster.agent(MANAGER)?.pid()?)));
        columns.push(("worker_pid", json!(self.cluster.agent(WORKER)?.pid()?)));
        self.print("records", columns);
        Ok(())
    }

    /// Returns the total number of endpoints of all fake nodes.
    const fn endpoint_count(&self) -> u32 {
        self.count * self.options.member_endpoints
    }

    /// Prints the agents' CPU use and the long polls while nothing changes, and then the memory use.
    fn measure_idle(&self, watchers: Option<&Watchers>) -> Result<()> {
        let _earlier_polls = watchers.map(Watchers::take_columns);
        let stopwatch = Stopwatch::start(&self.cluster)?;
        thread::sleep(Duration::from_secs(self.options.idle_seconds));
        let mut columns = stopwatch.columns()?;
        columns.extend(watchers.into_iter().flat_map(Watchers::take_columns));
        self.print("idle", columns);
        self.print_memory("after idle")
    }

    /// Prints the latency of metrics scrapes.
    fn measure_scrapes(&self) -> Result<()> {
        for node in AGENT_NODES {
            let mut durations = Vec::new();
            let mut bytes = 0;
            for _ in 0..SCRAPE_COUNT {
                // The agent serves cached values to scrapes less than a second apart.
                thread::sleep(Duration::from_millis(1100));
                let started = Instant::now();
                bytes = self.cluster.scrape(node)?.len();
                durations.push(started.elapsed());
            }
            let mut columns = percentiles::columns(&mut durations).to_vec();
            columns.extend([report::agent_column(node), ("bytes", json!(bytes))]);
            self.print("scrape", columns);
        }
        Ok(())
    }

    /// Runs async work in the manager's network namespace, from which the fake nodes connect.
    fn block_on<T: Send>(&self, work: impl AsyncFnOnce() -> Result<T> + Send) -> Result<T> {
        self.cluster.lab.node(MANAGER)?.netns.block_on(work)
    }
}
