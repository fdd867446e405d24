//! `overlay dataplane verify`: loads each BPF program and prints the result of the kernel's
//! verifier.

use overlay_kernel::bpf::{Bpf, ProgramVerdict};
use serde::Serialize;

use crate::{CliError, Outcome};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Print one line of JSON for each BPF program
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct VerifierLine {
    program: &'static str,
    verified_insns: Option<u32>,
    jited_bytes: Option<u32>,
    verify_us: Option<u64>,
    error: Option<String>,
}

impl From<ProgramVerdict> for VerifierLine {
    fn from(verified: ProgramVerdict) -> Self {
        let (report, error) = match verified.outcome {
            Ok(report) => (Some(report), None),
            Err(error) => (None, Some(error.to_string())),
        };
        Self {
            program: verified.program,
            verified_insns: report.as_ref().and_then(|report| report.verified_insns),
            jited_bytes: report.as_ref().map(|report| report.jited_bytes),
            verify_us: report.map(|report| report.load_time_us),
            error,
        }
    }
}

pub fn run(arguments: &Arguments) -> Result<Outcome, CliError> {
    let lines: Vec<VerifierLine> = Bpf::verify()?.into_iter().map(VerifierLine::from).collect();
    for line in &lines {
        if arguments.json {
            println!("{}", serde_json::to_string(line)?);
            continue;
        }
        match &line.error {
            Some(error) => println!("{:<16} rejected: {error}", line.program),
            None => println!(
                "{:<16} {:>8} instructions verified, {:>6} bytes of machine code, {:>6} µs",
                line.program,
                line.verified_insns
                    .map_or_else(|| "?".into(), |n| n.to_string()),
                line.jited_bytes.unwrap_or(0),
                line.verify_us.unwrap_or(0)
            ),
        }
    }
    // With `--json`, always exit with status 0, because each line carries its own result.
    let any_rejected = lines.iter().any(|line| line.error.is_some());
    Ok(Outcome::success_if(!any_rejected || arguments.json))
}
