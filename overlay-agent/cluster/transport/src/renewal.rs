//! Renews this node's TLS certificate. A manager issues its own, and a worker requests one from the
//! managers.
//!
//! [`overlay_cluster::identity::renewal`] decides when a renewal is due. The trusted roots
//! and then the new certificate are written to disk before connections use the certificate. A
//! failed renewal is retried with other managers and increasing delays. Container traffic does not
//! depend on the certificate.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::{
    id::NodeId,
    identity::{
        Role,
        authority::AuthorityError,
        certificate::CertificateError,
        csr::CertificateRequest,
        node_key::NodeKey,
        renewal::{RenewalDecision, decide, retry_after},
    },
};
use overlay_control::renew::RenewedCertificate;
use overlay_primitives::diagnostic::REMEDY;
use overlay_storage::{StateError, membership::MembershipFiles};
use rand::{Rng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    control::client::{ClientError, ControlClient},
    tls::{TlsIdentity, TlsIdentityError},
};

/// Maximum time between checks for a due renewal. The sleep is limited because the host's clock may
/// be changed in the meantime.
const MAX_SLEEP: Duration = Duration::from_secs(600);

/// Minimum interval between renewals for the same role. A lagging manager may issue a certificate that is already due
/// for renewal.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Provides [`CertificateRenewer`] with this node's role, the managers, and local certificate
/// issuance.
pub trait RenewalContext: Send + Sync + 'static {
    /// Returns this node's role, or `None` if it is not a member.
    fn role(&self) -> Option<Role>;
    /// Returns the ID and control address of each manager other than this node.
    fn managers(&self) -> Vec<(NodeId, SocketAddr)>;
    /// Issues a certificate for this node locally. Returns `None` unless this node is a manager
    /// that has the cluster state.
    fn issue(&self, key: &NodeKey, role: Role) -> Option<Result<RenewedCertificate, String>>;
}

/// An error that prevented the renewal of this node's certificate.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error("cannot read this host's clock{REMEDY}set the system time")]
    NoClock,
    /// This node was removed from the cluster, or its cluster view does not list it yet.
    #[error(
        "this node is missing from its own copy of the member list{REMEDY}wait for the next \
         cluster state update, or join the cluster again"
    )]
    NotMember,
    /// The current certificate is invalid, so the managers would reject a renewal request.
    #[error("{0}; until this is fixed, this node cannot renew its certificate automatically")]
    Certificate(#[from] CertificateError),
    #[error("failed to create the certificate signing request: {0}")]
    Request(#[from] AuthorityError),
    /// The cluster view lists no other manager.
    #[error("this node does not know of any manager that could renew its certificate")]
    NoManager,
    /// This node is a manager and failed to issue its own certificate. Holds the error message.
    #[error("{0}")]
    Issue(String),
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The new certificate does not belong to this node.
    #[error(transparent)]
    Identity(#[from] TlsIdentityError),
    #[error(transparent)]
    State(#[from] StateError),
    /// The blocking task that writes the certificate panicked or was cancelled.
    #[error("failed to write the new certificate: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// The outcome of a successful [`CertificateRenewer::step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalStep {
    /// No renewal is due. Check again after this duration, or when the cluster state changes.
    Idle(Duration),
    Renewed,
}

/// Renews the certificate of this node whenever it is due.
pub struct CertificateRenewer<R> {
    pub key: NodeKey,
    /// The TLS identity that `client` and this node's control server use.
    pub identity: Arc<TlsIdentity>,
    pub client: ControlClient,
    pub context: Arc<R>,
    pub files: Arc<MembershipFiles>,
    /// Must be seeded by the operating system.
    pub rng: StdRng,
}

impl<R: RenewalContext> CertificateRenewer<R> {
    /// Renews the certificate whenever it is due. Checks again each time `changed` signals a change
    /// of the cluster state. Returns when the sender of `changed` is dropped.
    pub async fn run(mut self, mut changed: watch::Receiver<u64>) {
        let mut failures = 0;
        while changed.has_changed().is_ok() {
            changed.mark_unchanged();
            let role = self.context.role();
            let step = self.step().await;
            failures = if step.is_err() { failures + 1 } else { 0 };
            match step {
                // The result is not needed: the next iteration handles a timeout, a change and a
                // dropped sender alike.
                Ok(RenewalStep::Idle(time)) => drop(timeout(time, changed.changed()).await),
                Ok(RenewalStep::Renewed) => {
                    let other_role = wait_for_other_role(&*self.context, role, &mut changed);
                    drop(timeout(MIN_RENEWAL_INTERVAL, other_role).await);
                }
                Err(error) => {
                    log_failure(&error, failures);
                    sleep(retry_after(failures, self.rng.next_u32())).await;
                }
            }
        }
    }

    /// Renews the certificate once, if a renewal is due.
    pub async fn step(&mut self) -> Result<RenewalStep, RenewalError> {
        let now = self.client.tls().now().ok_or(RenewalError::NoClock)?;
        let role = self.context.role().ok_or(RenewalError::NotMember)?;
        let trust = self.client.tls().members().trust();
        let expired = match decide(&self.identity.certificate(), role, &trust, now) {
            RenewalDecision::At(time) => {
                return Ok(RenewalStep::Idle(time.since(now).min(MAX_SLEEP)));
            }
            RenewalDecision::Due => false,
            RenewalDecision::Expired => true,
            RenewalDecision::Invalid(error) => {
                // A manager can issue its own certificate even if the other managers would reject
                // its current one.
                let issued = self.context.issue(&self.key, role);
                let renewed = issued.ok_or(error)?.map_err(RenewalError::Issue)?;
                return self.install(renewed).await;
            }
        };
        let renewed = match self.context.issue(&self.key, role) {
            Some(Ok(issued)) => issued,
            // Local issuance can fail because this manager's cluster state lags. Try the other
            // managers.
            Some(Err(error)) => self
                .renew_via_managers(expired)
                .await
                .map_err(|_| RenewalError::Issue(error))?,
            None => self.renew_via_managers(expired).await?,
        };
        self.install(renewed).await
    }

    /// Tries the managers in random order until one of them renews the certificate.
    async fn renew_via_managers(
        &mut self,
        expired: bool,
    ) -> Result<RenewedCertificate, RenewalError> {
        let request = CertificateRequest::sign(&self.key)?;
        let mut managers = self.context.managers();
        let mut last_error = RenewalError::NoManager;
        while !managers.is_empty() {
            let at = self.rng.next_u32() as usize % managers.len();
            let (node, address) = managers.swap_remove(at);
            match renew_via_manager(&self.client, node, address, request.clone(), expired).await {
                Ok(renewed) => return Ok(renewed),
                Err(error) => {
                    tracing::debug!(%node, %address, %error, "failed to renew the node certificate through this manager");
                    last_error = error.into();
                }
            }
        }
        Err(last_error)
    }

    /// Writes the trusted roots and then the certificate to disk, and switches TLS to the new
    /// certificate.
    async fn install(&self, renewed: RenewedCertificate) -> Result<RenewalStep, RenewalError> {
        let role = renewed.role;
        let certificate = renewed.certificate.clone();
        let files = Arc::clone(&self.files);
        let written = tokio::task::spawn_blocking(move || {
            files.save_trust(&renewed.trust)?;
            files.save_certificate(&renewed.certificate)
        });
        let written = written.await;
        // Use the new certificate even if writing it failed, because the old certificate would
        // expire.
        self.identity.set_certificate(&certificate)?;
        written??;
        tracing::info!(%role, "renewed the node certificate");
        Ok(RenewalStep::Renewed)
    }
}

/// Waits until this node's role differs from `role`, or the sender of `changed` is dropped. Other nodes
/// judge the role by the certificate, so its renewal must not be delayed.
async fn wait_for_other_role(
    context: &impl RenewalContext,
    role: Option<Role>,
    changed: &mut watch::Receiver<u64>,
) {
    while context.role() == role && changed.changed().await.is_ok() {}
}

async fn renew_via_manager(
    client: &ControlClient,
    node: NodeId,
    address: SocketAddr,
    request: Vec<u8>,
    expired: bool,
) -> Result<RenewedCertificate, ClientError> {
    if expired {
        return client.renew(address, node, request).await;
    }
    let mut connection = client.connect(address, node).await?;
    let renewed = connection.renew(request).await?;
    connection.close().await;
    Ok(renewed)
}

/// Logs a failed renewal. The first two failures are logged at debug level, because a manager may
/// only be restarting.
fn log_failure(error: &RenewalError, failures: u32) {
    if failures < 3 {
        tracing::debug!(%error, failures, "failed to renew the node certificate; retrying");
    } else {
        tracing::warn!(%error, failures, "repeatedly failed to renew the node certificate; retrying");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use overlay_cluster::{
        identity::{
            authority::{Authority, Validity},
            certificate::{CertificateIdentity, verify},
        },
        replicated::{command::Command, state::LogState},
    };
    use overlay_control::testing::{
        HOUR, NOW, apply, apply_at, initial_state, join, key, node, rng, tokens, view,
    };
    use overlay_primitives::time::Timestamp;
    use parking_lot::RwLock;
    use rustls::{pki_types::UnixTime, time_provider::TimeProvider};

    use super::*;
    use crate::{control::limits::ClientLimits, members::LiveMembers, tls::Tls};

    #[derive(Debug)]
    struct Clock(AtomicU64);

    impl Clock {
        fn set(&self, now: Timestamp) {
            self.0.store(now.as_secs(), Ordering::Relaxed);
        }
    }

    impl TimeProvider for Clock {
        fn current_time(&self) -> Option<UnixTime> {
            let now = Duration::from_secs(self.0.load(Ordering::Relaxed));
            Some(UnixTime::since_unix_epoch(now))
        }
    }

    /// A renewal context for test node `n`, backed by an in-memory cluster state. It issues
    /// certificates if the node is a manager.
    struct FakeRenewalContext {
        n: u8,
        state: RwLock<LogState>,
        clock: Arc<Clock>,
        /// Whether the context also issues certificates for a worker, as a remote manager would.
        issues_for_worker: AtomicBool,
    }

    impl FakeRenewalContext {
        fn now(&self) -> Timestamp {
            Timestamp::from_secs(self.clock.0.load(Ordering::Relaxed))
        }

        fn apply(&self, command: Command) {
            apply(&mut self.state.write(), command);
        }

        fn update_members(&self, members: &LiveMembers) {
            members.update_from_log(self.state.read().cluster().unwrap());
        }

        fn issue_certificate(
            &self,
            key: &NodeKey,
            role: Role,
        ) -> Result<RenewedCertificate, String> {
            let state = self.state.read();
            let log = state.cluster().unwrap();
            let (validity, now) = (Validity::default(), self.now());
            let certificate = log
                .issue_certificate(&key.public(), role, &validity, now, &mut rng(7))
                .map_err(|error| error.to_string())?;
            Ok(RenewedCertificate {
                certificate,
                trust: log.trust().clone(),
                role,
            })
        }
    }

    impl RenewalContext for FakeRenewalContext {
        fn role(&self) -> Option<Role> {
            let state = self.state.read();
            let member = state.cluster()?.member_list().present_member(&node(self.n));
            Some(member.ok()?.role)
        }

        fn managers(&self) -> Vec<(NodeId, SocketAddr)> {
            Vec::new()
        }

        fn issue(&self, key: &NodeKey, role: Role) -> Option<Result<RenewedCertificate, String>> {
            (self.role()? == Role::Manager || self.issues_for_worker.load(Ordering::Relaxed))
                .then(|| self.issue_certificate(key, role))
        }
    }

    struct RenewalFixture {
        context: Arc<FakeRenewalContext>,
        members: Arc<LiveMembers>,
        identity: Arc<TlsIdentity>,
        renewer: CertificateRenewer<FakeRenewalContext>,
        files: Arc<MembershipFiles>,
        _directory: tempfile::TempDir,
    }

    impl RenewalFixture {
        fn new(n: u8) -> Self {
            let mut state = initial_state();
            join(&mut state, 2);
            let directory = tempfile::tempdir().unwrap();
            let members = Arc::new(LiveMembers::new(&view(&state, n)));
            let clock = Arc::new(Clock(AtomicU64::new(NOW.as_secs())));
            let context = Arc::new(FakeRenewalContext {
                n,
                state: RwLock::new(state),
                clock: clock.clone(),
                issues_for_worker: AtomicBool::new(false),
            });
            let role = context.role().unwrap();
            let first = context.issue_certificate(&key(n), role).unwrap();
            let identity = Arc::new(TlsIdentity::new(key(n), &first.certificate).unwrap());
            let files = Arc::new(MembershipFiles::new(directory.path()));
            files.save_key(&key(n)).unwrap();
            let trust = context.state.read().cluster().unwrap().trust().clone();
            files.save_trust(&trust).unwrap();
            files.save_view(&view(&context.state.read(), n)).unwrap();
            let tls = Tls::new(identity.clone(), members.clone(), clock);
            let client = ControlClient::new(tls, ClientLimits::default()).unwrap();
            let renewer = CertificateRenewer {
                key: key(n),
                identity: identity.clone(),
                client,
                context: context.clone(),
                files: files.clone(),
                rng: rng(8),
            };
            Self {
                context,
                members,
                identity,
                renewer,
                files,
                _directory: directory,
            }
        }

        fn commit(&self, command: Command) {
            let mut state = self.context.state.write();
            apply_at(&mut state, self.context.now(), command);
            assert!(self.members.update_from_log(state.cluster().unwrap()));
        }

        fn current_identity(&self) -> CertificateIdentity {
            let state = self.context.state.read();
            let trust = state.cluster().unwrap().trust();
            verify(&self.identity.certificate(), trust, self.context.now()).unwrap()
        }

        fn advance_clock(&self, time: Duration) {
            self.context
                .clock
                .set(self.context.now().saturating_add(time));
        }

        async fn assert_renews(&mut self) {
            let before = self.identity.certificate();
            assert_eq!(self.renewer.step().await.unwrap(), RenewalStep::Renewed);
            let now = self.identity.certificate();
            assert_ne!(now, before);
            let stored = self.files.load().unwrap().unwrap();
            assert_eq!(
                stored.certificate, now,
                "the new certificate is stored on disk"
            );
            self.assert_idle().await;
        }

        async fn assert_idle(&mut self) {
            let step = self.renewer.step().await.unwrap();
            assert!(matches!(step, RenewalStep::Idle(time) if !time.is_zero()));
        }
    }

    #[tokio::test]
    async fn manager_renews_own_certificate_before_and_after_expiry() {
        let mut fixture = RenewalFixture::new(1);
        fixture.assert_idle().await;
        fixture.advance_clock(70 * 24 * HOUR);
        fixture.assert_renews().await;
        fixture.advance_clock(100 * 24 * HOUR);
        fixture.assert_renews().await;
        assert!(fixture.current_identity().not_after > fixture.context.now());
    }

    #[tokio::test]
    async fn manager_renews_immediately_after_root_promotion() {
        let mut fixture = RenewalFixture::new(1);
        let issuer = fixture.current_identity().issuer.unwrap();
        let cluster = fixture.current_identity().cluster;
        let validity = Validity::default();
        let next = Authority::generate(cluster, &validity, NOW, &mut rng(9)).unwrap();
        let root = next.root().digest();
        fixture.commit(Command::IntroduceRoot {
            expected: issuer,
            authority: Box::new(next),
        });
        fixture.assert_idle().await;
        fixture.commit(Command::PromoteRoot {
            expected: issuer,
            root,
            tokens: tokens(50),
            force: true,
        });
        fixture.assert_renews().await;
        assert_eq!(fixture.current_identity().issuer, Some(root));
    }

    #[tokio::test]
    async fn promoted_node_gets_manager_certificate() {
        let mut fixture = RenewalFixture::new(2);
        fixture.assert_idle().await;
        fixture.commit(Command::SetRole {
            node: node(2),
            role: Role::Manager,
        });
        fixture.assert_renews().await;
        assert_eq!(fixture.current_identity().role, Role::Manager);
    }

    #[tokio::test]
    async fn change_of_role_does_not_wait_for_the_interval_between_renewals() {
        let fixture = RenewalFixture::new(2);
        let context = &fixture.context;
        context.issues_for_worker.store(true, Ordering::Relaxed);
        let (changes, changed) = watch::channel(0);
        let renewer = tokio::spawn(fixture.renewer.run(changed));
        for role in [Role::Manager, Role::Worker, Role::Manager] {
            let before = fixture.identity.certificate();
            let node = node(2);
            context.apply(Command::SetRole { node, role });
            changes.send_modify(|version| *version += 1);
            let renewed = async {
                while fixture.identity.certificate() == before {
                    sleep(Duration::from_millis(10)).await;
                }
            };
            let renewed = timeout(MIN_RENEWAL_INTERVAL / 2, renewed).await;
            assert!(renewed.is_ok(), "no certificate for the role {role}");
        }
        drop(changes);
        renewer.await.unwrap();
    }

    #[tokio::test]
    async fn worker_without_managers_keeps_certificate_and_returns_error() {
        let mut fixture = RenewalFixture::new(2);
        fixture.advance_clock(70 * 24 * HOUR);
        let before = fixture.identity.certificate();
        let error = fixture.renewer.step().await.unwrap_err();
        assert!(matches!(error, RenewalError::NoManager), "{error}");
        assert_eq!(fixture.identity.certificate(), before);
        // A node that has left the cluster does not attempt a renewal.
        fixture.context.apply(Command::Leave { node: node(2) });
        let error = fixture.renewer.step().await.unwrap_err();
        assert!(matches!(error, RenewalError::NotMember), "{error}");
    }

    #[tokio::test]
    async fn certificate_renewal_task_wakes_when_cluster_state_changes() {
        let fixture = RenewalFixture::new(2);
        let (log, changed) = watch::channel(0);
        let before = fixture.identity.certificate();
        let RenewalFixture {
            context,
            members,
            identity,
            renewer,
            _directory,
            ..
        } = fixture;
        let task = tokio::spawn(renewer.run(changed));
        sleep(Duration::from_millis(100)).await;
        assert_eq!(identity.certificate(), before);
        let role = Role::Manager;
        let promote = Command::SetRole {
            node: node(2),
            role,
        };
        context.apply(promote);
        context.update_members(&members);
        log.send_replace(1);
        let renewed = async {
            while identity.certificate() == before {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(20), renewed).await.unwrap();
        task.abort();
    }
}
