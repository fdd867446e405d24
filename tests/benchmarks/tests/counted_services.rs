//! Compares the instruction cost of the overlay's service load balancing with IPVS and iptables.
//! Runs in a VM whose clock counts instructions.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{Cipher, Competitor, Load, LoadPath, Rig, WIRE_MTU, balancer};

/// Returns the instruction cost of one TCP connection and of one 64-byte datagram. Each is the
/// minimum of several rounds.
fn measure_costs(name: &str, ends: &LoadPath<'_>) -> Result<[f64; 2]> {
    let cost = |load: Load| load.min_instruction_cost(ends, 5, Duration::from_millis(50));
    let (connection, datagram) = (cost(Load::Connections)?, cost(Load::Udp64)?);
    // The test harness shows `println!` output only on failure, so write to stdout directly.
    writeln!(
        stdout(),
        "{name}: connection {connection:.0}, udp-64 {datagram:.0}"
    )?;
    Ok([connection, datagram])
}

fn via_service(ends: LoadPath<'_>) -> LoadPath<'_> {
    let service = Some(balancer::measured_service(&ends));
    LoadPath { service, ..ends }
}

fn rig(competitor: Competitor) -> Result<Rig> {
    let rig = Rig::build(competitor, Cipher::Plain, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    Ok(rig)
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_services --long`"]
fn service_overhead_is_small_and_below_ipvs_and_iptables() -> Result<()> {
    let [ours, ipvs, iptables] =
        [Competitor::Ours, Competitor::Kernel, Competitor::Kernel].map(rig);
    let (ours, ipvs, iptables) = (ours?, ipvs?, iptables?);
    // Install IPVS and iptables before any measurement, because the kernel features that they
    // enable affect every measured setup.
    balancer::install_ipvs(&ipvs.load_path()?)?;
    balancer::install_iptables(&iptables.load_path()?)?;
    measure_costs(
        "the kernel's path alone",
        &rig(Competitor::Kernel)?.load_path()?,
    )?;
    let ipvs = measure_costs("IPVS", &via_service(ipvs.load_path()?))?;
    let iptables = measure_costs("iptables", &via_service(iptables.load_path()?))?;
    let without = measure_costs("no service", &ours.load_path()?)?;
    ours.add_services()?;
    measure_costs("beside services", &ours.load_path()?)?;
    let with = measure_costs("by a service", &via_service(ours.load_path()?))?;
    let mut missed = Vec::new();
    for (label, ratio, min_ratio) in [
        // Each entry ends with the lowest acceptable cost ratio.
        ("connections, against none", without[0] / with[0], 0.94),
        ("connections, against IPVS", ipvs[0] / with[0], 1.2),
        ("connections, against iptables", iptables[0] / with[0], 1.3),
        ("udp-64, against none", without[1] / with[1], 0.95),
    ] {
        writeln!(stdout(), "{label}: {ratio:.3}")?;
        missed.extend((ratio < min_ratio).then_some(label));
    }
    ensure!(missed.is_empty(), "{missed:?}");
    Ok(())
}
