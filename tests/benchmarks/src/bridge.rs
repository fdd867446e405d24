//! The bridge benchmark, which compares the paths that cross no tunnel with Docker's bridge network.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Cipher, HostPath, HostRig, Load, Sample};

const LOADS: [Load; 2] = [Load::Udp64, Load::Connections];

/// Options of the bridge benchmark.
#[derive(Debug, Clone, clap::Args)]
pub struct BridgeOptions {
    /// Number of rounds for each path, load and setup
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Duration of each load
    #[arg(long, default_value_t = 1000, value_name = "MILLISECONDS")]
    pub duration: u64,
}

/// Runs the bridge benchmark, and prints its samples. Their loads are named `PATH/LOAD`.
pub fn run_bridge(options: &BridgeOptions) -> Result<()> {
    let duration = Duration::from_millis(options.duration);
    let rigs = [
        HostRig::ours().context("failed to set up this project's network")?,
        HostRig::docker().context("failed to set up Docker's bridge network")?,
    ];
    for path in HostPath::ALL {
        for load in LOADS {
            let name = format!("{}/{}", path.name(), load.name());
            for round in 0..options.rounds {
                for rig in &rigs {
                    let competitor = rig.competitor().name();
                    let measurement = load
                        .run(&rig.load_path(path)?, duration)
                        .with_context(|| format!("the load {name} failed on {competitor}"))?;
                    Sample {
                        cipher: Cipher::Plain.name(),
                        competitor,
                        load: &name,
                        round,
                        value: measurement.value,
                        details: measurement.details,
                    }
                    .print();
                }
            }
        }
    }
    Ok(())
}
