//! Measures a key rotation on one node: staging, switching to and retiring the SAs of many peers.
//! Requires ESP.
//!
//! The agent's reconciler runs inside the benchmark process, in a node's network namespace, and
//! receives desired data planes as it would in the agent.

use std::{
    collections::BTreeMap,
    fs,
    future::pending,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_dataplane::{
    desired::{DataPlane, Direction, Keying, SecurityAssociation, Transmit},
    reconcile::{self, Kernel as _},
};
use overlay_ebpf::abi::{Epoch, Lane, Slot};
use overlay_kernel::host::Host;
use overlay_reconciler::checks::Reconciler;
use overlay_storage::Directories;
use serde_json::{Map, Value, json};

use super::percentiles;
use overlay_tests::reconciler::initial_data_plane;
use overlay_tests::{
    lab::{Lab, keyring},
    process_cpu, process_memory,
};

/// Installs SAs for `peers` peers with `lanes` lanes in each direction, and rotates them `rounds`
/// times.
pub fn measure(peers: u32, lanes: u8, rounds: u32) -> Result<()> {
    let lab = super::build_lab(true)?;
    let node = lab.node(1)?;
    let directories = node.directories();
    let rows = node
        .netns
        .block_on(async || run(&directories, &lab, peers, lanes, rounds).await)?;
    for (label, all) in rows {
        all.print(label, peers, lanes);
    }
    Ok(())
}

/// Measurements from all rounds of one rotation phase.
#[derive(Default)]
struct PhaseStats {
    total: Vec<Duration>,
    /// Time per round to plan the change: to compile the desired state, diff it and order the
    /// steps.
    plan: Vec<Duration>,
    user: Duration,
    system: Duration,
    /// Number of SAs that each round installs or removes.
    sas: usize,
    /// Memory use after the last round.
    memory: MemoryUsage,
}

/// Memory use of this process from `/proc/self/status`, in KiB.
#[derive(Default, Clone, Copy)]
struct MemoryUsage {
    anonymous: u64,
    file: u64,
    /// Peak resident set size during the phase.
    peak: u64,
}

impl MemoryUsage {
    fn read() -> Result<Self> {
        let kib = |name| process_memory::kib("self", name);
        Ok(Self {
            anonymous: kib("RssAnon")?,
            file: kib("RssFile")?,
            peak: kib("VmHWM")?,
        })
    }
}

impl PhaseStats {
    fn print(mut self, label: &str, peers: u32, lanes: u8) {
        let times = self.total.len().max(1) as u32;
        let total: Duration = self.total.iter().sum();
        let milliseconds = |duration: Duration| json!((duration / times).as_micros() as f64 / 1e3);
        let mut line = Map::new();
        line.insert("rotation".into(), json!(label));
        line.insert("peers".into(), json!(peers));
        line.insert("lanes".into(), json!(lanes));
        line.insert("sas".into(), json!(self.sas));
        let columns = percentiles::columns(&mut self.total);
        line.extend(columns.map(|(name, value)| (name.to_owned(), value)));
        self.plan.sort_unstable();
        let plan = self.plan.get(self.plan.len() / 2).copied();
        line.insert(
            "plan_p50_us".into(),
            json!(plan.unwrap_or_default().as_micros() as u64),
        );
        line.insert("user_ms".into(), milliseconds(self.user));
        line.insert("system_ms".into(), milliseconds(self.system));
        let sas = self.sas as f64 * f64::from(times) / total.as_secs_f64().max(1e-9);
        line.insert("sas_per_s".into(), json!(sas.round() as u64));
        line.insert("rss_anon_kib".into(), json!(self.memory.anonymous));
        line.insert("rss_file_kib".into(), json!(self.memory.file));
        line.insert("peak_kib".into(), json!(self.memory.peak));
        println!("{}", Value::Object(line));
    }
}

/// The reconciler under test, and the measurements of each phase.
struct Bench {
    reconciler: Reconciler,
    /// A second handle to the host, used to read the kernel state independently of the reconciler.
    observer: Host,
    phases: BTreeMap<&'static str, PhaseStats>,
}

async fn run(
    directories: &Directories,
    lab: &Lab,
    peers: u32,
    lanes: u8,
    rounds: u32,
) -> Result<BTreeMap<&'static str, PhaseStats>> {
    let mut desired = initial_data_plane(lab, peers, true)?;
    let mut host = Host::open(directories.clone(), &desired.settings, &[])?;
    host.take_over()?;
    let reconciler = Reconciler::new(host, desired.clone());
    let observer = Host::open(directories.clone(), &desired.settings, &[])?;
    let mut bench = Bench {
        reconciler,
        observer,
        phases: BTreeMap::new(),
    };
    bench.check().await?;
    let sas = peers as usize * usize::from(lanes);
    let mut now = (Epoch::new(1), Slot::new(0));
    add_sas(&mut desired, Direction::In, now, lanes)?;
    add_sas(&mut desired, Direction::Out, now, lanes)?;
    set_transmit(&mut desired, now, lanes);
    bench
        .measure_phase("0 from nothing", &mut desired, 2 * sas)
        .await?;
    for _ in 0..rounds {
        let old = now;
        now = (
            Epoch::new(old.0.get() + 1),
            Slot::new(old.1.get().wrapping_add(1)),
        );
        add_sas(&mut desired, Direction::In, now, lanes)?;
        bench.measure_phase("1 stage", &mut desired, sas).await?;
        add_sas(&mut desired, Direction::Out, now, lanes)?;
        set_transmit(&mut desired, now, lanes);
        bench.measure_phase("2 switch", &mut desired, sas).await?;
        for peer in desired.peers.values_mut() {
            peer.sas.retain(|sa| sa.slot != old.1);
        }
        bench
            .measure_phase("3 retire", &mut desired, 2 * sas)
            .await?;
        bench.measure_phase("4 check", &mut desired, 0).await?;
        let observed = bench
            .reconciler
            .known_objects()
            .context("the reconciler has not read the kernel's state")?;
        ensure!(
            observed.states.len() == 2 * sas,
            "unexpected number of SAs: {}",
            observed.states.len()
        );
    }
    Ok(bench.phases)
}

impl Bench {
    /// Measures the time to apply `desired`, which changes `sas` SAs. If `sas` is 0, measures a
    /// full check of the kernel state instead.
    async fn measure_phase(
        &mut self,
        label: &'static str,
        desired: &mut DataPlane,
        sas: usize,
    ) -> Result<()> {
        let host_info = self.observer.underlay_state(desired).await?;
        let used = self.observer.used_keys()?;
        let observed = self
            .reconciler
            .known_objects()
            .context("the reconciler has not read the kernel's state")?;
        let started = Instant::now();
        let plan = reconcile::plan(desired, &host_info, observed, &used)
            .map_err(|all| anyhow!("{all:?}"))?;
        let planned = started.elapsed();
        ensure!(
            plan.steps.len() >= sas,
            "the plan has only {} steps",
            plan.steps.len()
        );
        drop((plan, host_info, used));
        let next = desired.clone();
        // Reset the peak resident set size, so that it covers only this phase.
        fs::write("/proc/self/clear_refs", "5").context("write /proc/self/clear_refs")?;
        let (user, system) = process_cpu::times("self")?;
        let started = Instant::now();
        if sas > 0 {
            self.reconciler.set_desired(next);
            let report = self
                .reconciler
                .apply_incremental(|| false, &mut |_| {})
                .await?;
            let report = report.context(
                "the reconciler must read the kernel's state before it can apply changes",
            )?;
            let problem = report.problems.iter().find(|problem| problem.closes);
            ensure!(
                report.is_complete(),
                "{label}: {:?}, {problem:?}",
                report.failed.first()
            );
            self.reconciler.erase_keys();
        } else {
            let done = self.check().await?;
            ensure!(done == 0, "the check ran {done} steps, expected none");
        }
        let elapsed = started.elapsed();
        let after = process_cpu::times("self")?;
        let phase = self.phases.entry(label).or_default();
        phase.total.push(elapsed);
        phase.plan.push(planned);
        phase.user += after.0 - user;
        phase.system += after.1 - system;
        phase.sas = sas;
        phase.memory = MemoryUsage::read()?;
        for sa in desired.peers.values_mut().flat_map(|peer| &mut peer.sas) {
            sa.keying = Keying::Adopted;
        }
        Ok(())
    }

    async fn check(&mut self) -> Result<usize> {
        let report = self
            .reconciler
            .check(pending(), || false, |_| false, &mut |_| {})
            .await?;
        ensure!(report.failed.is_empty(), "{:?}", report.failed.first());
        Ok(report.done.len())
    }
}

fn add_sas(
    desired: &mut DataPlane,
    direction: Direction,
    (epoch, slot): (Epoch, Slot),
    lanes: u8,
) -> Result<()> {
    for peer in desired.peers.values_mut() {
        for lane in 0..lanes {
            peer.sas.push(SecurityAssociation {
                direction,
                epoch,
                slot,
                lane: Lane::new(lane)?,
                sender_generation: 1,
                receiver_generation: 1,
                keying: Keying::Keyed(keyring::random_key()?),
            });
        }
    }
    Ok(())
}

fn set_transmit(desired: &mut DataPlane, (epoch, slot): (Epoch, Slot), lanes: u8) {
    for peer in desired.peers.values_mut() {
        peer.transmit = Some(Transmit { epoch, slot, lanes });
    }
}
