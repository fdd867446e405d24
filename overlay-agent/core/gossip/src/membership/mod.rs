//! Failure detection with the SWIM protocol, using the foca crate with a custom identity and wire
//! format. The resulting up or down state is only a hint.
//!
//! A member's SWIM identity consists of its node id, the generation of its newest signed node
//! record, and the number of times that it has rejoined in that generation. Its address comes from
//! the same record. Datagrams carry no addresses, so a node cannot redirect the probes for another
//! node. Updates about a member are accepted only if they match the member's signed record, see
//! [`GossipMembership::receive`].

mod config;
mod driver;
mod pacing;
mod wire;

pub use config::config;
pub use driver::{GossipMembership, LivenessHint, MAX_BROADCASTS, MembershipEffects};
pub use pacing::WITNESSES;
pub use wire::{GossipIdentity, MAX_RECORDS_IN_DATAGRAM, Message, PayloadError, parse};
