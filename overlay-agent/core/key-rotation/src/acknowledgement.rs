//! The acknowledgement message, with which two peers coordinate their SAs.
//!
//! A message contains the sender's ephemeral keys, the inbound SAs that it has installed for the
//! recipient, and the key slot in which it transmits. Every message carries the complete state, so
//! lost, duplicated and reordered messages are harmless.
//!
//! The enclosing transport authenticates the sender. The body also identifies the cluster and both
//! nodes, so that a message cannot be replayed to a different node.

use overlay_cluster::{
    Malformed,
    id::{ClusterId, EpochName, Generation, NodeId},
    key::schedule::PublicKey,
};
use overlay_ebpf::abi::{Epoch, PeerIndex, Slot};
use serde::{Deserialize, Serialize};

/// A node's complete key rotation state towards one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgement {
    pub cluster: ClusterId,
    pub from: NodeId,
    pub to: NodeId,
    /// The sender's peer index, which forms the leading bits of its SPIs.
    pub index: PeerIndex,
    /// The generation of the sender's agent.
    pub generation: Generation,
    /// The message's sequence number. Within a generation, it increases whenever the reported state
    /// changes.
    pub sequence: u64,
    /// The latest message that the sender has received from the recipient.
    pub seen: Option<MessageId>,
    /// Whether the sender will retransmit this message until the recipient confirms it in its own
    /// `seen` field.
    pub wants_reply: bool,
    /// The sender's state for each active or staged epoch, with at most [`Self::MAX_EPOCHS`]
    /// entries.
    pub epochs: Vec<EpochState>,
    /// The slots in which the sender has outbound SAs towards the recipient, with at most
    /// [`Self::MAX_SLOTS`] entries.
    pub outbound_slots: Vec<Slot>,
    /// The key slot in which the sender currently transmits, and that slot's epoch. The slot must
    /// be in `outbound_slots`.
    pub transmit: Option<(Slot, Epoch)>,
}

/// Identifies one acknowledgement among all that a node has sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MessageId {
    pub generation: Generation,
    pub sequence: u64,
}

/// The sender's ephemeral key and SAs for one epoch, as reported in an [`Acknowledgement`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochState {
    pub epoch: EpochName,
    /// The sender's ephemeral public key for this epoch and generation.
    pub public: PublicKey,
    pub lanes: u8,
    /// The inbound SAs that the sender has installed for traffic from the recipient.
    pub staged: Option<StagedSas>,
    /// The latest set of SAs that the recipient staged and that the sender cannot use.
    pub rejected: Option<RejectedStaging>,
}

/// Describes inbound SAs that a node has installed. The peer that receives this description may
/// transmit with them, provided that the generation and public key match its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedSas {
    /// The generation of the peer that will transmit with these SAs, which is the recipient of the
    /// acknowledgement.
    pub sender_generation: Generation,
    /// The ephemeral public key of the peer that will transmit with these SAs.
    pub sender_public: PublicKey,
    pub slot: Slot,
    /// The number of installed SA lanes, which are numbered from 0.
    pub lanes: u8,
    /// The unique number of this set of SAs, an input to their keys. See
    /// [`overlay_cluster::key::schedule::pair`].
    pub session: u64,
}

/// Identifies staged SAs that the transmitting node's kernel failed to install or lost. Their keys
/// must not be reused, so the receiving node must stage new SAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedStaging {
    /// The generation of the node that staged the SAs.
    pub receiver_generation: Generation,
    pub session: u64,
}

/// An error from decoding an [`Acknowledgement`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AcknowledgementError {
    /// This release does not support the format version in the first byte.
    #[error("the key acknowledgement has format version {0}, but this release supports version \
         {version}; upgrade the older node", version = Acknowledgement::VERSION)]
    Version(u8),
    /// The input is empty or is not valid postcard.
    #[error("the key acknowledgement is malformed: {0}")]
    Malformed(#[from] Malformed),
    /// The given number of unexpected bytes follows the message.
    #[error("the key acknowledgement has {0} unexpected bytes at its end")]
    Trailing(usize),
    /// The message is longer than [`Acknowledgement::MAX_LEN`].
    #[error("the key acknowledgement is too large: {0} bytes, and the limit is {max}", max = Acknowledgement::MAX_LEN)]
    TooLong(usize),
    /// The list of epochs or key slots is too long or has duplicates, or the epochs are not sorted.
    #[error("the key acknowledgement lists too many or duplicate {0}")]
    List(&'static str),
    /// The number of SA lanes is outside the range 1 to 16.
    #[error("the key acknowledgement specifies {0} lanes, but the allowed range is 1 to 16")]
    Lanes(u8),
    /// The key slot in which the sender transmits is not among its outbound slots.
    #[error(
        "the key acknowledgement specifies slot {0} for sending, but does not list that slot as \
         installed"
    )]
    Transmit(Slot),
}

impl Acknowledgement {
    pub const VERSION: u8 = 1;
    /// Maximum number of epochs in one message: the active epoch and the staged epoch.
    pub const MAX_EPOCHS: usize = 2;
    /// Maximum number of key slots that exist simultaneously in one direction between two nodes.
    pub const MAX_SLOTS: usize = 4;
    /// Maximum length of an encoded message in bytes. A message of this size fits into one
    /// datagram.
    pub const MAX_LEN: usize = 400;

    /// Encodes the message as a version byte followed by postcard.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![Self::VERSION];
        postcard::to_extend(self, &mut bytes).expect("plain fields encode");
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AcknowledgementError> {
        use AcknowledgementError as E;
        if bytes.len() > Self::MAX_LEN {
            return Err(E::TooLong(bytes.len()));
        }
        let (version, body) = bytes.split_first().ok_or(Malformed::Truncated)?;
        if *version != Self::VERSION {
            return Err(E::Version(*version));
        }
        let (message, rest) = postcard::take_from_bytes::<Self>(body).map_err(Malformed::from)?;
        if !rest.is_empty() {
            return Err(E::Trailing(rest.len()));
        }
        message.check()?;
        Ok(message)
    }

    fn check(&self) -> Result<(), AcknowledgementError> {
        use AcknowledgementError as E;
        let ascending = self.epochs.is_sorted_by(|a, b| a.epoch < b.epoch);
        if self.epochs.len() > Self::MAX_EPOCHS || !ascending {
            return Err(E::List("epochs"));
        }
        let is_duplicate = |(i, slot): (usize, &Slot)| self.outbound_slots[..i].contains(slot);
        if self.outbound_slots.len() > Self::MAX_SLOTS
            || self.outbound_slots.iter().enumerate().any(is_duplicate)
        {
            return Err(E::List("slots"));
        }
        let lanes =
            |state: &EpochState| [Some(state.lanes), state.staged.map(|staged| staged.lanes)];
        if let Some(lanes) = self
            .epochs
            .iter()
            .flat_map(lanes)
            .flatten()
            .find(|lanes| !(1..=16).contains(lanes))
        {
            return Err(E::Lanes(lanes));
        }
        match self.transmit {
            Some((slot, _)) if !self.outbound_slots.contains(&slot) => Err(E::Transmit(slot)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    prop_compose! {
        fn any_epoch_name()(incarnation: u32, number: u32, hash: [u8; 8]) -> EpochName {
            EpochName { incarnation, number, hash }
        }
    }

    prop_compose! {
        fn any_staged()(generation: u64, public: [u8; 32], slot: u8, lanes in 1..=16u8, session: u64) -> StagedSas {
            StagedSas {
                sender_generation: Generation(generation),
                sender_public: PublicKey::from_bytes(public),
                slot: Slot::new(slot),
                lanes,
                session,
            }
        }
    }

    prop_compose! {
        fn any_state()(
            epoch in any_epoch_name(),
            public: [u8; 32],
            lanes in 1..=16u8,
            staged in option::of(any_staged()),
            rejected: Option<(u64, u64)>,
        ) -> EpochState {
            EpochState {
                epoch,
                public: PublicKey::from_bytes(public),
                lanes,
                staged,
                rejected: rejected.map(|(generation, session)| RejectedStaging {
                    receiver_generation: Generation(generation),
                    session,
                }),
            }
        }
    }

    prop_compose! {
        fn any_acknowledgement()(
            (cluster, from, to) in any::<([u8; 16], [u8; 16], [u8; 16])>(),
            index in 1..=PeerIndex::MAX,
            (generation, sequence, wants_reply) in any::<(u64, u64, bool)>(),
            seen: Option<(u64, u64)>,
            mut epochs in vec(any_state(), 0..=Acknowledgement::MAX_EPOCHS),
            outbound_slots in proptest::collection::btree_set(any::<u8>(), 0..=Acknowledgement::MAX_SLOTS),
            epoch: u32,
            sends: bool,
        ) -> Acknowledgement {
            epochs.sort_by_key(|state| state.epoch);
            let outbound_slots: Vec<_> = outbound_slots.into_iter().map(Slot::new).collect();
            Acknowledgement {
                cluster: ClusterId::from_bytes(cluster),
                from: NodeId::from_bytes(from),
                to: NodeId::from_bytes(to),
                index: PeerIndex::new(index).expect("in range"),
                generation: Generation(generation),
                sequence,
                seen: seen.map(|(generation, sequence)| MessageId { generation: Generation(generation), sequence }),
                wants_reply,
                epochs,
                transmit: outbound_slots.first().filter(|_| sends).map(|slot| (*slot, Epoch::new(epoch))),
                outbound_slots,
            }
        }
    }

    proptest! {
        #[test]
        fn acknowledgements_round_trip(message in any_acknowledgement()) {
            let bytes = message.to_bytes();
            prop_assert!(bytes.len() <= Acknowledgement::MAX_LEN, "{} bytes", bytes.len());
            prop_assert_eq!(Acknowledgement::from_bytes(&bytes), Ok(message));
            for len in 0..bytes.len() {
                prop_assert!(Acknowledgement::from_bytes(&bytes[..len]).is_err());
            }
        }

        #[test]
        fn rotation_acknowledgement_parser_never_panics_on_random_input(mut bytes in vec(any::<u8>(), 0..500), versioned: bool) {
            if versioned && !bytes.is_empty() {
                bytes[0] = Acknowledgement::VERSION;
            }
            let _ = Acknowledgement::from_bytes(&bytes);
        }

        #[test]
        fn mutated_rotation_acknowledgement_is_rejected_or_round_trips(
            message in any_acknowledgement(), at: prop::sample::Index, byte: u8,
        ) {
            let mut bytes = message.to_bytes();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            if let Ok(read) = Acknowledgement::from_bytes(&bytes) {
                prop_assert_eq!(Acknowledgement::from_bytes(&read.to_bytes()), Ok(read));
            }
        }
    }
}
