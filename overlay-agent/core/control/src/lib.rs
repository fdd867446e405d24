//! The control protocol: the messages that nodes exchange over mutual TLS, and the logic that
//! handles them.
//!
//! There are four services. [`message`] defines their common framing and size limits.
//!
//! | Service | Client | Purpose |
//! |---|---|---|
//! | [`join`] | A host with a join token | Obtain a certificate and the first view |
//! | [`renew`] | A member with an expired certificate | Obtain a new certificate |
//! | [`member`] | A member | Views, [`secrets`], key acknowledgements, anti-entropy, proposals |
//! | [`raft`] | A manager | Raft replication between managers |
//!
//! [`handler`] turns a request into a response, a Raft command, or a task for the calling code. It
//! checks the sender against the cluster state on every request, because the member list used for
//! the TLS handshake may be an hour old.
//!
//! [`permission`] defines which nodes may propose which commands. [`prepare`] runs the features'
//! checks on the leader before a command is appended. [`new_cluster`] creates the first entry of
//! the Raft log.
#![forbid(unsafe_code)]

pub mod grant_encoder;
pub mod handler;
pub mod join;
pub mod member;
pub mod message;
mod nested;
pub mod new_cluster;
pub mod pacing;
pub mod permission;
pub mod prepare;
pub mod raft;
pub mod renew;
#[cfg(test)]
mod replay;
pub mod roster;
pub mod secrets;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;
