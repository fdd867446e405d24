//! Encrypts outgoing gossip datagrams. The key changes with each epoch, and one counter numbers all
//! datagrams until the agent exits.

use aes_gcm::aead::{Aead as _, Payload};
use overlay_cluster::id::{EpochName, NodeId};
use overlay_primitives::secret::Secret;

use super::{
    BootNonce, EnvelopeHeader, EpochId, MAX_DATAGRAM_LEN, MAX_PAYLOAD_LEN, cipher, datagram_key,
    nonce,
};

/// An error from encrypting a gossip datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeSealError {
    /// No epoch has been activated yet, or the active epoch was retired.
    #[error(
        "cannot encrypt the gossip datagram: this node has not fetched the current encryption \
         secrets from a manager yet"
    )]
    NoEpoch,
    /// The datagram counter has reached its maximum. It never wraps around.
    #[error(
        "cannot send gossip because the counter that numbers this agent's datagrams is \
         exhausted: restart the agent"
    )]
    Exhausted,
    /// The payload is empty or too long.
    #[error(
        "a payload of {0} bytes does not fit in a gossip datagram, which holds 1 to \
         {MAX_PAYLOAD_LEN} bytes"
    )]
    Length(usize),
}

/// Encrypts this node's outgoing datagrams during one run of the agent.
#[derive(Debug)]
pub struct EnvelopeSealer {
    sender: NodeId,
    boot: BootNonce,
    epoch: Option<(EpochId, Box<Secret>)>,
    counter: u64,
}

impl EnvelopeSealer {
    /// Creates a sealer without an active epoch.
    ///
    /// `boot` must be freshly generated. Two sealers with the same boot nonce would reuse AES-GCM
    /// nonces.
    pub const fn new(sender: NodeId, boot: BootNonce) -> Self {
        Self {
            sender,
            boot,
            epoch: None,
            counter: 0,
        }
    }

    /// Encrypts all further datagrams under `epoch`. The counter is not reset, so returning to an
    /// earlier epoch cannot reuse a nonce.
    pub fn activate(&mut self, epoch: EpochName, secret: &Secret) {
        let key = datagram_key(secret, self.sender, self.boot);
        self.epoch = Some((epoch.into(), key));
    }

    /// Drops the encryption key if `epoch` is the active epoch.
    pub fn retire(&mut self, epoch: EpochId) {
        if self.epoch() == Some(epoch) {
            self.epoch = None;
        }
    }

    pub fn epoch(&self) -> Option<EpochId> {
        self.epoch.as_ref().map(|(epoch, _)| *epoch)
    }

    pub const fn boot(&self) -> BootNonce {
        self.boot
    }

    pub fn seal(&mut self, payload: &[u8]) -> Result<Vec<u8>, EnvelopeSealError> {
        let (epoch, key) = self.epoch.as_ref().ok_or(EnvelopeSealError::NoEpoch)?;
        if payload.is_empty() || payload.len() > MAX_PAYLOAD_LEN {
            return Err(EnvelopeSealError::Length(payload.len()));
        }
        // `u64::MAX` is reserved to mark the counter as exhausted.
        if self.counter == u64::MAX {
            return Err(EnvelopeSealError::Exhausted);
        }
        let header = EnvelopeHeader {
            epoch: *epoch,
            sender: self.sender,
            boot: self.boot,
            counter: self.counter,
        };
        self.counter += 1;
        let aad = header.encode();
        let sealed = cipher(key)
            .encrypt(
                &nonce(header.counter).into(),
                Payload {
                    msg: payload,
                    aad: &aad,
                },
            )
            .expect("a payload of one datagram is below the limit of GCM");
        let mut datagram = Vec::with_capacity(MAX_DATAGRAM_LEN);
        datagram.extend_from_slice(&aad);
        datagram.extend_from_slice(&sealed);
        Ok(datagram)
    }

    #[cfg(test)]
    pub(super) fn skip_to(&mut self, counter: u64) {
        self.counter = counter;
    }
}
