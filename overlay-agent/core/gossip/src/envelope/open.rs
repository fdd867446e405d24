//! Authenticates and decrypts received gossip datagrams, with at most one tag check per datagram.
//!
//! Authentication proves only that the sender has the epoch's secret, which all members share. A
//! malicious member can therefore forge another member's datagrams. By sending a very high counter
//! it can also advance the victim's replay window, so that the victim's real datagrams are dropped
//! as too old until the victim restarts.
//!
//! Such an attack disturbs only the liveness hints. The victim's records still propagate through
//! anti-entropy, which authenticates peers by certificate.

use std::collections::{BTreeMap, VecDeque};

use aes_gcm::aead::{Aead as _, Payload};
use overlay_cluster::id::{EpochName, NodeId};
use overlay_primitives::secret::Secret;

use super::{
    BootNonce, EnvelopeHeader, EpochId, HeaderError, ReplayWindow, cipher, datagram_key, nonce,
};

/// Maximum number of epochs that are accepted simultaneously: the staged epoch, the active epoch,
/// and the previous epoch during its grace period.
pub const MAX_EPOCHS: usize = 3;
/// Maximum number of cached datagram keys. An evicted key is derived again when needed, and the
/// sender's replay window is unaffected.
pub const MAX_CACHED_KEYS: usize = 8192;

/// Looks up the nodes from which datagrams are accepted.
pub trait SenderLookup {
    /// Returns whether `node` is in the member list and is not the local node.
    fn is_member(&self, node: NodeId) -> bool;

    /// Returns the boot nonce from the node's newest signed node record.
    fn boot_nonce(&self, node: NodeId) -> Option<BootNonce>;
}

/// A decrypted datagram. Its authentication proves that it was created with the epoch's gossip
/// secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenedEnvelope {
    pub sender: NodeId,
    pub payload: Vec<u8>,
}

/// The reason why a received datagram was rejected. The fields come from the unauthenticated header
/// and cannot be trusted.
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
    /// The datagram is encrypted under an epoch whose secret this node does not have.
    #[error(
        "cannot decrypt the gossip datagram from {sender}: this node does not have the key \
         version (epoch {epoch}) that it is encrypted with"
    )]
    UnknownEpoch { sender: NodeId, epoch: EpochId },
    /// The boot nonce does not match the sender's signed node record, or that record has not
    /// arrived.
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

/// Authenticates and decrypts incoming datagrams, and rejects replays.
#[derive(Debug, Default)]
pub struct EnvelopeOpener {
    /// The accepted epochs, oldest first. Secrets and keys are boxed, so that a container leaves no
    /// copy of them in memory when it moves its elements.
    epochs: Vec<(EpochId, Box<Secret>)>,
    keys: BTreeMap<(NodeId, EpochId), (BootNonce, Box<Secret>)>,
    /// The cached keys in order of derivation. The oldest key is evicted first.
    key_order: VecDeque<(NodeId, EpochId)>,
    /// One replay window per member. A window is reset when the member's boot nonce changes.
    windows: BTreeMap<NodeId, (BootNonce, ReplayWindow)>,
}

impl EnvelopeOpener {
    /// Accepts datagrams of `epoch` until it is retired. If this exceeds [`MAX_EPOCHS`], the oldest
    /// epoch is retired.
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

    /// Removes and zeroizes the secret of `epoch` and every key derived from it.
    pub fn retire(&mut self, epoch: EpochId) {
        self.epochs.retain(|(accepted, _)| *accepted != epoch);
        self.keys.retain(|(_, key_epoch), _| *key_epoch != epoch);
        self.key_order.retain(|(_, key_epoch)| *key_epoch != epoch);
    }

    pub fn newest_epoch(&self) -> Option<EpochId> {
        self.epochs.last().map(|(epoch, _)| *epoch)
    }

    /// Removes the cached keys and the replay window of a node that has left the member list.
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
