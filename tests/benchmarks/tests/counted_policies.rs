//! Measures the instruction cost of network policies, and compares it with nftables. Runs in a VM
//! whose clock counts instructions. The limits are in docs/development/benchmarks/policies.md.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_benchmarks::{
    Cipher, Competitor, Load, Rig, WIRE_MTU,
    policies::{self, RuleLayout},
    unselected_costs,
};

/// Maximum number of additional instructions per packet for an endpoint that no policy selects.
const MAX_UNSELECTED_OVERHEAD: u32 = 20;
/// Counts from different runs or rounds repeat within this percentage.
const TOLERANCE_PERCENT: u32 = 1;

/// The kernel on which [`COSTS_WITHOUT_POLICY_CODE`] was measured.
const BASELINE_KERNEL: &str = "6.12.95+deb12-cloud-amd64";
/// The values that `counted_costs.json` had for BPF programs without any code for network policies.
const COSTS_WITHOUT_POLICY_CODE: [(&str, u32); 3] = [
    ("endpoint_tx remote, UDP", 1311),
    ("endpoint_tx local, UDP", 383),
    ("underlay_rx, UDP", 896),
];

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_policies --long`"]
fn policies_cost_unselected_endpoints_few_instructions() -> Result<()> {
    let costs = unselected_costs(51)?;
    let mut missed = Vec::new();
    for cost in &costs {
        let (without, with) = (cost.without_policies, cost.with_policies);
        let result = format!("{}: no policies {without}, unselected {with}", cost.name);
        // The test harness shows `println!` output only on failure, so write to stdout directly.
        writeln!(stdout(), "{result}")?;
        missed.extend((with > without + MAX_UNSELECTED_OVERHEAD).then_some(result));
    }
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let is_comparable = kernel.trim() == BASELINE_KERNEL;
    if !is_comparable {
        writeln!(stdout(), "not checked: the counts from {BASELINE_KERNEL}")?;
    }
    for (name, baseline) in COSTS_WITHOUT_POLICY_CODE {
        let cost = costs.iter().find(|it| it.name == name);
        let with = cost
            .with_context(|| format!("no path {name}"))?
            .with_policies;
        let result = format!("{name}: no policy code {baseline}, unselected {with}");
        writeln!(stdout(), "{result}")?;
        let limit = baseline + MAX_UNSELECTED_OVERHEAD + baseline * TOLERANCE_PERCENT / 100;
        missed.extend((is_comparable && with > limit).then_some(result));
    }
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}

/// Instruction counts, each of which is the minimum of several rounds.
struct Costs {
    connection: f64,
    datagram: f64,
}

fn measure_costs(name: &str, rig: &Rig) -> Result<Costs> {
    let path = policies::allowed_path(rig)?;
    let cost = |load: Load| load.min_instruction_cost(&path, 5, Duration::from_millis(50));
    let (connection, datagram) = (cost(Load::Connections)?, cost(Load::Udp64)?);
    writeln!(
        stdout(),
        "{name}: connection {connection:.0}, udp-64 {datagram:.0}"
    )?;
    Ok(Costs {
        connection,
        datagram,
    })
}

fn rig(competitor: Competitor) -> Result<Rig> {
    let rig = Rig::build(competitor, Cipher::Plain, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    policies::expect_no_rules(&rig)?;
    Ok(rig)
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_policies --long`"]
fn policy_overhead_is_small_and_below_nftables() -> Result<()> {
    let (ours, kernel) = (rig(Competitor::Ours)?, rig(Competitor::Kernel)?);
    // Install nftables rules before any measurement, because the kernel features that they enable
    // affect every measured setup.
    policies::install_nftables(&kernel, 1000, RuleLayout::OneSet)?;
    let one_set = measure_costs("kernel setup, nftables with one set", &kernel)?;
    let none = measure_costs("no policies", &ours)?;

    policies::install_nftables(&ours, 1000, RuleLayout::OneSet)?;
    let in_containers = measure_costs("nftables with one set in the containers", &ours)?;
    policies::remove_nftables(&ours)?;

    policies::install_overlay(&ours, 100)?;
    let hundred = measure_costs("100 policies", &ours)?;
    policies::install_overlay(&ours, 1000)?;
    let thousand = measure_costs("1,000 policies", &ours)?;

    policies::install_nftables(&kernel, 1000, RuleLayout::RulePerPolicy)?;
    let per_policy = measure_costs("kernel setup, nftables with a rule per policy", &kernel)?;

    let connections = |other: &Costs| other.connection / thousand.connection;
    let mut missed = Vec::new();
    for (label, ratio, goal) in [
        ("udp-64, none", none.datagram / hundred.datagram, Some(0.95)),
        ("connections, none", connections(&none), Some(0.93)),
        ("connections, one set", connections(&one_set), Some(1.3)),
        ("connections, rules", connections(&per_policy), Some(1.3)),
        ("connections, containers", connections(&in_containers), None),
    ] {
        let result = format!("relative rate of {label}: {ratio:.3}");
        writeln!(stdout(), "{result}")?;
        let share = 1.0 - f64::from(TOLERANCE_PERCENT) / 100.0;
        let is_missed = goal.is_some_and(|goal: f64| ratio < goal * share);
        missed.extend(is_missed.then_some(result));
    }
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}
