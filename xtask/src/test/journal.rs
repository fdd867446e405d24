//! Records the tests that have passed with the current sources and options, for `--resume`. Results
//! are appended when a task ends, so they survive a killed run.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use super::environments::TestEnvironment;
use super::outcome::TestOutcome;
use super::task::Task;
use crate::workspace::Workspace;
use crate::{command, store, ui};

/// The default journal is empty and records nothing.
#[derive(Debug, Default)]
pub struct Journal {
    file: Option<File>,
    /// The [`key`] of each test whose last result in an earlier run was a pass.
    passed: BTreeSet<String>,
}

fn key(binary: &str, test: &str, env: TestEnvironment) -> String {
    format!("{binary}: {test} ({env})")
}

impl Journal {
    /// Opens the journal of the current source tree and `options`.
    pub fn open(workspace: &Workspace, options: &str) -> Result<Self> {
        let name = store::hash([&hash_tree(&workspace.root)?, options]);
        let directory = workspace.cache_dir().join("results");
        fs::create_dir_all(&directory)
            .with_context(|| format!("failed to create {}", directory.display()))?;
        Self::open_file(&directory.join(&name[..16]))
    }

    fn open_file(path: &Path) -> Result<Self> {
        let file = File::options().create(true).append(true).open(path);
        let file = file.with_context(|| format!("failed to open {}", path.display()))?;
        let mut passed = BTreeSet::new();
        let bytes = fs::read(path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        for (verdict, key) in text.lines().filter_map(|line| line.split_once(' ')) {
            match verdict {
                "ok" => passed.insert(key.to_owned()),
                _ => passed.remove(key),
            };
        }
        Ok(Self {
            file: Some(file),
            passed,
        })
    }

    pub fn has_passed(&self, binary: &str, test: &str, env: TestEnvironment) -> bool {
        self.passed.contains(&key(binary, test, env))
    }

    pub fn record(&self, task: &Task, outcome: &TestOutcome) {
        let mut text = String::new();
        for (test, verdict) in outcome.verdicts() {
            // A crash after the last test must not leave a journal in which everything has passed.
            let verdict = if outcome.is_complete {
                verdict
            } else {
                "FAILED"
            };
            // The leading newline ends a line that a killed run left incomplete.
            text.extend(["\n", verdict, " ", &key(&task.binary.name, test, task.env)]);
        }
        if let Some(mut file) = self.file.as_ref()
            && let Err(error) = file.write_all(text.as_bytes())
        {
            ui::warn(format_args!(
                "failed to record a result for --resume: {error}"
            ));
        }
    }
}

/// Hashes the names and contents of all files that Git does not ignore.
fn hash_tree(root: &Path) -> Result<String> {
    let mut git = Command::new("git");
    git.current_dir(root).args([
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ]);
    let names =
        command::capture(&mut git).context("--resume needs a Git clone to identify the sources")?;
    let files = BTreeSet::from_iter(names.split('\0')).into_iter();
    let files = files.filter_map(|name| Some([name.into(), fs::read(root.join(name)).ok()?]));
    Ok(store::hash(files.flatten()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::task::testing::task;
    use super::*;

    #[test]
    fn only_tests_whose_last_result_is_a_pass_are_resumed() {
        let path = std::env::temp_dir().join(format!("overlay-journal-{}", std::process::id()));
        fs::write(&path, b"ok units: d (runn\xff").unwrap();
        let env = TestEnvironment::Host;
        for (output, status) in [
            ("test a ... ok\ntest b ... ok\n", 0),
            ("test b ... FAILED\n", 101),
            ("test c ... ok\n", 139),
        ] {
            let outcome = TestOutcome::from_output(output, Ok(status), Duration::ZERO);
            Journal::open_file(&path)
                .unwrap()
                .record(&task("units", env), &outcome);
        }
        let journal = Journal::open_file(&path).unwrap();
        fs::remove_file(path).unwrap();
        let passed = ["a", "b", "c", "d"].map(|test| journal.has_passed("units", test, env));
        assert_eq!(passed, [true, false, false, false]);
    }
}
