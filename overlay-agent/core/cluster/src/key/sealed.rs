//! The epoch secrets that a node stores on its disk, encrypted so that only another member can supply
//! the key.
//!
//! The *owner* encrypts one copy of the secrets to the node key of each *key holder*. A key holder
//! stores nothing for this purpose.
//!
//! ```text
//! e    = HKDF(salt = G_e, IKM = S_e, EPHEMERAL_LABEL ‖ owner)        RFC 5869, SHA-256
//! ss   = X25519(e, H)                                                RFC 7748; zero is rejected
//! key  = HKDF(salt = cluster, IKM = ss, KEY_LABEL ‖ epoch ‖ owner ‖ holder ‖ E), 64 bytes
//! copy = (G_e ‖ S_e) XOR key
//! ```
//!
//! `H` is the holder's Ed25519 key on the Montgomery curve (RFC 7748 section 4.1), and `E` is the
//! public key of `e`. The owner stores `E` and the copies. The holder derives `key` from `E`, and
//! never sees a copy.
//!
//! - `e` is derived from the secrets, so one `key` always encrypts the same plaintext, even after a
//!   snapshot has reverted the random number generator.
//! - `key` depends on the owner and the epoch, so a holder can refuse by either. A key for one
//!   caller is useless for another node's disk.
//! - A copy has no authentication tag. The managers' hash of the secrets verifies the result.

use std::collections::BTreeMap;

use ed25519_dalek::SigningKey;
use hkdf::Hkdf;
use overlay_primitives::secret::Secret;
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use x25519_dalek::{SharedSecret, StaticSecret};
use zeroize::Zeroizing;

use super::schedule::{EpochSecrets, PublicKey};
use crate::{
    id::{ClusterId, EpochName, NodeId},
    log::wire::{self, DecodeError},
    member::MemberKey,
};

const EPHEMERAL_LABEL: &[u8] = b"overlay-cluster/sealed-secrets/ephemeral/1";
const KEY_LABEL: &[u8] = b"overlay-cluster/sealed-secrets/key/1";

/// Maximum number of members for which a node seals its secrets.
pub const MAX_KEY_HOLDERS: usize = 64;

/// Specifies what a node stores, and for whom.
#[derive(Debug)]
pub struct SealingPlan {
    pub cluster: ClusterId,
    pub owner: NodeId,
    /// At most [`MAX_KEY_HOLDERS`] members. Each must be entitled to the secrets of all `epochs`.
    pub holders: BTreeMap<NodeId, MemberKey>,
    /// The current and the staged epoch, each with its secrets if the owner has them.
    pub epochs: Vec<(EpochName, Option<EpochSecrets>)>,
}

/// Asks a key holder for the key of the caller's copy of one epoch's secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealRequest {
    pub epoch: EpochName,
    pub public: PublicKey,
}

/// The key of one copy. It must only be sent over TLS, to the owner of that copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealKey {
    gossip: Secret,
    data: Secret,
}

impl UnsealRequest {
    /// Derives the key of the copy that `owner` has sealed for the node key `holder`. Returns `None`
    /// if the request's public key is a point of small order.
    pub fn derive_key(
        &self,
        cluster: ClusterId,
        owner: NodeId,
        holder: &SigningKey,
    ) -> Option<UnsealKey> {
        let scalar = StaticSecret::from(*Zeroizing::new(holder.to_scalar_bytes()));
        let shared = scalar.diffie_hellman(&(*self.public.as_bytes()).into());
        self.expand(&shared, cluster, owner, NodeId::of(&holder.verifying_key()))
    }

    fn expand(
        &self,
        shared: &SharedSecret,
        cluster: ClusterId,
        owner: NodeId,
        holder: NodeId,
    ) -> Option<UnsealKey> {
        if !shared.was_contributory() {
            return None;
        }
        let info: [&[u8]; 7] = [
            KEY_LABEL,
            &self.epoch.incarnation.to_be_bytes(),
            &self.epoch.number.to_be_bytes(),
            &self.epoch.hash,
            owner.as_bytes(),
            holder.as_bytes(),
            self.public.as_bytes(),
        ];
        let mut key = Zeroizing::new([[0; Secret::LEN]; 2]);
        Hkdf::<Sha256>::new(Some(cluster.as_bytes()), shared.as_bytes())
            .expand_multi_info(&info, key.as_flattened_mut())
            .expect("two blocks are no longer than 255 blocks");
        Some(UnsealKey {
            gossip: Secret::new(key[0]),
            data: Secret::new(key[1]),
        })
    }
}

/// One epoch's secrets, encrypted for one key holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SealedCopy {
    gossip: [u8; Secret::LEN],
    data: [u8; Secret::LEN],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SealedEpoch {
    request: UnsealRequest,
    copies: BTreeMap<NodeId, SealedCopy>,
}

impl SealedEpoch {
    /// Encrypts `secrets` for the holders of `plan`. Takes the existing copies from `before`.
    fn new(
        plan: &SealingPlan,
        epoch: EpochName,
        secrets: &EpochSecrets,
        before: Option<&Self>,
    ) -> Self {
        let mut scalar = Zeroizing::new([0; 32]);
        Hkdf::<Sha256>::new(Some(secrets.gossip.expose()), secrets.data.expose())
            .expand_multi_info(&[EPHEMERAL_LABEL, plan.owner.as_bytes()], &mut *scalar)
            .expect("one block is no longer than 255 blocks");
        let ephemeral = StaticSecret::from(*scalar);
        let public = PublicKey::from_bytes(x25519_dalek::PublicKey::from(&ephemeral).to_bytes());
        let request = UnsealRequest { epoch, public };
        let before = before.filter(|it| it.request == request);
        let encrypt = |holder: NodeId, key: &MemberKey| {
            let point = key.verifying_key().to_montgomery().to_bytes();
            let shared = ephemeral.diffie_hellman(&point.into());
            let key = request.expand(&shared, plan.cluster, plan.owner, holder)?;
            Some(SealedCopy {
                gossip: xor(secrets.gossip.expose(), &key.gossip),
                data: xor(secrets.data.expose(), &key.data),
            })
        };
        let copies = plan.holders.iter().filter_map(|(holder, key)| {
            let existing = before.and_then(|it| it.copies.get(holder).cloned());
            Some((*holder, existing.or_else(|| encrypt(*holder, key))?))
        });
        Self {
            request,
            copies: copies.collect(),
        }
    }
}

fn xor(bytes: &[u8; Secret::LEN], key: &Secret) -> [u8; Secret::LEN] {
    std::array::from_fn(|at| bytes[at] ^ key.expose()[at])
}

/// A node's encrypted copies of the epoch secrets. The node cannot decrypt them alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedSecrets(Vec<SealedEpoch>);

impl SealedSecrets {
    const VERSION: u8 = 1;
    /// Leaves room for two epochs with 80 bytes for each key holder.
    const MAX_LEN: usize = 2 * (64 + 80 * MAX_KEY_HOLDERS);

    /// Returns the copies that `plan` calls for. An epoch whose secrets the owner lacks keeps the
    /// copies of the remaining holders, so that it survives a second power cut.
    pub fn updated(&self, plan: &SealingPlan) -> Self {
        let epochs = plan.epochs.iter().filter_map(|(name, secrets)| {
            let before = self.epoch(*name);
            let mut sealed = match secrets {
                Some(secrets) => SealedEpoch::new(plan, *name, secrets, before),
                None => before?.clone(),
            };
            (sealed.copies).retain(|holder, _| plan.holders.contains_key(holder));
            (!sealed.copies.is_empty()).then_some(sealed)
        });
        Self(epochs.collect())
    }

    fn epoch(&self, name: EpochName) -> Option<&SealedEpoch> {
        self.0.iter().find(|it| it.request.epoch == name)
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the request for `holder`, if a copy of `epoch` was sealed for that member.
    pub fn request(&self, epoch: EpochName, holder: &NodeId) -> Option<UnsealRequest> {
        let sealed = self.epoch(epoch)?;
        sealed.copies.contains_key(holder).then_some(sealed.request)
    }

    /// Decrypts the copy of `epoch` for `holder`. The caller must verify the result, because the
    /// holder may have sent a wrong key.
    pub fn open(&self, epoch: EpochName, holder: &NodeId, key: &UnsealKey) -> Option<EpochSecrets> {
        let copy = self.epoch(epoch)?.copies.get(holder)?;
        Some(EpochSecrets {
            gossip: Secret::new(xor(&copy.gossip, &key.gossip)),
            data: Secret::new(xor(&copy.data, &key.data)),
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        wire::encode(Self::VERSION, self).to_vec()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        wire::decode(
            "file of sealed secrets",
            Self::VERSION,
            Self::MAX_LEN,
            bytes,
        )
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{CLUSTER, id, key, signing_key};

    fn epoch(number: u32) -> (EpochName, EpochSecrets) {
        let secrets = EpochSecrets::random(&mut StdRng::seed_from_u64(number.into()));
        (secrets.name(u32::MAX, number), secrets)
    }

    /// Returns the plan of node 1, which has the secrets of `epochs`.
    fn plan(holders: impl IntoIterator<Item = u8>, epochs: &[u32]) -> SealingPlan {
        let epochs = epochs.iter().map(|number| epoch(*number));
        SealingPlan {
            cluster: CLUSTER,
            owner: id(1),
            holders: holders.into_iter().map(|n| (id(n), key(n))).collect(),
            epochs: epochs.map(|(name, it)| (name, Some(it))).collect(),
        }
    }

    fn can_open(sealed: &SealedSecrets, number: u32, holder: u8) -> bool {
        let (name, secrets) = epoch(number);
        let request = sealed.request(name, &id(holder));
        let key = request.and_then(|it| it.derive_key(CLUSTER, id(1), &signing_key(holder)));
        key.and_then(|key| sealed.open(name, &id(holder), &key)) == Some(secrets)
    }

    #[test]
    fn sealed_secrets_open_only_with_the_holders_key_for_their_owner_and_epoch() {
        let (name, secrets) = epoch(7);
        let sealed = SealedSecrets::default().updated(&plan([2, 3], &[7, 8]));
        assert!(can_open(&sealed, 7, 2) && can_open(&sealed, 8, 3));

        let request = sealed.request(name, &id(2)).unwrap();
        let later = UnsealRequest {
            epoch: EpochName { number: 9, ..name },
            ..request
        };
        // The key comes from the owner or the wrong holder, or is for the wrong caller or epoch.
        for (request, caller, holder) in [
            (request, 1, 1),
            (request, 1, 3),
            (request, 3, 2),
            (later, 1, 2),
        ] {
            let key = request.derive_key(CLUSTER, id(caller), &signing_key(holder));
            let opened = sealed.open(name, &id(2), &key.unwrap()).unwrap();
            assert!(opened.gossip != secrets.gossip && opened.data != secrets.data);
        }
        let stored = sealed.encode();
        for secret in [secrets.gossip.expose(), secrets.data.expose()] {
            assert!(!stored.windows(Secret::LEN).any(|it| it == secret));
        }
    }

    #[test]
    fn sealed_secrets_follow_the_holders_and_epochs_even_without_the_secrets() {
        let sealed = SealedSecrets::default().updated(&plan([2, 3], &[7, 8]));
        assert_eq!(sealed.updated(&plan([2, 3], &[7, 8])), sealed);

        let mut rebooted = plan([3, 4], &[8]);
        rebooted.epochs[0].1 = None;
        let sealed = sealed.updated(&rebooted);
        let holders = [2, 3, 4].map(|holder| can_open(&sealed, 8, holder));
        assert_eq!(holders, [false, true, false]);
        assert!(!can_open(&sealed, 7, 3));

        let sealed = sealed.updated(&plan([3, 4], &[8]));
        assert!(can_open(&sealed, 8, 3) && can_open(&sealed, 8, 4));
        assert!(sealed.updated(&plan([], &[8])).is_empty());
    }

    #[test]
    fn largest_sealed_secrets_round_trip() {
        let holders = (2..=u8::MAX).take(MAX_KEY_HOLDERS);
        let sealed = SealedSecrets::default().updated(&plan(holders, &[u32::MAX - 1, u32::MAX]));
        assert_eq!(SealedSecrets::decode(&sealed.encode()), Ok(sealed));
    }

    #[test]
    fn unseal_request_with_a_small_order_point_gets_no_key() {
        let request = UnsealRequest {
            epoch: epoch(1).0,
            public: PublicKey::from_bytes([0; 32]),
        };
        assert_eq!(request.derive_key(CLUSTER, id(1), &signing_key(2)), None);
    }
}
