//! The managers' replicated state: a deterministic state machine whose input is the Raft log.
//!
//! [`state::LogState::apply`] applies one [`command::Command`] at a time, and returns a
//! [`command::CommandOutcome`] or an [`error::LogCommandError`]. It does not depend on Raft, disks
//! or clocks. Each log entry carries the leader's time, and the state's time never decreases. The
//! same commands produce a byte-identical [`snapshot`] on every manager, and a rejected command
//! changes nothing.
//!
//! | Module | Contents |
//! |---|---|
//! | [`member_list`](crate::member_list), [`member`](crate::member) | the cluster's members, whose indices are never reused |
//! | [`authorities`](crate::log::authorities) | the trusted root CAs and their keys |
//! | [`tokens`](crate::log::tokens) | the join tokens |
//! | [`network`](crate::network) | the networks and their attachment policies |
//! | [`network::blocks`](crate::network::blocks) | the address blocks leased to each node |
//! | [`key::epochs`](crate::key::epochs) | the key epochs, their secrets, and the rotation phase |
//! | [`settings`](crate::log::settings) | the settings that must be equal on all nodes |
//! | [`rows`](crate::rows::log) | all state that was added in release 0.4 or later |
//!
//! Each node pulls a [`view`] of this state without secrets, and assigns addresses from its own
//! [`pool`](crate::network::pool). The proposer of a command authorizes the requester, and the
//! state machine checks that the command is valid. A command has the same effect in every release.
//! Decisions that may differ between releases are taken by the leader in
//! `overlay_control::prepare`.
//!
//! A departed node may still know epoch secrets and use its old addresses. Its address blocks, and
//! the VNIs of removed networks that had blocks, are therefore freed only after the newest epoch at
//! the time of removal has retired.

pub mod backup;
mod changes;
pub mod command;
pub mod demotions;
pub mod error;
mod former_managers;
pub mod history;
pub mod intent_log;
pub mod issue;
pub mod recovery;
pub mod rejoin;
pub mod row_error;
pub mod saved;
pub mod shared_secrets;
pub mod snapshot;
pub mod state;
pub mod store;
pub mod takeover;
pub mod view;
mod view_changes;

#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
#[cfg(any(test, feature = "testing"))]
pub mod random_commands;
#[cfg(test)]
mod tests;
