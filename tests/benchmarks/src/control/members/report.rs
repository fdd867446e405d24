//! Measures time, CPU time and memory, and prints the results as JSON lines.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Map, Value, json};

use super::{AGENT_NODES, Bench, MANAGER, WORKER};
use overlay_tests::{cluster::Cluster, process_cpu, process_memory};

pub type Columns = Vec<(&'static str, Value)>;

/// The column names for the CPU time and the CPU share of each process of a [`Stopwatch`].
const CPU_COLUMNS: [(&str, &str); 3] = [
    ("manager_cpu_seconds", "manager_cpu_percent"),
    ("worker_cpu_seconds", "worker_cpu_percent"),
    ("driver_cpu_seconds", "driver_cpu_percent"),
];

/// Measures the elapsed time, and the CPU time of both agents and of this process.
pub struct Stopwatch {
    started: Instant,
    /// The PID of each process, and its CPU time at the start.
    processes: Vec<(u32, Duration)>,
}

impl Stopwatch {
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let (manager, worker) = (cluster.agent(MANAGER)?, cluster.agent(WORKER)?);
        let processes = [manager.pid()?, worker.pid()?, std::process::id()].into_iter();
        let processes = processes.map(|pid| Ok((pid, cpu_time(pid)?)));
        Ok(Self {
            processes: processes.collect::<Result<_>>()?,
            started: Instant::now(),
        })
    }

    /// Returns the worker's CPU time since the start.
    pub fn worker_cpu(&self) -> Result<Duration> {
        let (pid, before) = self.processes[1];
        Ok(cpu_time(pid)? - before)
    }

    /// Returns the times since the start. A share of 100 percent is one CPU.
    pub fn columns(&self) -> Result<Columns> {
        let elapsed = self.started.elapsed();
        let mut columns = vec![("seconds", seconds(elapsed))];
        for ((pid, before), (time, share)) in self.processes.iter().zip(CPU_COLUMNS) {
            let used = cpu_time(*pid)? - *before;
            let percent = (used.div_duration_f64(elapsed) * 1e4).round() / 100.0;
            columns.extend([(time, seconds(used)), (share, json!(percent))]);
        }
        Ok(columns)
    }
}

fn cpu_time(pid: u32) -> Result<Duration> {
    let (user, system) = process_cpu::times(pid)?;
    Ok(user + system)
}

pub fn seconds(time: Duration) -> Value {
    json!(time.as_millis() as f64 / 1000.0)
}

pub fn agent_column(node: u32) -> (&'static str, Value) {
    let role = if node == MANAGER { "manager" } else { "worker" };
    ("agent", json!(role))
}

impl Bench<'_> {
    pub(super) fn print(&self, phase: &str, columns: Columns) {
        let common = [
            ("members", json!(phase)),
            ("count", json!(self.count)),
            ("endpoints", json!(self.endpoint_count())),
            ("services", json!(self.options.member_services)),
            ("encrypted", json!(self.options.encrypted)),
        ];
        let all = common.into_iter().chain(columns);
        let line: Map<_, _> = all.map(|(name, value)| (name.to_owned(), value)).collect();
        println!("{}", Value::Object(line));
    }

    /// Prints the current and the peak memory use of both agents.
    pub(super) fn print_memory(&self, phase: &str) -> Result<()> {
        for node in AGENT_NODES {
            self.print(phase, self.memory_columns(node)?);
        }
        Ok(())
    }

    pub(super) fn memory_columns(&self, node: u32) -> Result<Columns> {
        let process = self.cluster.agent(node)?.pid()?;
        let mut columns = vec![agent_column(node)];
        for (name, field) in [
            ("rss_kib", "VmRSS"),
            ("anon_kib", "RssAnon"),
            ("file_kib", "RssFile"),
            ("peak_kib", "VmHWM"),
        ] {
            columns.push((name, json!(process_memory::kib(process, field)?)));
        }
        Ok(columns)
    }
}
