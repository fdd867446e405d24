//! Compares the number of instructions that the verifier processes for each BPF program with the
//! baseline in `verified_insns.json`. This catches a rise in complexity before a user's kernel
//! rejects the program.

use std::{collections::BTreeMap, process::Command};

use overlay_kernel::bpf::{Bpf, ProgramVerdict};
use overlay_tests::{
    cluster::COMMAND_TIMEOUT,
    lab::{command, overlay_binary},
    testrun::Harness,
};

/// Verified instruction counts, keyed by kernel version (`major.minor`) and then by program name.
type Budget = BTreeMap<String, BTreeMap<String, u64>>;

/// The test fails if a program's count exceeds its baseline by more than this.
const MAX_GROWTH_PERCENT: u64 = 20;

fn budget() -> Budget {
    serde_json::from_str(include_str!("../verified_insns.json"))
        .expect("valid JSON with instruction counts")
}

/// Returns each program's highest baseline on any kernel.
fn budget_for_unknown_kernel() -> BTreeMap<String, u64> {
    let mut highest = BTreeMap::new();
    for (program, insns) in budget().into_values().flatten() {
        let entry = highest.entry(program).or_insert(insns);
        *entry = insns.max(*entry);
    }
    highest
}

#[test]
fn verified_instruction_counts_are_within_budget() {
    if Harness::skip_reason().is_some() {
        return;
    }
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("a release");
    let kernel = release.splitn(3, '.').take(2).collect::<Vec<_>>().join(".");

    let measured: BTreeMap<String, u64> = Bpf::verify()
        .expect("the object is read")
        .into_iter()
        .map(|ProgramVerdict { program, outcome }| {
            let report = outcome.unwrap_or_else(|error| panic!("{program}: {error}"));
            let insns = report.verified_insns.expect("kernels from 5.16 count them");
            (program.to_owned(), u64::from(insns))
        })
        .collect();
    let json = serde_json::to_string_pretty(&measured).expect("valid JSON with instruction counts");
    let budget = budget()
        .remove(&kernel)
        .unwrap_or_else(budget_for_unknown_kernel);
    assert!(
        measured.keys().eq(budget.keys()),
        "verified_insns.json names other programs for Linux {kernel}: it counts {json}"
    );
    let regressions: Vec<String> = measured
        .iter()
        .filter(|(program, insns)| **insns * 100 > budget[*program] * (100 + MAX_GROWTH_PERCENT))
        .map(|(program, insns)| format!("{program}: {insns}, was {}", budget[program]))
        .collect();
    assert!(
        regressions.is_empty(),
        "more than {MAX_GROWTH_PERCENT} % above verified_insns.json on Linux {kernel}: {}. Simplify the program, or \
         update the baseline: {json}",
        regressions.join("; ")
    );
}

#[test]
fn every_test_kernel_has_a_budget() {
    let budget = budget();
    for kernel in ["6.1", "6.12", "7.2"] {
        assert!(budget.contains_key(kernel), "{kernel}");
    }
}

/// From Linux 6.8, the loader then tags the context arguments. `vm_no_btf` has a kernel without BTF.
#[test]
fn programs_load_where_the_kernels_btf_is_hidden() -> anyhow::Result<()> {
    if Harness::skip_reason().is_some() {
        return Ok(());
    }
    let script = "mount -t tmpfs tmpfs /sys/kernel/btf && exec \"$0\" dataplane verify";
    let mut verify = Command::new("unshare");
    verify.args(["--mount", "sh", "-c", script]);
    command::capture(verify.arg(overlay_binary()?), COMMAND_TIMEOUT).map(drop)
}
