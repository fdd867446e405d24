//! The parts of the Raft log that are independent of any feature: the encoding of entries, the
//! leader's clock check, the certificate authorities, the join tokens and the cluster settings.
//!
//! [`replicated`](crate::replicated) combines these parts with the features' state to form the Raft
//! state machine.

pub mod authorities;
pub mod clocks;
pub mod settings;
pub mod tokens;
pub mod wire;
