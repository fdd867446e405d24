//! Prepares the guest kernels that the selected tests need.

use std::collections::BTreeSet;

use anyhow::Result;

use super::environments::{MODULES_FOR_NEWEST, TestEnvironment};
use super::task::Task;
use crate::ui;
use crate::vm::{self, Flavour, Kernel, OutdatedRecipe};
use crate::workspace::Workspace;

const STABLE: TestEnvironment = TestEnvironment::Guest(Flavour::UserMode, Kernel::V6_12);

/// Downloads or builds the kernels of `tasks`. A build in the middle of the run would make other
/// tests time out.
///
/// Debian unstable can get a kernel on any day to which the recipe does not apply. With
/// `may_fall_back`, its tasks then move to Linux 6.12, and the result has a notice for the summary.
pub fn prepare(
    workspace: &Workspace,
    tasks: &mut Vec<Task>,
    may_fall_back: bool,
) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    for env in BTreeSet::from_iter(tasks.iter().map(|task| task.env)) {
        let TestEnvironment::Guest(flavour, kernel) = env else {
            continue;
        };
        let prepared = match flavour {
            Flavour::UserMode => vm::user_mode_kernel(workspace, kernel).map(drop),
            Flavour::Debian => vm::fetch(workspace, kernel).map(drop),
        };
        let is_unstable = matches!(kernel, Kernel::Newest | Kernel::Ipvs);
        match prepared {
            Err(error) if may_fall_back && is_unstable && error.is::<OutdatedRecipe>() => {
                ui::warn(format_args!("{error:#}"));
                vm::user_mode_kernel(workspace, Kernel::V6_12)?;
                notices.push(format!("Linux 6.12 replaced {env}, because {error}"));
                let omitted = move_to_stable(tasks, env).into_iter();
                notices.extend(omitted.map(|it| format!("left out: {it}, which needs {env}")));
            }
            prepared => prepared?,
        }
    }
    Ok(notices)
}

/// Moves the tasks of `missing` to Linux 6.12. Removes the modules that cannot run there, and returns
/// their names.
fn move_to_stable(tasks: &mut Vec<Task>, missing: TestEnvironment) -> BTreeSet<String> {
    let mut omitted = BTreeSet::new();
    let has_ipvs = matches!(missing, TestEnvironment::Guest(_, Kernel::Ipvs));
    for task in Vec::from_iter(tasks.extract_if(.., |it| it.env == missing)) {
        let moved = Task {
            env: STABLE,
            ..task
        };
        if has_ipvs || MODULES_FOR_NEWEST.contains(&moved.binary.name.as_str()) {
            omitted.insert(moved.binary.name);
        } else if !tasks.contains(&moved) {
            tasks.push(moved);
        }
    }
    omitted
}

#[cfg(test)]
mod tests {
    use super::super::task::testing::task;
    use super::*;

    #[test]
    fn tests_of_a_missing_kernel_run_once_on_the_stable_kernel_or_are_named() {
        let newest = TestEnvironment::Guest(Flavour::UserMode, Kernel::Newest);
        let mut expected = vec![task("plain_a", TestEnvironment::Host), task("vm_a", STABLE)];
        let mut tasks = expected.clone();
        tasks.extend(["vm_a", "vm_b", "vm_netkit"].map(|it| task(it, newest)));
        assert_eq!(
            Vec::from_iter(move_to_stable(&mut tasks, newest)),
            ["vm_netkit"]
        );
        expected.push(task("vm_b", STABLE));
        assert_eq!(tasks, expected);
    }
}
