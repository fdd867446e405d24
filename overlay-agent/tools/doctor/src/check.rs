//! The result type of a doctor check, and its constructors.

use serde::Serialize;

/// The outcome of a check, in increasing order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// The overlay works, but may be slower or need attention.
    Warn,
    /// The problem prevents some or all overlay traffic.
    Fail,
}

/// The result of one doctor check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub check: &'static str,
    pub verdict: Verdict,
    /// A one-line description of the finding.
    pub detail: String,
    /// The suggested fix, or `None` if the check passed.
    pub remedy: Option<String>,
}

pub fn passed_check(check: &'static str, detail: impl Into<String>) -> Check {
    Check {
        check,
        verdict: Verdict::Ok,
        detail: join_lines(&detail.into()),
        remedy: None,
    }
}

pub fn problem_check(
    verdict: Verdict,
    check: &'static str,
    detail: impl Into<String>,
    remedy: impl Into<String>,
) -> Check {
    Check {
        check,
        verdict,
        detail: join_lines(&detail.into()),
        remedy: Some(remedy.into()),
    }
}

pub fn warning_check(
    check: &'static str,
    detail: impl Into<String>,
    remedy: impl Into<String>,
) -> Check {
    problem_check(Verdict::Warn, check, detail, remedy)
}

pub fn failed_check(
    check: &'static str,
    detail: impl Into<String>,
    remedy: impl Into<String>,
) -> Check {
    problem_check(Verdict::Fail, check, detail, remedy)
}

/// Joins multi-line text, such as another program's error output, into one line.
fn join_lines(text: &str) -> String {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut lines: Vec<_> = lines.collect();
    lines.dedup();
    lines.join("; ")
}
