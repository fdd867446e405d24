//! Messages between nodes over mutual TLS, and the answers of a manager.
//!
//! Four services, each with its own messages ([`message`]: a version byte, a kind, postcard; no
//! kind is longer than its limit):
//!
//! | service | who calls | messages |
//! |---|---|---|
//! | [`join`] | anybody with a token | one request: a certificate and the first view for a token |
//! | [`renew`] | a member whose certificate has expired | one request: a new certificate |
//! | [`member`] | a member | views, [`secrets`] of epochs, acknowledgements, anti-entropy, proposals |
//! | [`raft`] | a manager, of a manager | how the managers agree on their log |
//!
//! [`handler`] decides on a request: from the request, its sender and the state of the managers'
//! log it derives an answer, a command for the log, or a task for the caller. It checks the log on
//! every request, because the roster that a TLS handshake used may be an hour old. [`permission`]
//! says who may propose which command. [`prepare`] runs the checks of the features on the leader,
//! before a command is appended. [`new_cluster`] makes the first entry of the log.

pub mod handler;
pub mod join;
pub mod member;
pub mod message;
mod nested;
pub mod new_cluster;
pub mod permission;
pub mod prepare;
pub mod raft;
pub mod renew;
pub mod secrets;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
