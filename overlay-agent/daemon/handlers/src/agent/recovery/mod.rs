//! Recovers a cluster that has lost its managers, from a backup or from its saved state.
//!
//! `backup` and `takeover` read the state and check their preconditions. Both then pass the state
//! to the `executor`.

pub(crate) mod backup;
pub(crate) mod etcd_restore;
mod executor;
pub(crate) mod restore_preview;
pub mod takeover;
