//! The messages between two peers. A message has the sender's ephemeral keys, the SAs that it has
//! staged for the receiver, and the slot in which it sends. Each message has the complete state, so
//! any one that arrives is enough, and lost, repeated or late messages do no harm.
//!
//! The sender signs the envelope around the message. The body still names the cluster and both
//! nodes, so that another node cannot use a signed message.

use overlay_ebpf::abi::{Epoch, PeerIndex, Slot};
use serde::{Deserialize, Serialize};

use crate::{
    cluster::id::{ClusterId, EpochName, Generation, NodeId},
    key::schedule::PublicKey,
};

/// One message from a node to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgement {
    pub cluster: ClusterId,
    pub from: NodeId,
    pub to: NodeId,
    /// The index of the sender, with which its SPIs begin.
    pub index: PeerIndex,
    /// The start of the sender's agent.
    pub generation: Generation,
    /// Grows within a generation whenever one of the next fields changes.
    pub sequence: u64,
    /// The last message of the receiver that the sender has received.
    pub seen: Option<MessageId>,
    /// Whether the sender repeats the message until a message of the receiver names it in `seen`.
    pub wants_reply: bool,
    /// The state of each live epoch, at most [`Self::MAX_EPOCHS`].
    pub epochs: Vec<EpochState>,
    /// The slots of SAs towards the receiver that the sender's kernel holds, at most
    /// [`Self::MAX_SLOTS`].
    pub outbound_slots: Vec<Slot>,
    /// The slot among `held` in which the sender sends, and its epoch.
    pub transmit: Option<(Slot, Epoch)>,
}

/// Names one message of the other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MessageId {
    pub generation: Generation,
    pub sequence: u64,
}

/// The state of one epoch between the two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochState {
    pub epoch: EpochName,
    /// The sender's ephemeral key in this epoch and generation.
    pub public: PublicKey,
    pub lanes: u8,
    /// The SAs on which the sender can receive now.
    pub staged: Option<StagedSas>,
    /// The last staging of the receiver that the sender cannot use.
    pub rejected: Option<RejectedStaging>,
}

/// Inbound SAs that are installed for exactly these keys, so the receiver of the message may send
/// on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedSas {
    /// The agent start of the message's receiver, which will send on these SAs.
    pub sender_generation: Generation,
    /// The ephemeral key of the message's receiver.
    pub sender_public: PublicKey,
    pub slot: Slot,
    /// Lanes 0 to `lanes - 1` are installed.
    pub lanes: u8,
    /// The number of the staging: see `keys::pair`.
    pub session: u64,
}

/// A staging whose SAs the kernel of the sending side has refused or lost, so their keys cannot be
/// used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedStaging {
    /// The agent start of the node that staged the SAs.
    pub receiver_generation: Generation,
    pub session: u64,
}

/// Why bytes are not an [`Acknowledgement`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AcknowledgementError {
    /// The first byte names a version that this release does not read.
    #[error("the key acknowledgement has format version {0}, but this release supports version \
         {version}; upgrade the older node", version = Acknowledgement::VERSION)]
    Version(u8),
    /// The bytes are empty or do not decode.
    #[error("the key acknowledgement is malformed: {0}")]
    Malformed(#[from] postcard::Error),
    /// Bytes follow the message.
    #[error("the key acknowledgement has {0} unexpected bytes at its end")]
    Trailing(usize),
    /// The message is longer than any that this release writes.
    #[error("the key acknowledgement is too large: {0} bytes, and the limit is {max}", max = Acknowledgement::MAX_LEN)]
    TooLong(usize),
    /// A list has too many entries, or one entry twice.
    #[error("the key acknowledgement lists too many or duplicate {0}")]
    List(&'static str),
    /// The number of lanes is not 1 to 16.
    #[error("the key acknowledgement specifies {0} lanes, but the allowed range is 1 to 16")]
    Lanes(u8),
    /// The slot in which the sender sends is missing among those that it holds.
    #[error(
        "the key acknowledgement specifies slot {0} for sending, but does not list that slot as \
         installed"
    )]
    Transmit(Slot),
}

impl Acknowledgement {
    pub const VERSION: u8 = 1;
    /// Most epochs in one message: the active and the staged one.
    pub const MAX_EPOCHS: usize = 2;
    /// Most slots of one direction of a pair at one time.
    pub const MAX_SLOTS: usize = 4;
    /// Longest message in bytes, which fits one datagram.
    pub const MAX_LEN: usize = 400;

    /// Encodes the version byte and the message in postcard.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = vec![Self::VERSION];
        bytes.extend(postcard::to_stdvec(self).expect("plain fields encode"));
        bytes
    }

    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AcknowledgementError> {
        use AcknowledgementError as E;
        if bytes.len() > Self::MAX_LEN {
            return Err(E::TooLong(bytes.len()));
        }
        let (version, body) = bytes
            .split_first()
            .ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
        if *version != Self::VERSION {
            return Err(E::Version(*version));
        }
        let (message, rest) = postcard::take_from_bytes::<Self>(body)?;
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
        fn random_input_never_panics(mut bytes in vec(any::<u8>(), 0..500), versioned: bool) {
            if versioned && !bytes.is_empty() {
                bytes[0] = Acknowledgement::VERSION;
            }
            let _ = Acknowledgement::from_bytes(&bytes);
        }

        #[test]
        fn mutated_message_is_rejected_or_round_trips(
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
