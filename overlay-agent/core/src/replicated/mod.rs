//! The replicated state of the managers: a deterministic state machine whose input is their log.
//!
//! [`state::LogState::apply`] takes one [`command::Command`] after the other and returns a
//! [`command::CommandOutcome`] or a [`error::LogCommandError`]. It uses neither raft nor disks nor
//! clocks: the time of the leader is part of each command, and never goes back. The same commands
//! give the same bytes of a [`snapshot`] on every manager, and a refused command changes nothing.
//!
//! | part | holds |
//! |---|---|
//! | [`roster`](crate::cluster::roster), [`member`](crate::cluster::member) | who belongs to the cluster, with indices that are never given twice |
//! | [`authorities`](crate::cluster::log::authorities) | the trusted roots with their keys: what issues certificates |
//! | [`tokens`](crate::cluster::log::tokens) | the join tokens |
//! | [`network`](crate::network) | networks, and who may attach |
//! | [`network::blocks`](crate::network::blocks) | which node gives which addresses |
//! | [`key::epochs`](crate::key::epochs) | key epochs, their secrets, and how far a rotation is |
//! | [`settings`](crate::cluster::log::settings) | what all nodes must have alike |
//! | [`rows`](crate::cluster::rows::log) | all that release 0.4 and later ones store |
//!
//! A node pulls its [`view`] of this state, without secrets, and assigns addresses from its
//! [`pool`](crate::network::pool). The proposer of a command has checked who asks for it, and the log checks that it
//! fits. What a command does is the same in every release; what a release decides in its own way,
//! its leader [`prepare`](crate::control::prepare)s.
//!
//! A node that is gone may still know epochs and use what it had. Its address blocks, and the VNIs
//! of removed networks with blocks, are therefore free only when the newest epoch of that time has
//! retired.

pub mod backup;
mod changes;
pub mod command;
pub mod error;
mod former_managers;
pub mod issue;
pub mod recovery;
pub mod row_error;
pub mod snapshot;
pub mod state;
pub mod view;

#[cfg(test)]
pub(crate) mod fixtures;
#[cfg(test)]
mod replay;
#[cfg(test)]
mod tests;
