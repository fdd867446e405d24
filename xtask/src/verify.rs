//! `cargo xtask verify`: loads every BPF program on each kernel, and reports the verifier's
//! statistics.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

use crate::vm::{self, Guest, Job, Stream};
use crate::workspace::Workspace;
use crate::{build, command, preflight, table, ui};

/// Arguments of `verify`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// VM kernels to verify on, in addition to the running kernel
    #[arg(long, value_enum, default_value_t = vm::KernelChoice::All, value_name = "VERSION")]
    kernel: vm::KernelChoice,
    /// Skip the running kernel
    #[arg(long)]
    vm_only: bool,
    #[command(flatten)]
    build: build::Options,
}

/// The result for one BPF program, parsed from one line of `overlay dataplane verify --json`.
#[derive(Debug, PartialEq, Eq, serde::Deserialize)]
struct VerifierResult {
    program: String,
    /// The number of instructions that the verifier processed, or `None` if it rejected the
    /// program.
    verified_insns: Option<u64>,
    /// The size of the JIT-compiled program, in bytes.
    jited_bytes: Option<u64>,
    /// The time spent in the verifier, in microseconds.
    verify_us: Option<u64>,
    /// The error message, if the kernel rejected the program.
    error: Option<String>,
}

/// The verification results for all BPF programs on one kernel.
struct KernelResult {
    kernel: String,
    result: Result<Vec<VerifierResult>>,
}

/// Verifies the BPF programs and prints a table of statistics. Fails if any kernel rejects a
/// program.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    let Arguments {
        kernel,
        vm_only,
        build,
    } = arguments;
    let overlay = build::run(workspace, *build)?;
    let argv = |overlay: &Path| {
        let overlay = overlay.to_string_lossy().into_owned();
        [
            overlay,
            "dataplane".into(),
            "verify".into(),
            "--json".into(),
        ]
    };
    let mut columns = Vec::new();
    let host = (!vm_only).then(preflight::check_running_kernel);
    if let Some(Err(error)) = &host {
        ui::warn(format_args!("skipping the running kernel: {error}"));
    } else if host.is_some() {
        let [program, arguments @ ..] = argv(&overlay);
        let release = command::capture(Command::new("uname").arg("-r"))?;
        ui::step(format_args!("verifying on Linux {}", release.trim()));
        columns.push(KernelResult {
            kernel: short_release(&release),
            result: verify_on_host(Command::new(program).args(arguments)),
        });
    }
    for &kernel in kernel.kernels() {
        let result = Guest::boot(workspace, &vm::Options::new(kernel))
            .and_then(|mut guest| verify_in_guest(&mut guest, &Job::new(argv(&overlay))));
        columns.push(KernelResult {
            kernel: kernel.to_string(),
            result,
        });
    }
    print!("{}", table::render(&table_rows(&columns)));
    let failures = failure_messages(&columns);
    if !failures.is_empty() {
        bail!(
            "verification failed on at least one kernel:\n{}",
            failures.join("\n")
        );
    }
    Ok(())
}

fn verify_on_host(command: &mut Command) -> Result<Vec<VerifierResult>> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("failed to start `{}`", command::display(command)))?;
    interpret_output(output.status.success(), &output.stdout, &output.stderr)
}

fn verify_in_guest(guest: &mut Guest, job: &Job) -> Result<Vec<VerifierResult>> {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let status = guest.run(job, &mut |stream, bytes| match stream {
        Stream::Out => out.extend_from_slice(bytes),
        Stream::Err => err.extend_from_slice(bytes),
    })?;
    interpret_output(status == 0, &out, &err)
}

/// Parses the output of `overlay dataplane verify`.
///
/// A failed command still yields results if it reports a rejected program. Any other failure is
/// returned as an error.
fn interpret_output(succeeded: bool, out: &[u8], err: &[u8]) -> Result<Vec<VerifierResult>> {
    let reports = parse_reports(&String::from_utf8_lossy(out));
    let has_rejection = |reports: &Vec<VerifierResult>| reports.iter().any(|r| r.error.is_some());
    if succeeded || reports.as_ref().is_ok_and(has_rejection) {
        return reports;
    }
    bail!(
        "`overlay dataplane verify` failed: {}",
        String::from_utf8_lossy(err).trim()
    )
}

fn parse_reports(json: &str) -> Result<Vec<VerifierResult>> {
    let reports: Vec<VerifierResult> = json
        .lines()
        .filter(|line| !line.trim().is_empty())
        .map(|line| {
            serde_json::from_str(line).with_context(|| {
                format!("failed to parse the line `{line}` from `overlay dataplane verify`")
            })
        })
        .collect::<Result<_>>()?;
    if reports.is_empty() {
        bail!("`overlay dataplane verify` reported no BPF programs");
    }
    Ok(reports)
}

/// Shortens a kernel release to its major and minor version, such as `6.18.44-fc-v595` to `6.18`.
fn short_release(release: &str) -> String {
    let mut numbers = release.trim().splitn(3, '.');
    match (numbers.next(), numbers.next()) {
        (Some(major), Some(minor)) => format!("{major}.{minor}"),
        _ => release.trim().to_owned(),
    }
}

/// Builds a table with one row per BPF program. Each kernel has three columns: verified
/// instructions, JIT size and verification time.
fn table_rows(columns: &[KernelResult]) -> Vec<Vec<String>> {
    let mut header = vec!["program".to_owned()];
    let mut programs: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (index, column) in columns.iter().enumerate() {
        let kernel = &column.kernel;
        header.extend([
            format!("{kernel} insns"),
            "JIT bytes".to_owned(),
            "ms".to_owned(),
        ]);
        for report in column.result.iter().flatten() {
            let cells = programs.entry(&report.program).or_default();
            // Pad the columns of earlier kernels that did not report this program.
            cells.resize(index * 3, "–".to_owned());
            let number = |value: Option<u64>| value.map_or("–".to_owned(), |v| v.to_string());
            let insns = match &report.error {
                Some(_) => "refused".to_owned(),
                None => number(report.verified_insns),
            };
            let ms = report.verify_us.map(|us| us.div_ceil(1000));
            cells.extend([insns, number(report.jited_bytes), number(ms)]);
        }
    }
    let rows = programs.into_iter().map(|(program, cells)| {
        let mut row = vec![program.to_owned()];
        row.extend(cells);
        row.resize(1 + columns.len() * 3, "–".to_owned());
        row
    });
    std::iter::once(header).chain(rows).collect()
}

/// Returns one message for each rejected program, and for each kernel on which verification could
/// not run.
fn failure_messages(columns: &[KernelResult]) -> Vec<String> {
    let mut failures = Vec::new();
    for KernelResult { kernel, result } in columns {
        match result {
            Err(error) => failures.push(format!("Linux {kernel}: {error:#}")),
            Ok(reports) => failures.extend(reports.iter().filter_map(|report| {
                let error = report.error.as_ref()?;
                Some(format!("Linux {kernel}: {}: {error}", report.program))
            })),
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = r#"{"program":"endpoint_tx","verified_insns":1200,"jited_bytes":4000,"verify_us":1500}
{"program":"underlay_rx","verified_insns":null,"error":"invalid access"}
"#;

    fn column(kernel: &str, json: &str) -> KernelResult {
        KernelResult {
            kernel: kernel.to_owned(),
            result: parse_reports(json),
        }
    }

    #[test]
    fn verifier_table_shows_dashes_for_a_program_missing_on_a_kernel() {
        let only = r#"{"program":"new","verified_insns":7,"jited_bytes":8,"verify_us":1}"#;
        let rows = table_rows(&[column("6.1", LINES), column("6.12", only)]);
        let row = |name: &str| rows.iter().find(|row| row[0] == name).expect("present");
        assert_eq!(
            row("endpoint_tx")[1..],
            ["1200", "4000", "2", "–", "–", "–"]
        );
        assert_eq!(row("new")[1..], ["–", "–", "–", "7", "8", "1"]);
        assert_eq!(row("underlay_rx")[1], "refused");
    }

    #[test]
    fn rejected_program_is_reported_as_failure() {
        let failures = failure_messages(&[column("6.1", LINES)]);
        assert_eq!(failures, ["Linux 6.1: underlay_rx: invalid access"]);
    }

    #[test]
    fn verifier_run_failing_without_a_rejected_program_is_a_command_error() {
        assert_eq!(
            interpret_output(false, LINES.as_bytes(), b"")
                .expect("reports")
                .len(),
            2
        );
        let line = LINES.lines().next().expect("a line");
        let error = interpret_output(false, line.as_bytes(), b"no BTF").expect_err("failed");
        assert!(error.to_string().contains("no BTF"), "{error}");
    }

    #[test]
    fn empty_bpf_verifier_report_is_a_failure() {
        assert_eq!(failure_messages(&[column("6.1", "\n")]).len(), 1);
    }

    #[test]
    fn kernel_release_is_shortened_to_major_minor() {
        assert_eq!(short_release("6.18.44-fc\n"), "6.18");
        assert_eq!(short_release("odd"), "odd");
    }
}
