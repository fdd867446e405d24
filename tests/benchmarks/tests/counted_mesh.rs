//! Compares the instruction cost of the routing mesh with Docker Swarm's. Runs in a VM whose clock
//! counts instructions.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{Cipher, Load, MeshRig};

/// Measures both meshes, and checks that this project's rate of each load is at least the given
/// multiple of Swarm's.
pub fn compare_with_swarm(cipher: Cipher, min_ratios: &[(Load, f64)]) -> Result<()> {
    // Build both meshes before any measurement, because the kernel features that one of them
    // enables also affect the other.
    let (swarm, ours) = (MeshRig::swarm(cipher)?, MeshRig::ours(cipher)?);
    let mut missed = Vec::new();
    for &(load, min_ratio) in min_ratios {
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
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_mesh --long`"]
fn routing_mesh_needs_fewer_instructions_than_swarm() -> Result<()> {
    let min_ratios = [
        (Load::Connections, 1.4),
        (Load::Udp64, 1.4),
        (Load::UdpRoundTrip, 1.3),
    ];
    compare_with_swarm(Cipher::Plain, &min_ratios)?;
    compare_with_swarm(
        Cipher::AesGcm,
        &[(Load::Connections, 1.3), (Load::Udp64, 1.4)],
    )
}
