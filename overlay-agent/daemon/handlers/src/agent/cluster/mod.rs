//! API handlers for joining, the cluster time and the root CA.

pub mod dry_run;
pub mod lookup;
pub(crate) mod manager_access;
pub(crate) mod manager_state;
pub(crate) mod membership;
pub(crate) mod nodes;
pub(crate) mod orchestrator;
pub mod rejoin;
pub mod roster;
pub(crate) mod store;

use std::{sync::Arc, time::Duration};

use overlay_api::{
    ApiError, Code, Empty, Time,
    cluster::{CaRotation, ConfirmedTime, JoinToken, ManagerAddresses, RotateToken},
};
use overlay_cluster::{
    identity::{
        Role,
        authority::{Authority, Validity},
        trust::{MAX_ROOTS, RootDigest},
    },
    log::{authorities::Authorities, tokens::Token},
    replicated::{command::Command, state::ClusterState},
};
use overlay_node::RouteInput;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_paths::traversal::HostPort;
use tokio::time::timeout;

use self::manager_access::{
    manager_addresses as addresses, no_cluster_state, require_manager, token_text,
};
use super::system::{now, rng};

/// Maximum lifetime of a join token that has an expiry time: 100 years.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(100 * 365 * 86_400);
/// How long a manager may take to apply a change that the leader has committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles one API call about joining, the cluster time or the root CA.
pub struct ClusterApi {
    pub(super) runtime: Arc<NodeRuntime>,
}

impl ClusterApi {
    pub(super) fn add_manager_addresses(
        &self,
        request: ManagerAddresses,
    ) -> Result<Empty, ApiError> {
        let hosts = request.addresses.into_iter().map(HostPort::try_from);
        let hosts = hosts.collect::<Result<Vec<_>, _>>();
        let hosts = hosts.map_err(|error| ApiError::bad_request(&error))?;
        let input = RouteInput::JoinHosts(&hosts);
        (self.runtime).update(|machine, now, rng| machine.update_routes(input, now, rng));
        Ok(Empty {})
    }

    pub(super) fn token(&self, role: Role) -> Result<JoinToken, ApiError> {
        let runtime = &self.runtime;
        let manager = require_manager(runtime)?;
        let expires = manager.with_log(|log| log?.tokens().for_role(role).expires);
        Ok(JoinToken {
            role,
            token: token_text(runtime, role)?,
            expires: expires.map(Time),
            managers: addresses(runtime),
        })
    }

    pub(super) async fn rotate_token(
        &self,
        role: Role,
        request: RotateToken,
    ) -> Result<JoinToken, ApiError> {
        let runtime = &self.runtime;
        let (now, mut rng) = (now()?, rng()?);
        let lifetime = request.expires_in_seconds.map(Duration::from_secs);
        if lifetime.is_some_and(|lifetime| lifetime > MAX_TOKEN_LIFETIME) {
            return Err(ApiError::new(
                Code::BadRequest,
                "the lifetime of a join token cannot exceed 100 years",
                "omit the lifetime to create a token that never expires",
            ));
        }
        let token = Token::random(now, lifetime, &mut rng);
        let hash = token.secret.clone();
        runtime
            .upstream
            .propose(Command::RotateToken { role, token })
            .await?;
        wait_until_applied(runtime, |log| log.tokens().for_role(role).secret == hash).await?;
        self.token(role)
    }

    /// Sets the cluster time to this host's clock, which the operator has verified. Fails unless
    /// this manager is the leader.
    pub(super) async fn confirm_time(&self) -> Result<ConfirmedTime, ApiError> {
        let runtime = &self.runtime;
        let manager = require_manager(runtime)?;
        if let Some((leader, at)) = manager.leader().filter(|_| !manager.is_leader()) {
            let view = runtime.view();
            let name = view.peers.get(&leader).map(|peer| peer.name.to_string());
            return Err(ApiError::new(
                Code::Conflict,
                "only the leader can confirm the cluster time, and this manager is not the leader",
                format!(
                    "run the command on {} at {}",
                    name.unwrap_or_default(),
                    at.ip()
                ),
            ));
        }
        let time = |log: Option<&ClusterState>| log.map(ClusterState::time);
        let before = manager.with_log(time).ok_or_else(no_cluster_state)?;
        runtime.upstream.propose(Command::ConfirmTime).await?;
        let now = manager.with_log(time).ok_or_else(no_cluster_state)?;
        Ok(ConfirmedTime {
            time: Time(now),
            before: Time(before),
        })
    }

    /// Introduces a new root CA, and waits until the leader has promoted it. The leader also retires
    /// the old root, so the rotation does not depend on this call or on this agent.
    pub(super) async fn rotate_ca(&self) -> Result<CaRotation, ApiError> {
        let runtime = &self.runtime;
        let root = introduce_root(runtime, false).await?;
        let is_issuer = |log: &ClusterState| log.trust().issuer().digest() == root;
        if !wait_for_state(runtime, ClusterState::ROOT_PROMOTION_TIME, is_issuer).await? {
            // A leader of release 0.6 would wait for a week.
            promote_root(runtime, root).await?;
        }
        Ok(CaRotation {
            root: root.to_string(),
            old_until: Some(Time(now()?.saturating_add(Authorities::RETIRE_AFTER))),
        })
    }
}

/// Switches to a new root CA immediately, so that certificates are issued with a key that the
/// previous managers do not know. New join tokens identify the new root.
///
/// The restored state may be in the middle of a rotation, whose next step the leader takes
/// concurrently. That step changes the issuer and makes a command fail, so each command is retried once.
pub(super) async fn force_root_rotation(runtime: &NodeRuntime) -> Result<(), ApiError> {
    let introduced = match introduce_root(runtime, true).await {
        Ok(root) => root,
        Err(_) => introduce_root(runtime, true).await?,
    };
    match promote_root(runtime, introduced).await {
        Ok(()) => Ok(()),
        Err(_) => promote_root(runtime, introduced).await,
    }
}

/// Makes `root` the issuer and replaces the join tokens, unless a later rotation has started.
async fn promote_root(runtime: &NodeRuntime, root: RootDigest) -> Result<(), ApiError> {
    let manager = require_manager(runtime)?;
    let (now, mut rng) = (now()?, rng()?);
    let is_issuer = |log: &ClusterState| log.trust().issuer().digest() == root;
    let promote = manager.with_log(|log| {
        let log = log.filter(|log| log.authorities().newest_root() == root && !is_issuer(log))?;
        Some(log.promote_root_command(root, true, now, &mut rng))
    });
    let proposed = match promote {
        Some(command) => runtime.upstream.propose(command).await.map(drop),
        None => Ok(()),
    };
    // The leader may promote the root first, so the state decides the result.
    if wait_until_applied(runtime, is_issuer).await? {
        return Ok(());
    }
    proposed?;
    Err(root_not_issuing())
}

fn root_not_issuing() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "the new root CA does not issue certificates, because another rotation has started",
        "wait one minute, and run `overlay token show` to see whether the tokens have changed",
    )
}

/// Waits briefly for a committed change, which this manager may apply later than the leader. Returns
/// whether `is_applied` holds.
async fn wait_until_applied(
    runtime: &NodeRuntime,
    is_applied: impl Fn(&ClusterState) -> bool,
) -> Result<bool, ApiError> {
    wait_for_state(runtime, APPLY_TIMEOUT, is_applied).await
}

/// Waits up to `limit` for `condition`, and returns whether it holds.
async fn wait_for_state(
    runtime: &NodeRuntime,
    limit: Duration,
    condition: impl Fn(&ClusterState) -> bool,
) -> Result<bool, ApiError> {
    let mut changes = require_manager(runtime)?.changes();
    // The handle is not held during the wait, because the Raft store stays open while one exists.
    let holds = || {
        let manager = runtime.manager.cluster_manager();
        manager.is_some_and(|it| it.with_log(|log| log.is_some_and(&condition)))
    };
    let seen = async {
        while !holds() {
            if changes.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    Ok(timeout(limit, seen).await == Ok(true))
}

/// Generates a new root CA, adds it to the cluster's trusted roots, and returns its digest.
///
/// With `force`, the oldest root makes room even if the nodes have had no time to renew their
/// certificates. That locks out no member, because members accept each other's certificates from any root.
pub(super) async fn introduce_root(
    runtime: &NodeRuntime,
    force: bool,
) -> Result<RootDigest, ApiError> {
    let manager = require_manager(runtime)?;
    let (clock, mut rng) = (now()?, rng()?);
    // At most `MAX_ROOTS` root CAs can be trusted. At that limit, first retire the oldest root that
    // does not issue certificates.
    let oldest = manager.with_log(|log| {
        let log = log.filter(|log| log.trust().roots().len() >= MAX_ROOTS)?;
        Some((log.trust().issuer().digest(), log.oldest_spare_root()?))
    });
    if let Some((expected, root)) = oldest {
        let retire = Command::RetireRoot {
            expected,
            root,
            force,
        };
        runtime.upstream.propose(retire).await?;
    }
    let generated = manager.with_log(|log| {
        let log = log?;
        let now = log.now(clock);
        let authority = Authority::generate(log.id(), &Validity::default(), now, &mut rng);
        Some((log.trust().issuer().digest(), authority))
    });
    let (expected, authority) = generated.ok_or_else(no_cluster_state)?;
    let authority = authority.map_err(|error| errors::internal(&error))?;
    let root = authority.root().digest();
    let command = Command::IntroduceRoot {
        expected,
        authority: Box::new(authority),
    };
    runtime.upstream.propose(command).await?;
    wait_until_applied(runtime, |log| log.trust().get(root).is_some()).await?;
    Ok(root)
}
