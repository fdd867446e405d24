//! What each program costs per packet, and whether that grows with what is in the maps.
//!
//! `BPF_PROG_TEST_RUN` on one packet at a time: the kernel measures the program alone. A program that
//! changes the packet cannot be repeated within one call, since it would meet its own result. In a VM
//! that counts instructions the times are instructions.

mod growth;
mod paths;

pub use self::growth::{GrowthOptions, run_growth};

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_agent::kernel::bpf::Bpf;
use serde_json::json;

use self::paths::{PacketPath, paths};
use crate::testrun::{Harness, harness::TimedRun, row::Row, sandbox};

/// How often each path runs.
#[derive(Debug, Clone, clap::Args)]
pub struct ProgramsOptions {
    /// Number of runs for each packet path
    #[arg(long, default_value_t = 2000)]
    pub runs: u32,
}

/// Measures every path, and prints a line for each and for what the verifier counted.
pub fn run_programs(options: &ProgramsOptions) -> Result<()> {
    let runs = options.runs;
    for verified in Bpf::verify().context("failed to verify the BPF programs")? {
        let report = verified.outcome?;
        let line = json!({
            "program": verified.program,
            "verified_insns": report.verified_insns,
            "jited_bytes": report.jited_bytes,
        });
        println!("{line}");
    }
    sandbox::run(move || {
        let mut harness = load_harness(&paths::sizes())?;
        let shim = shim_cost(&mut harness, runs)?;
        for path in paths() {
            let times = fill_and_time(
                &mut harness,
                std::slice::from_ref(&path.row),
                runs,
                path.with_shim,
            )?;
            let overhead = if path.with_shim { shim } else { 0 };
            let line = json!({
                "program": path.row.program,
                "path": path.name,
                "ns": median(&times).saturating_sub(overhead),
                "p99_ns": quantile(&times, 0.99).saturating_sub(overhead),
            });
            println!("{line}");
        }
        Ok(())
    })
}

fn load_harness(sizes: &overlay_core::dataplane::desired::MapSizes) -> Result<Harness> {
    ensure!(
        Harness::skip_reason().is_none(),
        "the BPF programs cannot be loaded on this host"
    );
    Harness::load(sizes).map_err(|error| anyhow!("failed to load the BPF programs: {error}"))
}

/// What the shim, which sets what a test run cannot, adds: the difference it makes to the shortest
/// program.
fn shim_cost(harness: &mut Harness, runs: u32) -> Result<u32> {
    let PacketPath { row, .. } = paths::sink_path();
    let rows = [row];
    let with = median(&fill_and_time(harness, &rows, runs, true)?);
    let without = median(&fill_and_time(harness, &rows, runs, false)?);
    Ok(with.saturating_sub(without))
}

/// The sorted times of runs that take the rows in turn. All rows have the world of the first.
fn fill_and_time(
    harness: &mut Harness,
    rows: &[Row],
    runs: u32,
    with_shim: bool,
) -> Result<Vec<u32>> {
    let first = rows.first().context("there is no test packet to run")?;
    harness
        .fill(&first.fixture)
        .map_err(|error| anyhow!("failed to fill the BPF maps: {error}"))?;
    time_runs(harness, rows, runs, with_shim)
}

/// As [`fill_and_time`], in the maps as they are.
fn time_runs(harness: &mut Harness, rows: &[Row], runs: u32, with_shim: bool) -> Result<Vec<u32>> {
    let mut times = Vec::new();
    for row in rows.iter().cycle().take(runs as usize) {
        let TimedRun {
            verdict,
            nanoseconds,
        } = harness
            .time(row, with_shim)
            .with_context(|| format!("failed to run {}: {}", row.program, row.name))?;
        // Another path would have another cost.
        let expected = row.verdict.return_code(row.program);
        ensure!(
            verdict == expected,
            "{}: {}: the verdict is {verdict:#x}, not {expected:#x}",
            row.program,
            row.name
        );
        times.push(nanoseconds);
    }
    times.sort_unstable();
    Ok(times)
}

fn median(sorted: &[u32]) -> u32 {
    quantile(sorted, 0.5)
}

/// 0 of nothing.
fn quantile(sorted: &[u32], fraction: f64) -> u32 {
    let last = sorted.len().saturating_sub(1);
    let at = (last as f64 * fraction).round() as usize;
    sorted.get(at).copied().unwrap_or(0)
}

/// The median cost of every path by name, for the test that watches them.
pub fn path_costs(runs: u32) -> Result<BTreeMap<String, u32>> {
    sandbox::run(move || {
        let mut harness = load_harness(&paths::sizes())?;
        paths()
            .into_iter()
            .map(|path| {
                let rows = [path.row];
                let times = fill_and_time(&mut harness, &rows, runs, path.with_shim)?;
                Ok((path.name.to_owned(), median(&times)))
            })
            .collect()
    })
}
