//! Tests of certificate verification, with valid, expired, forged and malformed certificates.

use proptest::prelude::*;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose, date_time_ymd,
};

use super::*;
use crate::identity::{
    der::{RcgenPublicKey, RcgenSigner},
    node_key::NodeKey,
    testing::{CLUSTER, DAY, NOW, Pki, bit_flips, issue, mutations},
};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the parameters of a valid node certificate, for tests to modify.
fn params(key: &NodeKey, role: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = date_time_ymd(2026, 5, 28);
    params.not_after = date_time_ymd(2026, 8, 28);
    params.distinguished_name = subject(&CLUSTER.to_string(), role, &key.node_id().to_string());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params
}

fn subject(cluster: &str, role: &str, node: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, cluster);
    name.push(DnType::OrganizationalUnitName, role);
    name.push(DnType::CommonName, node);
    name
}

/// Signs arbitrary parameters with the cluster's CA key, to produce certificates that the CA would
/// never issue.
fn sign(pki: &Pki, key: &NodeKey, params: &CertificateParams) -> Vec<u8> {
    let root = pki.authority.root();
    let secret = pki.authority.key();
    let signing = ed25519_dalek::SigningKey::from_bytes(secret.expose());
    let issuer = Issuer::from_ca_cert_der(&root.der().into(), RcgenSigner(&signing)).expect("root");
    let signed = params.signed_by(&RcgenPublicKey(&key.public()), &issuer);
    signed.expect("signs").der().to_vec()
}

fn verify_error(pki: &Pki, key: &NodeKey, params: &CertificateParams) -> CertificateError {
    verify(&sign(pki, key, params), &pki.trust, NOW).expect_err("the certificate must be rejected")
}

#[test]
fn issued_certificate_verifies_and_yields_identity() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    for role in Role::ALL {
        let identity = verify(&pki.issue(&key, role), &pki.trust, NOW).expect("issued");
        assert_eq!(identity.node, key.node_id());
        assert_eq!(identity.role, role);
        assert_eq!(identity.cluster, CLUSTER);
        assert_eq!(identity.key, key.public());
        assert_eq!(identity.issuer, Some(pki.trust.issuer().digest()));
    }
    // The unmodified parameters must verify, or the other tests could fail for the wrong reason.
    let der = sign(&pki, &key, &params(&key, "worker"));
    assert!(verify(&der, &pki.trust, NOW).is_ok());
}

#[test]
fn bit_flipped_or_mutated_certificate_is_rejected() {
    let pki = Pki::new(1);
    let der = pki.issue(&pki.node_key(1), Role::Worker);
    assert!(der.len() < 700, "{}", der.len());
    for (bit, changed) in bit_flips(&der) {
        assert!(verify(&changed, &pki.trust, NOW).is_err(), "bit {bit}");
    }
    for changed in mutations(&der, 1) {
        assert!(changed == der || verify(&changed, &pki.trust, NOW).is_err());
    }
    let long = vec![0x30; MAX_LEN + 1];
    assert_eq!(
        verify(&long, &pki.trust, NOW),
        Err(CertificateError::TooLong { len: long.len() })
    );
}

#[test]
fn unused_signature_bits_are_rejected() {
    let pki = Pki::new(1);
    let mut der = pki.issue(&pki.node_key(1), Role::Worker);
    let unused_bits = der.len() - 65;
    assert_eq!(der[unused_bits], 0);
    for unused in 1..8 {
        der[unused_bits] = unused;
        assert!(matches!(
            verify(&der, &pki.trust, NOW),
            Err(CertificateError::Malformed { .. })
        ));
    }
}

#[test]
fn expiry_is_distinguished_from_a_slow_clock() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    let der = pki.issue(&key, Role::Worker);
    let at = |now| verify(&der, &pki.trust, now);
    let (node, hour) = (key.node_id(), 60 * MINUTE);
    let (begins, ended) = (NOW.saturating_sub(hour), NOW.saturating_add(90 * DAY));

    // The certificate is backdated by 60 minutes, and the clock tolerance adds 5 more.
    assert!(at(NOW.saturating_sub(65 * MINUTE)).is_ok());
    let now = NOW.saturating_sub(65 * MINUTE + Duration::from_millis(1));
    assert_eq!(at(now), Err(CertificateError::NotYetValid { begins, now }));
    let message = at(now).expect_err("early").to_string();
    assert!(message.contains("clock of this host"), "{message}");

    assert!(at(ended.saturating_add(5 * MINUTE)).is_ok());
    let now = ended.saturating_add(5 * MINUTE + Duration::from_millis(1));
    assert_eq!(at(now), Err(CertificateError::Expired { node, ended, now }));

    let now = NOW.saturating_add(3651 * DAY);
    assert!(matches!(at(now), Err(CertificateError::RootExpired { .. })));
}

#[test]
fn expired_certificate_check_accepts_only_expired_but_otherwise_valid_ones() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    let der = pki.issue(&key, Role::Worker);
    let at = |now| verify_for_renewal(&der, &pki.trust, now);
    let later = NOW.saturating_add(91 * DAY);
    assert_eq!(at(later).expect("expired").node, key.node_id());
    assert!(matches!(at(NOW), Err(CertificateError::NotExpired { .. })));
    let early = NOW.saturating_sub(DAY);
    assert!(matches!(
        at(early),
        Err(CertificateError::NotYetValid { .. })
    ));
    // All checks other than expiry still apply.
    let foreign = Pki::for_cluster(ClusterId::from_bytes([2; 16]), 1);
    let foreign = foreign.issue(&key, Role::Worker);
    assert!(matches!(
        verify_for_renewal(&foreign, &pki.trust, later),
        Err(CertificateError::ForeignCluster { .. })
    ));
    for (bit, changed) in bit_flips(&der).filter(|(bit, _)| bit % 7 == 0) {
        // A changed issuer name leaves a certificate that proves only its key.
        if let Ok(identity) = verify_for_renewal(&changed, &pki.trust, later) {
            assert_eq!(
                (identity.issuer, identity.node),
                (None, key.node_id()),
                "bit {bit}"
            );
        }
    }
}

#[test]
fn foreign_cluster_is_distinguished_from_forged_issuer() {
    let (pki, key) = (Pki::new(1), Pki::new(1).node_key(1));
    let theirs = ClusterId::from_bytes([2; 16]);
    let foreign = Pki::for_cluster(theirs, 1).issue(&key, Role::Worker);
    assert_eq!(
        verify(&foreign, &pki.trust, NOW),
        Err(CertificateError::ForeignCluster {
            theirs,
            ours: CLUSTER
        })
    );
    // Forge a certificate that has our CA's issuer name but is signed with a different key.
    let root = pki.authority.root();
    let forger = pki.node_key(2);
    let mut name = CertificateParams::default();
    name.distinguished_name = subject(
        &CLUSTER.to_string(),
        "authority",
        &NodeId::of(root.key()).to_string(),
    );
    let issuer = Issuer::new(name, RcgenSigner(forger.signing_key()));
    let forged = params(&key, "manager")
        .signed_by(&RcgenPublicKey(&key.public()), &issuer)
        .expect("signs");
    assert_eq!(
        verify(forged.der(), &pki.trust, NOW),
        Err(CertificateError::Signature {
            root: root.digest()
        })
    );
    // A certificate that a node has issued must be rejected, because only roots are trusted as
    // issuers.
    let mut name = CertificateParams::default();
    name.distinguished_name = subject(
        &CLUSTER.to_string(),
        "worker",
        &forger.node_id().to_string(),
    );
    let issuer = Issuer::new(name, RcgenSigner(forger.signing_key()));
    let forged = params(&key, "manager")
        .signed_by(&RcgenPublicKey(&key.public()), &issuer)
        .expect("signs");
    assert!(matches!(
        verify(forged.der(), &pki.trust, NOW),
        Err(CertificateError::UnknownIssuer { .. })
    ));
}

#[test]
fn the_node_id_must_be_the_hash_of_the_key() {
    let pki = Pki::new(1);
    let (key, other) = (pki.node_key(1), pki.node_key(2));
    assert_eq!(
        verify_error(&pki, &key, &params(&other, "worker")),
        CertificateError::NodeIdMismatch {
            named: other.node_id(),
            actual: key.node_id()
        }
    );
}

#[test]
fn malformed_subject_is_rejected() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    let (cluster, node) = (CLUSTER.to_string(), key.node_id().to_string());
    let mut two_roles = subject(&cluster, "worker", &node);
    two_roles.push(DnType::CountryName, "manager");
    let mut without_role = DistinguishedName::new();
    without_role.push(DnType::OrganizationName, cluster.as_str());
    without_role.push(DnType::CommonName, node.as_str());
    let mut reordered = DistinguishedName::new();
    reordered.push(DnType::CommonName, node.as_str());
    reordered.push(DnType::OrganizationalUnitName, "worker");
    reordered.push(DnType::OrganizationName, cluster.as_str());
    for name in [
        subject(&cluster, "Worker", &node),
        subject(&cluster, "authority", &node),
        subject("", "worker", &node),
        subject(&cluster, "worker", ""),
        two_roles,
        without_role,
        reordered,
        DistinguishedName::new(),
    ] {
        let mut params = params(&key, "worker");
        params.distinguished_name = name;
        assert!(matches!(
            verify_error(&pki, &key, &params),
            CertificateError::Malformed { .. }
        ));
    }
}

#[test]
fn key_usage_other_than_mutual_tls_is_rejected() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    type Change = fn(&mut CertificateParams);
    let changes: [Change; 9] = [
        |it| it.is_ca = IsCa::NoCa,
        |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
        |it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
        |it| it.key_usages = vec![],
        |it| it.key_usages.push(KeyUsagePurpose::KeyCertSign),
        |it| it.extended_key_usages = vec![],
        |it| it.extended_key_usages.truncate(1),
        |it| it.extended_key_usages.push(ExtendedKeyUsagePurpose::Any),
        |it| {
            it.extended_key_usages
                .push(ExtendedKeyUsagePurpose::Other(vec![1, 2, 3]))
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut params = params(&key, "worker");
        change(&mut params);
        assert!(
            matches!(
                verify_error(&pki, &key, &params),
                CertificateError::Malformed { .. }
            ),
            "{number}"
        );
    }
    // The root certificate has a CA's extensions, so it must not pass as a node certificate.
    assert!(matches!(
        verify(pki.authority.root().der(), &pki.trust, NOW),
        Err(CertificateError::Malformed { what }) if what.contains("not a node certificate")
    ));
}

#[test]
fn unknown_extensions_are_ignored_unless_critical() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    let mut params = params(&key, "worker");
    let mut extension = CustomExtension::from_oid_content(&[1, 3, 9, 7], vec![5, 0]);
    params.custom_extensions = vec![extension.clone()];
    assert!(verify(&sign(&pki, &key, &params), &pki.trust, NOW).is_ok());
    extension.set_criticality(true);
    params.custom_extensions = vec![extension];
    assert_eq!(
        verify_error(&pki, &key, &params),
        CertificateError::CriticalExtension {
            oid: "1.3.9.7".to_owned()
        }
    );
    // The parser knows this critical extension (inhibitAnyPolicy), but the verifier does not
    // implement it.
    let mut constraint = CustomExtension::from_oid_content(&[2, 5, 29, 54], vec![2, 1, 0]);
    constraint.set_criticality(true);
    params.custom_extensions = vec![constraint];
    assert!(matches!(
        verify_error(&pki, &key, &params),
        CertificateError::CriticalExtension { oid } if oid == "2.5.29.54"
    ));
    // Add a second key usage extension.
    params.custom_extensions = vec![CustomExtension::from_oid_content(
        &[2, 5, 29, 15],
        vec![3, 2, 2, 4],
    )];
    assert!(matches!(
        verify_error(&pki, &key, &params),
        CertificateError::Malformed { what } if what.contains("duplicate extension")
    ));
}

#[test]
fn non_ed25519_key_is_rejected() {
    let pki = Pki::new(1);
    let key = pki.node_key(1);
    let ecdsa = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let secret = pki.authority.key();
    let signing = ed25519_dalek::SigningKey::from_bytes(secret.expose());
    let root = pki.authority.root().der().into();
    let issuer = Issuer::from_ca_cert_der(&root, RcgenSigner(&signing)).expect("root");
    let signed = params(&key, "worker").signed_by(&ecdsa, &issuer);
    let rejected = verify(signed.expect("signs").der(), &pki.trust, NOW);
    assert!(
        matches!(rejected, Err(CertificateError::Malformed { what }) if what.contains("Ed25519"))
    );
    let self_signed = params(&key, "worker").self_signed(&ecdsa).expect("signs");
    assert!(matches!(
        verify(self_signed.der(), &pki.trust, NOW),
        Err(CertificateError::Malformed { .. })
    ));
}

#[test]
fn joining_node_trusts_only_the_pinned_root() {
    let pki = Pki::new(1);
    let (key, next) = (pki.node_key(1), pki.next_authority(2));
    let (old, new) = (pki.authority.root(), next.root());
    let roots = [old.der(), new.der()];
    let manager = issue(&next, &key, Role::Manager, NOW);
    let (trust, identity) = verify_pinned(&manager, roots, new.digest(), NOW).expect("the manager");
    assert_eq!(identity.node, key.node_id());
    assert_eq!(trust.roots(), std::slice::from_ref(new));

    // The manager's certificate comes from the new root, but the join token pins the old root.
    let pin = old.digest();
    assert_eq!(
        verify_pinned(&manager, roots, pin, NOW),
        Err(CertificateError::StalePin { pin })
    );
    let pin = RootDigest::from_der(b"another");
    assert_eq!(
        verify_pinned(&manager, roots, pin, NOW),
        Err(CertificateError::PinMismatch { pin })
    );
    let worker = issue(&next, &key, Role::Worker, NOW);
    assert!(matches!(
        verify_pinned(&worker, roots, new.digest(), NOW),
        Err(CertificateError::UnexpectedRole { .. })
    ));
    // Verification must fail if the join token pins a node certificate instead of a root
    // certificate.
    let pin = RootDigest::from_der(&manager);
    assert!(verify_pinned(&manager, [manager.as_slice()], pin, NOW).is_err());
}

#[test]
fn signature_proves_key_possession() {
    let pki = Pki::new(1);
    let (key, other) = (pki.node_key(1), pki.node_key(2));
    let der = pki.issue(&key, Role::Worker);
    let signed = |key: &NodeKey| key.sign(b"handshake").to_bytes();
    let verify = |signature: &[u8]| verify_possession(&der, b"handshake", signature);
    assert_eq!(verify(&signed(&key)), Ok(()));
    let rejected = Err(CertificateError::KeyNotProven);
    assert_eq!(verify(&signed(&other)), rejected);
    assert_eq!(verify(&signed(&key)[..63]), rejected);
    assert_eq!(verify(&[]), rejected);
}

#[test]
fn certificate_of_an_unexpected_node_or_role_is_rejected() {
    let pki = Pki::new(1);
    let (key, other) = (pki.node_key(1), pki.node_key(2));
    let identity = pki.identity(&key);
    assert!(identity.clone().expect_node(key.node_id()).is_ok());
    assert!(identity.clone().expect_role(Role::Worker).is_ok());
    assert_eq!(
        identity.clone().expect_node(other.node_id()),
        Err(CertificateError::UnexpectedNode {
            expected: other.node_id(),
            actual: key.node_id()
        })
    );
    assert!(identity.expect_role(Role::Manager).is_err());
}

proptest! {
    #[test]
    fn random_bytes_are_rejected_as_a_certificate(der in proptest::collection::vec(any::<u8>(), 0..700)) {
        let trust = Pki::new(1).trust;
        prop_assert!(verify(&der, &trust, NOW).is_err());
        prop_assert!(verify_for_renewal(&der, &trust, NOW).is_err());
    }

    #[test]
    fn certificate_with_random_body_in_valid_der_framing_is_rejected(
        body in proptest::collection::vec(any::<u8>(), 0..120),
    ) {
        let trust = Pki::new(1).trust;
        let mut content = vec![0x30, body.len() as u8];
        content.extend(&body);
        content.extend([0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x41, 0]);
        content.extend([0; 64]);
        let mut der = match content.len() {
            len @ 0..0x80 => vec![0x30, len as u8],
            len => vec![0x30, 0x81, len as u8],
        };
        der.extend(content);
        prop_assert!(verify(&der, &trust, NOW).is_err());
    }

    #[test]
    fn issued_certificates_round_trip(seed: u64, manager: bool, hours in 0..8760_u32) {
        let pki = Pki::new(1);
        let role = if manager { Role::Manager } else { Role::Worker };
        let (key, now) = (pki.node_key(seed), NOW.saturating_add(60 * MINUTE * hours));
        let identity = verify(&issue(&pki.authority, &key, role, now), &pki.trust, now);
        let identity = identity.expect("issued");
        prop_assert_eq!((identity.node, identity.role), (key.node_id(), role));
    }
}
