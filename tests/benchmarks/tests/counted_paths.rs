//! Compares the instruction cost of each packet path with the baseline in `counted_costs.json`, to
//! catch performance regressions before users do. Runs in a VM whose clock counts instructions.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_benchmarks::{
    Cipher, Competitor, Load, LoadPath, Rig, WIRE_MTU, balancer, load_modules, path_costs,
};

/// The test fails if a path's cost exceeds its baseline by more than this.
const MAX_GROWTH_PERCENT: u64 = 3;
/// Replaces [`MAX_GROWTH_PERCENT`] when the running kernel is not the build on which the baseline
/// was measured.
const OTHER_KERNEL_GROWTH_PERCENT: u64 = 10;

/// Number of measurements per path. The lowest result is used.
const ROUNDS: u32 = 3;

/// Instruction counts, keyed by the name of the packet path.
type Costs = BTreeMap<String, u64>;

#[derive(serde::Deserialize)]
struct CostBaseline {
    /// The release (`uname -r`) of the kernel on which the costs were measured.
    kernel: String,
    /// The cost of one run of a BPF program.
    programs: Costs,
    /// The cost of a packet from one socket to another, including the kernel's network stack.
    end_to_end: Costs,
    /// Like `end_to_end`, for the packets that the README compares.
    encrypted: Costs,
}

/// The programs' own counts miss a change that makes the kernel do more work for each packet. One test
/// measures both, because each test boots its own guest.
#[test]
fn bpf_programs_and_small_encrypted_packet_do_not_regress() -> Result<()> {
    let programs = check_costs(|baseline| baseline.programs, measure_programs);
    let packet = check_costs(|baseline| baseline.encrypted, measure_encrypted);
    programs.and(packet)
}

#[test]
#[ignore = "emulates two clusters: run with --long"]
fn end_to_end_instruction_counts_do_not_regress() -> Result<()> {
    check_costs(|baseline| baseline.end_to_end, measure_end_to_end)
}

fn check_costs(select: fn(CostBaseline) -> Costs, measure: fn() -> Result<Costs>) -> Result<()> {
    if std::env::var_os("OVERLAY_COUNTED").is_none() {
        eprintln!("SKIPPED: `cargo xtask test` runs this where time counts instructions");
        return Ok(());
    }
    let baseline: CostBaseline = serde_json::from_str(include_str!("../counted_costs.json"))
        .context("read counted_costs.json")?;
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let kernel = kernel.trim();
    let allowance = if baseline.kernel == kernel {
        MAX_GROWTH_PERCENT
    } else {
        println!(
            "taken on {}, this is {kernel}: {OTHER_KERNEL_GROWTH_PERCENT} %",
            baseline.kernel
        );
        OTHER_KERNEL_GROWTH_PERCENT
    };
    let (expected, measured) = (select(baseline), measure()?);
    let json = serde_json::to_string_pretty(&measured)?;
    println!("{kernel}: {json}");
    ensure!(
        measured.keys().eq(expected.keys()),
        "counted_costs.json has other paths: {kernel} counts {json}"
    );
    let regressions: Vec<String> = measured
        .iter()
        .filter(|(path, cost)| **cost * 100 > expected[*path] * (100 + allowance))
        .map(|(path, cost)| format!("{path}: {cost}, was {}", expected[path]))
        .collect();
    ensure!(
        regressions.is_empty(),
        "more than {allowance} % above counted_costs.json: {}. Reduce the cost, or update the \
         baseline: {json}",
        regressions.join("; ")
    );
    Ok(())
}

fn measure_programs() -> Result<Costs> {
    let costs = path_costs(51)?.into_iter();
    Ok(costs.map(|(path, cost)| (path, u64::from(cost))).collect())
}

fn cost(load: Load, ends: &LoadPath<'_>) -> Result<u64> {
    Ok(load.min_instruction_cost(ends, ROUNDS, Duration::from_millis(50))? as u64)
}

fn measure_encrypted() -> Result<Costs> {
    load_modules();
    let rig = Rig::build(Competitor::Ours, Cipher::AesGcm, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    let cost = cost(Load::Udp64, &rig.load_path()?)?;
    Ok([("udp-64 aes-gcm".to_owned(), cost)].into())
}

fn measure_end_to_end() -> Result<Costs> {
    let mut costs = Costs::new();
    for cipher in [Cipher::Plain, Cipher::Null] {
        let rig = Rig::build(Competitor::Ours, cipher, WIRE_MTU)?;
        rig.wait_for_connectivity()?;
        for load in [Load::Udp64, Load::Udp1400, Load::UdpRoundTrip] {
            let path = format!("{} {}", load.name(), cipher.name());
            costs.insert(path, cost(load, &rig.load_path()?)?);
        }
        if cipher == Cipher::Plain {
            let counted = rig.with_flow_monitoring(|| cost(Load::Udp64, &rig.load_path()?))?;
            costs.insert("udp-64 plain, while flows are counted".into(), counted);
            rig.add_services()?;
            let mut ends = rig.load_path()?;
            ends.service = Some(balancer::measured_service(&ends));
            costs.insert("udp-64 by a service".into(), cost(Load::Udp64, &ends)?);
        }
    }
    Ok(costs)
}
