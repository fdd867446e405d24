//! The traffic benchmark, which runs each load over all competitors in alternating rounds.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::{Cipher, Competitor, Load, Rig, Sample, cipher};

/// Prefix that marks a line on standard error as part of the results rather than as progress
/// output.
const NOTE_PREFIX: &str = "note: ";

/// Options of the traffic benchmark.
#[derive(Debug, Clone, clap::Args)]
pub struct TrafficOptions {
    /// How the network is encrypted
    #[arg(long, value_enum)]
    pub cipher: Cipher,
    /// Setups to compare (default: all that the kernel supports)
    #[arg(long, value_enum, value_delimiter = ',')]
    pub competitors: Vec<Competitor>,
    /// Loads to run (default: all)
    #[arg(long, value_enum, value_delimiter = ',')]
    pub loads: Vec<Load>,
    /// Number of rounds for each load and setup
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// MTU of the link between the hosts
    #[arg(long, default_value_t = super::WIRE_MTU, value_name = "BYTES")]
    pub wire_mtu: u32,
    /// Duration of each load
    #[arg(long, default_value_t = 1000, value_name = "MILLISECONDS")]
    pub duration: u64,
    /// Use batched system calls and short rounds with a fixed amount of data. This option has its
    /// own default setups and loads, and ignores --duration
    #[arg(long)]
    pub batched: bool,
    /// Give the link a qdisc, as every NIC has
    #[arg(long)]
    pub qdisc: bool,
    /// Number of CPUs on which the loads run (default: all)
    #[arg(long, value_name = "N")]
    pub cpus: Option<usize>,
}

/// Runs the traffic benchmark. Samples go to standard output, and progress goes to standard error.
pub fn run_traffic(options: &TrafficOptions) -> Result<()> {
    let TrafficOptions {
        cipher,
        competitors,
        loads,
        rounds,
        wire_mtu,
        duration,
        batched,
        qdisc,
        cpus,
    } = options;
    let selected: &[Competitor] = match (competitors.is_empty(), *batched) {
        (true, true) => &Competitor::BATCHED,
        (true, false) => &Competitor::ALL,
        (false, _) => competitors,
    };
    let loads: &[Load] = match (loads.is_empty(), *batched) {
        (true, true) => &Load::BATCHED,
        (true, false) => &Load::ALL,
        (false, _) => loads,
    };
    let duration = Duration::from_millis(*duration);
    cipher::load_modules();
    let mut rigs = Vec::new();
    for &competitor in selected.iter().filter(|c| c.supports(*cipher)) {
        if let Some(reason) = competitor.unsupported_reason(*cipher)? {
            eprintln!("{NOTE_PREFIX}{} was skipped: {reason}", competitor.name());
            continue;
        }
        let rig = Rig::build(competitor, *cipher, *wire_mtu)
            .with_context(|| format!("failed to set up {}", competitor.name()))?;
        if *qdisc {
            rig.add_qdiscs()?;
        }
        rig.wait_for_connectivity()
            .with_context(|| format!("the connectivity check failed for {}", competitor.name()))?;
        rigs.push(rig);
    }
    if rigs.is_empty() {
        bail!("none of the selected setups can run with this cipher on this kernel");
    }
    if *cipher == Cipher::AesGcm
        && let Some(driver) = cipher::aes_driver()
    {
        eprintln!("{NOTE_PREFIX}AES-GCM by {driver}");
    }
    if let Some(count) = *cpus {
        limit_cpus(count)?;
    }
    for load in loads {
        if *batched {
            run_batched(*load, &rigs, *cipher, *rounds)
                .with_context(|| format!("the load {} failed", load.name()))?;
            continue;
        }
        for round in 0..*rounds {
            for rig in &rigs {
                let competitor = rig.competitor();
                let measurement = load.run(&rig.load_path()?, duration).with_context(|| {
                    format!("the load {} failed on {}", load.name(), competitor.name())
                })?;
                Sample {
                    cipher: cipher.name(),
                    competitor: competitor.name(),
                    load: load.name(),
                    round,
                    value: measurement.value,
                    details: measurement.details,
                }
                .print();
            }
        }
    }
    Ok(())
}

/// Runs the batched form of `load` over all rigs in turn. Prints the samples after the last round,
/// because their reader would compete with the load for the CPU. With several CPUs, each round is
/// repeated on one of them for comparison.
fn run_batched(load: Load, rigs: &[Rig], cipher: Cipher, rounds: u32) -> Result<()> {
    let mut prepared = Vec::new();
    for rig in rigs {
        let competitor = rig.competitor().name();
        let Some(mut batched) = load.open_batched(&rig.load_path()?).context(competitor)? else {
            eprintln!(
                "{NOTE_PREFIX}{} was skipped: it has no batched form",
                load.name()
            );
            return Ok(());
        };
        // An unmeasured round fills the flow caches and grows TCP's buffers.
        batched.run_round().context(competitor)?;
        prepared.push((competitor, batched, Vec::new()));
    }
    let cpus = sched_getaffinity(None).context("failed to read the CPU affinity")?;
    let mut samples = Vec::new();
    for round in 0..rounds {
        for (competitor, batched, speedups) in &mut prepared {
            let competitor = *competitor;
            let measurement = batched.run_round().context(competitor)?;
            if cpus.count() > 1 {
                limit_cpus(1)?;
                speedups.push(measurement.value / batched.run_round().context(competitor)?.value);
                sched_setaffinity(None, &cpus).context("failed to set the CPU affinity")?;
            }
            samples.push(Sample {
                cipher: cipher.name(),
                competitor,
                load: load.name(),
                round,
                value: measurement.value,
                details: measurement.details,
            });
        }
    }
    for sample in &samples {
        sample.print_without_progress();
    }
    for (competitor, _, speedups) in &mut prepared {
        speedups.sort_by(f64::total_cmp);
        if let Some(median) = speedups.get(speedups.len() / 2) {
            let (load, count) = (load.name(), cpus.count());
            eprintln!(
                "{NOTE_PREFIX}{load}, {competitor}: {count} CPUs reach {median:.2} times the rate of one"
            );
        }
    }
    eprintln!("{} {}: {rounds} rounds", cipher.name(), load.name());
    Ok(())
}

/// Restricts this thread and its future threads to `count` CPUs. Selects the last CPUs, because the
/// first one usually handles the most interrupts.
fn limit_cpus(count: usize) -> Result<()> {
    let allowed = sched_getaffinity(None).context("failed to read the CPU affinity")?;
    let available = allowed.count() as usize;
    ensure!(
        (1..=available).contains(&count),
        "cannot run on {count} CPUs: set --cpus to a number from 1 to {available}"
    );
    let mut selected = CpuSet::new();
    let candidates = (0..CpuSet::MAX_CPU)
        .rev()
        .filter(|&cpu| allowed.is_set(cpu));
    for cpu in candidates.take(count) {
        selected.set(cpu);
    }
    sched_setaffinity(None, &selected).context("failed to set the CPU affinity")
}
