//! Opens datagrams, with at most one MAC check for each.
//!
//! An authentic datagram comes from a node that has the epoch's secret, which every member has. A
//! hostile member can therefore forge the datagrams of another. With a counter far ahead it can
//! also move the other's replay window, after which the real datagrams count as too old until the
//! other starts again. The records of that member still travel by anti-entropy, which authenticates
//! by certificate, so only the hints about who is up are disturbed.

use std::collections::{BTreeMap, VecDeque};

use aes_gcm::aead::{Aead as _, Payload};

use super::{
    BootNonce, EnvelopeHeader, EpochId, HeaderError, ReplayWindow, cipher, datagram_key, nonce,
};
use crate::{
    cluster::id::{EpochName, NodeId},
    secret::Secret,
};

/// Most epochs that are accepted at once: the staged one, the active one and the one in its grace
/// period.
pub const MAX_EPOCHS: usize = 3;
/// Most derived keys that are kept at once. A dropped key must be derived again, and its replay
/// window stays.
pub const MAX_CACHED_KEYS: usize = 8192;

/// The senders from which datagrams are accepted.
pub trait SenderLookup {
    /// Whether the node is in the roster and is not this node.
    fn is_member(&self, node: NodeId) -> bool;

    /// The boot nonce of the node's newest signed record.
    fn boot_nonce(&self, node: NodeId) -> Option<BootNonce>;
}

/// The content of an authentic datagram, which only a node with the epoch's gossip secret can make.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedEnvelope {
    pub sender: NodeId,
    pub payload: Vec<u8>,
}

/// Why a datagram was not opened. The fields of the errors come from a header that is not
/// authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// The sender is not a member, or is this node itself.
    #[error(
        "the sender of the gossip datagram, {0}, is not in the member list of this cluster, so \
         the datagram is ignored"
    )]
    NotMember(NodeId),
    /// The datagram is sealed with an epoch whose secret this node does not have.
    #[error(
        "cannot decrypt the gossip datagram from {sender}: this node does not have the key \
         version (epoch {epoch}) that it is encrypted with"
    )]
    UnknownEpoch { sender: NodeId, epoch: EpochId },
    /// No signed record of the sender names this boot nonce.
    #[error(
        "cannot verify the gossip datagram from {sender}: that node's agent has started or \
         restarted, and this node has not received the signed announcement of that start yet"
    )]
    UnknownBootNonce { sender: NodeId, boot: BootNonce },
    /// The datagram was received before, or is older than the replay window.
    #[error(
        "the gossip datagram from {sender} with counter {counter} is a duplicate or is too old, \
         so it is ignored as a possible replay"
    )]
    Replayed { sender: NodeId, counter: u64 },
    /// The authentication tag is wrong.
    #[error(
        "the gossip datagram that claims to be from {sender} failed authentication: it is forged \
         or corrupt"
    )]
    Forged { sender: NodeId },
}

/// The receiving side of a node's envelopes.
#[derive(Debug, Default)]
pub struct EnvelopeOpener {
    /// The secrets are boxed, as the keys are, so that no copy of a secret stays behind when the
    /// container moves its elements.
    epochs: Vec<(EpochId, Box<Secret>)>,
    keys: BTreeMap<(NodeId, EpochId), (BootNonce, Box<Secret>)>,
    /// The keys in the order in which they were derived, because the oldest is dropped first.
    key_order: VecDeque<(NodeId, EpochId)>,
    /// One replay window per member, kept as long as the member's boot nonce stays the same.
    windows: BTreeMap<NodeId, (BootNonce, ReplayWindow)>,
}

impl EnvelopeOpener {
    /// Accepts an epoch until it is retired. Beyond [`MAX_EPOCHS`] the oldest epoch is retired.
    pub fn accept(&mut self, epoch: EpochName, secret: &Secret) {
        let epoch = EpochId::from(epoch);
        self.retire(epoch);
        self.epochs.push((epoch, Box::new(secret.clone())));
        self.epochs.sort_by_key(|(epoch, _)| *epoch);
        if self.epochs.len() > MAX_EPOCHS {
            let oldest = self.epochs[0].0;
            self.retire(oldest);
        }
    }

    /// Forgets the secret of an epoch and every key derived from it; both are zeroized.
    pub fn retire(&mut self, epoch: EpochId) {
        self.epochs.retain(|(accepted, _)| *accepted != epoch);
        self.keys.retain(|(_, key_epoch), _| *key_epoch != epoch);
        self.key_order.retain(|(_, key_epoch)| *key_epoch != epoch);
    }

    pub fn newest_epoch(&self) -> Option<EpochId> {
        self.epochs.last().map(|(epoch, _)| *epoch)
    }

    /// Forgets the key and the window of a node that left the roster.
    pub fn remove_node(&mut self, node: NodeId) {
        self.windows.remove(&node);
        self.keys.retain(|(owner, _), _| *owner != node);
        self.key_order.retain(|(owner, _)| *owner != node);
    }

    pub fn open(
        &mut self,
        datagram: &[u8],
        senders: &impl SenderLookup,
    ) -> Result<OpenedEnvelope, OpenError> {
        let (header, aad, sealed) = EnvelopeHeader::split(datagram)?;
        let EnvelopeHeader {
            epoch,
            sender,
            boot,
            counter,
        } = header;
        if !senders.is_member(sender) {
            return Err(OpenError::NotMember(sender));
        }
        let Some((_, secret)) = self.epochs.iter().find(|(accepted, _)| *accepted == epoch) else {
            return Err(OpenError::UnknownEpoch { sender, epoch });
        };
        if senders.boot_nonce(sender) != Some(boot) {
            return Err(OpenError::UnknownBootNonce { sender, boot });
        }
        let fresh = (boot, ReplayWindow::default());
        let (_, window) = self
            .windows
            .entry(sender)
            .and_modify(|known| {
                if known.0 != boot {
                    *known = fresh.clone();
                }
            })
            .or_insert_with(|| fresh.clone());
        if !window.is_new(counter) {
            return Err(OpenError::Replayed { sender, counter });
        }
        let name = (sender, epoch);
        if self
            .keys
            .get(&name)
            .is_none_or(|(key_boot, _)| *key_boot != boot)
        {
            if self.keys.len() == MAX_CACHED_KEYS
                && let Some(first) = self.key_order.pop_front()
            {
                self.keys.remove(&first);
            }
            let key = datagram_key(secret, sender, boot);
            if self.keys.insert(name, (boot, key)).is_none() {
                self.key_order.push_back(name);
            }
        }
        let (_, key) = &self.keys[&name];
        let payload = cipher(key)
            .decrypt(&nonce(counter).into(), Payload { msg: sealed, aad })
            .map_err(|_| OpenError::Forged { sender })?;
        window.mark_received(counter);
        Ok(OpenedEnvelope { sender, payload })
    }

    #[cfg(test)]
    pub(super) fn epochs(&self) -> Vec<u32> {
        self.epochs.iter().map(|(epoch, _)| epoch.number).collect()
    }

    #[cfg(test)]
    pub(super) fn key_count(&self) -> usize {
        assert_eq!(self.keys.len(), self.key_order.len());
        self.keys.len()
    }
}
