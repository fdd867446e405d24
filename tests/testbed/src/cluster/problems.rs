//! Waits for the problems that a node reports in `overlay status`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Cluster, SETTLE_TIMEOUT};
use crate::lab::eventually;

impl Cluster {
    /// Waits until `node` reports the problem with `code`, and returns the problem.
    pub fn wait_for_problem(&self, node: u32, code: &str, timeout: Duration) -> Result<Value> {
        eventually(timeout, || {
            let status = self.status(node)?;
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let found = problems.find(|problem| problem["code"] == code).cloned();
            found.with_context(|| format!("node {node} does not report {code}: {status}"))
        })
    }

    /// Waits until `node` reports the problem with `code`, and returns its remedy. Fails if the
    /// problem has no remedy.
    pub fn wait_for_remedy(&self, node: u32, code: &str) -> Result<String> {
        let problem = self
            .wait_for_problem(node, code, SETTLE_TIMEOUT)
            .with_context(|| self.diagnostics())?;
        let remedy = problem["remedy"].as_str().unwrap_or_default();
        ensure!(!remedy.is_empty(), "{problem} has no remedy");
        Ok(remedy.to_owned())
    }

    /// Waits until `text` appears in any field of a problem that `node` reports.
    pub fn wait_for_problem_text(&self, node: u32, text: &str) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            check_problem_text(&self.status(node)?, text, true)
        })
    }

    /// Waits until `overlay status` on `node` prints `text` and exits with status 0.
    pub fn wait_for_warning(&self, node: u32, text: &str) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            check_text(&self.overlay(node, &["status"])?, text, true)
        })
    }

    /// Waits until `overlay status` on `node` prints `text`. Accepts exit status 1.
    pub fn wait_for_status_text(&self, node: u32, text: &str, timeout: Duration) -> Result<()> {
        eventually(timeout, || check_text(&self.status_text(node)?, text, true))
    }

    /// Waits until `overlay status` on `node` no longer prints `text`. Accepts exit status 1.
    pub fn wait_until_status_lacks(&self, node: u32, text: &str, timeout: Duration) -> Result<()> {
        eventually(timeout, || {
            check_text(&self.status_text(node)?, text, false)
        })
    }

    fn status_text(&self, node: u32) -> Result<String> {
        self.overlay_allowing_problems(node, &["status"])
    }
}

/// Checks whether the problems in a node's `status` contain `text`. The comparison uses their JSON
/// encoding, so `text` can match a code, a message or a remedy.
pub fn check_problem_text(status: &Value, text: &str, is_expected: bool) -> Result<()> {
    check_text(&status["problems"].to_string(), text, is_expected)
}

fn check_text(output: &str, text: &str, is_expected: bool) -> Result<()> {
    let verb = if is_expected { "lacks" } else { "contains" };
    ensure!(
        output.contains(text) == is_expected,
        "the status {verb} {text:?}: {output}"
    );
    Ok(())
}
