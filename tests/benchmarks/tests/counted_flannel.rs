//! Compares the instruction cost of pod-to-pod traffic with flannel's data path. Runs in a VM whose
//! clock counts instructions.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{Cipher, Competitor, Load, Rig, WIRE_MTU};

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_flannel --long`"]
fn pod_to_pod_traffic_costs_fewer_instructions_than_flannel() -> Result<()> {
    let [ours, flannel] = [Competitor::Ours, Competitor::Flannel];
    let [ours, flannel] = [ours, flannel].map(|it| Rig::build(it, Cipher::Plain, WIRE_MTU));
    let rigs = [ours?, flannel?];
    // Every Kubernetes cluster has services, so measure with services configured.
    rigs[0].add_services()?;
    rigs.iter().try_for_each(Rig::wait_for_connectivity)?;
    let mut missed = Vec::new();
    for (load, milliseconds, min_ratio) in [(Load::Udp64, 50, 1.4), (Load::Tcp1, 1000, 1.1)] {
        let cost = |rig: &Rig| {
            load.min_instruction_cost(&rig.load_path()?, 3, Duration::from_millis(milliseconds))
        };
        let (ours, flannel) = (cost(&rigs[0])?, cost(&rigs[1])?);
        let (name, ratio) = (load.name(), flannel / ours);
        writeln!(
            stdout(),
            "{name}: {ours:.3} against {flannel:.3}, {ratio:.3}"
        )?;
        missed.extend((ratio < min_ratio).then_some(name));
    }
    ensure!(missed.is_empty(), "{missed:?}");
    Ok(())
}
