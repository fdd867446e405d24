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
    tls::{Own, OwnError},
};
use crate::state::{StateError, membership::MembershipFiles};

/// The longest sleep, because the clock of the host may be set meanwhile.
const NAP: Duration = Duration::from_secs(600);

/// The shortest time between two renewals. A manager that lags may issue a certificate that is
/// already due for renewal.
const PAUSE: Duration = Duration::from_secs(10);

/// What [`CertificateRenewer`] needs to know of the cluster.
pub trait Roster: Send + Sync + 'static {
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
    NoMember,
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
    Own(#[from] OwnError),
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
    own: Arc<Own>,
    client: ControlClient,
    roster: Arc<R>,
    files: Arc<MembershipFiles>,
    rng: StdRng,
}

impl<R: Roster> CertificateRenewer<R> {
    /// `own` is the certificate that `client` and the servers of this node use. `rng` must be
    /// seeded by the operating system.
    pub fn new(
        key: NodeKey,
        own: Arc<Own>,
        client: ControlClient,
        roster: Arc<R>,
        files: Arc<MembershipFiles>,
        rng: StdRng,
    ) -> Self {
        Self {
            key,
            own,
            client,
            roster,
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
                Ok(RenewalStep::Renewed) => sleep(PAUSE).await,
                Err(error) => {
                    report(&error, failures);
                    sleep(retry_after(failures, self.rng.next_u32())).await;
                }
            }
        }
    }

    /// Renews the certificate if that is due.
    pub async fn step(&mut self) -> Result<RenewalStep, RenewalError> {
        let now = self.client.tls().now().ok_or(RenewalError::NoClock)?;
        let role = self.roster.role().ok_or(RenewalError::NoMember)?;
        let trust = self.client.tls().members().trust();
        let expired = match decide(&self.own.certificate(), role, &trust, now) {
            RenewalDecision::At(time) => return Ok(RenewalStep::Idle(time.since(now).min(NAP))),
            RenewalDecision::Due => false,
            RenewalDecision::Expired => true,
            RenewalDecision::Invalid(error) => {
                // A manager can issue its own certificate even if others would not accept the
                // present one.
                let issued = self.roster.issue(&self.key, role);
                let renewed = issued.ok_or(error)?.map_err(RenewalError::Issue)?;
                return self.keep(renewed).await;
            }
        };
        let renewed = match self.roster.issue(&self.key, role) {
            Some(Ok(issued)) => issued,
            // This manager's log may lag, and that of another may not.
            Some(Err(error)) => self
                .ask(expired)
                .await
                .map_err(|_| RenewalError::Issue(error))?,
            None => self.ask(expired).await?,
        };
        self.keep(renewed).await
    }

    /// Asks the managers in random order, until one renews the certificate.
    async fn ask(&mut self, expired: bool) -> Result<RenewedCertificate, RenewalError> {
        let request = CertificateRequest::sign(&self.key)?;
        let mut managers = self.roster.managers();
        let mut failed = RenewalError::NoManager;
        while !managers.is_empty() {
            let at = self.rng.next_u32() as usize % managers.len();
            let (node, address) = managers.swap_remove(at);
            match ask(&self.client, node, address, request.clone(), expired).await {
                Ok(renewed) => return Ok(renewed),
                Err(error) => {
                    tracing::debug!(%node, %address, %error, "failed to renew the node certificate through this manager");
                    failed = error.into();
                }
            }
        }
        Err(failed)
    }

    /// Writes the roots and then the certificate to disk, and makes connections use it.
    async fn keep(&self, renewed: RenewedCertificate) -> Result<RenewalStep, RenewalError> {
        let role = renewed.role;
        let certificate = renewed.certificate.clone();
        let files = Arc::clone(&self.files);
        let written = tokio::task::spawn_blocking(move || {
            files.keep_trust(&renewed.trust)?;
            files.keep_certificate(&renewed.certificate)
        });
        let written = written.await;
        // The certificate is used even if the disk is full, because the old one would expire.
        self.own.renew(&certificate)?;
        written??;
        tracing::info!(%role, "renewed the node certificate");
        Ok(RenewalStep::Renewed)
    }
}

async fn ask(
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
fn report(error: &RenewalError, failures: u32) {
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
        testing::{HOUR, NOW, apply, apply_at, founded, join, key, node, rng, tokens, view},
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
    struct World {
        n: u8,
        state: RwLock<LogState>,
        clock: Arc<Clock>,
    }

    impl World {
        fn now(&self) -> Timestamp {
            Timestamp::from_secs(self.clock.0.load(Ordering::Relaxed))
        }

        fn change(&self, command: Command) {
            apply(&mut self.state.write().unwrap(), command);
        }

        fn shown_to(&self, members: &LiveMembers) {
            members.take_log(self.state.read().unwrap().cluster().unwrap());
        }

        fn issued(&self, key: &NodeKey, role: Role) -> Result<RenewedCertificate, String> {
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

    impl Roster for World {
        fn role(&self) -> Option<Role> {
            let state = self.state.read().unwrap();
            let member = state.cluster()?.member_list().present_member(&node(self.n));
            Some(member.ok()?.role)
        }

        fn managers(&self) -> Vec<(NodeId, SocketAddr)> {
            Vec::new()
        }

        fn issue(&self, key: &NodeKey, role: Role) -> Option<Result<RenewedCertificate, String>> {
            (self.role()? == Role::Manager).then(|| self.issued(key, role))
        }
    }

    struct Agent {
        world: Arc<World>,
        members: Arc<LiveMembers>,
        own: Arc<Own>,
        renewer: CertificateRenewer<World>,
        files: Arc<MembershipFiles>,
        _directory: tempfile::TempDir,
    }

    impl Agent {
        fn new(n: u8) -> Self {
            let mut state = founded();
            join(&mut state, 2);
            let directory = tempfile::tempdir().unwrap();
            let members = Arc::new(LiveMembers::new(&view(&state, n)));
            let clock = Arc::new(Clock(AtomicU64::new(NOW.as_secs())));
            let world = Arc::new(World {
                n,
                state: RwLock::new(state),
                clock: clock.clone(),
            });
            let role = world.role().unwrap();
            let first = world.issued(&key(n), role).unwrap();
            let own = Arc::new(Own::new(key(n), &first.certificate).unwrap());
            let files = Arc::new(MembershipFiles::new(directory.path()));
            files.keep_key(&key(n)).unwrap();
            let trust = world
                .state
                .read()
                .unwrap()
                .cluster()
                .unwrap()
                .trust()
                .clone();
            files.keep_trust(&trust).unwrap();
            files
                .keep_view(&view(&world.state.read().unwrap(), n))
                .unwrap();
            let tls = Tls::new(own.clone(), members.clone(), clock);
            let client = ControlClient::new(tls, ClientLimits::default()).unwrap();
            let renewer = CertificateRenewer::new(
                key(n),
                own.clone(),
                client,
                world.clone(),
                files.clone(),
                rng(8),
            );
            Self {
                world,
                members,
                own,
                renewer,
                files,
                _directory: directory,
            }
        }

        fn decided(&self, command: Command) {
            let mut state = self.world.state.write().unwrap();
            apply_at(&mut state, self.world.now(), command);
            assert!(self.members.take_log(state.cluster().unwrap()));
        }

        fn shown(&self) -> CertificateIdentity {
            let state = self.world.state.read().unwrap();
            let trust = state.cluster().unwrap().trust();
            verify(&self.own.certificate(), trust, self.world.now()).unwrap()
        }

        fn pass(&self, time: Duration) {
            self.world.clock.set(self.world.now().saturating_add(time));
        }

        async fn renews(&mut self) {
            let before = self.own.certificate();
            assert_eq!(self.renewer.step().await.unwrap(), RenewalStep::Renewed);
            let now = self.own.certificate();
            assert_ne!(now, before);
            let stored = self.files.load().unwrap().unwrap();
            assert_eq!(stored.certificate, now, "the next start shows it too");
            self.idles().await;
        }

        async fn idles(&mut self) {
            let step = self.renewer.step().await.unwrap();
            assert!(matches!(step, RenewalStep::Idle(time) if !time.is_zero()));
        }
    }

    #[tokio::test]
    async fn a_manager_renews_its_own_certificate_before_and_after_it_ends() {
        let mut agent = Agent::new(1);
        agent.idles().await;
        agent.pass(70 * 24 * HOUR);
        agent.renews().await;
        agent.pass(100 * 24 * HOUR);
        agent.renews().await;
        assert!(agent.shown().not_after > agent.world.now());
    }

    #[tokio::test]
    async fn a_manager_shows_a_new_root_at_once_and_a_new_role() {
        let mut agent = Agent::new(1);
        let issuer = agent.shown().issuer;
        let cluster = agent.shown().cluster;
        let validity = Validity::default();
        let next = Authority::generate(cluster, &validity, NOW, &mut rng(9)).unwrap();
        let root = next.root().digest();
        agent.decided(Command::IntroduceRoot {
            expected: issuer,
            authority: Box::new(next),
        });
        agent.idles().await;
        agent.decided(Command::PromoteRoot {
            expected: issuer,
            root,
            tokens: tokens(50),
            force: true,
        });
        agent.renews().await;
        assert_eq!(agent.shown().issuer, root);
    }

    #[tokio::test]
    async fn a_promoted_node_becomes_a_manager_with_the_next_step() {
        let mut agent = Agent::new(2);
        agent.idles().await;
        agent.decided(Command::SetRole {
            node: node(2),
            role: Role::Manager,
        });
        agent.renews().await;
        assert_eq!(agent.shown().role, Role::Manager);
    }

    #[tokio::test]
    async fn a_worker_without_managers_keeps_what_it_has_and_says_so() {
        let mut agent = Agent::new(2);
        agent.pass(70 * 24 * HOUR);
        let before = agent.own.certificate();
        let error = agent.renewer.step().await.unwrap_err();
        assert!(matches!(error, RenewalError::NoManager), "{error}");
        assert_eq!(agent.own.certificate(), before);
        // A node that has left the cluster does not ask.
        agent.world.change(Command::Leave { node: node(2) });
        let error = agent.renewer.step().await.unwrap_err();
        assert!(matches!(error, RenewalError::NoMember), "{error}");
    }

    #[tokio::test]
    async fn the_task_looks_again_when_the_log_changes() {
        let agent = Agent::new(2);
        let (log, changed) = watch::channel(0);
        let before = agent.own.certificate();
        let Agent {
            world,
            members,
            own,
            renewer,
            _directory,
            ..
        } = agent;
        let task = tokio::spawn(renewer.run(changed));
        sleep(Duration::from_millis(100)).await;
        assert_eq!(own.certificate(), before);
        let role = Role::Manager;
        let promote = Command::SetRole {
            node: node(2),
            role,
        };
        world.change(promote);
        world.shown_to(&members);
        log.send_replace(1);
        let renewed = async {
            while own.certificate() == before {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(20), renewed).await.unwrap();
        task.abort();
    }
}
