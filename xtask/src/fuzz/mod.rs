//! `cargo xtask fuzz`: runs the targets of `tests/fuzz`, and keeps what breaks one.

mod list;
mod log;
mod program;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use sha2::{Digest as _, Sha256};

use self::list::Target;
use self::log::Report;
use crate::setup::{self, Tool};
use crate::workspace::Workspace;
use crate::{command, say, table};

/// What building and running the targets takes besides Rust.
pub const TOOLS: &[Tool] = &[
    Tool {
        probe: &["c++"],
        packages: &["g++"],
        purpose: "compiles libFuzzer",
    },
    Tool {
        probe: &["setpriv"],
        packages: &["util-linux"],
        purpose: "stops the fuzzers when xtask exits",
    },
];

/// How long an input that broke a target is made shorter.
const SHORTEN: &str = "-max_total_time=10";
/// How libFuzzer ends when it is interrupted.
const INTERRUPTED: i32 = 72;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Fuzz target to run, or a substring that matches several targets [default: all]
    target: Option<String>,
    /// Time to run each target, in minutes
    #[arg(long, default_value_t = 1.0, value_parser = minutes)]
    minutes: f64,
}

fn minutes(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(minutes) if (0.01..=100_000.0).contains(&minutes) => Ok(minutes),
        _ => Err("expected a number of minutes from 0.01 to 100000, such as 1 or 0.5".to_owned()),
    }
}

/// A run of one target.
struct Run {
    target: &'static Target,
    report: Report,
    /// Where the input is kept that broke it.
    kept: Option<PathBuf>,
}

/// Returns 1 if a target broke.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    let targets = list::select(arguments.target.as_deref())?;
    setup::ensure(workspace, TOOLS)?;
    let program = program::build(workspace)?;
    let time = Duration::from_secs_f64(arguments.minutes * 60.0);
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let workers = workers.min(targets.len());
    say::step(format_args!(
        "fuzzing {} for {} s each, {workers} at a time: about {:.0} min",
        match targets.as_slice() {
            [target] => target.name.to_owned(),
            targets => format!("{} targets", targets.len()),
        },
        time.as_secs(),
        targets.len().div_ceil(workers) as f64 * arguments.minutes,
    ));
    let runs = all(workspace, &program, &targets, time, workers)?;
    Ok(print(workspace, &runs))
}

/// Runs the targets side by side, in the order of the list.
fn all(
    workspace: &Workspace,
    program: &Path,
    targets: &[&'static Target],
    time: Duration,
    workers: usize,
) -> Result<Vec<Run>> {
    let left = Mutex::new(targets.iter().copied());
    let next = || left.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || -> Result<Vec<Run>> {
        let mut runs = Vec::new();
        while let Some(target) = next() {
            // The others have no more to do, either.
            let stop = |_: &anyhow::Error| while next().is_some() {};
            let run = one(workspace, program, target, time).inspect_err(stop)?;
            let Report {
                executions, fault, ..
            } = &run.report;
            match fault {
                None => say::note(format_args!("{}: {executions} executions", target.name)),
                Some(fault) => say::warn(format_args!("{}: {fault}", target.name)),
            }
            runs.push(run);
        }
        Ok(runs)
    };
    let mut runs = thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        let ended = workers.into_iter().map(|worker| match worker.join() {
            Ok(runs) => runs,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        ended.collect::<Result<Vec<_>>>()
    })?
    .into_iter()
    .flatten()
    .collect::<Vec<_>>();
    runs.sort_by_key(|run| run.target.name);
    Ok(runs)
}

/// What is learned stays in cargo's target directory, and the next run begins with it.
fn one(
    workspace: &Workspace,
    program: &Path,
    target: &'static Target,
    time: Duration,
) -> Result<Run> {
    let home = workspace.target.join("fuzz/runs").join(target.name);
    let corpus = home.join("corpus");
    fs::create_dir_all(&corpus)
        .with_context(|| format!("failed to create {}", corpus.display()))?;
    let input = home.join("input");
    remove(&input)?;
    let log = home.join("log");
    let file = File::create(&log).with_context(|| format!("failed to create {}", log.display()))?;
    let folder = workspace.root.join("tests/fuzz").join(target.folder);
    let known = ["seeds", "crashers"].map(|name| folder.join(name));
    let status = program::start(program, target)
        .args(program::run_for(time))
        .arg(format!("-exact_artifact_path={}", input.display()))
        .arg(&corpus)
        .args(known.iter().filter(|directory| directory.is_dir()))
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(file)
        .status()
        .with_context(|| format!("failed to start {}", program.display()))?;
    let text = fs::read(&log).with_context(|| format!("failed to read {}", log.display()))?;
    let mut report = Report::read(&String::from_utf8_lossy(&text));
    if status.success() {
        report.fault = None;
        return Ok(Run {
            target,
            report,
            kept: None,
        });
    }
    if status.code() == Some(INTERRUPTED) {
        bail!("fuzzing was interrupted; the corpus is saved for the next run");
    }
    if !input.exists() {
        bail!(
            "{} failed ({status}) without saving the failing input: see {}",
            target.name,
            log.display()
        );
    }
    report.fault.get_or_insert_with(|| status.to_string());
    let kept = keep(program, target, &input, &folder.join("crashers"))?;
    Ok(Run {
        target,
        report,
        kept: Some(kept),
    })
}

/// Makes the input shorter, if that is quick, and puts it where the tests find it.
fn keep(program: &Path, target: &Target, input: &Path, crashers: &Path) -> Result<PathBuf> {
    let shorter = input.with_extension("shorter");
    remove(&shorter)?;
    let succeeds = |options: &[&str], input: &Path| {
        let mut fuzzer = program::start(program, target);
        command::succeeds(fuzzer.args(options).arg(input))
    };
    let path = format!("-exact_artifact_path={}", shorter.display());
    succeeds(&["-minimize_crash=1", SHORTEN, &path], input);
    // libFuzzer may leave one that breaks nothing, such as an empty one.
    let is_found = shorter.exists() && !succeeds(&[], &shorter);
    let found = if is_found { &shorter } else { input };
    let bytes = fs::read(found).with_context(|| format!("failed to read {}", found.display()))?;
    let hash = data_encoding::HEXLOWER.encode(&Sha256::digest(&bytes)[..4]);
    let kept = crashers.join(format!("{}_{hash}", target.name));
    fs::create_dir_all(crashers)
        .with_context(|| format!("failed to create {}", crashers.display()))?;
    fs::write(&kept, bytes).with_context(|| format!("failed to write {}", kept.display()))?;
    Ok(kept)
}

fn remove(file: &Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", file.display()))
        }
        _ => Ok(()),
    }
}

/// Prints the table and what was found, and returns the exit status.
fn print(workspace: &Workspace, runs: &[Run]) -> i32 {
    let head = ["target", "executions", "new coverage", "failures"].map(str::to_owned);
    let rows = runs.iter().map(|run| {
        vec![
            run.target.name.to_owned(),
            run.report.executions.to_string(),
            run.report.new_coverage.to_string(),
            if run.kept.is_some() { "1" } else { "–" }.to_owned(),
        ]
    });
    let rows: Vec<_> = std::iter::once(head.to_vec()).chain(rows).collect();
    println!("\n{}", table::render(&rows));
    let mut status = 0;
    for run in runs {
        if let (Some(kept), Some(fault)) = (&run.kept, &run.report.fault) {
            status = 1;
            let kept = kept.strip_prefix(&workspace.root).unwrap_or(kept);
            let package = run.target.package;
            println!("{}: {fault}", run.target.name);
            println!(
                "  input saved as {}; to reproduce the failure, run:",
                kept.display()
            );
            println!("  cargo test -p {package} --test random_input");
        }
    }
    status
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Breaks on what is not empty, and finds an empty input when it is to find a shorter one.
    const FUZZER: &str = r#"#!/bin/sh
for word; do
    case $word in -exact_artifact_path=*) : > "${word#*=}"; exit 0 ;; esac
done
[ ! -s "$word" ]
"#;

    #[test]
    fn a_shorter_input_is_kept_only_if_it_breaks_the_target_too() {
        let name = format!("overlay-fuzz-{}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir_all(&directory).expect("a directory");
        let (program, input) = (directory.join("fuzzer"), directory.join("input"));
        fs::write(&program, FUZZER).expect("a program");
        let executable = fs::Permissions::from_mode(0o700);
        fs::set_permissions(&program, executable).expect("our own file");
        fs::write(&input, "breaks it").expect("an input");
        let target = list::select(Some("arp")).expect("a target")[0];
        let kept = keep(&program, target, &input, &directory.join("crashers")).expect("kept");
        assert_eq!(fs::read(kept).expect("a file"), b"breaks it");
        fs::remove_dir_all(&directory).expect("a directory to remove");
    }
}
