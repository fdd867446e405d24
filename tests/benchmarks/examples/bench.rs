//! The benchmark program. `cargo xtask bench` runs it on the local machine or in the test VM.

use std::process::ExitCode;

use clap::Parser;
use overlay_benchmarks as bench;
use overlay_tests::supervise::{self, OnInterrupt};

/// Runs benchmarks and prints one line of JSON per measurement.
#[derive(Debug, Parser)]
enum Verb {
    /// Run traffic loads over this project and the setups it is compared with
    Traffic(bench::TrafficOptions),
    /// Compare same-host traffic, egress and published ports with Docker's bridge network
    Bridge(bench::BridgeOptions),
    /// Compare the delay of light flows on a link that heavy flows fill
    FullLink(bench::FullLinkOptions),
    /// Measure what the flowtable on lo costs the host's own loopback traffic
    Loopback,
    /// Measure the cost of each BPF program for one packet
    Programs(bench::ProgramsOptions),
    /// Measure the cost per packet as the BPF maps grow
    Growth(bench::GrowthOptions),
    /// Measure the agent's speed and memory use
    Control(bench::ControlOptions),
}

fn main() -> ExitCode {
    let verb = Verb::parse();
    supervise::run_in_child("bench", OnInterrupt::KillChild, || {
        match verb {
            Verb::Traffic(options) => bench::run_traffic(&options)?,
            Verb::Bridge(options) => bench::run_bridge(&options)?,
            Verb::FullLink(options) => bench::run_full_link(&options)?,
            Verb::Loopback => bench::run_loopback()?,
            Verb::Programs(options) => bench::run_programs(&options)?,
            Verb::Growth(options) => bench::run_growth(&options)?,
            Verb::Control(options) => bench::run_control(&options)?,
        }
        Ok(0)
    })
}
