//! A model of two hosts with eight CPUs, for a guest that has one.
//!
//! Each receive queue of node 2 stands for a CPU. Its link hashes ESP by address only, and can limit
//! the rate of each queue as a CPU would. The agent of node 2 reads CPU times in which its first CPU
//! is saturated and seven others are idle.

use std::{
    cell::Cell,
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use overlay_ebpf::abi::LANES;
use overlay_kernel::bpf;

use crate::{
    cluster::{Cluster, spec_with_containers},
    express_lanes::FullExpressLanes,
    lab::{Node, eventually, traffic::Trickle},
    load_path::LoadPath,
    repeater::Repeater,
    testrun::nic_model::{self, QUEUES},
};

pub const NETWORK: &str = "blue";
const SEND_BUFFER: &str = "net/ipv4/tcp_wmem";
const RECEIVE_BUFFER: &str = "net/ipv4/tcp_rmem";
const RECEIVER_PORT: &str = "port2";
const QUEUE_KBIT: u32 = 2000;

/// A cluster in which the container `a` on node 1 sends to `b` on node 2.
pub struct ManyQueues {
    pub cluster: Cluster,
    _cpus: FakeCpus,
    full_express_lanes: Cell<Option<FullExpressLanes>>,
}

impl ManyQueues {
    /// `prepare` runs before the agents start.
    pub fn start(prepare: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<Self> {
        let mut spec = spec_with_containers(&["a", "b"]);
        spec.link_queues = Some(QUEUES);
        let mut cluster = Cluster::new(spec)?;
        let mut pin = cluster.lab.node(2)?.pins().as_os_str().to_owned();
        pin.push("-queues");
        nic_model::select_queues(&cluster.lab.underlay.netns, RECEIVER_PORT, pin.as_ref())?;
        let cpus = FakeCpus::start(cluster.lab.directory())?;
        cluster.agent_mut(2)?.set_host(cpus.namespace.id());
        prepare(&mut cluster)?;
        cluster.form(1, &[])?;
        cluster.create_network(NETWORK, &["--opt", "encrypted", "--subnet", "10.9.0.0/24"])?;
        for container in ["a", "b"] {
            cluster.attach(container, NETWORK, &[])?;
        }
        cluster.wait_for_ping("a", "b", NETWORK)?;
        Ok(Self {
            cluster,
            _cpus: cpus,
            full_express_lanes: Cell::new(None),
        })
    }

    pub fn path(&self) -> Result<LoadPath<'_>> {
        let lab = &self.cluster.lab;
        Ok(LoadPath {
            client: lab.netns("a")?,
            server: lab.netns("b")?,
            address: lab.ip("b", NETWORK)?,
            service: None,
        })
    }

    /// Limits each receive queue to a rate that one idle CPU can serve eight times.
    ///
    /// A full queue delays packets by 2.4 s, so two drops would stall a connection for over 15 s. Small
    /// receive windows keep the queues from filling. Small send buffers alone do not, because a
    /// socket can exceed its buffer by one GSO packet.
    pub fn limit_queues(&self) -> Result<()> {
        self.full_express_lanes
            .set(Some(FullExpressLanes::start(&self.cluster.lab)?));
        (self.path()?.client).set_sysctl(SEND_BUFFER, "4096 6144 6144")?;
        (self.path()?.server).set_sysctl(RECEIVE_BUFFER, "4096 12288 12288")?;
        let mut lines = vec![format!("qdisc add dev {RECEIVER_PORT} root handle 1: mq")];
        lines.extend(shapers("add", QUEUE_KBIT));
        (self.cluster.lab.underlay.netns).batch("tc", &lines.join("\n"))
    }

    /// Reduces the limits to a quarter. A guest that has passed the agents' trial then fills four queues,
    /// however busy the machine is. The shares of the queues would otherwise depend on its scheduler.
    pub fn tighten_queue_limits(&self) -> Result<()> {
        let lines = Vec::from_iter(shapers("change", QUEUE_KBIT / 4));
        (self.cluster.lab.underlay.netns).batch("tc", &lines.join("\n"))
    }

    /// Fails if a limited queue has dropped a packet.
    pub fn check_no_drops(&self) -> Result<()> {
        let arguments = format!("-s qdisc show dev {RECEIVER_PORT} root");
        let statistics = self.cluster.lab.underlay.netns.run("tc", &arguments)?;
        ensure!(
            statistics.contains("(dropped 0,"),
            "the model's queues overflowed: {statistics}"
        );
        Ok(())
    }

    pub fn lift_queue_limits(&self) -> Result<()> {
        self.full_express_lanes.set(None);
        let default = self.cluster.lab.underlay.netns.sysctl(RECEIVE_BUFFER)?;
        (self.path()?.server).set_sysctl(RECEIVE_BUFFER, &default)?;
        (self.path()?.client).set_sysctl(SEND_BUFFER, "4096 16384 4194304")?;
        let arguments = format!("qdisc del dev {RECEIVER_PORT} root");
        (self.cluster.lab.underlay.netns.run("tc", &arguments)).map(drop)
    }

    /// Waits for an event of node 2 that contains `text`, and returns its line in the log.
    pub fn wait_for_event(&self, text: &str, timeout: Duration) -> Result<String> {
        let agent = self.cluster.agent(2)?;
        eventually(timeout, || {
            let log = agent.log_text();
            let events = Vec::from_iter(log.lines().filter(|it| it.contains("traffic from")));
            let found = events.iter().find(|line| line.contains(text));
            ensure!(found.is_some(), "no event has {text:?}: {events:#?}");
            Ok(found.map(ToString::to_string).unwrap_or_default())
        })
    }
}

/// Returns the `tc` commands that limit each receive queue to `kbit` kbit/s.
fn shapers(verb: &str, kbit: u32) -> impl Iterator<Item = String> {
    (1..=QUEUES).map(move |queue| {
        format!(
            "qdisc {verb} dev {RECEIVER_PORT} parent 1:{queue} tbf rate {kbit}kbit burst 16k limit 600k"
        )
    })
}

/// TCP connections that send as fast as they can. Every received byte is verified.
#[derive(Debug)]
pub struct BulkStreams(Vec<Trickle>);

impl BulkStreams {
    pub fn start(path: &LoadPath<'_>, count: usize, pattern: &[u8]) -> Result<Self> {
        let ends = (path.client, path.server, path.address);
        // Each write stays far below the time after which a connection counts as stalled.
        let start = || {
            // On a slow guest, these threads are always runnable, and would starve the agents and the
            // capture. The priority belongs to the calling thread, and its new threads inherit it.
            rustix::process::setpriority_process(None, 19)?;
            Trickle::start(ends, 16 << 10, Duration::ZERO, pattern)
        };
        // Sequential handshakes would each wait behind the data of the earlier connections.
        thread::scope(|scope| {
            let threads = Vec::from_iter((0..count).map(|_| scope.spawn(start)));
            let streams = threads.into_iter().map(|it| it.join());
            let streams = streams.map(|it| it.map_err(|_| anyhow!("a connection panicked"))?);
            streams.collect::<Result<_>>().map(Self)
        })
    }

    /// Returns the number of bytes. Fails if a connection has broken or stalled.
    pub fn stop(self) -> Result<usize> {
        self.0.iter().for_each(Trickle::stop_sending);
        self.0.into_iter().map(Trickle::stop).sum()
    }
}

/// The fractions of a node's decrypted bytes that the busiest receive queue and the busiest lane had.
#[derive(Debug, Clone, Copy)]
pub struct Shares {
    pub queue: f64,
    pub lane: f64,
}

/// Measures the shares on a node with one peer, while `work` runs.
pub fn shares_during(node: &Node, work: impl FnOnce() -> Result<()>) -> Result<Shares> {
    let before = bpf::lane_stats(node.pins())?.concat();
    work()?;
    let (mut lanes, mut queues) = ([0; LANES], [0; QUEUES as usize + 1]);
    for (old, new) in before.iter().zip(bpf::lane_stats(node.pins())?.concat()) {
        for (lane, total) in lanes.iter_mut().enumerate() {
            let bytes = new.bytes[lane] - old.bytes[lane];
            *total += bytes;
            queues[usize::from(new.queues[lane])] += bytes;
        }
    }
    let share = |bytes: &[u64]| {
        bytes.iter().copied().max().unwrap_or(0) as f64 / bytes.iter().sum::<u64>() as f64
    };
    Ok(Shares {
        queue: share(&queues),
        lane: share(&lanes),
    })
}

/// A mount namespace in which the kernel appears to have [`QUEUES`] CPUs.
#[derive(Debug)]
struct FakeCpus {
    namespace: Child,
    _clock: Repeater,
}

impl FakeCpus {
    fn start(directory: &Path) -> Result<Self> {
        let (stat, online) = (directory.join("stat"), directory.join("online"));
        fs::write(&online, format!("0-{}\n", QUEUES - 1))?;
        fs::write(&stat, cpu_times(Duration::ZERO))?;
        let file = File::options().write(true).open(&stat)?;
        let started = Instant::now();
        let clock = Repeater::start(move || {
            // The factor keeps the CPU saturated even if this thread is late.
            let text = cpu_times(2 * started.elapsed());
            let _ignored = file.write_all_at(text.as_bytes(), 0);
        });
        let script = r#"mount --bind "$0" /proc/stat &&
            mount --bind "$1" /sys/devices/system/cpu/online && exec cat"#;
        let namespace = Command::new("unshare")
            .args(["--mount", "--propagation", "slave", "sh", "-c", script])
            .args([&stat, &online])
            .stdin(Stdio::piped())
            .spawn()?;
        let cpus = Self {
            namespace,
            _clock: clock,
        };
        eventually(Duration::from_secs(30), || {
            let name = fs::read_to_string(format!("/proc/{}/comm", cpus.namespace.id()))?;
            ensure!(name == "cat\n", "the files are not mounted");
            Ok(())
        })?;
        Ok(cpus)
    }
}

impl Drop for FakeCpus {
    fn drop(&mut self) {
        // Waiting closes the standard input, which ends `cat`.
        let _ignored = self.namespace.wait();
    }
}

/// Returns `/proc/stat` for a host whose first CPU has spent `busy` in softirqs. The length is fixed.
fn cpu_times(busy: Duration) -> String {
    let lines = (0..QUEUES).map(|cpu| {
        let ticks = u128::from(cpu == 0) * busy.as_millis() / 10;
        format!("cpu{cpu} 0 0 0 0 0 0 {ticks:010}\n")
    });
    let cpus = String::from_iter(lines);
    format!("cpu  0 0 0 0\n{cpus}ctxt 0\nbtime 0\nprocesses 0\n")
}
