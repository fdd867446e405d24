//! The annotations in which the Lease holds what an admission webhook keeps out of the Secrets.
//!
//! Much software may read and write all Leases, so each value is encrypted and authenticated with a key
//! from the Secret that it supplements.

use data_encoding::BASE64;
use k8s_openapi::api::coordination::v1::Lease;
use kube::ResourceExt as _;
use overlay_cluster::{
    id::ClusterId,
    identity::seal::{self, SealError, SealKind, SealSubject, Sealer},
};
use overlay_primitives::secret::Secret;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

#[derive(Debug, Clone, Copy)]
pub(super) enum Annotation {
    /// The [intent log](overlay_cluster::replicated::intent_log).
    IntentLog = 1,
    /// The content that the leader has not been able to write to the join Secret.
    JoinSecret = 2,
}

impl Annotation {
    const fn name(self) -> &'static str {
        match self {
            Self::IntentLog => "overlay/intent-log",
            Self::JoinSecret => "overlay/join",
        }
    }

    /// The key already belongs to one cluster.
    const fn subject(self) -> SealSubject {
        SealSubject {
            cluster: ClusterId::from_bytes([0; 16]),
            kind: SealKind::LeaseAnnotation,
            number: self as u64,
        }
    }

    /// `material` must contain a random secret.
    pub fn derive_key(self, material: &[u8]) -> Secret {
        let hash = Sha256::new().chain_update(self.name()).chain_update([0]);
        Secret::new(hash.chain_update(material).finalize().into())
    }

    /// Returns the encrypted value, which is empty if the annotation is missing.
    pub fn text(self, lease: &Lease) -> &str {
        lease
            .annotations()
            .get(self.name())
            .map_or("", String::as_str)
    }

    /// Returns `None` unless the annotation was written with `key`.
    pub fn open(self, lease: &Lease, key: &Secret) -> Option<Zeroizing<Vec<u8>>> {
        let sealed = BASE64.decode(self.text(lease).as_bytes()).ok()?;
        seal::open(key, self.subject(), &sealed).ok()
    }

    pub fn set(self, lease: &mut Lease, key: &Secret, content: &[u8]) -> Result<(), SealError> {
        let rng = &mut rand::rng();
        let sealed = Sealer::new(key, rng).seal(self.subject(), content, rng)?;
        (lease.annotations_mut()).insert(self.name().into(), BASE64.encode(&sealed));
        Ok(())
    }

    pub fn remove(self, lease: &mut Lease) {
        if let Some(annotations) = &mut lease.metadata.annotations {
            annotations.remove(self.name());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn annotation_opens_only_with_its_key_and_under_its_name() {
        let (intent_log, mut lease) = (Annotation::IntentLog, Lease::default());
        let key = intent_log.derive_key(b"a");
        intent_log.set(&mut lease, &key, b"content").unwrap();
        assert_eq!(**intent_log.open(&lease, &key).unwrap(), *b"content");
        assert!(
            intent_log
                .open(&lease, &intent_log.derive_key(b"b"))
                .is_none()
        );
        let copy = intent_log.text(&lease).to_owned();
        (lease.annotations_mut()).insert(Annotation::JoinSecret.name().into(), copy);
        assert!(Annotation::JoinSecret.open(&lease, &key).is_none());
    }
}
