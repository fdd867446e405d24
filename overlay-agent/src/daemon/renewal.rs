//! Renews this node's certificate. A manager issues its own; other nodes ask the managers.
//!
//! [`overlay_core::cluster::identity::renewal`] decides when a renewal is due. A new certificate is
//! on disk, after the roots that it belongs to, before connections use it. A renewal that fails is
//! tried again at another manager, after longer and longer pauses. The node's traffic does not need
//! the certificate.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_core::{
    cluster::{
        id::NodeId,
        identity::{
            Role,
            authority::AuthorityError,
            certificate::CertificateError,
            csr::CertificateRequest,
            node_key::NodeKey,
            renewal::{RenewalDecision, decide, retry_after},
        },
    },
    control::renew::RenewedCertificate,
    diagnostic::REMEDY,
};
use rand::{Rng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    control::client::{ClientError, ControlClient},
    tls::{TlsIdentity, TlsIdentityError},
};
use crate::state::{StateError, membership::MembershipFiles};

/// The longest sleep, because the clock of the host may be set meanwhile.
const MAX_SLEEP: Duration = Duration::from_secs(600);

/// The shortest time between two renewals. A manager that lags may issue a certificate that is
/// already due for renewal.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// What [`CertificateRenewer`] needs to know of the cluster.
pub trait RenewalContext: Send + Sync + 'static {
    /// The role of this node; `None` if it is not a member.
    fn role(&self) -> Option<Role>;
    /// The managers that can be asked, without this node.
    fn managers(&self) -> Vec<(NodeId, SocketAddr)>;
    /// Issues a certificate for this node, on a manager that has the log; `None` on other nodes.
    fn issue(&self, key: &NodeKey, role: Role) -> Option<Result<RenewedCertificate, String>>;
}

/// Why the certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The clock of this host cannot be read.
    #[error("cannot read this host's clock{REMEDY}set the system time")]
    NoClock,
    /// The node was removed from the cluster, or its view does not contain it yet.
    #[error(
        "this node is missing from its own copy of the member list{REMEDY}wait for the next \
         cluster state update, or join the cluster again"
    )]
    NotMember,
    /// The managers would not accept the present certificate.
    #[error("{0}; until this is fixed, this node cannot renew its certificate automatically")]
    Certificate(#[from] CertificateError),
    /// The request for a certificate cannot be made.
    #[error("failed to create the certificate signing request: {0}")]
    Request(#[from] AuthorityError),
    /// The view contains no manager.
    #[error("this node does not know of any manager that could renew its certificate")]
    NoManager,
    /// The error of this manager, or of the last one that was asked.
    #[error("{0}")]
    Issue(String),
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The new certificate does not belong to this node.
    #[error(transparent)]
    Identity(#[from] TlsIdentityError),
    #[error(transparent)]
    State(#[from] StateError),
    /// The thread that writes the certificate ended early.
    #[error("failed to write the new certificate: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// The result of one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewalStep {
    /// No renewal is due for this long, unless the view or the log changes.
    Idle(Duration),
    Renewed,
}

/// Renews the certificate of this node whenever it is due.
pub struct CertificateRenewer<R> {
    key: NodeKey,
    identity: Arc<TlsIdentity>,
    client: ControlClient,
    context: Arc<R>,
    files: Arc<MembershipFiles>,
    rng: StdRng,
}

impl<R: RenewalContext> CertificateRenewer<R> {
    /// `own` is the certificate that `client` and the servers of this node use. `rng` must be
    /// seeded by the operating system.
    pub fn new(
        key: NodeKey,
        identity: Arc<TlsIdentity>,
        client: ControlClient,
        context: Arc<R>,
        files: Arc<MembershipFiles>,
        rng: StdRng,
    ) -> Self {
        Self {
            key,
            identity,
            client,
            context,
            files,
            rng,
        }
    }

    /// Renews the certificate whenever it is due, and checks again whenever `changed` reports a
    /// change of the view or the log. Returns when the sender of `changed` is gone.
    pub async fn run(mut self, mut changed: watch::Receiver<u64>) {
        let mut failures = 0;
        while changed.has_changed().is_ok() {
            changed.mark_unchanged();
            let step = self.step().await;
            failures = if step.is_err() { failures + 1 } else { 0 };
            match step {
                // The next pass finds out whether the time is over, something changed, or the
                // sender is gone.
                Ok(RenewalStep::Idle(time)) => drop(timeout(time, changed.changed()).await),
                Ok(RenewalStep::Renewed) => sleep(MIN_RENEWAL_INTERVAL).await,
                Err(error) => {
                    log_failure(&error, failures);
                    sleep(retry_after(failures, self.rng.next_u32())).await;
                }
            }
        }
    }

    /// Renews the certificate if that is due.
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
                // A manager can issue its own certificate even if others would not accept the
                // present one.
                let issued = self.context.issue(&self.key, role);
                let renewed = issued.ok_or(error)?.map_err(RenewalError::Issue)?;
                return self.install(renewed).await;
            }
        };
        let renewed = match self.context.issue(&self.key, role) {
            Some(Ok(issued)) => issued,
            // This manager's log may lag, and that of another may not.
            Some(Err(error)) => self
                .renew_via_managers(expired)
                .await
                .map_err(|_| RenewalError::Issue(error))?,
            None => self.renew_via_managers(expired).await?,
        };
        self.install(renewed).await
    }

    /// Asks the managers in random order, until one renews the certificate.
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

    /// Writes the roots and then the certificate to disk, and makes connections use it.
    async fn install(&self, renewed: RenewedCertificate) -> Result<RenewalStep, RenewalError> {
        let role = renewed.role;
        let certificate = renewed.certificate.clone();
        let files = Arc::clone(&self.files);
        let written = tokio::task::spawn_blocking(move || {
            files.save_trust(&renewed.trust)?;
            files.save_certificate(&renewed.certificate)
        });
        let written = written.await;
        // The certificate is used even if the disk is full, because the old one would expire.
        self.identity.set_certificate(&certificate)?;
        written??;
        tracing::info!(%role, "renewed the node certificate");
        Ok(RenewalStep::Renewed)
    }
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

/// Logs an error. The first ones are only debug events, because a manager may be restarting.
fn log_failure(error: &RenewalError, failures: u32) {
    if failures < 3 {
        tracing::debug!(%error, failures, "failed to renew the node certificate; retrying");
    } else {
        tracing::warn!(%error, failures, "repeatedly failed to renew the node certificate; retrying");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        RwLock,
        atomic::{AtomicU64, Ordering},
    };

    use overlay_core::{
        cluster::identity::{
            authority::{Authority, Validity},
            certificate::{CertificateIdentity, verify},
        },
        replicated::{command::Command, state::LogState},
        time::Timestamp,
    };
    use rustls::{pki_types::UnixTime, time_provider::TimeProvider};

    use super::*;
    use crate::daemon::{
        control::limits::ClientLimits,
        members::LiveMembers,
        testing::{HOUR, NOW, apply, apply_at, initial_state, join, key, node, rng, tokens, view},
        tls::Tls,
    };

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

    /// Node `n`, with the log in its memory. A manager issues certificates from it.
    struct FakeRenewalContext {
        n: u8,
        state: RwLock<LogState>,
        clock: Arc<Clock>,
    }

    impl FakeRenewalContext {
        fn now(&self) -> Timestamp {
            Timestamp::from_secs(self.clock.0.load(Ordering::Relaxed))
        }

        fn apply(&self, command: Command) {
            apply(&mut self.state.write().unwrap(), command);
        }

        fn update_members(&self, members: &LiveMembers) {
            members.update_from_log(self.state.read().unwrap().cluster().unwrap());
        }

        fn issue_certificate(
            &self,
            key: &NodeKey,
            role: Role,
        ) -> Result<RenewedCertificate, String> {
            let state = self.state.read().unwrap();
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
            let state = self.state.read().unwrap();
            let member = state.cluster()?.member_list().present_member(&node(self.n));
            Some(member.ok()?.role)
        }

        fn managers(&self) -> Vec<(NodeId, SocketAddr)> {
            Vec::new()
        }

        fn issue(&self, key: &NodeKey, role: Role) -> Option<Result<RenewedCertificate, String>> {
            (self.role()? == Role::Manager).then(|| self.issue_certificate(key, role))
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
            });
            let role = context.role().unwrap();
            let first = context.issue_certificate(&key(n), role).unwrap();
            let identity = Arc::new(TlsIdentity::new(key(n), &first.certificate).unwrap());
            let files = Arc::new(MembershipFiles::new(directory.path()));
            files.save_key(&key(n)).unwrap();
            let trust = context
                .state
                .read()
                .unwrap()
                .cluster()
                .unwrap()
                .trust()
                .clone();
            files.save_trust(&trust).unwrap();
            files
                .save_view(&view(&context.state.read().unwrap(), n))
                .unwrap();
            let tls = Tls::new(identity.clone(), members.clone(), clock);
            let client = ControlClient::new(tls, ClientLimits::default()).unwrap();
            let renewer = CertificateRenewer::new(
                key(n),
                identity.clone(),
                client,
                context.clone(),
                files.clone(),
                rng(8),
            );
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
            let mut state = self.context.state.write().unwrap();
            apply_at(&mut state, self.context.now(), command);
            assert!(self.members.update_from_log(state.cluster().unwrap()));
        }

        fn current_identity(&self) -> CertificateIdentity {
            let state = self.context.state.read().unwrap();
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
            assert_eq!(stored.certificate, now, "the next start shows it too");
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
        let issuer = fixture.current_identity().issuer;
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
        assert_eq!(fixture.current_identity().issuer, root);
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
    async fn worker_without_managers_keeps_certificate_and_returns_error() {
        let mut fixture = RenewalFixture::new(2);
        fixture.advance_clock(70 * 24 * HOUR);
        let before = fixture.identity.certificate();
        let error = fixture.renewer.step().await.unwrap_err();
        assert!(matches!(error, RenewalError::NoManager), "{error}");
        assert_eq!(fixture.identity.certificate(), before);
        // A node that has left the cluster does not ask.
        fixture.context.apply(Command::Leave { node: node(2) });
        let error = fixture.renewer.step().await.unwrap_err();
        assert!(matches!(error, RenewalError::NotMember), "{error}");
    }

    #[tokio::test]
    async fn renewal_task_wakes_on_log_change() {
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
