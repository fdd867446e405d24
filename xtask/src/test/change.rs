//! Lists recently changed files with Git, so that related tests can run first.

use std::path::Path;
use std::process::Command;

use crate::command;

/// Returns the files that have uncommitted changes or were changed in the 24 hours up to the last
/// commit. Paths are relative to `root`. The list is empty if Git fails.
pub fn changed_files(root: &Path) -> Vec<String> {
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.arg("-C").arg(root).args(arguments);
        command::capture(&mut git).unwrap_or_default()
    };
    // Count back from the last commit instead of the current time, because a clone may be tested
    // much later.
    let last: i64 = git(&["log", "-1", "--format=%ct"])
        .trim()
        .parse()
        .unwrap_or_default();
    let since = format!("--since={}", last - 24 * 3600);
    let texts = [
        git(&["diff", "--name-only", "HEAD"]),
        git(&["log", &since, "--name-only", "--format="]),
    ];
    let lines = texts.iter().flat_map(|text| text.lines());
    let mut files: Vec<String> = lines
        .filter(|line| !line.is_empty())
        .map(str::to_owned)
        .collect();
    files.sort();
    files.dedup();
    files
}
