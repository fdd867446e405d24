//! The result of one `ansible-playbook` run.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

/// Number of lines from the end of the output that a failure message shows.
const TAIL_LINES: usize = 120;
/// Maximum number of characters of each such line.
const LINE_CHARS: usize = 400;

/// A finished playbook run.
#[derive(Debug)]
pub struct Play {
    pub(super) succeeded: bool,
    /// Standard output and standard error, at verbosity `-vvv`.
    pub output: String,
}

impl Play {
    /// Fails unless the run succeeded on every host.
    pub fn expect_success(self) -> Result<Self> {
        ensure!(self.succeeded, "the playbook failed:\n{}", self.tail());
        Ok(self)
    }

    /// Fails unless the run failed with an error that contains each of `messages`.
    pub fn expect_failure(self, messages: &[&str]) -> Result<Self> {
        ensure!(!self.succeeded, "the playbook succeeded:\n{}", self.tail());
        let errors = self.errors();
        for message in messages {
            ensure!(
                errors.contains(message),
                "no error contains `{message}`:\n{errors}\n{}",
                self.tail()
            );
        }
        Ok(self)
    }

    /// Returns the results of the failed tasks. Each starts with `fatal:` and ends with a closing
    /// brace in the first column.
    pub fn errors(&self) -> String {
        let results = self.output.split("\nfatal: ").skip(1);
        let results = results.filter_map(|rest| rest.split("\n}").next());
        results.collect::<Vec<_>>().join("\n")
    }

    /// Returns the number of changed tasks on each host, according to the recap.
    pub fn changes(&self) -> BTreeMap<&str, u32> {
        let recap = self.output.rsplit_once("PLAY RECAP");
        let lines = recap.map_or("", |(_, recap)| recap).lines();
        lines
            .filter_map(|line| {
                let mut words = line.split_whitespace();
                let host = words.next()?;
                let count = words.find_map(|word| word.strip_prefix("changed="))?;
                Some((host, count.parse().ok()?))
            })
            .collect()
    }

    /// Returns the failed tasks and the end of the output, without the SSH traces.
    fn tail(&self) -> String {
        let lines = self.output.lines().filter(|line| !line.starts_with('<'));
        let lines: Vec<String> = lines
            .map(|line| line.chars().take(LINE_CHARS).collect())
            .collect();
        let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
        format!("{}\n...\n{}", self.errors(), tail.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed_play() -> Play {
        let output = "ok: [a] => {\n    \"msg\": \"harmless\"\n}\n\
                      fatal: [a]: FAILED! => {\n    \"msg\": \"refused\"\n}\n\n\
                      PLAY RECAP ***\na  : ok=3 changed=2 failed=1\nb  : ok=3 changed=0 failed=0\n";
        Play {
            succeeded: false,
            output: output.to_owned(),
        }
    }

    #[test]
    fn recap_gives_the_changes_of_each_host() {
        let expected = BTreeMap::from([("a", 2), ("b", 0)]);
        assert_eq!(failed_play().changes(), expected);
    }

    #[test]
    fn only_failed_tasks_count_as_errors() {
        assert!(failed_play().expect_failure(&["refused"]).is_ok());
        assert!(failed_play().expect_failure(&["harmless"]).is_err());
        assert!(failed_play().expect_success().is_err());
    }
}
