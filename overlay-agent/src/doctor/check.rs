//! The result of one check, and its constructors.

use serde::Serialize;

/// How a check ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Ok,
    /// It works, slower or with care.
    Warn,
    /// Something stays closed.
    Fail,
}

/// One check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    pub check: &'static str,
    pub verdict: Verdict,
    /// What was found.
    pub detail: String,
    /// What helps; `None` if nothing is to be done.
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

/// Other programs say things in several.
fn join_lines(text: &str) -> String {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut lines: Vec<_> = lines.collect();
    lines.dedup();
    lines.join("; ")
}
