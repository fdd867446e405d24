//! Loads the BPF programs through the kernel's verifier and reports the results.

use std::{collections::BTreeMap, panic::resume_unwind, thread, time::Instant};

use aya::{
    Ebpf, EbpfLoader,
    programs::{Program, ProgramError},
    util::KernelVersion,
};

use super::{
    context_tags,
    error::BpfError,
    hook::{BASE_PROGRAMS, PROGRAMS},
};

/// Number of trailing verifier log lines included in an error. The reason for a rejection is at the
/// end of the log.
const MAX_LOG_LINES: usize = 40;

/// Verification and JIT statistics of a BPF program on the running kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramReport {
    /// Number of instructions that the verifier processed over all paths. The kernel's limit is one
    /// million. `None` before Linux 5.16.
    pub verified_insns: Option<u32>,
    /// Size of the machine code in bytes, or 0 if the JIT is disabled.
    pub jited_bytes: u32,
    /// Time taken to verify and compile the program, in microseconds.
    pub load_time_us: u64,
}

/// The result of loading one BPF program.
#[derive(Debug)]
pub struct ProgramVerdict {
    /// The program's name, from [`overlay_ebpf::abi::program`].
    pub program: &'static str,
    /// The program's statistics, or [`BpfError::Verifier`] if the kernel rejected the program.
    pub outcome: Result<ProgramReport, BpfError>,
}

/// Loads every program of an object into the kernel, with the object's own map sizes, and unloads
/// it again. Nothing is pinned.
pub(super) fn verify(object: &[u8]) -> Result<Vec<ProgramVerdict>, BpfError> {
    let mut ebpf = EbpfLoader::new()
        .load(&context_tags::for_running_kernel(object)?)
        .map_err(BpfError::Load)?;
    Ok(PROGRAMS
        .into_iter()
        .map(|name| ProgramVerdict {
            program: name,
            outcome: match ebpf.program_mut(name) {
                Some(program) => load_program(name, program),
                None => Err(BpfError::missing_program(name)),
            },
        })
        .collect())
}

/// Returns an error if the kernel rejects the programs. Verification is slow, so it is skipped on a
/// kernel that is known to work.
pub fn check_kernel() -> Result<(), BpfError> {
    let is_recent = KernelVersion::current().is_ok_and(|it| it >= KernelVersion::new(6, 1, 0));
    if is_recent && !context_tags::lacks_required_btf() {
        return Ok(());
    }
    let mut verdicts = verify(crate::bpf_object::BPF_OBJECT)?.into_iter();
    verdicts.try_for_each(|verdict| match BASE_PROGRAMS.contains(&verdict.program) {
        true => verdict.outcome.map(drop),
        false => Ok(()),
    })
}

/// Loads the named programs into the kernel in parallel, one thread per program. Verification is slow
/// and uses only one CPU per program.
pub(super) fn load_programs(ebpf: &mut Ebpf, names: &[&'static str]) -> Result<(), BpfError> {
    let mut programs: BTreeMap<_, _> = ebpf.programs_mut().collect();
    thread::scope(|scope| {
        let mut loads = Vec::new();
        for &name in names {
            let program = programs
                .remove(name)
                .ok_or(BpfError::missing_program(name))?;
            loads.push(scope.spawn(move || load_program(name, program)));
        }
        for load in loads {
            load.join().unwrap_or_else(|panic| resume_unwind(panic))?;
        }
        Ok(())
    })
}

fn load_program(name: &'static str, program: &mut Program) -> Result<ProgramReport, BpfError> {
    let start = Instant::now();
    match program {
        Program::SchedClassifier(program) => program.load(),
        Program::Xdp(program) => program.load(),
        _ => Err(ProgramError::UnexpectedProgramType),
    }
    .map_err(|error| load_error(name, error, context_tags::lacks_required_btf()))?;
    let load_time_us = start.elapsed().as_micros() as u64;
    let info = program.info().map_err(BpfError::program("query", name))?;
    Ok(ProgramReport {
        verified_insns: info.verified_instruction_count(),
        jited_bytes: info.size_jitted(),
        load_time_us,
    })
}

fn load_error(program: &'static str, error: ProgramError, lacks_btf: bool) -> BpfError {
    match error {
        // `EPERM` means that the process may not load programs at all.
        ProgramError::LoadError { io_error, .. }
            if lacks_btf && io_error.raw_os_error() != Some(libc::EPERM) =>
        {
            BpfError::NoKernelBtf { program }
        }
        ProgramError::LoadError {
            io_error,
            verifier_log,
        } => BpfError::Verifier {
            program,
            source: io_error,
            log: log_tail(&verifier_log.to_string()),
        },
        source => BpfError::program("load", program)(source),
    }
}

/// Returns the last lines of a verifier log. The statistics that Linux 7.3 appends for each
/// subprogram are omitted, because they would displace the reason for the rejection.
fn log_tail(log: &str) -> String {
    let is_statistic = |line: &str| line.starts_with("subprog ") && line.contains(" insns_self ");
    let lines: Vec<_> = log.lines().filter(|line| !is_statistic(line)).collect();
    lines[lines.len().saturating_sub(MAX_LOG_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_verifier_log_is_truncated_to_its_tail() {
        let log: String = (0..100).map(|line| format!("{line}\n")).collect();
        let tail = log_tail(&log);
        assert_eq!(tail.lines().count(), MAX_LOG_LINES);
        assert!(tail.starts_with("60\n") && tail.ends_with("99"));
    }

    #[test]
    fn verifier_log_tail_omits_subprogram_statistics() {
        let statistics = "subprog 1 (open) global insns_self 85 insns_total 85 stack 0\n";
        let log = format!("the reason\n{}", statistics.repeat(100));
        assert_eq!(log_tail(&log), "the reason");
    }
}
