//! Tests of TLS authentication, using in-memory client and server connections and a fixed clock.

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    time::Duration,
};

use overlay_cluster::{
    id::ClusterId,
    identity::{
        Role,
        authority::{Authority, Validity},
        node_key::NodeKey,
    },
};
use overlay_primitives::time::Timestamp;
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use rustls::{
    AlertDescription, CertificateError, ClientConnection, Error, HandshakeKind, OtherError,
    ProtocolVersion, ServerConnection,
    crypto::ring::sign::any_eddsa_type,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, UnixTime},
    server::Acceptor,
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::*;

const NOW: Timestamp = Timestamp::from_secs(1_780_000_000);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CLUSTER: ClusterId = ClusterId::from_bytes([0xc1; 16]);

fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

#[derive(Debug)]
struct FixedClock(Timestamp);

impl TimeProvider for FixedClock {
    fn current_time(&self) -> Option<UnixTime> {
        let since = Duration::from_secs(self.0.as_secs());
        Some(UnixTime::since_unix_epoch(since))
    }
}

/// The CA, the trusted roots and the member list, shared by all nodes of a test.
#[derive(Debug)]
struct TlsTestCluster {
    authority: Authority,
    trust: Mutex<Arc<TrustBundle>>,
    member_list: Mutex<BTreeMap<NodeId, MemberStatus>>,
}

impl TrustSource for TlsTestCluster {
    fn trust(&self) -> Arc<TrustBundle> {
        self.trust.lock().clone()
    }

    fn member_status(&self, node: NodeId) -> MemberStatus {
        self.member_list
            .lock()
            .get(&node)
            .copied()
            .unwrap_or(MemberStatus::Unknown)
    }
}

impl TlsTestCluster {
    fn new(cluster: ClusterId, seed: u64) -> Arc<Self> {
        let authority = authority(cluster, seed);
        let trust = Arc::new(TrustBundle::new(authority.root().clone()));
        Arc::new(Self {
            authority,
            trust: Mutex::new(trust),
            member_list: Mutex::default(),
        })
    }

    fn change_trust(&self, change: impl FnOnce(&mut TrustBundle)) {
        let mut trust = self.trust.lock();
        change(Arc::make_mut(&mut trust));
    }

    fn set_member_status(&self, node: NodeId, status: MemberStatus) {
        self.member_list.lock().insert(node, status);
    }

    fn join(self: &Arc<Self>, seed: u64, role: Role) -> TlsTestNode {
        self.join_under(&self.authority, seed, role)
    }

    fn join_under(self: &Arc<Self>, authority: &Authority, seed: u64, role: Role) -> TlsTestNode {
        let key = NodeKey::generate(&mut rng(seed));
        let certificate = issue(authority, &key, role, NOW);
        let id = key.node_id();
        self.set_member_status(id, member(role));
        TlsTestNode {
            id,
            identity: Arc::new(
                TlsIdentity::new(key.clone(), &certificate)
                    .expect("the certificate matches the key"),
            ),
            key,
            certificate,
            cluster: self.clone(),
        }
    }
}

const fn member(role: Role) -> MemberStatus {
    let joined = Timestamp::from_millis(0);
    MemberStatus::Member { role, joined }
}

fn authority(cluster: ClusterId, seed: u64) -> Authority {
    Authority::generate(cluster, &Validity::default(), NOW, &mut rng(seed)).expect("generates")
}

fn issue(authority: &Authority, key: &NodeKey, role: Role, now: Timestamp) -> Vec<u8> {
    authority
        .issue(&key.public(), role, &Validity::default(), now, &mut rng(0))
        .expect("issues")
}

struct TlsTestNode {
    id: NodeId,
    key: NodeKey,
    identity: Arc<TlsIdentity>,
    certificate: Vec<u8>,
    cluster: Arc<TlsTestCluster>,
}

impl TlsTestNode {
    fn tls(&self, now: Timestamp) -> Tls {
        Tls::new(
            self.identity.clone(),
            self.cluster.clone(),
            Arc::new(FixedClock(now)),
        )
    }

    fn server(&self, service: AlpnService, now: Timestamp) -> ServerConnection {
        let config = self.tls(now).server_config(service).expect("a config");
        ServerConnection::new(Arc::new(config)).expect("a connection")
    }

    fn client(&self, service: AlpnService, to: &Self, now: Timestamp) -> ClientConnection {
        let config = self.tls(now).client_config(service).expect("a config");
        client_connection(config, server_name(to.id))
    }
}

fn client_connection(config: ClientConfig, name: ServerName<'static>) -> ClientConnection {
    ClientConnection::new(Arc::new(config), name).expect("a connection")
}

/// Transfers TLS records in both directions until neither side has more to send. Returns the
/// client's result and the server's result.
fn handshake(
    client: &mut ClientConnection,
    server: &mut ServerConnection,
) -> (Result<(), Error>, Result<(), Error>) {
    let (mut at_client, mut at_server) = (Ok(()), Ok(()));
    loop {
        let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
        while client.wants_write() {
            client
                .write_tls(&mut to_server)
                .expect("in-memory I/O succeeds");
        }
        let mut rest = to_server.as_slice();
        while !rest.is_empty() && at_server.is_ok() {
            server.read_tls(&mut rest).expect("in-memory I/O succeeds");
            at_server = server.process_new_packets().map(|_| ());
        }
        while server.wants_write() {
            server
                .write_tls(&mut to_client)
                .expect("in-memory I/O succeeds");
        }
        let mut rest = to_client.as_slice();
        while !rest.is_empty() && at_client.is_ok() {
            client.read_tls(&mut rest).expect("in-memory I/O succeeds");
            at_client = client.process_new_packets().map(|_| ());
        }
        if to_server.is_empty() && to_client.is_empty() {
            return (at_client, at_server);
        }
    }
}

/// Returns the message of the [`PeerError`] that is wrapped in a rustls error.
fn rejection_message(result: Result<(), Error>) -> String {
    match result.expect_err("the handshake fails") {
        Error::InvalidCertificate(CertificateError::Other(OtherError(error))) => error.to_string(),
        other => panic!("{other}"),
    }
}

fn received_alert(result: Result<(), Error>) -> AlertDescription {
    match result.expect_err("the handshake fails") {
        Error::AlertReceived(alert) => alert,
        other => panic!("{other}"),
    }
}

#[test]
fn members_authenticate_each_other() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let (a, b) = (
        cluster.join(1, Role::Worker),
        cluster.join(2, Role::Manager),
    );
    let mut client = a.client(AlpnService::Member, &b, NOW);
    let mut server = b.server(AlpnService::Member, NOW);
    assert_eq!(handshake(&mut client, &mut server), (Ok(()), Ok(())));
    assert_eq!(client.protocol_version(), Some(ProtocolVersion::TLSv1_3));
    assert_eq!(client.alpn_protocol(), Some(AlpnService::Member.alpn()));
    // The client sends no SNI, so an on-path observer cannot see which node was dialed.
    assert_eq!(server.server_name(), None);

    let at_client = verify_peer(
        client.peer_certificates(),
        AlpnService::Member,
        &*cluster,
        NOW,
    );
    let at_client = at_client.expect("a member");
    assert_eq!(at_client.identity.node, b.id);
    assert_eq!(at_client.admission.role, Role::Manager);
    let at_server = verify_peer(
        server.peer_certificates(),
        AlpnService::Member,
        &*cluster,
        NOW,
    );
    let at_server = at_server.expect("a member");
    assert_eq!(at_server.identity.node, a.id);
    assert_eq!(at_server.admission.role, Role::Worker);

    client
        .writer()
        .write_all(b"hello")
        .expect("in-memory I/O succeeds");
    assert_eq!(handshake(&mut client, &mut server), (Ok(()), Ok(())));
    let mut received = [0; 5];
    server
        .reader()
        .read_exact(&mut received)
        .expect("in-memory I/O succeeds");
    assert_eq!(&received, b"hello");
}

#[test]
fn server_with_wrong_node_id_is_rejected() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b, c] = [1, 2, 3].map(|seed| cluster.join(seed, Role::Worker));
    let mut client = a.client(AlpnService::Member, &b, NOW);
    let mut server = c.server(AlpnService::Member, NOW);
    let (at_client, at_server) = handshake(&mut client, &mut server);
    let text = rejection_message(at_client);
    assert!(
        text.contains(&format!(
            "expected to reach node {}, but node {} responded",
            b.id, c.id
        )),
        "{text}"
    );
    assert!(at_server.is_err());
}

#[test]
fn server_name_must_be_a_node_id() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    for name in [
        join_server_name(),
        ServerName::try_from("192.0.2.1").expect("an address"),
        ServerName::try_from(b.id.to_string()).expect("a name"),
    ] {
        let config = a
            .tls(NOW)
            .client_config(AlpnService::Member)
            .expect("a config");
        let mut client = client_connection(config, name);
        let mut server = b.server(AlpnService::Member, NOW);
        let (at_client, _) = handshake(&mut client, &mut server);
        assert!(rejection_message(at_client).contains("is not a valid node ID"));
    }
    assert_eq!(parse_server_name(&server_name(b.id)), Some(b.id));
}

#[test]
fn foreign_cluster_is_rejected_by_both_sides() {
    let (local, foreign) = (
        TlsTestCluster::new(CLUSTER, 1),
        TlsTestCluster::new(ClusterId::from_bytes([2; 16]), 1),
    );
    let (a, b) = (local.join(1, Role::Worker), foreign.join(2, Role::Worker));
    let (at_client, at_server) = handshake(
        &mut a.client(AlpnService::Member, &b, NOW),
        &mut b.server(AlpnService::Member, NOW),
    );
    assert!(rejection_message(at_client).contains("certificate belongs to cluster"));
    assert_eq!(
        received_alert(at_server),
        AlertDescription::CertificateUnknown
    );

    // Even if the client trusts the foreign cluster, the server rejects the client.
    let config = a
        .tls(NOW)
        .client_config(AlpnService::Member)
        .expect("a config");
    let mut permissive = config.clone();
    permissive
        .dangerous()
        .set_certificate_verifier(Arc::new(peer::MemberServerVerifier {
            members: foreign.clone(),
        }));
    let mut client = client_connection(permissive, server_name(b.id));
    let mut server = b.server(AlpnService::Member, NOW);
    let (at_client, at_server) = handshake(&mut client, &mut server);
    assert!(rejection_message(at_server).contains("certificate belongs to cluster"));
    assert_eq!(
        received_alert(at_client),
        AlertDescription::CertificateUnknown
    );
}

#[test]
fn expired_certificate_is_accepted_only_for_renewal() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let (worker, manager) = (
        cluster.join(1, Role::Worker),
        cluster.join(2, Role::Manager),
    );
    let late = NOW.saturating_add(91 * DAY);
    let renewed = issue(&cluster.authority, &manager.key, Role::Manager, late);
    manager
        .identity
        .set_certificate(&renewed)
        .expect("the certificate matches the key");
    let connect = |service| {
        let mut client = worker.client(service, &manager, late);
        let mut server = manager.server(service, late);
        let (at_client, at_server) = handshake(&mut client, &mut server);
        let certificates = server.peer_certificates();
        let peer = verify_peer(certificates, service, &*cluster, late);
        (at_client, at_server, peer)
    };
    let (at_client, at_server, _) = connect(AlpnService::Member);
    assert_eq!(
        received_alert(at_client),
        AlertDescription::CertificateExpired
    );
    assert_eq!(
        at_server,
        Err(Error::InvalidCertificate(CertificateError::Expired))
    );

    let (at_client, at_server, peer) = connect(AlpnService::Renew);
    assert_eq!((at_client, at_server), (Ok(()), Ok(())));
    assert_eq!(peer.expect("a member").identity.node, worker.id);

    let renewed = issue(&cluster.authority, &worker.key, Role::Worker, late);
    worker
        .identity
        .set_certificate(&renewed)
        .expect("the certificate matches the key");
    let (_, at_server, _) = connect(AlpnService::Renew);
    assert!(rejection_message(at_server).contains("is valid until"));
    let (at_client, at_server, _) = connect(AlpnService::Member);
    assert_eq!((at_client, at_server), (Ok(()), Ok(())));
}

#[test]
fn evicted_or_unknown_node_is_rejected_by_both_sides() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    let connect = |client: &TlsTestNode, server: &TlsTestNode| {
        handshake(
            &mut client.client(AlpnService::Member, server, NOW),
            &mut server.server(AlpnService::Member, NOW),
        )
    };
    cluster.set_member_status(a.id, MemberStatus::Evicted);
    let (at_client, at_server) = connect(&a, &b);
    assert_eq!(
        at_server,
        Err(Error::InvalidCertificate(CertificateError::Revoked))
    );
    assert_eq!(
        received_alert(at_client),
        AlertDescription::CertificateRevoked
    );
    let (at_client, _) = connect(&b, &a);
    assert!(rejection_message(at_client).contains("was evicted"));

    cluster.set_member_status(a.id, MemberStatus::Unknown);
    let (_, at_server) = connect(&a, &b);
    assert!(rejection_message(at_server).contains("not in this node's member list"));
    let (at_client, _) = connect(&b, &a);
    assert!(rejection_message(at_client).contains("not in this node's member list"));

    // An eviction is also detected on an established connection.
    cluster.set_member_status(a.id, member(Role::Worker));
    let mut client = a.client(AlpnService::Member, &b, NOW);
    let mut server = b.server(AlpnService::Member, NOW);
    assert_eq!(handshake(&mut client, &mut server), (Ok(()), Ok(())));
    let again = || {
        verify_peer(
            server.peer_certificates(),
            AlpnService::Member,
            &*cluster,
            NOW,
        )
    };
    assert!(again().is_ok());
    cluster.set_member_status(a.id, MemberStatus::Evicted);
    assert!(matches!(again(), Err(PeerError::NotAdmitted(_))));
}

#[test]
fn repeated_verification_of_a_connection_equals_a_full_one() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Manager));
    let mut client = a.client(AlpnService::Raft, &b, NOW);
    let mut server = b.server(AlpnService::Raft, NOW);
    assert_eq!(handshake(&mut client, &mut server), (Ok(()), Ok(())));
    let certificates = server.peer_certificates();
    let mut peer = ConnectedPeer::new(certificates, AlpnService::Raft);
    let mut is_accepted = |now: Timestamp| {
        let result = peer.verify(&*cluster, now);
        let full = verify_peer(certificates, AlpnService::Raft, &*cluster, now);
        assert_eq!(result, full);
        result.is_ok()
    };
    assert!(is_accepted(NOW));
    assert!(is_accepted(NOW.saturating_add(DAY)));
    assert!(!is_accepted(NOW.saturating_add(91 * DAY)));
    assert!(!is_accepted(NOW.saturating_sub(DAY)));
    for status in [
        MemberStatus::Evicted,
        MemberStatus::Left,
        MemberStatus::Unknown,
        member(Role::Worker),
    ] {
        cluster.set_member_status(a.id, status);
        assert!(!is_accepted(NOW));
    }
    cluster.set_member_status(a.id, member(Role::Manager));
    assert!(is_accepted(NOW));
    let other_root = authority(CLUSTER, 7).root().clone();
    cluster.change_trust(|trust| *trust = TrustBundle::new(other_root));
    assert!(is_accepted(NOW));
    cluster.set_member_status(a.id, MemberStatus::Evicted);
    assert!(!is_accepted(NOW));
}

#[test]
fn departed_node_and_stale_certificate_are_rejected_by_both_sides() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    let connect = |client: &TlsTestNode, server: &TlsTestNode| {
        handshake(
            &mut client.client(AlpnService::Member, server, NOW),
            &mut server.server(AlpnService::Member, NOW),
        )
    };
    let role = Role::Worker;
    for (status, message) in [
        (MemberStatus::Left, "has left"),
        (
            // The certificate's validity starts an hour before this join time.
            MemberStatus::Member { role, joined: NOW },
            "from an earlier membership",
        ),
    ] {
        cluster.set_member_status(a.id, status);
        let (_, at_server) = connect(&a, &b);
        assert!(rejection_message(at_server).contains(message));
        let (at_client, _) = connect(&b, &a);
        assert!(rejection_message(at_client).contains(message));
    }
    let validity = Validity::default();
    let issued =
        cluster
            .authority
            .issue_for_member(NOW, &a.key.public(), role, &validity, NOW, &mut rng(9));
    a.identity
        .set_certificate(&issued.expect("issues"))
        .expect("the certificate matches the key");
    assert_eq!(connect(&a, &b), (Ok(()), Ok(())));
}

#[test]
fn client_without_certificate_is_rejected() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let manager = cluster.join(1, Role::Manager);
    let root = cluster.authority.root().digest();
    for service in [AlpnService::Member, AlpnService::Renew] {
        let mut config = join_client_config(root, Arc::new(FixedClock(NOW))).expect("a config");
        config.alpn_protocols = vec![service.alpn().to_vec()];
        // Use the member verifier, because these services do not send the root CA that the join
        // verifier needs.
        let verifier = peer::MemberServerVerifier {
            members: cluster.clone(),
        };
        config
            .dangerous()
            .set_certificate_verifier(Arc::new(verifier));
        let mut client = client_connection(config, server_name(manager.id));
        let mut server = manager.server(service, NOW);
        let (_, at_server) = handshake(&mut client, &mut server);
        assert_eq!(at_server, Err(Error::NoCertificatesPresented));
    }
}

#[test]
fn certificate_without_private_key_is_rejected() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b, thief] = [1, 2, 3].map(|seed| cluster.join(seed, Role::Worker));
    let pkcs8 = thief.key.to_pkcs8();
    let key = any_eddsa_type(&PrivatePkcs8KeyDer::from(pkcs8.as_slice())).expect("a key");
    let stolen = |certificate: &[u8]| {
        let certificate = CertificateDer::from(certificate.to_vec());
        Arc::new(SingleCertAndKey::from(CertifiedKey::new(
            vec![certificate],
            key.clone(),
        )))
    };
    let mut config = thief
        .tls(NOW)
        .server_config(AlpnService::Member)
        .expect("a config");
    config.cert_resolver = stolen(&b.certificate);
    let mut server = ServerConnection::new(Arc::new(config)).expect("a connection");
    let (at_client, _) = handshake(&mut a.client(AlpnService::Member, &b, NOW), &mut server);
    assert!(rejection_message(at_client).contains("does not have the private key"));

    let mut config = thief
        .tls(NOW)
        .client_config(AlpnService::Member)
        .expect("a config");
    config.client_auth_cert_resolver = stolen(&a.certificate);
    let mut client = client_connection(config, server_name(b.id));
    let (_, at_server) = handshake(&mut client, &mut b.server(AlpnService::Member, NOW));
    assert!(rejection_message(at_server).contains("does not have the private key"));
}

#[test]
fn joining_node_verifies_manager_by_pinned_root() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let (manager_node, worker) = (
        cluster.join(1, Role::Manager),
        cluster.join(2, Role::Worker),
    );
    let root = cluster.authority.root().digest();
    let join = |root, server: &TlsTestNode, now| {
        let config = join_client_config(root, Arc::new(FixedClock(now))).expect("a config");
        let mut client = client_connection(config, join_server_name());
        let mut server = server.server(AlpnService::Join, NOW);
        let results = handshake(&mut client, &mut server);
        (results, client, server)
    };
    let (results, client, server) = join(root, &manager_node, NOW);
    assert_eq!(results, (Ok(()), Ok(())));
    let (trust, found) =
        verify_join_manager(client.peer_certificates(), root, NOW).expect("the manager");
    assert_eq!(found.node, manager_node.id);
    assert_eq!(trust.issuer().digest(), root);
    assert_eq!(server.peer_certificates(), None);
    assert_eq!(
        verify_peer(
            server.peer_certificates(),
            AlpnService::Join,
            &*cluster,
            NOW
        ),
        Err(PeerError::NoCertificate)
    );

    let other = TlsTestCluster::new(CLUSTER, 9).authority.root().digest();
    let ((at_client, _), ..) = join(other, &manager_node, NOW);
    assert!(rejection_message(at_client).contains("cluster of the join token"));
    let ((at_client, _), ..) = join(root, &worker, NOW);
    assert!(rejection_message(at_client).contains("this operation requires a manager"));
    let ((at_client, _), ..) = join(root, &manager_node, NOW.saturating_sub(DAY));
    assert!(rejection_message(at_client).contains("the clock of this host"));
}

#[test]
fn handshakes_succeed_during_root_rotation() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let next = authority(CLUSTER, 2);
    let (old_root, new_root) = (cluster.authority.root().digest(), next.root().digest());
    let old = cluster.join(1, Role::Manager);
    let new = cluster.join_under(&next, 2, Role::Manager);
    let connect = |client: &TlsTestNode, server: &TlsTestNode| {
        handshake(
            &mut client.client(AlpnService::Member, server, NOW),
            &mut server.server(AlpnService::Member, NOW),
        )
    };
    assert_eq!(connect(&old, &new), (Ok(()), Ok(())));
    cluster.change_trust(|trust| {
        trust
            .introduce(next.root().clone())
            .expect("the bundle has room")
    });
    assert_eq!(connect(&old, &new), (Ok(()), Ok(())));
    assert_eq!(connect(&new, &old), (Ok(()), Ok(())));

    // A manager presents both roots, but a token only works with managers whose certificate was
    // issued by the token's root.
    let join = |root, server: &TlsTestNode| {
        let config = join_client_config(root, Arc::new(FixedClock(NOW))).expect("a config");
        let mut server = server.server(AlpnService::Join, NOW);
        handshake(
            &mut client_connection(config, join_server_name()),
            &mut server,
        )
        .0
    };
    assert_eq!(join(old_root, &old), Ok(()));
    assert_eq!(join(new_root, &new), Ok(()));
    assert!(rejection_message(join(old_root, &new)).contains("get the current token"));

    cluster.change_trust(|trust| {
        trust.promote(new_root, NOW).expect("known");
        trust.retire(old_root).expect("known");
    });
    assert_eq!(connect(&new, &old), (Ok(()), Ok(())));
    assert!(rejection_message(join(new_root, &old)).contains("get the current token"));
    old.identity
        .set_certificate(&issue(&next, &old.key, Role::Manager, NOW))
        .expect("the certificate matches the key");
    assert_eq!(connect(&new, &old), (Ok(()), Ok(())));
}

#[test]
fn unknown_root_admits_only_listed_keys_in_their_listed_role() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let manager = cluster.join(1, Role::Manager);
    let peer = cluster.join_under(&authority(CLUSTER, 2), 2, Role::Manager);
    let accepts = |service| {
        let as_server = handshake(
            &mut peer.client(service, &manager, NOW),
            &mut manager.server(service, NOW),
        );
        as_server.1.is_ok()
    };
    let trusts = || {
        let as_client = handshake(
            &mut manager.client(AlpnService::Member, &peer, NOW),
            &mut peer.server(AlpnService::Member, NOW),
        );
        as_client.0.is_ok()
    };
    for (status, is_member, is_manager) in [
        (member(Role::Manager), true, true),
        (member(Role::Worker), true, false),
        (MemberStatus::Unknown, false, false),
        (MemberStatus::Left, false, false),
        (MemberStatus::Evicted, false, false),
    ] {
        cluster.set_member_status(peer.id, status);
        assert_eq!(accepts(AlpnService::Member), is_member, "{status:?}");
        assert_eq!(trusts(), is_member, "{status:?}");
        assert_eq!(accepts(AlpnService::Raft), is_manager, "{status:?}");
    }
}

#[test]
fn key_proof_accepts_only_the_holder_of_the_node_key() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    for (server, expected) in [(&a, true), (&b, false)] {
        let config = key_proof_client_config().expect("a config");
        let mut client = client_connection(config, server_name(a.id));
        let (at_client, _) = handshake(&mut client, &mut server.server(AlpnService::Member, NOW));
        // The server rejects the anonymous client only after it has proved its key.
        let is_proved = matches!(at_client, Err(Error::AlertReceived(_)));
        assert_eq!(is_proved, expected, "{at_client:?}");
    }
}

#[test]
fn identity_rejects_certificate_of_another_key() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    let node = a.id;
    assert_eq!(
        a.identity.set_certificate(&b.certificate),
        Err(TlsIdentityError::KeyMismatch { node })
    );
    assert!(matches!(
        TlsIdentity::new(a.key.clone(), b"no certificate"),
        Err(TlsIdentityError::Certificate(_))
    ));
    // The node still presents its previous certificate.
    let mut client = a.client(AlpnService::Member, &b, NOW);
    let mut server = b.server(AlpnService::Member, NOW);
    assert_eq!(handshake(&mut client, &mut server), (Ok(()), Ok(())));
    let printed = format!("{:?}", a.identity);
    assert!(
        printed.contains(&format!("NodeKey(of {node})")),
        "{printed}"
    );
}

#[test]
fn sessions_are_never_resumed() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    let client_config = Arc::new(
        a.tls(NOW)
            .client_config(AlpnService::Member)
            .expect("a config"),
    );
    let server_config = Arc::new(
        b.tls(NOW)
            .server_config(AlpnService::Member)
            .expect("a config"),
    );
    for _ in 0..2 {
        let mut client =
            ClientConnection::new(client_config.clone(), server_name(b.id)).expect("a client");
        let mut server = ServerConnection::new(server_config.clone()).expect("a server");
        assert_eq!(handshake(&mut client, &mut server), (Ok(()), Ok(())));
        assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full));
        assert_eq!(client.tls13_tickets_received(), 0);
        assert!(client.early_data().is_none());
    }
}

#[test]
fn service_is_selected_from_client_hello_alpn() {
    let cluster = TlsTestCluster::new(CLUSTER, 1);
    let [a, b] = [1, 2].map(|seed| cluster.join(seed, Role::Worker));
    let negotiate = |protocols: &[&[u8]]| {
        let mut config = a
            .tls(NOW)
            .client_config(AlpnService::Member)
            .expect("a config");
        config.alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
        let mut hello = Vec::new();
        let mut client = client_connection(config, server_name(b.id));
        client
            .write_tls(&mut hello)
            .expect("in-memory I/O succeeds");
        let mut acceptor = Acceptor::default();
        acceptor
            .read_tls(&mut hello.as_slice())
            .expect("in-memory I/O succeeds");
        let accepted = acceptor
            .accept()
            .expect("a hello")
            .expect("a complete ClientHello");
        AlpnService::from_client_hello(&accepted.client_hello())
    };
    for service in AlpnService::ALL {
        assert_eq!(negotiate(&[service.alpn()]), Ok(service));
    }
    assert_eq!(negotiate(&[]), Err(AlpnError::UnknownProtocol));
    assert_eq!(negotiate(&[b"h2"]), Err(AlpnError::UnknownProtocol));
    let [member, join, ..] = AlpnService::ALL.map(AlpnService::alpn);
    assert_eq!(
        negotiate(&[join, member]),
        Err(AlpnError::MultipleProtocols)
    );

    // A client of the next release offers its own protocol version first, and then this release's
    // version. A client that is two releases newer omits this release's version.
    assert_eq!(
        negotiate(&[b"overlay-member/2", member]),
        Ok(AlpnService::Member)
    );
    assert_eq!(
        negotiate(&[b"overlay-new/2", b"overlay-join/2", join]),
        Ok(AlpnService::Join)
    );
    let refused = negotiate(&[b"overlay-member/3", b"overlay-member/2"]).expect_err("too new");
    assert_eq!(
        refused.to_string(),
        "the peer uses protocol overlay-member/3 and this node uses overlay-member/1: the nodes \
         are more than one release apart, so upgrade the older one"
    );
    let long = [&b"overlay-\n"[..], &[b'x'; 200]].concat();
    let quoted = negotiate(&[&long]).expect_err("unknown").to_string();
    assert!(quoted.len() < 200 && !quoted.contains('\n'), "{quoted}");

    let mut client = a.client(AlpnService::Renew, &b, NOW);
    let mut server = b.server(AlpnService::Member, NOW);
    let (at_client, at_server) = handshake(&mut client, &mut server);
    assert_eq!(at_server, Err(Error::NoApplicationProtocol));
    assert_eq!(
        received_alert(at_client),
        AlertDescription::NoApplicationProtocol
    );
}
