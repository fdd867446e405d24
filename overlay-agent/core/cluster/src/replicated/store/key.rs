//! The keys of the cluster state in etcd.
//!
//! Managers encrypt all values with the *store key*. They keep a copy of it in etcd that is
//! encrypted to the operator's *cluster key*, an X25519 private key that no host stores. Managers
//! can therefore replace the store key without the operator.

use std::str::FromStr;

use hkdf::Hkdf;
use overlay_primitives::secret::Secret;
use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroizing;

use crate::{
    id::ClusterId,
    identity::{
        key_text::{self, KeyKind, KeyTextError},
        seal::{self, SealKind, SealSubject, Sealer},
    },
};

/// The key with which an operator restores a cluster from etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterKey(Secret);

impl ClusterKey {
    pub fn generate(rng: &mut impl CryptoRng) -> Self {
        Self(Secret::random(rng))
    }

    /// Returns the text form `OVLCLU-1-<key>-<checksum>`. See [`key_text`].
    pub fn to_text(&self) -> Zeroizing<String> {
        key_text::encode(KeyKind::Cluster, &self.0)
    }

    pub fn recipient(&self) -> Recipient {
        Recipient(Secret::new(PublicKey::from(&self.private()).to_bytes()))
    }

    fn private(&self) -> StaticSecret {
        StaticSecret::from(*self.0.expose())
    }

    /// Decrypts a store key. Returns `None` if it was not encrypted to this cluster key.
    pub fn unwrap(&self, wrapped: &WrappedKey) -> Option<StoreKey> {
        let recipient = self.recipient();
        let shared = self.private().diffie_hellman(&wrapped.ephemeral.into());
        let key = wrapping_key(shared.as_bytes(), &wrapped.ephemeral, &recipient);
        let subject = wrapping_subject(wrapped.cluster, wrapped.generation);
        let secret = seal::open(&key, subject, &wrapped.sealed).ok()?;
        Some(StoreKey {
            secret: Secret::new(secret.as_slice().try_into().ok()?),
            recipient,
            wrapped: wrapped.clone(),
        })
    }
}

impl FromStr for ClusterKey {
    type Err = KeyTextError;

    fn from_str(text: &str) -> Result<Self, KeyTextError> {
        key_text::decode(KeyKind::Cluster, text).map(Self)
    }
}

/// The public half of a [`ClusterKey`]. It is a secret too, because anyone who knows it can forge a
/// state that the cluster key decrypts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recipient(Secret);

/// A store key that is encrypted to the cluster key. It is not secret, and identifies the store key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    pub cluster: ClusterId,
    /// Increases with each replacement of the store key.
    pub generation: u64,
    ephemeral: [u8; 32],
    sealed: Vec<u8>,
}

/// The key that encrypts the values in etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreKey {
    secret: Secret,
    recipient: Recipient,
    wrapped: WrappedKey,
}

impl StoreKey {
    pub fn generate(
        cluster: ClusterId,
        generation: u64,
        recipient: Recipient,
        rng: &mut impl CryptoRng,
    ) -> Self {
        let secret = Secret::random(rng);
        let private = StaticSecret::from(*Secret::random(rng).expose());
        let ephemeral = PublicKey::from(&private).to_bytes();
        let shared = private.diffie_hellman(&(*recipient.0.expose()).into());
        let key = wrapping_key(shared.as_bytes(), &ephemeral, &recipient);
        let sealed = Sealer::new(&key, rng)
            .seal(wrapping_subject(cluster, generation), secret.expose(), rng)
            .expect("32 bytes are below the limit of AES-GCM");
        let wrapped = WrappedKey {
            cluster,
            generation,
            ephemeral,
            sealed,
        };
        Self {
            secret,
            recipient,
            wrapped,
        }
    }

    /// Generates the key that replaces this one, for the cluster key of `recipient`.
    pub fn successor(&self, recipient: Recipient, rng: &mut impl CryptoRng) -> Self {
        let generation = self.wrapped.generation.saturating_add(1);
        Self::generate(self.wrapped.cluster, generation, recipient, rng)
    }

    pub const fn recipient(&self) -> &Recipient {
        &self.recipient
    }

    pub const fn wrapped(&self) -> &WrappedKey {
        &self.wrapped
    }

    const fn subject(&self, kind: SealKind, number: u64) -> SealSubject {
        SealSubject {
            cluster: self.wrapped.cluster,
            kind,
            number,
        }
    }

    pub(super) fn seal(
        &self,
        kind: SealKind,
        number: u64,
        plain: &[u8],
        rng: &mut impl CryptoRng,
    ) -> Vec<u8> {
        Sealer::new(&self.secret, rng)
            .seal(self.subject(kind, number), plain, rng)
            .expect("values in etcd are far below the limit of AES-GCM")
    }

    pub(super) fn open(
        &self,
        kind: SealKind,
        number: u64,
        sealed: &[u8],
    ) -> Option<Zeroizing<Vec<u8>>> {
        seal::open(&self.secret, self.subject(kind, number), sealed).ok()
    }
}

const fn wrapping_subject(cluster: ClusterId, generation: u64) -> SealSubject {
    SealSubject {
        cluster,
        kind: SealKind::StoreKey,
        number: generation,
    }
}

/// The recipient is the salt, so that an ephemeral key of low order does not yield a known key.
fn wrapping_key(shared: &[u8; 32], ephemeral: &[u8; 32], recipient: &Recipient) -> Secret {
    let mut key = Zeroizing::new([0; Secret::LEN]);
    Hkdf::<Sha256>::new(Some(recipient.0.expose()), shared)
        .expand_multi_info(&[b"overlay store key v1\0", ephemeral], key.as_mut_slice())
        .expect("32 bytes are one block");
    Secret::new(*key)
}
