//! Decides which failed tests are retried in isolation, and when. Only failures that an
//! overloaded machine could cause qualify.

use super::environments::TestEnvironment;
use super::outcome::TestOutcome;
use super::task::{Task, TestFilter};
use crate::vm::Kernel;

/// Test modules that check guarantees about every single frame, key or file. One failure disproves
/// such a guarantee, so their failed tests are not retried.
const NO_RETRY_MODULES: [&str; 5] = [
    "encrypted_never_accepted",
    "encrypted_no_cleartext",
    "encrypted_no_repeated_nonce",
    "plain_stored_state",
    "vm_soak",
];

/// The prefix with which a test reports a leak, data loss or nonce reuse. Such failures are never
/// retried. Must match the marker in `tests/testbed/src/ensure_invariant.rs`.
const PROMISE_BROKEN_MARKER: &str = "PROMISE BROKEN";

/// A capture prints this if its test ends before it reads the capture's unencrypted frames. Must match
/// the marker in `tests/testbed/src/lab/wire/capture.rs`.
const UNREAD_CLEARTEXT_MARKER: &str = "CLEARTEXT IN AN UNREAD CAPTURE";

/// This many failures suggest a real fault, so the run confirms them without further delay.
const MAX_WAITING_RETRIES: usize = 5;

/// Returns the task to run as a retry, or `None` if the outcome is final. The retry runs only the
/// failed tests, or all of the task's tests if they never started.
pub fn task_to_retry(task: &Task, outcome: &TestOutcome) -> Option<Task> {
    let reports = |marker| (outcome.failures.iter()).any(|it| it.message.contains(marker));
    let may_encrypt = ["encrypted_", "vm_"].map(|it| task.binary.name.starts_with(it));
    let broken = reports(PROMISE_BROKEN_MARKER)
        || (may_encrypt.contains(&true) && reports(UNREAD_CLEARTEXT_MARKER));
    let is_final = NO_RETRY_MODULES.contains(&task.binary.name.as_str()) && outcome.is_complete;
    // A KASAN report crashes the guest, and a successful retry would not disprove the report.
    let has_kasan = matches!(task.env, TestEnvironment::Guest(_, Kernel::Kasan));
    // libtest prints failures at the end, so a crash or a timeout can hide a broken guarantee.
    let may_be_broken = !outcome.is_complete && outcome.has_started;
    if outcome.is_success() || broken || may_be_broken || is_final || has_kasan {
        return None;
    }
    let failed = outcome.failures.iter().map(|failure| failure.test.clone());
    let tests = match outcome.is_complete {
        true => TestFilter::Named(failed.collect()),
        false => task.tests.clone(),
    };
    Some(Task {
        tests,
        is_exclusive: true,
        ..task.clone()
    })
}

/// Whether the `waiting` retries should run now. Every worker idles until the slowest running task
/// has finished, which can take minutes, so retries normally wait for the end of the run.
pub const fn are_due(waiting: usize, unstarted_tasks: usize) -> bool {
    waiting >= MAX_WAITING_RETRIES || (waiting > 0 && unstarted_tasks == 0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::task::testing::task;
    use super::*;
    use crate::vm::Flavour;

    fn failed(message: &str) -> TestOutcome {
        let output = format!(
            "running 1 test\ntest a ... FAILED\n\nfailures:\n\n---- a stdout ----\n{message}\n\nfailures:\n    a\n"
        );
        TestOutcome::from_output(&output, Ok(101), Duration::ZERO)
    }

    #[test]
    fn only_failed_tests_are_retried() {
        let task = task("plain_tcp", TestEnvironment::Host);
        let retry = task_to_retry(&task, &failed("not within 30 s")).expect("a retry");
        assert_eq!(retry.tests, TestFilter::Named(vec!["a".to_owned()]));
        let died =
            TestOutcome::from_output("", Err(anyhow::anyhow!("the guest died")), Duration::ZERO);
        assert_eq!(task_to_retry(&task, &died).unwrap().tests, task.tests);
        let good =
            TestOutcome::from_output("running 1 test\ntest a ... ok\n", Ok(0), Duration::ZERO);
        assert_eq!(task_to_retry(&task, &good), None);
    }

    #[test]
    fn retries_wait_for_the_end_of_the_run_unless_many_tests_fail() {
        assert!(!are_due(0, 0) && !are_due(1, 1) && !are_due(4, 300));
        assert!(are_due(1, 0) && are_due(5, 300));
    }

    #[test]
    fn kasan_guest_crash_is_not_retried() {
        let task = task(
            "plain_tcp",
            TestEnvironment::Guest(Flavour::UserMode, Kernel::Kasan),
        );
        let died =
            TestOutcome::from_output("", Err(anyhow::anyhow!("the guest died")), Duration::ZERO);
        assert_eq!(task_to_retry(&task, &died), None);
    }

    #[test]
    fn test_that_disproves_a_guarantee_is_not_retried() {
        let message = format!("Error: {PROMISE_BROKEN_MARKER}: 3 frames in clear");
        assert_eq!(
            task_to_retry(&task("plain_tcp", TestEnvironment::Host), &failed(&message)),
            None
        );
        let task = task("encrypted_no_cleartext", TestEnvironment::Host);
        assert_eq!(task_to_retry(&task, &failed("not within 30 s")), None);
        // A guest that did not boot has checked no guarantee, so the task is retried.
        let died = TestOutcome::from_output("", Err(anyhow::anyhow!("it died")), Duration::ZERO);
        assert_eq!(task_to_retry(&task, &died).unwrap().tests, task.tests);
    }

    #[test]
    fn encrypted_test_that_left_cleartext_unread_is_not_retried() {
        let outcome = failed(&format!(
            "{UNREAD_CLEARTEXT_MARKER}\nError: not within 30 s"
        ));
        let is_retried =
            |name| task_to_retry(&task(name, TestEnvironment::Host), &outcome).is_some();
        assert!(!is_retried("encrypted_nat") && !is_retried("vm_netkit"));
        assert!(is_retried("plain_traffic"));
    }

    #[test]
    fn crash_or_timeout_is_not_retried() {
        let task = task("plain_tcp", TestEnvironment::Host);
        for (output, status) in [
            ("running 1 test\ntest a ... ", Ok(124)),
            (
                "running 1 test\ntest a ... ",
                Err(anyhow::anyhow!("the guest died")),
            ),
            // With several threads, libtest does not print the names of running tests.
            ("running 3 tests\ntest a ... FAILED\n", Ok(139)),
            ("", Ok(139)),
        ] {
            let outcome = TestOutcome::from_output(output, status, Duration::ZERO);
            assert!(!outcome.is_success());
            assert_eq!(task_to_retry(&task, &outcome), None, "{output}");
        }
    }
}
