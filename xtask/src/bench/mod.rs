//! `cargo xtask bench`: runs the same traffic loads over this project and its competitors, and
//! compares the results.
//!
//! The `overlay-bench` program in `tests/benchmarks` takes the measurements, on the host kernel and
//! in VMs. This module collects its samples and writes the reports.

mod collect;
mod compare;
mod detail;
mod machine;
mod markdown;
mod plot;
mod ratios;
#[cfg(test)]
mod readme;
mod results;
mod setting;
mod statistics;
mod terminal;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

use self::collect::Collector;
use self::detail::Detail;
use self::results::BenchResults;
use self::setting::Setting;
use crate::atomic::write_if_changed;
use crate::workspace::Workspace;
use crate::{build, command, preflight, tools, ui, vm};

/// Arguments of `bench`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Finish within five minutes: run one round of three loads, without WireGuard
    /// and the no-overlay baseline
    #[arg(long)]
    quick: bool,
    /// Write the results to docs/development/benchmarks under this name. By default,
    /// they are written to Cargo's target directory. With --only and without --details,
    /// the other results of that name are kept
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Run only these settings (default: all)
    #[arg(long, value_enum, value_delimiter = ',', value_name = "SETTING")]
    only: Vec<Setting>,
    /// Additional benchmarks to run (default: all, or none with --only or --quick)
    #[arg(long, value_enum, value_delimiter = ',', value_name = "DETAIL")]
    details: Vec<Detail>,
    /// Run only these loads, named as in the result tables (for example udp-64)
    #[arg(long, value_delimiter = ',', value_name = "LOAD")]
    loads: Vec<String>,
    /// Compare only these setups, named as in the result tables (for example ours,kernel)
    #[arg(long, value_delimiter = ',', value_name = "COMPETITOR")]
    competitors: Vec<String>,
    /// Number of rounds for wall-clock measurements [default: 5, or 41 in aes-gcm-native]
    #[arg(long, value_name = "N")]
    rounds: Option<u32>,
    /// Number of CPUs for aes-gcm-native. With several, it also reports the gain over one
    #[arg(long, default_value_t = 1, value_name = "N")]
    cpus: u32,
    /// Duration of each load in plain-here
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 1000)]
    duration: u64,
    /// Run the instruction-counted settings only once. By default, a second run
    /// checks that the ratios are reproducible
    #[arg(long)]
    once: bool,
    /// Kernel version for the VM
    #[arg(long, value_enum, default_value_t = vm::Kernel::V6_12, value_name = "VERSION")]
    kernel: vm::Kernel,
    #[command(flatten)]
    build: build::Options,
}

/// The loads that `--quick` selects unless `--loads` is given.
const QUICK_LOADS: [&str; 3] = ["tcp-1", "udp-64", "udp-round-trip"];
/// The competitors that `--quick` selects unless `--competitors` is given.
const QUICK_COMPETITORS: [&str; 3] = ["ours", "docker", "kernel"];

/// Runs the selected benchmarks, prints the result tables and writes the report files.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    preflight::check_running_kernel().context("cannot run the benchmark")?;
    tools::ensure(workspace, tools::NETWORK_TOOLS)?;
    tools::ensure(workspace, tools::BENCH_TOOLS)?;
    let bench = build::agent_and_example(workspace, "overlay-bench", arguments.build)?;
    let overlay = workspace.overlay_binary(arguments.build.release);

    let plan = BenchPlan::from_arguments(arguments);
    let machine = machine::describe(workspace)?;
    let mut results = BenchResults::new(machine, command_line());
    let collector = Collector {
        workspace,
        bench: &bench,
        overlay: &overlay,
        plan: &plan,
    };
    collector.run(&mut results);

    print!("{}", terminal::render(&results));
    let (directory, name) = match &arguments.name {
        Some(name) => (
            workspace.root.join("docs/development/benchmarks"),
            name.as_str(),
        ),
        None => (workspace.cache_dir().join("bench"), "latest"),
    };
    let failures = results.failures.join("\n");
    if !results.runs.is_empty() || !results.reports.is_empty() {
        let saved = directory.join(format!("{name}.json"));
        let is_partial = !arguments.only.is_empty() && arguments.details.is_empty();
        if arguments.name.is_some() && is_partial && saved.exists() {
            results = load(&saved)?.updated_with(results);
        }
        save(&results, &directory, name)?;
    }
    if !failures.is_empty() {
        bail!("some measurements failed:\n{failures}");
    }
    Ok(())
}

/// The measurements selected on the command line, with defaults applied.
#[derive(Debug)]
pub struct BenchPlan {
    settings: Vec<Setting>,
    details: Vec<Detail>,
    loads: Vec<String>,
    competitors: Vec<String>,
    rounds: u32,
    batched_rounds: u32,
    /// Number of CPUs for the batched loads.
    cpus: u32,
    duration: u64,
    /// Number of rounds for instruction-counted settings. Few are needed, because instruction
    /// counts barely vary.
    counted_rounds: u32,
    counted_duration: u64,
    repeat: bool,
    kernel: vm::Kernel,
}

impl BenchPlan {
    fn from_arguments(arguments: &Arguments) -> Self {
        let Arguments {
            quick,
            name: _,
            only,
            details,
            loads,
            competitors,
            rounds,
            cpus,
            duration,
            once,
            kernel,
            build: _,
        } = arguments;
        let mut loads = loads.clone();
        if *quick && loads.is_empty() {
            loads = QUICK_LOADS.map(str::to_owned).into();
        }
        Self {
            details: if details.is_empty() && only.is_empty() && !quick {
                Detail::ALL.into()
            } else {
                details.clone()
            },
            settings: if !details.is_empty() && only.is_empty() {
                Vec::new()
            } else if only.is_empty() {
                let all = Setting::ALL.into_iter();
                let is_slow =
                    |it: &Setting| *it == Setting::AesGcmNative || it.uses_newest_kernel();
                all.filter(|setting| !(*quick && is_slow(setting)))
                    .collect()
            } else {
                only.clone()
            },
            loads,
            competitors: if *quick && competitors.is_empty() {
                QUICK_COMPETITORS.map(str::to_owned).into()
            } else {
                competitors.clone()
            },
            rounds: rounds.unwrap_or(if *quick { 1 } else { 5 }),
            batched_rounds: rounds.unwrap_or(if *quick { 1 } else { 41 }),
            cpus: *cpus,
            duration: *duration,
            counted_rounds: 1,
            counted_duration: if *quick { 30 } else { 100 },
            repeat: !quick && !once,
            kernel: *kernel,
        }
    }
}

/// Returns the command line that started this process, for quoting in the report.
fn command_line() -> String {
    let argv = std::env::args().skip(1);
    let argv: Vec<String> = argv.map(|word| command::quote(&word)).collect();
    format!("cargo xtask {}", argv.join(" "))
}

/// Reads the JSON file that [`save`] wrote.
fn load(path: &Path) -> Result<BenchResults> {
    let json = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
    serde_json::from_slice(&json).with_context(|| {
        format!(
            "failed to parse {}: delete it, or choose another --name",
            path.display()
        )
    })
}

/// Writes the results to `directory` as a JSON file, a Markdown page and SVG plots.
fn save(results: &BenchResults, directory: &Path, name: &str) -> Result<()> {
    fs::create_dir_all(directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    let write = |file: String, text: String| {
        let path = directory.join(file);
        write_if_changed(&path, text.as_bytes()).map(|_| ui::note(path.display()))
    };
    ui::step("writing the results");
    let mut json =
        serde_json::to_string_pretty(results).context("failed to serialize the results as JSON")?;
    json.push('\n');
    write(format!("{name}.json"), json)?;
    let mut plots = Vec::new();
    for setting in results.settings() {
        if let Some(svg) = plot::render_ratios(results, setting) {
            let file = format!("{name}-{}.svg", setting.name());
            write(file.clone(), svg)?;
            plots.push((setting, file));
        }
    }
    write(
        format!("{name}.md"),
        markdown::render(results, name, &plots),
    )
}
