//! The revision of the network policies, which makes the BPF programs evaluate open connections
//! again.
//!
//! The revision advances once per pass, after the changes. It also advances if a step has failed or
//! the pass is interrupted, and whenever the agent takes the programs over or enlarges a map.

use std::fmt;

use super::Change;

/// Exists while the policy maps have changes that the
/// [revision](overlay_ebpf::abi::PolicyState::revision) does not cover yet. This object is never
/// desired, and removing it advances the revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StaleRevision;

impl fmt::Display for Change<(), StaleRevision> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("advance the revision in policy_state")
    }
}
