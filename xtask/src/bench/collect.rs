//! Runs `overlay-bench` on the host and in VMs, and parses its output.

use std::fmt::Display;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Error, Result, bail};

use super::BenchPlan;
use super::detail::{Detail, DetailReport};
use super::results::{BenchResults, BenchRun};
use super::setting::Setting;
use crate::vm::{self, Guest, Job, Stream};
use crate::workspace::Workspace;
use crate::{command, ipsec, ui};

/// Timeout for one run of `overlay-bench`. A run normally takes minutes, so only a hung run reaches
/// this limit.
const RUN_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum time that a benchmark in a VM may run without output. The benchmark prints a result
/// after each traffic load, and no load takes this long, even emulated on a busy machine.
const IDLE_TIMEOUT: Duration = Duration::from_secs(240);

/// Runs the measurements of a [`BenchPlan`].
pub struct Collector<'a> {
    pub workspace: &'a Workspace,
    pub bench: &'a Path,
    pub overlay: &'a Path,
    pub plan: &'a BenchPlan,
}

impl Collector<'_> {
    /// Runs every measurement of the plan and adds it to `results`. If the plan checks
    /// repeatability, the instruction-counted settings run twice.
    pub fn run(&self, results: &mut BenchResults) {
        let (on_host, in_vm): (Vec<Setting>, Vec<Setting>) =
            self.plan.settings.iter().partition(|s| runs_on_host(**s));
        for setting in on_host {
            if let Err(error) = self.measure_setting_on_host(setting, results) {
                record_failure(results, &setting, &error);
            }
        }
        let (mut native_details, mut counted_details) = (Vec::new(), Vec::new());
        for &detail in &self.plan.details {
            counted_details.extend(detail.counted_arguments().map(|_| detail));
            if detail == Detail::FullLink && !ipsec::is_supported() {
                native_details.push(detail);
            } else if detail != Detail::Loopback
                && let Err(error) = self.measure_detail_on_host(detail, results)
            {
                record_failure(results, &detail.name(), &error);
            }
        }
        let (counted, native): (Vec<Setting>, Vec<Setting>) =
            in_vm.into_iter().partition(|s| s.is_counted());
        let (newest, counted): (Vec<Setting>, Vec<Setting>) =
            counted.into_iter().partition(|s| s.uses_newest_kernel());
        let native_guest = vm::Options {
            cpus: self.plan.cpus,
            timeout: RUN_TIMEOUT,
            ..vm::Options::user_mode(vm::Kernel::Native)
        };
        let [default_guest, newest_guest] =
            [self.plan.kernel, vm::Kernel::Newest].map(|kernel| vm::Options {
                icount: true,
                timeout: RUN_TIMEOUT,
                ..vm::Options::new(kernel)
            });
        let repeat = self.plan.repeat;
        let passes: [(&[Setting], &[Detail], &vm::Options); 5] = [
            (&native, &native_details, &native_guest),
            (&counted, &counted_details, &default_guest),
            (&newest, &[], &newest_guest),
            (if repeat { &counted } else { &[] }, &[], &default_guest),
            (if repeat { &newest } else { &[] }, &[], &newest_guest),
        ];
        for (settings, details, options) in passes {
            if settings.is_empty() && details.is_empty() {
                continue;
            }
            if let Err(error) = self.measure_in_guest(settings, details, options, results) {
                record_failure(results, &"the VM", &error);
            }
        }
    }

    fn measure_setting_on_host(&self, setting: Setting, results: &mut BenchResults) -> Result<()> {
        ui::step(format_args!("{} ({setting})", setting.title()));
        let argv = self.traffic_argv(setting);
        let output = self.run_on_host(&argv)?;
        record_notes(&output.stderr, setting, results);
        results.runs.push(BenchRun {
            setting,
            kernel: output.kernel,
            command: display_command(&argv),
            origin: None,
            samples: parse_json_lines(&output.stdout)?,
        });
        Ok(())
    }

    fn measure_detail_on_host(&self, detail: Detail, results: &mut BenchResults) -> Result<()> {
        ui::step(format_args!("{}, host kernel", detail.title()));
        let argv = self.detail_argv(detail, false);
        let output = self.run_on_host(&argv)?;
        results.reports.push(DetailReport {
            detail,
            counted: false,
            kernel: output.kernel,
            command: display_command(&argv),
            rows: parse_json_lines(&output.stdout)?,
        });
        Ok(())
    }

    fn run_on_host(&self, argv: &[String]) -> Result<BenchOutput> {
        // The benchmark cleans up on SIGTERM. `--pdeathsig` sends that signal when xtask exits.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "TERM", "timeout", "--kill-after=10"])
            .arg(RUN_TIMEOUT.as_secs().to_string())
            .args(argv)
            .env("OVERLAY_BIN", self.overlay)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command
            .spawn()
            .with_context(|| format!("failed to start `{}`", command::display(&command)))?;
        let output = child
            .wait_with_output()
            .context("failed to wait for the benchmark")?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        eprint!("{stderr}");
        if !output.status.success() {
            bail!("`{}` failed with {}", display_command(argv), output.status);
        }
        let kernel = command::capture(Command::new("uname").arg("-r"))?;
        Ok(BenchOutput {
            kernel: kernel.trim().to_owned(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr,
        })
    }

    /// Boots one guest, and measures all of `details` and `settings` in it.
    fn measure_in_guest(
        &self,
        settings: &[Setting],
        details: &[Detail],
        options: &vm::Options,
        results: &mut BenchResults,
    ) -> Result<()> {
        let mut guest = Guest::boot(self.workspace, options)?;
        for &detail in details {
            let clock = if options.icount {
                "counted instructions"
            } else {
                "wall-clock time"
            };
            let _timed = ui::timed(format_args!("{}, {clock}", detail.title()));
            let argv = self.detail_argv(detail, options.icount);
            match self.run_in_guest(&mut guest, &argv).and_then(|output| {
                let rows = parse_json_lines(&output.stdout)?;
                Ok((output.kernel, rows))
            }) {
                Ok((kernel, rows)) => results.reports.push(DetailReport {
                    detail,
                    counted: options.icount,
                    kernel,
                    command: display_command(&argv),
                    rows,
                }),
                Err(error) => record_failure(results, &detail.name(), &error),
            }
        }
        for &setting in settings {
            let _timed = ui::timed(format_args!("{} ({setting})", setting.title()));
            let argv = self.traffic_argv(setting);
            match self.run_in_guest(&mut guest, &argv) {
                Ok(output) => {
                    record_notes(&output.stderr, setting, results);
                    results.runs.push(BenchRun {
                        setting,
                        kernel: output.kernel,
                        command: display_command(&argv),
                        origin: None,
                        samples: parse_json_lines(&output.stdout)?,
                    });
                }
                Err(error) => record_failure(results, &setting, &error),
            }
        }
        Ok(())
    }

    fn run_in_guest(&self, guest: &mut Guest, argv: &[String]) -> Result<BenchOutput> {
        let kernel = guest.capture(&Job::new(["uname", "-r"]))?;
        let job = Job::new(argv)
            .env("OVERLAY_BIN", self.overlay)
            .idle_timeout(IDLE_TIMEOUT);
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let status = guest.run(&job, &mut |stream, bytes| match stream {
            Stream::Out => out.extend_from_slice(bytes),
            Stream::Err => {
                err.extend_from_slice(bytes);
                vm::write_to_stdio(stream, bytes);
            }
        })?;
        if status != 0 {
            bail!(
                "`{}` exited with status {status} in the VM",
                display_command(argv)
            );
        }
        Ok(BenchOutput {
            kernel: kernel.trim().to_owned(),
            stdout: String::from_utf8_lossy(&out).into_owned(),
            stderr: String::from_utf8_lossy(&err).into_owned(),
        })
    }

    fn program(&self) -> String {
        self.bench.to_string_lossy().into_owned()
    }

    fn detail_argv(&self, detail: Detail, is_counted: bool) -> Vec<String> {
        let mut argv = vec![self.program()];
        match detail.counted_arguments().filter(|_| is_counted) {
            Some(arguments) => argv.extend(arguments.iter().map(|&word| word.to_owned())),
            None => argv.push(detail.name().to_owned()),
        }
        if detail == Detail::FullLink && !self.plan.competitors.is_empty() {
            argv.push(format!("--competitors={}", self.plan.competitors.join(",")));
        }
        argv
    }

    fn traffic_argv(&self, setting: Setting) -> Vec<String> {
        let BenchPlan {
            loads,
            competitors,
            rounds,
            batched_rounds,
            cpus,
            duration,
            counted_rounds,
            counted_duration,
            ..
        } = self.plan;
        let (rounds, duration) = if setting.is_counted() {
            (counted_rounds, counted_duration)
        } else {
            (rounds, duration)
        };
        let timing = [
            format!("--rounds={rounds}"),
            format!("--duration={duration}"),
        ];
        if setting == Setting::BridgeNewest {
            return [[self.program(), "bridge".to_owned()], timing].concat();
        }
        let mut argv = vec![
            self.program(),
            "traffic".to_owned(),
            format!("--cipher={}", setting.cipher()),
        ];
        if setting.is_batched() {
            argv.push("--batched".to_owned());
            argv.push(format!("--rounds={batched_rounds}"));
            argv.push(format!("--cpus={cpus}"));
        } else {
            argv.extend(timing);
        }
        if matches!(setting, Setting::AesGcmCounted | Setting::AesGcmNewest) {
            argv.push("--qdisc".to_owned());
        }
        if setting.wire_mtu() != 1500 {
            argv.push(format!("--wire-mtu={}", setting.wire_mtu()));
        }
        for (option, names) in [("loads", loads), ("competitors", competitors)] {
            if !names.is_empty() {
                argv.push(format!("--{option}={}", names.join(",")));
            }
        }
        argv
    }
}

fn runs_on_host(setting: Setting) -> bool {
    match setting {
        Setting::PlainHere => true,
        Setting::AesGcmNative => ipsec::is_supported(),
        _ => false,
    }
}

/// Records a failed measurement. The remaining measurements still run, and `cargo xtask bench`
/// fails after the last one.
fn record_failure(results: &mut BenchResults, label: &dyn Display, error: &Error) {
    ui::warn(format_args!("{label}: {error:#}"));
    results.failures.push(format!("{label}: {error:#}"));
}

/// Adds the `note:` lines from the benchmark's stderr to the results. They report skipped
/// competitors and the crypto driver in use.
fn record_notes(stderr: &str, setting: Setting, results: &mut BenchResults) {
    for note in stderr
        .lines()
        .filter_map(|line| line.strip_prefix("note: "))
    {
        let note = format!("{setting}: {note}");
        if !results.notes.contains(&note) {
            results.notes.push(note);
        }
    }
}

/// The output of one `overlay-bench` run, and the release of the kernel that it ran on.
struct BenchOutput {
    kernel: String,
    stdout: String,
    stderr: String,
}

/// Formats the command line for the report, without the binary's machine-specific path.
fn display_command(argv: &[String]) -> String {
    let arguments = argv.get(1..).unwrap_or_default();
    format!("overlay-bench {}", arguments.join(" "))
}

/// Parses one JSON value per line. Empty output is an error.
fn parse_json_lines<T: serde::de::DeserializeOwned>(out: &str) -> Result<Vec<T>> {
    let rows: Vec<T> = out
        .lines()
        .map(|line| {
            serde_json::from_str(line)
                .with_context(|| format!("failed to parse the benchmark's output line `{line}`"))
        })
        .collect::<Result<_>>()?;
    if rows.is_empty() {
        bail!("the benchmark printed no measurements");
    }
    Ok(rows)
}
