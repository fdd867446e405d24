//! Compares the instruction cost of the routing mesh with Docker Swarm's. Runs in a VM whose clock
//! counts instructions.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_tests::bench::{Cipher, Load, MeshRig};

/// Measures both meshes, and returns the loads for which this project's rate is below `min_ratio`
/// times Swarm's.
fn missed_loads(cipher: Cipher, min_ratio: f64) -> Result<Vec<String>> {
    // Build both meshes before any measurement, because the kernel features that one of them
    // enables also affect the other.
    let (swarm, ours) = (MeshRig::swarm(cipher)?, MeshRig::ours(cipher)?);
    let mut missed = Vec::new();
    for load in [Load::Connections, Load::Udp64, Load::UdpRoundTrip] {
        let cost = |rig: &MeshRig| {
            load.min_instruction_cost(&rig.load_path()?, 5, Duration::from_millis(50))
        };
        let (swarm, ours) = (cost(&swarm)?, cost(&ours)?);
        let ratio = swarm / ours;
        let result = format!(
            "{} {}: swarm {swarm:.0}, ours {ours:.0}, ratio {ratio:.3}",
            cipher.name(),
            load.name()
        );
        // The test harness shows `println!` output only on failure, so write to stdout directly.
        writeln!(stdout(), "{result}")?;
        missed.extend((ratio < min_ratio).then_some(result));
    }
    Ok(missed)
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_mesh --long`"]
fn routing_mesh_needs_fewer_instructions_than_swarm() -> Result<()> {
    // The measured results are in docs/development/benchmarks/README.md ("Routing mesh").
    let mut missed = missed_loads(Cipher::Plain, 1.4)?;
    missed.extend(missed_loads(Cipher::AesGcm, 1.4)?);
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}
