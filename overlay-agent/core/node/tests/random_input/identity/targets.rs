//! Fuzz targets for tokens, keys, certificates, sealed data and backups.
//!
//! A fuzzer cannot find a valid signature. The two `_body` targets therefore sign their input, which lets the fuzzer
//! reach the code behind signature verification.

use std::{sync::LazyLock, time::Duration};

use ed25519_dalek::{Signer as _, SigningKey};
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::{
        Role,
        authority::{Authority, Validity},
        certificate::{self, CertificateError},
        csr::CertificateRequest,
        node_key::NodeKey,
        seal::{self, SealKind, SealSubject},
        token::JoinToken,
        trust::{RootCertificate, TrustBundle},
        unlock::{LockKey, LockedKey, UnlockKey},
    },
    key::epochs::RotationPolicy,
    log::settings::ClusterSettings,
    member::Contact,
    names::{Labels, NodeName, SoftwareVersion},
    replicated::{
        backup::{Backup, BackupKey},
        command::Command,
        state::LogState,
        store::{
            format::{Head, SealedHead},
            key::{ClusterKey, StoreKey},
        },
    },
};
use overlay_control::new_cluster::{FirstManager, new_cluster};
use overlay_primitives::{secret::Secret, time::Timestamp};

use crate::harness::{SplitMix64, Target};

/// The fuzz targets. Each has exactly one valid sample input (seed), which is named after the
/// target.
pub const TARGETS: [Target; 12] = [
    ("token", token),
    ("unlock_key", unlock_key),
    ("certificate", certificate),
    ("certificate_body", certificate_body),
    ("request", request),
    ("request_body", request_body),
    ("roots", roots),
    ("sealed", sealed),
    ("locked_key", locked_key),
    ("backup", backup),
    ("backup_key", backup_key),
    ("store_head", store_head),
];

pub const CLUSTER: ClusterId = ClusterId::from_bytes(*b"a cluster's name");
pub const NOW: Timestamp = Timestamp::from_secs(1_780_000_000);
pub const SUBJECT: SealSubject = SealSubject {
    cluster: CLUSTER,
    kind: SealKind::LogEntry,
    number: 7,
};

/// The key of the node that the certificates and requests belong to.
pub static NODE: LazyLock<NodeKey> = LazyLock::new(|| NodeKey::generate(&mut SplitMix64::new(1)));

pub static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| {
    Authority::generate(CLUSTER, &Validity::default(), NOW, &mut SplitMix64::new(2))
        .expect("an authority")
});

pub static TRUST: LazyLock<TrustBundle> =
    LazyLock::new(|| TrustBundle::new(AUTHORITY.root().clone()));

pub static UNLOCK_KEY: LazyLock<UnlockKey> =
    LazyLock::new(|| UnlockKey::generate(&mut SplitMix64::new(3)));

pub static BACKUP_KEY: LazyLock<BackupKey> =
    LazyLock::new(|| BackupKey::generate(&mut SplitMix64::new(6)));

static CLUSTER_KEY: LazyLock<ClusterKey> =
    LazyLock::new(|| ClusterKey::generate(&mut SplitMix64::new(7)));

/// Returns the state of a newly created cluster.
fn state() -> LogState {
    let first_manager = FirstManager {
        key: &NODE,
        name: NodeName::new("node-1").expect("a name"),
        contact: Contact {
            vteps: [[192, 0, 2, 1].into()].into_iter().collect(),
            control: ([192, 0, 2, 1], 7946).into(),
            software: SoftwareVersion::new("0.1.0").expect("a version"),
        },
        labels: Labels::default(),
        settings: ClusterSettings::default(),
        policy: RotationPolicy::default(),
        validity: Validity::default(),
        token_lifetime: None,
    };
    let created =
        new_cluster(first_manager, NOW, &mut SplitMix64::new(7)).expect("the cluster is created");
    let mut state = LogState::default();
    let initialise = Command::Initialise(Box::new(created.genesis));
    state
        .apply(NOW, initialise)
        .expect("the first command applies");
    state
}

pub fn state_key() -> Secret {
    Secret::random(&mut SplitMix64::new(4))
}

pub fn token(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    match text.parse::<JoinToken>() {
        Ok(token) => {
            assert_eq!(token.to_text().as_str(), text);
            true
        }
        Err(error) => {
            assert_no_secret_in(&error.to_string(), text);
            false
        }
    }
}

pub fn unlock_key(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    match text.parse::<UnlockKey>() {
        Ok(key) => {
            assert_eq!(key.to_text().as_str(), text);
            true
        }
        Err(error) => {
            assert_no_secret_in(&error.to_string(), text);
            false
        }
    }
}

/// Asserts that `error` quotes no eight consecutive characters from a part of `text` that could be a secret.
fn assert_no_secret_in(error: &str, text: &str) {
    for group in text.split('-').filter(|group| {
        group.len() >= 20
            && group
                .bytes()
                .all(|it| it.is_ascii_uppercase() || it.is_ascii_digit())
    }) {
        for offset in 0..=group.len() - 8 {
            assert!(!error.contains(&group[offset..offset + 8]), "{error}");
        }
    }
}

pub fn certificate(der: &[u8]) -> bool {
    let expired = NOW.saturating_add(Duration::from_secs(100 * 24 * 60 * 60));
    let accepted = verify_certificate(der);
    // An expired certificate is valid only for renewal.
    let renewal = certificate::verify_for_renewal(der, &TRUST, expired);
    let ordinary = certificate::verify_member(der, &TRUST, expired);
    assert!(!(renewal.is_ok() && ordinary.is_ok()));
    if let Ok(identity) = renewal {
        assert_eq!(identity.node, NodeId::of(&identity.key));
        assert!(matches!(ordinary, Err(CertificateError::Expired { .. })));
    }
    _ = RootCertificate::from_der(der);
    accepted
}

fn verify_certificate(der: &[u8]) -> bool {
    let Ok(identity) = certificate::verify(der, &TRUST, NOW) else {
        return false;
    };
    assert_eq!(identity.node, NodeId::of(&identity.key));
    assert_eq!(identity.cluster, CLUSTER);
    assert_eq!(identity.issuer, Some(TRUST.issuer().digest()));
    let tolerance = certificate::CLOCK_TOLERANCE;
    assert!(identity.not_before <= NOW.saturating_add(tolerance));
    assert!(identity.not_after >= NOW.saturating_sub(tolerance));
    true
}

pub fn certificate_body(body: &[u8]) -> bool {
    static KEY: LazyLock<SigningKey> =
        LazyLock::new(|| SigningKey::from_bytes(AUTHORITY.key().expose()));
    verify_certificate(&sign_der(body, &KEY))
}

pub fn request(der: &[u8]) -> bool {
    let Ok(request) = CertificateRequest::parse(der) else {
        return false;
    };
    assert_eq!(request.node_id(), NodeId::of(request.key()));
    true
}

pub fn request_body(body: &[u8]) -> bool {
    // Only one certificate request is valid for a given key.
    static VALID: LazyLock<Vec<u8>> =
        LazyLock::new(|| CertificateRequest::sign(&NODE).expect("signs"));
    let der = sign_der(body, NODE.signing_key());
    let accepted = request(&der);
    assert_eq!(accepted, der == *VALID);
    accepted
}

/// Wraps `body` and its Ed25519 signature in the outer DER sequence of a certificate or a request.
fn sign_der(body: &[u8], key: &SigningKey) -> Vec<u8> {
    let signature = key.sign(body);
    let len = body.len() + 74;
    let mut der = vec![0x30];
    match len {
        0..0x80 => der.push(len as u8),
        0x80..0x100 => der.extend([0x81, len as u8]),
        _ => der.extend([0x82, (len >> 8) as u8, len as u8]),
    }
    der.extend(body);
    der.extend([0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x41, 0]);
    der.extend(signature.to_bytes());
    der
}

pub fn roots(bytes: &[u8]) -> bool {
    let Ok(trust) = postcard::from_bytes::<TrustBundle>(bytes) else {
        return false;
    };
    assert!(trust.get(trust.issuer().digest()).is_some());
    assert!(
        trust
            .roots()
            .iter()
            .all(|it| it.cluster() == trust.cluster())
    );
    let encoded = postcard::to_vec(&trust).expect("encodes");
    assert_eq!(postcard::from_bytes(&encoded), Ok(trust));
    true
}

pub fn sealed(blob: &[u8]) -> bool {
    let Ok(plain) = seal::open(&state_key(), SUBJECT, blob) else {
        return false;
    };
    assert_eq!(plain.len() + seal::OVERHEAD, blob.len());
    true
}

pub fn locked_key(bytes: &[u8]) -> bool {
    let Ok(locked) = LockedKey::from_bytes(bytes) else {
        return false;
    };
    assert_eq!(locked.to_bytes().as_slice(), bytes);
    locked.unlock(LockKey::Unlock(&UNLOCK_KEY), CLUSTER).is_ok()
}

/// Checks that a backup that decrypts has a consistent state and belongs to the cluster in its header.
pub fn backup(bytes: &[u8]) -> bool {
    let Ok(backup) = Backup::parse(bytes) else {
        return false;
    };
    let Ok(state) = backup.open(&BACKUP_KEY, None) else {
        return false;
    };
    assert_eq!(state.find_inconsistency(), None);
    assert_eq!(state.cluster().map(|it| it.id()), Some(backup.cluster));
    let other = backup.open(&BACKUP_KEY, Some(CLUSTER));
    assert_eq!(other.is_ok(), backup.cluster == CLUSTER);
    true
}

/// Opens the head of a cluster state in etcd with the cluster key, as a restore does.
pub fn store_head(bytes: &[u8]) -> bool {
    let Ok(sealed) = SealedHead::parse(bytes) else {
        return false;
    };
    let Some(Ok(head)) = CLUSTER_KEY.unwrap(&sealed.key).map(|key| sealed.open(&key)) else {
        return false;
    };
    assert_eq!((sealed.key.cluster, head), (CLUSTER, Head::default()));
    true
}

pub fn backup_key(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    match text.parse::<BackupKey>() {
        Ok(key) => {
            assert_eq!(key.to_text().as_str(), text);
            true
        }
        Err(error) => {
            assert_no_secret_in(&error.to_string(), text);
            false
        }
    }
}

/// Returns a valid input for each target in the current encoding.
pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let rng = &mut SplitMix64::new(5);
    let certificate = AUTHORITY
        .issue(&NODE.public(), Role::Worker, &Validity::default(), NOW, rng)
        .expect("issues");
    let request = CertificateRequest::sign(&NODE).expect("signs");
    // The signed body lies between the DER header and the 74 signature bytes. The header has 4
    // bytes in the certificate (length 256 or more), and 2 bytes in the request (length below 128).
    let certificate_body = certificate[4..certificate.len() - 74].to_vec();
    let request_body = request[2..request.len() - 74].to_vec();
    let token = JoinToken::generate(Role::Worker, TRUST.issuer().digest(), rng);
    let mut trust = TRUST.clone();
    let next = Authority::generate(CLUSTER, &Validity::default(), NOW, rng).expect("generates");
    trust
        .introduce(next.root().clone())
        .expect("the bundle has capacity");
    let data = overlay_cluster::identity::unlock::DataKey::generate(rng);
    let locked = LockedKey::new(&data, LockKey::Unlock(&UNLOCK_KEY), CLUSTER, rng);
    let blob = seal::Sealer::new(&state_key(), rng)
        .seal(SUBJECT, b"a manager's state", rng)
        .expect("seals");
    vec![
        ("token", token.to_text().as_bytes().to_vec()),
        ("unlock_key", UNLOCK_KEY.to_text().as_bytes().to_vec()),
        ("certificate", certificate),
        ("certificate_body", certificate_body),
        ("request", request),
        ("request_body", request_body),
        ("roots", postcard::to_vec(&trust).expect("encodes")),
        ("sealed", blob),
        ("locked_key", locked.to_bytes().to_vec()),
        (
            "backup",
            Backup::seal(&state(), NOW, false, &BACKUP_KEY, rng).expect("seals"),
        ),
        ("backup_key", BACKUP_KEY.to_text().as_bytes().to_vec()),
        ("store_head", {
            let key = StoreKey::generate(CLUSTER, 1, CLUSTER_KEY.recipient(), rng);
            Head::default().seal(&key, rng)
        }),
    ]
}
