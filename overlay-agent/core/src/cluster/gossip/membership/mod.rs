//! Which members are up, according to foca (SWIM) with an identity and a wire format of its own.
//! The result is only a hint.
//!
//! A member's identity is its node id, the generation of its newest signed node record, and how
//! often it has rejoined since that start. Its address is the one in that record. No datagram can
//! name another address, so no node can redirect the probes of another. Statements of others about
//! a member count only if they agree with the member's own signed record: see
//! [`GossipMembership::receive`].

mod config;
mod driver;
mod wire;

pub use config::config;
pub use driver::{GossipMembership, LivenessHint, MAX_BROADCASTS, MembershipEffects};
pub use wire::{GossipIdentity, MAX_RECORDS_IN_DATAGRAM, Message, PayloadError, parse};
