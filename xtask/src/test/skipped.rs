//! Tests that this machine cannot run, grouped by the reason.

use std::collections::BTreeMap;

use crate::{conda, user};

/// The missing prerequisite that causes a test to be skipped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipReason {
    Root,
    Guest,
    BpfToolchain,
    Micromamba,
    PreviousRelease,
}

/// Names of skipped tests and test modules.
#[derive(Debug, Default)]
pub struct Skipped(BTreeMap<SkipReason, Vec<String>>);

impl Skipped {
    pub fn add(&mut self, reason: SkipReason, name: &str) {
        let names = self.0.entry(reason).or_default();
        if !names.iter().any(|it| it == name) {
            names.push(name.to_owned());
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns one message per skip reason, which lists the skipped tests and explains how to
    /// enable them.
    pub fn notices(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(reason, names)| {
            let (requirement, remedy) = match reason {
                SkipReason::Root => ("root on Linux 6.1 or later", user::privilege_remedy()),
                SkipReason::Guest => ("a guest", "fix the following problem"),
                SkipReason::BpfToolchain => ("the BPF toolchain", "run `cargo xtask build` once"),
                SkipReason::Micromamba => ("micromamba", conda::INSTALL_HINT),
                SkipReason::PreviousRelease => (
                    "the previous release in the Git history",
                    "run the tests in a complete clone (`git fetch --unshallow`)",
                ),
            };
            format!(
                "skipped because they need {requirement}: {}. To include them, {remedy}",
                names.join(", ")
            )
        })
    }
}
