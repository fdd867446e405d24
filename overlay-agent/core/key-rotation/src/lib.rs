//! Key rotation: the state machine that runs on each node, and the schedule that the managers
//! follow.
//!
//! # On each node
//!
//! [`Rotation`] computes the SAs for each peer from the cluster state, the peers' messages and
//! kernel events. These steps run for each direction between two nodes, in each epoch:
//!
//! 1. Both nodes fetch the epoch's secrets. Each generates an ephemeral key and publishes it
//!    ([`RotationAction::Publish`]). If the epoch becomes active before the pair has its SAs, the
//!    nodes also send their keys directly to each other.
//! 2. The receiver chooses a slot and a session number, derives the keys and installs inbound SAs.
//! 3. Once the SAs are in its kernel, the receiver sends an [`Acknowledgement`].
//! 4. The sender installs outbound SAs with the same keys. When the managers activate the epoch,
//!    the sender switches to these SAs with a single write to the peer's BPF map entry.
//! 5. When the managers retire the old epoch, the sender removes its old outbound SAs, unless it
//!    still transmits with them. The receiver asks the sender for its state, and removes its old
//!    inbound SAs once the sender has removed its own.
//!
//! When either agent restarts with a new generation, steps 1 to 4 are repeated within the same
//! epoch, and the old SAs are removed once they are replaced. Either node can also repeat steps 2
//! to 4 without a manager, for example when an SA reaches [`RotationSettings::sequence_limit`].
//!
//! # Guarantees
//!
//! - Inbound SAs exist before traffic is sent, because the sender learns the slot only from the
//!   acknowledgement.
//! - An outbound key is never used twice. Session numbers are unique (see
//!   [`overlay_cluster::key::schedule::pair`]), and each key is emitted in only one
//!   [`RotationAction::Apply`], after which the state machine keeps no copy.
//! - A slot number is not reused while either node has SAs in it. The receiver skips such numbers,
//!   and a sender removes its old SAs before it installs new ones in the same slot.
//! - Each peer has at most four slots per direction, including those being removed.
//! - An epoch's secrets are dropped as soon as the epoch starts retiring.
//! - No rotation ends the traffic between two members. A pair keeps its last SAs until it has new
//!   ones, and is *overdue* meanwhile. A kept SA that leaves the kernel is never installed again.
//! - No SA is used beyond [`RotationSettings::max_age`].
//! - The SAs of a peer that the cluster state no longer lists are removed immediately.
//!
//! # On the managers
//!
//! [`schedule`] decides when an epoch is staged, activated and retired, based on the cluster state,
//! the time and the nodes' [`RotationDigest`]s. [`status`] summarizes this state for operators.

mod acknowledgement;
mod alarm;
mod alarms;
mod epochs;
mod log_view;
mod machine;
mod peer;
mod progress;
mod sa;
pub mod sas;
pub mod schedule;
mod settings;
mod slots;
pub mod status;
mod usage;

pub use acknowledgement::{
    Acknowledgement, AcknowledgementError, EpochState, MessageId, RejectedStaging, StagedSas,
};
pub use alarm::Alarm;
pub use log_view::{EpochRole, LogView, RotationMember};
pub use machine::{Rotation, RotationAction, RotationError, RotationIdentity};
pub use overlay_cluster::key::digest::{DigestError, LagReason, RotationDigest};
pub use sa::{AdoptedSa, Direction, KernelEvent, Keying, PeerSas, Sa, SlotKey, Transmit};
pub use settings::RotationSettings;
pub use usage::{LaneCounters, SaUsage, UsageHistory};
