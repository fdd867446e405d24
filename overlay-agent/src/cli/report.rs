//! What a reconciliation did, in words.

use overlay_core::dataplane::{
    problem::Problem,
    reconcile::{FailureCause, ReconcileReport},
};

use super::{Outcome, human};

/// Prints a report: steps and their number on standard output, what stays closed on standard error.
pub fn print(report: &ReconcileReport, each_step: bool) -> Outcome {
    if each_step {
        for step in &report.done {
            println!("done: {step}");
        }
    }
    for failure in &report.failed {
        match &failure.cause {
            FailureCause::Rejected(reason) => eprintln!("failed: {}: {reason}", failure.step),
            FailureCause::Blocked(reason) => eprintln!("skipped: {}: {reason}", failure.step),
        }
    }
    for step in &report.unsettled {
        eprintln!(
            "not settled: {step}: this step was applied but is needed again, so other software \
             is reverting it; remedy: find out what else manages this object, then apply again"
        );
    }
    print_problems(&report.problems);
    let changes = report.done.len();
    println!("{}", human::pluralize(changes, "change", "changes"));
    if report.interrupted {
        eprintln!("interrupted: stopped before all steps were applied; apply again to finish");
    }
    Outcome::success_if(report.is_complete())
}

pub fn print_problems(problems: &[Problem]) {
    for problem in problems {
        eprintln!("{problem}");
    }
}
