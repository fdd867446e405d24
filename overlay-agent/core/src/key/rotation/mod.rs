//! The rotation of keys: the state machine of each node, and the schedule of the managers.
//!
//! # One node
//!
//! [`Rotation`] derives the SAs of each peer from the managers' log, the messages of peers and the
//! reports of the kernel. For every ordered pair of nodes and every live epoch:
//!
//! 1. Both nodes pull the epoch's secrets, make an ephemeral key each and publish it
//!    ([`RotationAction::Publish`]).
//! 2. The receiver chooses a slot and a session number, derives the keys and installs inbound SAs.
//! 3. Once its kernel has them, it sends an [`Acknowledgement`]. The sender learns the slot only
//!    from that message, so the receiver is ready by then.
//! 4. The sender installs outbound SAs with the same keys, and sends in them when the log makes the
//!    epoch active: one write of the peer's map entry.
//! 5. When the log retires the old epoch, the sender removes its outbound SAs after
//!    [`RotationSettings::drain`]. The receiver removes its inbound SAs when the sender has
//!    reported that, or after [`RotationSettings::linger`].
//!
//! A new start of either agent (generation) repeats steps 1 to 4 within the epoch, and the old SAs
//! are removed when they are replaced. A key leaves the state machine once, in one
//! [`RotationAction::Apply`], and no copy stays behind.
//!
//! | guarantee | by |
//! |---|---|
//! | receive before send | the slot is named only in the acknowledgement |
//! | no outbound key twice | `keys::pair`, "Session"; each key handed out once |
//! | a slot is not reused while anyone knows it | the receiver passes over what either end holds; a sender removes first |
//! | bounded SAs | four slots per direction and peer, those being removed among them |
//! | no secret outlives its use | an epoch's secrets go when it begins to retire |
//!
//! # The managers
//!
//! [`schedule`] decides from the log, the clock and the [`RotationDigest`]s of the nodes when an epoch is
//! staged, activated and retired. [`status`] describes the same for an operator.

mod acknowledgement;
mod alarm;
mod alarms;
mod digest;
mod epochs;
mod log_view;
mod machine;
mod peer;
mod sa;
pub mod schedule;
mod settings;
mod slots;
pub mod status;

pub use acknowledgement::{
    Acknowledgement, AcknowledgementError, EpochState, MessageId, RejectedStaging, StagedSas,
};
pub use alarm::Alarm;
pub use digest::{DigestError, LagReason, RotationDigest};
pub use log_view::{EpochRole, LogView, RotationMember};
pub use machine::{Rotation, RotationAction, RotationError, RotationIdentity, SaUsage};
pub use sa::{AdoptedSa, Direction, KernelEvent, Keying, PeerSas, Sa, SlotKey, Transmit};
pub use settings::RotationSettings;
