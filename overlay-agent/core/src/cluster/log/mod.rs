//! The parts of the Raft log that belong to no feature: the encoding of entries, the leader's clock
//! check, the certificate authorities, the join tokens and the cluster settings.
//!
//! [`replicated`](crate::replicated) combines them with the features into the Raft state machine.

pub mod authorities;
pub mod clocks;
pub mod settings;
pub mod tokens;
pub mod wire;
