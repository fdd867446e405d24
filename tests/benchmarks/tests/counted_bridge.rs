//! Compares the instruction cost of same-host traffic, egress and published ports with Docker's
//! bridge network. Runs in a VM whose clock counts instructions.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{HostPath, HostRig, Load};

/// The lowest acceptable rates, as multiples of Docker's.
const MIN_RATIOS: [(HostPath, Load, f64); 6] = [
    (HostPath::SameHost, Load::Udp64, 1.04),
    (HostPath::SameHost, Load::Connections, 1.0),
    (HostPath::Egress, Load::Udp64, 0.93),
    (HostPath::Egress, Load::Connections, 0.95),
    (HostPath::Published, Load::Udp64, 0.95),
    (HostPath::Published, Load::Connections, 0.93),
];

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_bridge --long`"]
fn paths_without_a_tunnel_keep_their_rate_relative_to_docker() -> Result<()> {
    // Build both networks before any measurement, because the kernel features that one of them
    // enables also affect the other.
    let (docker, ours) = (HostRig::docker()?, HostRig::ours()?);
    let mut missed = Vec::new();
    for (path, load, min_ratio) in MIN_RATIOS {
        let cost = |rig: &HostRig| {
            load.min_instruction_cost(&rig.load_path(path)?, 5, Duration::from_millis(30))
        };
        let (docker, ours) = (cost(&docker)?, cost(&ours)?);
        let ratio = docker / ours;
        let result = format!(
            "{} {}: docker {docker:.0}, ours {ours:.0}, ratio {ratio:.3}",
            path.name(),
            load.name()
        );
        // The test harness shows `println!` output only on failure, so write to stdout directly.
        writeln!(stdout(), "{result}")?;
        missed.extend((ratio < min_ratio).then_some(result));
    }
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}
