//! Formats the demo's output. Colour is used on a terminal, unless `NO_COLOR` is set.

use std::io::IsTerminal as _;

use super::evidence::Check;

/// Prints the demo's progress and counts the passed and failed checks.
#[derive(Debug)]
pub struct Report {
    colour: bool,
    passed: u32,
    failed: Vec<String>,
    /// The results for the last screen, each with whether its checks have passed.
    conclusions: Vec<(&'static str, bool)>,
    /// The number of failed checks at the last conclusion.
    concluded_failures: usize,
}

impl Report {
    pub fn new() -> Self {
        // Inside the VM, the demo cannot detect the user's terminal, so the caller sets this
        // variable.
        let forced = std::env::var_os("CLICOLOR_FORCE").is_some();
        let colour =
            std::env::var_os("NO_COLOR").is_none() && (forced || std::io::stdout().is_terminal());
        Self {
            colour,
            passed: 0,
            failed: Vec::new(),
            conclusions: Vec::new(),
            concluded_failures: 0,
        }
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }

    pub fn title(&self, text: &str) {
        println!("\n{}", self.paint("1;36", text));
    }

    /// Prints a command line with the shell prompt of `node`.
    pub fn command(&self, node: u32, line: &str) {
        println!("  {}", self.paint("1", &format!("node-{node}$ {line}")));
    }

    pub fn print(&self, text: &str) {
        for line in text.lines() {
            println!("  {line}");
        }
    }

    pub fn check(&mut self, label: &str, passed: bool, detail: &str) {
        match passed {
            true => self.passed += 1,
            false => self.failed.push(format!("{} {detail}", label.trim())),
        }
        println!("  {} {label:48} {detail}", self.mark(passed));
    }

    fn mark(&self, passed: bool) -> String {
        match passed {
            true => self.paint("32", "ok  "),
            false => self.paint("1;31", "FAIL"),
        }
    }

    /// Records for the summary what the checks since the previous conclusion have tested.
    pub fn conclude(&mut self, claim: &'static str) {
        let before = std::mem::replace(&mut self.concluded_failures, self.failed.len());
        self.conclusions.push((claim, before == self.failed.len()));
    }

    pub fn check_all(&mut self, checks: impl IntoIterator<Item = Check>) {
        for (label, passed, detail) in checks {
            self.check(label, passed, &detail);
        }
    }

    /// Reports a check that passes if `result` is `Ok`, and otherwise prints the error.
    pub fn check_result(&mut self, label: &str, result: anyhow::Result<()>) {
        let reason = result
            .err()
            .map_or(String::new(), |error| format!("{error:#}"));
        self.check(label, reason.is_empty(), &reason);
    }

    /// Prints a summary of the checks, and returns whether all of them passed.
    pub fn print_summary(&self) -> bool {
        self.title("Summary");
        for (claim, passed) in &self.conclusions {
            println!("  {} {claim}", self.mark(*passed));
        }
        println!();
        if self.failed.is_empty() {
            let text = format!("All {} checks passed.", self.passed);
            println!("{}", self.paint("1;32", &text));
            return true;
        }
        let text = format!(
            "{} of {} checks failed:",
            self.failed.len(),
            self.failed.len() as u32 + self.passed
        );
        println!("{}", self.paint("1;31", &text));
        for label in &self.failed {
            println!("  {label}");
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_fails_only_the_next_conclusion() {
        let mut report = Report::new();
        for (claim, passed) in [("first", true), ("second", false), ("third", true)] {
            report.check("a check", passed, "");
            report.check("another check", true, "");
            report.conclude(claim);
        }
        let expected = [("first", true), ("second", false), ("third", true)];
        assert_eq!(report.conclusions, expected);
    }
}
