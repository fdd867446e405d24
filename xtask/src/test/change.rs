//! The files that the work at hand touches, by what git says.

use std::path::Path;
use std::process::Command;

use crate::command;

/// Paths below `root` that differ from the last commit, or that commits of the day before it changed. None without git.
pub fn changed_files(root: &Path) -> Vec<String> {
    let git = |arguments: &[&str]| {
        let mut git = Command::new("git");
        git.arg("-C").arg(root).args(arguments);
        command::capture(&mut git).unwrap_or_default()
    };
    // By the last commit's time: a clone may be tested much later.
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
