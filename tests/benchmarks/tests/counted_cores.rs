//! Compares the busiest receiving CPU with those of Docker's path and WireGuard, in a
//! [model](overlay_tests::many_queues) of eight CPUs. Runs in a VM whose clock counts instructions.
//!
//! Each receive queue gets a kernel thread, whose run time is the number of instructions that the
//! queue's CPU would execute. The model has no caches, and no contention between CPUs.

use std::{
    collections::BTreeMap,
    fs,
    io::{Write as _, stdout},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{Cipher, Competitor, LoadPath, Rig, WIRE_MTU, load_modules};
use overlay_tests::{
    hostile::maps,
    lab::{Lab, Netns, NetworkSpec, NodeSpec, Spec, WIRE, command, traffic::transfer},
    many_queues::{BulkStreams, ManyQueues, NETWORK, shares_during},
    testrun::nic_model,
};

const CPUS: f64 = 8.0;
const STREAMS: usize = 64;
const STREAM_LEN: usize = 512 << 10;
/// The number of transfers for each setup. Their streams fall into random lanes.
const ROUNDS: usize = 5;
const PATTERN: &[u8] = b"bulk";
const TIMEOUT: Duration = Duration::from_secs(90);

/// The run time of threads in nanoseconds, by process ID.
type RunTimes = BTreeMap<u32, f64>;

fn kernel_threads(prefix: &str) -> Result<RunTimes> {
    let read = |entry: fs::DirEntry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        let name = fs::read_to_string(entry.path().join("comm")).ok()?;
        let times = fs::read_to_string(entry.path().join("schedstat")).ok()?;
        let time = times.split(' ').next()?.parse().ok()?;
        name.starts_with(prefix).then_some((id, time))
    };
    Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
}

/// Gives each receive queue of `device` a thread.
fn enable_threads(host: &Netns, device: &str) -> Result<()> {
    let script = format!("mount -t sysfs sysfs /sys && echo 1 >/sys/class/net/{device}/threaded");
    let mut command = host.command("unshare");
    command.args(["--mount", "sh", "-c", &script]);
    command::capture(&mut command, TIMEOUT).map(drop)
}

/// Applies [`enable_threads`] on both hosts. Returns the receiver's threads.
fn thread_queues([sender, receiver]: [&Netns; 2], device: &str) -> Result<Vec<u32>> {
    enable_threads(sender, device)?;
    let before = kernel_threads("napi/")?;
    enable_threads(receiver, device)?;
    let threads = kernel_threads("napi/")?.into_keys();
    let threads = Vec::from_iter(threads.filter(|id| !before.contains_key(id)));
    ensure!(!threads.is_empty(), "{device} has no threads");
    Ok(threads)
}

/// The instructions that each kernel thread has spent per byte of a transfer.
struct Costs(RunTimes);

impl Costs {
    fn measure(path: &LoadPath<'_>) -> Result<Self> {
        let before = kernel_threads("")?;
        let send = || transfer(path.client, path.server, path.address, STREAM_LEN, PATTERN);
        thread::scope(|scope| {
            let streams = Vec::from_iter((0..STREAMS).map(|_| scope.spawn(send)));
            (streams.into_iter()).try_for_each(|it| it.join().expect("no panic").map(drop))
        })?;
        let bytes = (STREAMS * STREAM_LEN) as f64;
        let mut times = kernel_threads("")?;
        for (id, time) in &mut times {
            *time = (*time - before.get(id).unwrap_or(&0.0)) / bytes;
        }
        Ok(Self(times))
    }

    fn busiest(&self, threads: &[u32]) -> f64 {
        let costs = threads.iter().filter_map(|id| self.0.get(id));
        costs.copied().fold(0.0, f64::max)
    }

    fn total(&self, prefix: &str) -> Result<f64> {
        let threads = kernel_threads(prefix)?.into_keys();
        Ok(threads.filter_map(|id| self.0.get(&id)).sum())
    }
}

/// Runs `measure`, which returns a cost and its details, [`ROUNDS`] times. Prints all costs, and
/// returns the round with the median cost.
fn median_round<T>(measure: impl Fn() -> Result<(f64, T)>) -> Result<(f64, T)> {
    let mut rounds = (0..ROUNDS).map(|_| measure()).collect::<Result<Vec<_>>>()?;
    let costs = Vec::from_iter(rounds.iter().map(|it| it.0));
    writeln!(stdout(), "rounds: {costs:.2?}")?;
    rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
    Ok(rounds.swap_remove(ROUNDS / 2))
}

/// Prints a result, which the test harness would hide if it came from `println!`.
fn report(setup: &str, cost: f64, docker: f64, details: &str) -> Result<f64> {
    let ratio = docker / cost;
    writeln!(
        stdout(),
        "{setup}: {cost:.2} instructions per byte on the busiest CPU, {ratio:.2} times Docker's \
         bytes per instruction; {details}"
    )?;
    Ok(ratio)
}

fn measure_docker() -> Result<f64> {
    let rig = Rig::build(Competitor::Docker, Cipher::AesGcm, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    let (hosts, path) = (rig.hosts()?, rig.load_path()?);
    let queues = thread_queues(hosts, WIRE)?;
    let (cost, ()) = median_round(|| Ok((Costs::measure(&path)?.busiest(&queues), ())))?;
    report("Docker", cost, cost, "")?;
    Ok(cost)
}

/// WireGuard has two serial stages, the receive queue and the peer's queue. Workers on all CPUs
/// decrypt between them. The workers of the model also encrypt, which takes as long.
fn measure_wireguard(docker: f64) -> Result<f64> {
    let rig = Rig::build(Competitor::WireguardRouted, Cipher::AesGcm, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    let (hosts, path) = (rig.hosts()?, rig.load_path()?);
    let stages = [thread_queues(hosts, WIRE)?, thread_queues(hosts, "wg0")?].concat();
    let (cost, ()) = median_round(|| {
        let costs = Costs::measure(&path)?;
        let decryption = costs.total("kworker/")? / 2.0;
        Ok((costs.busiest(&stages) + decryption / CPUS, ()))
    })?;
    report("WireGuard", cost, docker, "")?;
    Ok(cost)
}

/// Returns the cost and its details. Fails if the busiest queue has over a quarter of the bytes.
fn measure_agents() -> Result<(f64, String)> {
    let model = ManyQueues::start(|_| Ok(()))?;
    let (lab, path) = (&model.cluster.lab, model.path()?);
    let hosts = [&lab.node(1)?.netns, &lab.node(2)?.netns];
    model.limit_queues()?;
    let started = Instant::now();
    // The agents move only busy lanes, and fewer streams could leave a lane quiet until the measurement.
    let streams = BulkStreams::start(&path, STREAMS, PATTERN)?;
    model.wait_for_event("keeps ESP in UDP", TIMEOUT)?;
    let elapsed = started.elapsed();
    streams.stop()?;
    model.lift_queue_limits()?;
    hosts[0].run("tc", &format!("qdisc del dev {WIRE} root"))?;
    let queues = thread_queues(hosts, WIRE)?;
    let (cost, shares) = median_round(|| {
        let mut cost = 0.0;
        let shares = shares_during(lab.node(2)?, || {
            cost = Costs::measure(&path)?.busiest(&queues);
            Ok(())
        })?;
        Ok((cost, shares))
    })?;
    let details = format!("settled after {elapsed:.1?}, {shares:.2?}");
    ensure!(shares.queue <= 0.25, "one queue is too busy: {details}");
    Ok((cost, details))
}

/// XDP passes all lanes to the one thread of the CPU map. The model assumes the worst case, in which
/// the CPU of the receive queue also gets the busiest lane.
fn measure_steering(docker: f64) -> Result<f64> {
    let node = |name| NodeSpec::new().container(name, &[NETWORK]);
    let spec = Spec::new().setting("xdp", "native").lanes(16);
    let spec = spec.network(NetworkSpec::encrypted(NETWORK, 4096));
    let lab = Lab::up(spec.node(node("a")).node(node("b")))?;
    lab.wait_for_ping("a", "b", NETWORK)?;
    let (sender, receiver) = (lab.node(1)?, lab.node(2)?);
    maps::set_flow_lease(sender, u64::MAX)?;
    maps::set_flow_lease(receiver, u64::MAX)?;
    maps::enable_cpu_steering(receiver, 1)?;
    let switch = &lab.underlay.netns;
    let mut pin = sender.pins().as_os_str().to_owned();
    pin.push("-xdp");
    nic_model::forward_frames(switch, "port1", "port2", pin.as_ref())?;
    // The switch's copy of each packet must not count towards the thread that has woken it.
    enable_threads(switch, "port1")?;
    let queues = thread_queues([&sender.netns, &receiver.netns], WIRE)?;
    let path = LoadPath {
        client: lab.netns("a")?,
        server: lab.netns("b")?,
        address: lab.ip("b", NETWORK)?,
        service: None,
    };
    let (cost, details) = median_round(|| {
        let (mut xdp, mut decryption) = (0.0, 0.0);
        let shares = shares_during(receiver, || {
            let costs = Costs::measure(&path)?;
            (xdp, decryption) = (costs.busiest(&queues), costs.total("cpumap/")?);
            Ok(())
        })?;
        let details = format!("XDP {xdp:.2}, decryption {decryption:.2}, {shares:.2?}");
        Ok((xdp + decryption * shares.lane, details))
    })?;
    report("ours, native XDP", cost, docker, &details)
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_cores --long`"]
fn busiest_cpu_handles_several_times_the_bytes_of_dockers_path() -> Result<()> {
    load_modules();
    let docker = measure_docker()?;
    let wireguard = measure_wireguard(docker)?;
    let steered = measure_steering(docker)?;
    let (ours, details) = measure_agents()?;
    let ratio = report("ours", ours, docker, &details)?;
    // This is the format of docs/development/benchmarks/cores.json.
    let results = serde_json::json!({
        "kernel": fs::read_to_string("/proc/sys/kernel/osrelease")?.trim(),
        "docker": docker,
        "wireguard": wireguard,
        "ours": ours,
    });
    writeln!(stdout(), "{results:#}")?;
    ensure!(ratio >= 3.0, "UDP reaches {ratio:.2} times Docker's path");
    ensure!(
        steered >= 2.5,
        "XDP reaches {steered:.2} times Docker's path"
    );
    Ok(())
}

/// The lanes and ports are random, so this part of the benchmark is worth repeating on its own.
#[test]
#[ignore = "a benchmark: `cargo xtask test counted_cores --long`"]
fn busiest_queue_has_at_most_a_quarter_of_the_bytes() -> Result<()> {
    load_modules();
    let (cost, details) = measure_agents()?;
    Ok(writeln!(
        stdout(),
        "{cost:.2} instructions per byte; {details}"
    )?)
}
