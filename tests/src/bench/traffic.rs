//! The traffic benchmark, which runs each load over all competitors in alternating rounds.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};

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
    } = options;
    let selected: &[Competitor] = if competitors.is_empty() {
        &Competitor::ALL
    } else {
        competitors
    };
    let loads: &[Load] = if loads.is_empty() { &Load::ALL } else { loads };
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
    for load in loads {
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
