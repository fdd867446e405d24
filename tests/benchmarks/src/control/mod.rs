//! Control-plane benchmarks: attach latency, the speed of programming the kernel, the time to take
//! over existing state after a restart, and memory use.

mod attach;
mod members;
mod percentiles;
mod planning;
mod policies;
mod remote;
mod rotation;
mod services;
mod start;

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

pub use self::policies::{PolicyScale, measure_policy_scale};
use overlay_tests::{
    lab::{
        Keyring, Lab, NetworkSpec, Node, NodeSpec, Peer, RemoteEndpoint, Spec, Transmit, WIRE,
        command::{self, BackgroundProcess, DEFAULT_TIMEOUT},
    },
    process_memory,
};

/// Time limit for one run of `overlay dataplane apply`.
const APPLY_TIMEOUT: Duration = Duration::from_secs(300);

/// The control-plane benchmarks to run, and their sizes.
#[derive(Debug, Clone, clap::Args)]
pub struct ControlOptions {
    /// Number of times to measure the time from agent start to first endpoint on a new host
    #[arg(long, default_value_t = 5)]
    pub starts: u32,
    /// Numbers of remote endpoints to apply from a data-plane file (one peer, unencrypted network)
    #[arg(long, value_delimiter = ',', num_args = 0.., default_values_t = [100, 1000, 10_000, 100_000])]
    pub endpoints: Vec<u32>,
    /// Numbers of peers to apply from a data-plane file, each with two SAs. Requires ESP
    #[arg(long, value_delimiter = ',')]
    pub peers: Vec<u32>,
    /// Numbers of existing local endpoints at which to measure attach and detach
    #[arg(long, value_delimiter = ',', num_args = 0.., default_values_t = [1, 100, 1000])]
    pub local: Vec<u32>,
    /// Number of attach and detach operations to measure for each --local and --members value
    #[arg(long, default_value_t = 200)]
    pub attaches: u32,
    /// Numbers of remote endpoints to install in one update, spread over 1,000 peers
    #[arg(long, value_delimiter = ',', num_args = 0.., default_values_t = [1000, 50_000])]
    pub remote: Vec<u32>,
    /// Numbers of services, with ten remote backends each, at which to measure a backend change
    #[arg(long, value_delimiter = ',')]
    pub services: Vec<u32>,
    /// Numbers of peers at which to measure the CPU time of planning one change, without a kernel
    #[arg(long, value_delimiter = ',')]
    pub planning: Vec<u32>,
    /// Numbers of peers at which to measure a key rotation. Requires ESP
    #[arg(long, value_delimiter = ',')]
    pub rotate: Vec<u32>,
    /// Number of lanes (SAs per peer and direction) for --rotate
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub lanes: u8,
    /// Numbers of simulated nodes that join a real manager and a real worker
    #[arg(long, value_delimiter = ',', num_args = 0.., default_values_t = [1000])]
    pub members: Vec<u32>,
    #[command(flatten)]
    pub cluster: members::MemberOptions,
    /// Number of rounds for --remote and --rotate
    #[arg(long, default_value_t = 5)]
    pub rounds: u32,
}

/// Runs each selected benchmark at each size in a fresh lab, and prints the results as JSON lines.
pub fn run_control(options: &ControlOptions) -> Result<()> {
    if options.starts > 0 {
        start::measure(options.starts)?;
    }
    for &count in &options.local {
        attach::measure(count, options.attaches)?;
    }
    for &count in &options.remote {
        remote::measure(count, options.rounds)?;
    }
    for &count in &options.services {
        services::measure(count)?;
    }
    for &count in &options.planning {
        planning::measure(count);
    }
    for &count in &options.rotate {
        rotation::measure(count, options.lanes, options.rounds)?;
    }
    for &count in &options.members {
        members::measure(count, options.attaches, &options.cluster)?;
    }
    for &count in &options.endpoints {
        let mut lab = build_lab(false)?;
        lab.node_mut(1)?.desired.remote_endpoints = (0..count).map(remote_endpoint).collect();
        measure_apply(&lab, "endpoints", count, &lab.keyring)?;
    }
    for &count in &options.peers {
        let mut lab = build_lab(true)?;
        let indices: Vec<u32> = (2..count + 2).collect();
        let node = lab.node_mut(1)?;
        node.desired.remote_endpoints.clear();
        node.desired.peers = indices.iter().map(|&index| peer(index)).collect();
        let mut keys = Keyring::default();
        for &index in &indices {
            keys.generate(&[1, index], 1, 1, 1)?;
        }
        measure_apply(&lab, "peers", count, &keys)?;
    }
    Ok(())
}

/// Builds a lab with one container on node 1, cabled to a second node whose data plane is never
/// applied.
fn build_lab(encrypted: bool) -> Result<Lab> {
    build_lab_with(encrypted, NodeSpec::new().container("a", &["net"]))
}

/// Like [`build_lab`], but node 1 is `first_node`.
fn build_lab_with(encrypted: bool, first_node: NodeSpec) -> Result<Lab> {
    let network = if encrypted {
        NetworkSpec::encrypted("net", 4097).mtu(1400)
    } else {
        NetworkSpec::plain("net", 4097)
    };
    let lab = Lab::new(
        Spec::new()
            .default_map_sizes()
            .cabled()
            .network(network)
            .node(first_node)
            .node(NodeSpec::new()),
    )?;
    // Add a route that covers the VTEPs of the maximum number of peers.
    lab.node(1)?
        .netns
        .ip(&format!("route add 198.18.0.0/15 dev {WIRE}"))?;
    Ok(lab)
}

fn measure_apply(lab: &Lab, kind: &str, count: u32, keys: &Keyring) -> Result<()> {
    let node = lab.node(1)?;
    let first = apply(node, keys)?;
    // The second run finds everything installed already, so it measures the time to take over
    // existing kernel state.
    let second = apply(node, keys)?;
    ensure!(
        second.changes == 0,
        "the second apply made {} changes, expected none",
        second.changes
    );
    let line = json!({
        "fills": kind,
        "count": count,
        "apply_ms": first.milliseconds,
        "per_second": f64::from(count) * 1000.0 / first.milliseconds.max(0.001),
        "take_over_ms": second.milliseconds,
        "agent_peak_kib": second.peak_kib.max(first.peak_kib),
        "maps_kib": maps_kib(node)?,
    });
    println!("{line}");
    Ok(())
}

struct ApplyStats {
    milliseconds: f64,
    peak_kib: u64,
    changes: u64,
}

fn apply(node: &Node, keys: &Keyring) -> Result<ApplyStats> {
    let mut command = node.apply_command(keys)?;
    command.arg("--quiet");
    let started = Instant::now();
    let mut running = BackgroundProcess::spawn(&mut command)?;
    // The peak RSS can only be read while the process runs, so poll it. Growth after the last poll
    // is missed.
    let mut peak_kib = 0;
    while running.is_running()? && started.elapsed() < APPLY_TIMEOUT {
        peak_kib = peak_kib.max(process_memory::kib(running.pid(), "VmHWM").unwrap_or(0));
        thread::sleep(Duration::from_millis(1));
    }
    let milliseconds = started.elapsed().as_secs_f64() * 1e3;
    let output = running.wait(DEFAULT_TIMEOUT)?;
    ensure!(
        output.status.success(),
        "apply failed with {}: {}{}",
        output.status,
        output.stderr,
        output.stdout
    );
    let changes = output
        .stdout
        .lines()
        .rev()
        .find_map(|line| line.split_once(" change")?.0.parse().ok())
        .context("apply did not print the number of changes")?;
    Ok(ApplyStats {
        milliseconds,
        peak_kib,
        changes,
    })
}

/// Returns the kernel memory used by a node's pinned BPF maps, in KiB.
fn maps_kib(node: &Node) -> Result<u64> {
    let directory = node.map_path("");
    let mut bytes = 0;
    for entry in fs::read_dir(&directory)
        .with_context(|| format!("failed to list the maps in {}", directory.display()))?
    {
        bytes += locked_bytes(&entry?.path())?;
    }
    Ok(bytes / 1024)
}

fn locked_bytes(map: &Path) -> Result<u64> {
    let mut bpftool = Command::new("bpftool");
    bpftool.args(["-j", "map", "show", "pinned"]).arg(map);
    let map_info: Value = serde_json::from_str(&command::capture(&mut bpftool, DEFAULT_TIMEOUT)?)
        .context("failed to parse the output of `bpftool map show`")?;
    Ok(map_info["bytes_memlock"].as_u64().unwrap_or(0))
}

/// Returns a remote endpoint on peer 2, with addresses derived from `number`.
fn remote_endpoint(number: u32) -> RemoteEndpoint {
    let [_, b, c, d] = (number + 0x0200).to_be_bytes();
    RemoteEndpoint {
        network: "net".to_owned(),
        peer: 2,
        mac: [2, 0x42, 0x0b, b, c, d],
        addresses: vec![IpAddr::V4(Ipv4Addr::new(11, b, c, d))],
    }
}

fn peer(index: u32) -> Peer {
    let [_, _, c, d] = index.to_be_bytes();
    Peer {
        index,
        vtep: IpAddr::V4(Ipv4Addr::new(198, 18, c, d)),
        networks: vec!["net".to_owned()],
        transmit: Some(Transmit {
            epoch: 1,
            slot: 1,
            lanes: 1,
        }),
        udp_address: None,
        udp_spreads_lanes: false,
    }
}
