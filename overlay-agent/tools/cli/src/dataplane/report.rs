//! Prints the result of a reconciliation for the `overlay dataplane` commands.

use overlay_dataplane::{
    problem::Problem,
    reconcile::{FailureCause, ReconcileReport},
};

use crate::{Outcome, human};

/// Prints the number of applied steps to stdout, preceded by the steps themselves if `each_step` is
/// set. Failures and problems are printed to stderr.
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
