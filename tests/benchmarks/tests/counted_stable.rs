//! Checks that Debian's stable kernels reach the performance goals. Runs in a VM whose clock counts
//! instructions.

use std::{
    fs,
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{
    Cipher, Competitor, HeavyLoad, Load, Rig, WIRE_MTU, load_modules, loopback_costs,
};

use crate::counted_mesh::compare_with_swarm;

fn build(competitor: Competitor) -> Result<Rig> {
    load_modules();
    let rig = Rig::build(competitor, Cipher::AesGcm, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    Ok(rig)
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_stable --long`"]
fn small_packets_need_fewer_instructions_than_with_docker() -> Result<()> {
    let (ours, docker) = (build(Competitor::Ours)?, build(Competitor::Docker)?);
    let cost = |rig: &Rig| {
        rig.add_qdiscs()?;
        Load::Udp64.min_instruction_cost(&rig.load_path()?, 5, Duration::from_millis(50))
    };
    let (ours, docker) = (cost(&ours)?, cost(&docker)?);
    let is_oldest = fs::read_to_string("/proc/sys/kernel/osrelease")?.starts_with("6.1.");
    let (ratio, goal) = (docker / ours, if is_oldest { 1.35 } else { 1.4 });
    writeln!(
        stdout(),
        "docker {docker:.0}, ours {ours:.0}, ratio {ratio:.3}"
    )?;
    ensure!(ratio >= goal, "the ratio {ratio:.3} is below {goal}");
    Ok(())
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_stable --long`"]
fn encrypted_routing_mesh_needs_fewer_instructions_than_swarm() -> Result<()> {
    let min_ratios = [(Load::Connections, 1.3), (Load::Udp64, 1.3)];
    compare_with_swarm(Cipher::AesGcm, &min_ratios)
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_stable --long`"]
fn flowtable_on_lo_costs_the_hosts_own_packets_at_most_a_tenth() -> Result<()> {
    let mut costs = loopback_costs()?;
    for cost in &costs {
        writeln!(stdout(), "{}", serde_json::to_string(cost)?)?;
    }
    // By default, a host without NAT gets no flowtable.
    costs.retain(|it| it.has_nat && it.with_flowtable > 1.1 * it.without_flowtable);
    ensure!(costs.is_empty(), "{costs:#.0?}");
    Ok(())
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_stable --long`"]
fn light_flows_do_not_wait_on_a_full_link() -> Result<()> {
    let mut missed = Vec::new();
    for competitor in [Competitor::Ours, Competitor::OursUdp, Competitor::OursIpv6] {
        let rig = build(competitor)?;
        for (qdisc, load) in ["fq_codel", "fq"]
            .map(|it| HeavyLoad::ALL.map(|load| (it, load)))
            .concat()
        {
            let result = rig.fill_link(20, qdisc, load, Duration::from_secs(4))?;
            let line = format!(
                "{}, {qdisc}, {}: {result:.0?}",
                competitor.name(),
                load.name()
            );
            writeln!(stdout(), "{line}")?;
            let limit_us = if load == HeavyLoad::Tcp64 { 20e3 } else { 10e3 };
            let light = &result.contention;
            missed.extend(
                (light.p99_us > limit_us || light.lost + result.replay_drops > 0).then_some(line),
            );
        }
    }
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}
