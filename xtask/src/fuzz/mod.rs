//! `cargo xtask fuzz`: runs the targets of `tests/fuzz`, and saves the inputs that make them fail.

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
use crate::tools::{self, Tool};
use crate::workspace::Workspace;
use crate::{command, table, ui};

/// The tools, other than Rust, that are needed to build and run the fuzzer.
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

/// The libFuzzer option that limits the time spent minimizing a failing input.
const MINIMIZE_TIME_LIMIT: &str = "-max_total_time=10";
/// libFuzzer's exit status after an interrupt.
const INTERRUPTED_EXIT_CODE: i32 = 72;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Fuzz target to run, or a substring that matches several targets [default: all]
    target: Option<String>,
    /// Time to run each target, in minutes
    #[arg(long, default_value_t = 1.0, value_parser = parse_minutes)]
    minutes: f64,
}

fn parse_minutes(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(minutes) if (0.01..=100_000.0).contains(&minutes) => Ok(minutes),
        _ => Err("expected a number of minutes from 0.01 to 100000, such as 1 or 0.5".to_owned()),
    }
}

/// The result of fuzzing one target.
struct Run {
    target: &'static Target,
    report: Report,
    /// The saved failing input, if the target failed.
    crasher: Option<PathBuf>,
}

/// Returns the exit status, which is 1 if a target failed.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    let targets = list::select(arguments.target.as_deref())?;
    tools::ensure(workspace, TOOLS)?;
    let program = program::build(workspace)?;
    let time = Duration::from_secs_f64(arguments.minutes * 60.0);
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let workers = workers.min(targets.len());
    ui::step(format_args!(
        "fuzzing {} for {} s each, {workers} at a time: about {:.0} min",
        match targets.as_slice() {
            [target] => target.name.to_owned(),
            targets => format!("{} targets", targets.len()),
        },
        time.as_secs(),
        targets.len().div_ceil(workers) as f64 * arguments.minutes,
    ));
    let runs = run_targets(workspace, &program, &targets, time, workers)?;
    Ok(print_summary(workspace, &runs))
}

/// Runs `workers` targets at a time, and returns the results sorted by target name.
fn run_targets(
    workspace: &Workspace,
    program: &Path,
    targets: &[&'static Target],
    time: Duration,
    workers: usize,
) -> Result<Vec<Run>> {
    let pending = Mutex::new(targets.iter().copied());
    let next = || {
        pending
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .next()
    };
    let work = || -> Result<Vec<Run>> {
        let mut runs = Vec::new();
        while let Some(target) = next() {
            // After an error, drain the queue so that the other workers stop too.
            let stop = |_: &anyhow::Error| while next().is_some() {};
            let run = run_target(workspace, program, target, time).inspect_err(stop)?;
            let Report {
                executions,
                failure,
                ..
            } = &run.report;
            match failure {
                None => ui::note(format_args!("{}: {executions} executions", target.name)),
                Some(failure) => ui::warn(format_args!("{}: {failure}", target.name)),
            }
            runs.push(run);
        }
        Ok(runs)
    };
    let mut runs = thread::scope(|scope| {
        let workers: Vec<_> = (0..workers).map(|_| scope.spawn(work)).collect();
        let results = workers.into_iter().map(|worker| match worker.join() {
            Ok(runs) => runs,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        results.collect::<Result<Vec<_>>>()
    })?
    .into_iter()
    .flatten()
    .collect::<Vec<_>>();
    runs.sort_by_key(|run| run.target.name);
    Ok(runs)
}

/// Fuzzes one target. The corpus stays in cargo's target directory, and the next run starts from
/// it.
fn run_target(
    workspace: &Workspace,
    program: &Path,
    target: &'static Target,
    time: Duration,
) -> Result<Run> {
    let run_directory = workspace.target.join("fuzz/runs").join(target.name);
    let corpus = run_directory.join("corpus");
    fs::create_dir_all(&corpus)
        .with_context(|| format!("failed to create {}", corpus.display()))?;
    let input = run_directory.join("input");
    remove_if_exists(&input)?;
    let log = run_directory.join("log");
    let file = File::create(&log).with_context(|| format!("failed to create {}", log.display()))?;
    let folder = workspace.root.join("tests/fuzz").join(target.folder);
    let checked_in = ["seeds", "crashers"].map(|name| folder.join(name));
    let status = program::command(program, target)
        .args(program::duration_options(time))
        .arg(format!("-exact_artifact_path={}", input.display()))
        .arg(&corpus)
        .args(checked_in.iter().filter(|directory| directory.is_dir()))
        .stdin(std::process::Stdio::null())
        .stdout(std::process::Stdio::null())
        .stderr(file)
        .status()
        .with_context(|| format!("failed to start {}", program.display()))?;
    let text = fs::read(&log).with_context(|| format!("failed to read {}", log.display()))?;
    let mut report = Report::parse(&String::from_utf8_lossy(&text));
    if status.success() {
        report.failure = None;
        return Ok(Run {
            target,
            report,
            crasher: None,
        });
    }
    if status.code() == Some(INTERRUPTED_EXIT_CODE) {
        bail!("fuzzing was interrupted; the corpus is saved for the next run");
    }
    if !input.exists() {
        bail!(
            "{} failed ({status}) without saving the failing input: see {}",
            target.name,
            log.display()
        );
    }
    report.failure.get_or_insert_with(|| status.to_string());
    let crasher = save_crasher(program, target, &input, &folder.join("crashers"))?;
    Ok(Run {
        target,
        report,
        crasher: Some(crasher),
    })
}

/// Minimizes a failing input within the time limit, and saves it in `crashers` for the tests to
/// replay.
fn save_crasher(program: &Path, target: &Target, input: &Path, crashers: &Path) -> Result<PathBuf> {
    let minimized = input.with_extension("shorter");
    remove_if_exists(&minimized)?;
    let succeeds = |options: &[&str], input: &Path| {
        let mut fuzzer = program::command(program, target);
        command::succeeds(fuzzer.args(options).arg(input))
    };
    let path = format!("-exact_artifact_path={}", minimized.display());
    succeeds(&["-minimize_crash=1", MINIMIZE_TIME_LIMIT, &path], input);
    // libFuzzer may write a minimized input that does not fail, such as an empty one.
    let still_fails = minimized.exists() && !succeeds(&[], &minimized);
    let failing_input = if still_fails { &minimized } else { input };
    let bytes = fs::read(failing_input)
        .with_context(|| format!("failed to read {}", failing_input.display()))?;
    let hash = data_encoding::HEXLOWER.encode(&Sha256::digest(&bytes)[..4]);
    let crasher = crashers.join(format!("{}_{hash}", target.name));
    fs::create_dir_all(crashers)
        .with_context(|| format!("failed to create {}", crashers.display()))?;
    fs::write(&crasher, bytes).with_context(|| format!("failed to write {}", crasher.display()))?;
    Ok(crasher)
}

fn remove_if_exists(file: &Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", file.display()))
        }
        _ => Ok(()),
    }
}

/// Prints the statistics and the failures, and returns the exit status.
fn print_summary(workspace: &Workspace, runs: &[Run]) -> i32 {
    let header = ["target", "executions", "new coverage", "failures"].map(str::to_owned);
    let rows = runs.iter().map(|run| {
        vec![
            run.target.name.to_owned(),
            run.report.executions.to_string(),
            run.report.new_coverage.to_string(),
            if run.crasher.is_some() { "1" } else { "–" }.to_owned(),
        ]
    });
    let rows: Vec<_> = std::iter::once(header.to_vec()).chain(rows).collect();
    println!("\n{}", table::render(&rows));
    let mut status = 0;
    for run in runs {
        if let (Some(crasher), Some(failure)) = (&run.crasher, &run.report.failure) {
            status = 1;
            let crasher = crasher.strip_prefix(&workspace.root).unwrap_or(crasher);
            let package = run.target.package;
            println!("{}: {failure}", run.target.name);
            println!(
                "  input saved as {}; to reproduce the failure, run:",
                crasher.display()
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

    /// A script that imitates the fuzzer. It fails on every non-empty input, and minimizes every
    /// input to an empty file.
    const FAKE_FUZZER: &str = r#"#!/bin/sh
for word; do
    case $word in -exact_artifact_path=*) : > "${word#*=}"; exit 0 ;; esac
done
[ ! -s "$word" ]
"#;

    #[test]
    fn minimized_input_is_saved_only_if_it_still_fails() {
        let name = format!("overlay-fuzz-{}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        fs::create_dir_all(&directory).expect("a directory");
        let (program, input) = (directory.join("fuzzer"), directory.join("input"));
        fs::write(&program, FAKE_FUZZER).expect("a program");
        let executable = fs::Permissions::from_mode(0o700);
        fs::set_permissions(&program, executable).expect("the mode is set");
        fs::write(&input, "breaks it").expect("an input");
        let target = list::select(Some("arp")).expect("a target")[0];
        let crasher = save_crasher(&program, target, &input, &directory.join("crashers"))
            .expect("the input is saved");
        assert_eq!(fs::read(crasher).expect("a file"), b"breaks it");
        fs::remove_dir_all(&directory).expect("a directory to remove");
    }
}
