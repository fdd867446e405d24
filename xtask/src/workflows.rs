//! `cargo xtask lint-workflows`: checks the files in `.github/workflows`.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;
use crate::{command, conda};

pub fn lint(workspace: &Workspace) -> Result<()> {
    let program = conda::fetch_program(workspace, "actionlint", "actionlint=1.7")?;
    command::run(Command::new(program).current_dir(&workspace.root))
        .context("a workflow is invalid: fix the findings above")
}

#[cfg(test)]
mod tests {
    use std::fs;

    /// The owner of an action can move a tag to other code.
    #[test]
    fn foreign_actions_are_pinned_by_commit() {
        let github = crate::workspace::root_in_tests().join(".github");
        let directories = ["workflows", "actions/setup"].map(|it| github.join(it));
        let mut pinned = 0;
        for file in directories.iter().flat_map(|it| fs::read_dir(it).unwrap()) {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            let actions = text.lines().filter_map(|it| it.split_once("uses: "));
            for (_, action) in actions.filter(|(_, it)| !it.starts_with("./")) {
                let commit = action.split(['@', ' ']).nth(1).unwrap_or_default();
                let is_commit =
                    commit.len() == 40 && commit.bytes().all(|it| it.is_ascii_hexdigit());
                assert!(is_commit, "pin `{action}` by its full commit hash");
                pinned += 1;
            }
        }
        assert_ne!(pinned, 0);
    }
}
