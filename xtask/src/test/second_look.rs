//! Which failures a test may take back by a second run, alone: those that a busy machine can cause.

use super::outcome::Outcome;
use super::places::Place;
use super::task::{Task, Tests};
use crate::vm::Kernel;

/// Modules that show what is promised of every single frame, key and file: what fails there has failed.
const FINAL: [&str; 5] = [
    "encrypted_never_accepted",
    "encrypted_no_cleartext",
    "encrypted_no_repeated_nonce",
    "plain_stored_state",
    "vm_soak",
];

/// How other tests begin to say that something leaked, was lost, or that a nonce was used twice: the same word as in
/// `tests/src/lab/broken.rs`.
const BROKEN: &str = "PROMISE BROKEN";

/// What runs once more, if anything: the failed tests, or all where some have no verdict.
pub fn of(task: &Task, outcome: &Outcome) -> Option<Task> {
    let broken = outcome
        .failures
        .iter()
        .any(|failure| failure.words.contains(BROKEN));
    let counts = FINAL.contains(&task.binary.name.as_str()) && outcome.is_complete;
    // A KASAN report ends the guest, and a second run that passes does not refute it.
    let has_kasan = matches!(task.place, Place::Guest(_, Kernel::Kasan));
    if outcome.is_good() || broken || counts || has_kasan {
        return None;
    }
    let failed = outcome.failures.iter().map(|failure| failure.test.clone());
    let tests = match outcome.is_complete {
        true => Tests::Named(failed.collect()),
        false => task.tests.clone(),
    };
    Some(Task {
        tests,
        ..task.clone()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::task::testing::task;
    use super::*;
    use crate::vm::Flavour;

    fn failed(words: &str) -> Outcome {
        let output = format!(
            "running 1 test\ntest a ... FAILED\n\nfailures:\n\n---- a stdout ----\n{words}\n\nfailures:\n    a\n"
        );
        Outcome::of(&output, Ok(101), Duration::ZERO)
    }

    #[test]
    fn the_failed_tests_run_again_alone() {
        let task = task("plain_tcp", Place::Here);
        let again = of(&task, &failed("not within 30 s")).expect("a second look");
        assert_eq!(again.tests, Tests::Named(vec!["a".to_owned()]));
        let died = Outcome::of("", Err(anyhow::anyhow!("the guest died")), Duration::ZERO);
        assert_eq!(of(&task, &died), Some(task.clone()));
        let good = Outcome::of("running 1 test\ntest a ... ok\n", Ok(0), Duration::ZERO);
        assert_eq!(of(&task, &good), None);
    }

    #[test]
    fn a_guest_with_kasan_that_dies_is_not_retried() {
        let task = task("plain_tcp", Place::Guest(Flavour::UserMode, Kernel::Kasan));
        let died = Outcome::of("", Err(anyhow::anyhow!("the guest died")), Duration::ZERO);
        assert_eq!(of(&task, &died), None);
    }

    #[test]
    fn a_leak_gets_no_second_look() {
        let words = format!("Error: {BROKEN}: 3 frames in clear");
        assert_eq!(of(&task("plain_tcp", Place::Here), &failed(&words)), None);
        let task = task("encrypted_no_cleartext", Place::Here);
        assert_eq!(of(&task, &failed("not within 30 s")), None);
        // Of a guest that died nothing is known.
        let died = Outcome::of("", Err(anyhow::anyhow!("it died")), Duration::ZERO);
        assert_eq!(of(&task, &died), Some(task.clone()));
    }
}
