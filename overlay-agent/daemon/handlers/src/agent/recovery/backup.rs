//! Restores a cluster from a backup of the cluster state.

use std::{collections::BTreeSet, net::SocketAddr};

use futures_util::future::join_all;
use overlay_api::{
    ApiError, Code,
    cluster::{RestoreRequest, Restored},
};
use overlay_cluster::{
    identity::{Role, node_key::NodeKey},
    member::{ClusterMember, MemberKey},
    member_list::JoinCandidate,
    names::Labels,
    replicated::{
        backup::{Backup as SealedBackup, BackupKey},
        recovery::{RecoverySource, listed_manager},
        state::LogState,
        view::ClusterView,
    },
};
use overlay_node_runtime::api_errors as errors;
use overlay_paths::traversal::StoredRoutes;
use overlay_storage::membership::StoredMembership;
use overlay_transport::control::manager_probe::may_be_manager;

use super::{etcd_restore, executor::RecoveryRequest};
use crate::agent::{
    cluster::{
        membership::{check_kernel, load_or_create_key, local_membership},
        store,
    },
    node::{current_node::HostState, host_addresses, lifecycle::NodeLifecycle},
};

impl NodeLifecycle {
    /// Restores the cluster from a backup, with this host as its only manager. On failure, the host
    /// returns to its previous state.
    pub(crate) async fn restore(&self, request: RestoreRequest) -> Result<Restored, ApiError> {
        let _guard = self.membership_lock.lock().await;
        // The check for running managers skips this host's own node, which the original still runs.
        if let HostState::Failed(reason) = self.current.state()
            && self.current.is_clone()
        {
            return Err(ApiError::from_error(Code::Conflict, &reason));
        }
        let files = self.files();
        let before = files.load().map_err(|error| errors::internal(&error))?;
        if before.is_none() {
            check_kernel().await?;
        }
        let own_view = before.as_ref().map(|before| &before.view);
        let etcd = store::checked_location(request.store.clone())?;
        let (source, state, recipient) = match &etcd {
            Some(location) => {
                let (state, recipient) =
                    etcd_restore::read_state(location, &request, own_view).await?;
                (RecoverySource::Etcd, state, Some(recipient))
            }
            None => {
                let state = decrypt_backup(&request, before.as_ref())?;
                (RecoverySource::Backup, state, None)
            }
        };
        if !request.force {
            check_old_managers_down(&state, own_view, &files.routes()).await?;
        }
        let listed = state.cluster().and_then(|it| listed_manager(it, own_view));
        let is_new = listed.is_none();
        let (key, host) = match listed.zip(before.as_ref()) {
            Some((member, before)) => (
                before.key.clone(),
                listed_candidate(member, &request).await?,
            ),
            None => self.new_candidate(before.as_ref(), &request).await?,
        };
        let recovery = RecoveryRequest {
            source,
            saved: None,
            state,
            host,
            key,
            view: own_view,
            before: before.as_ref(),
            listen: request.listen,
        };
        let runtime = self.recover(recovery).await?;
        if let Some(recipient) = recipient {
            let moved = store::move_to(&runtime, etcd, recipient).await;
            moved.map_err(|error| failed_move_error(&error, is_new))?;
        }
        Ok(Restored {
            membership: local_membership(&runtime)?,
            nodes_join_again: is_new,
        })
    }

    /// Returns the key and the identity of a host that was not a manager when the backup was taken.
    async fn new_candidate(
        &self,
        before: Option<&StoredMembership>,
        request: &RestoreRequest,
    ) -> Result<(NodeKey, JoinCandidate), ApiError> {
        let known = before.and_then(|before| before.view.peers.get(&before.view.node));
        let advertise = match (request.advertise.as_slice(), known) {
            ([], Some(known)) => known.contact.vteps.iter().collect(),
            (advertise, _) => advertise.to_vec(),
        };
        let contact = self.build_contact(&advertise, request.listen)?;
        host_addresses::check_assigned(&advertise).await?;
        let key = match before {
            Some(before) => before.key.clone(),
            None => load_or_create_key(&self.files())?,
        };
        let name = request
            .name
            .clone()
            .or(known.map(|known| known.name.clone()));
        let public = MemberKey::new(key.public().to_bytes());
        let host = JoinCandidate {
            key: public.map_err(|error| errors::internal(&error))?,
            name: name.unwrap_or_else(|| self.options.name.clone()),
            contact,
            labels: before.map_or_else(Labels::default, |before| before.view.labels.clone()),
        };
        Ok((key, host))
    }
}

/// Decrypts the backup in `request`. If this host is in a cluster, the backup must be from that
/// cluster.
pub(crate) fn decrypt_backup(
    request: &RestoreRequest,
    own: Option<&StoredMembership>,
) -> Result<LogState, ApiError> {
    let key: BackupKey = request
        .key
        .expose()
        .trim()
        .parse()
        .map_err(|error| ApiError::bad_request(&error))?;
    let sealed =
        SealedBackup::parse(&request.backup.0).map_err(|error| ApiError::bad_request(&error))?;
    sealed
        .open(&key, own.map(|own| own.view.cluster))
        .map_err(|error| ApiError::bad_request(&error))
}

/// Returns an error if another manager of the backup or of this host's view still runs as a manager.
/// `routes` has the addresses of the managers in other sites, if this host has been a member.
async fn check_old_managers_down(
    state: &LogState,
    own: Option<&ClusterView>,
    routes: &StoredRoutes,
) -> Result<(), ApiError> {
    let lists = [
        state.cluster().map(|it| it.peers()),
        own.map(|it| &it.peers),
    ];
    let members = lists.into_iter().flatten().flat_map(|it| it.iter());
    let own = own.map(|it| it.node);
    let others = members.filter(|(id, it)| it.role == Role::Manager && Some(**id) != own);
    let others =
        BTreeSet::from_iter(others.map(|(id, it)| (it.name.clone(), *id, it.contact.control)));
    let checks = others.into_iter().map(|(name, id, listed)| async move {
        for address in routes.tcp_addresses(&id, listed, false) {
            if may_be_manager(address).await {
                return Some(format!("{name} at {address}"));
            }
        }
        None
    });
    let reachable: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    if reachable.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Conflict,
        format!("other managers are still running: {}", reachable.join(", ")),
        "stop those managers first, or pass `--force` to replace their cluster state; they accept \
         changes until they learn of the restore, and those changes are lost",
    ))
}

/// Builds the error for a restore whose state did not move to etcd. The error replaces the response,
/// so it must also say whether the nodes have to join again.
fn failed_move_error(error: &ApiError, nodes_join_again: bool) -> ApiError {
    let mut advice = "fix the cause, and run `overlay store move`".to_owned();
    if nodes_join_again {
        advice.push_str(
            "; the running nodes do not know this manager, so also run `overlay token show worker` \
             here, and its join command on each of them",
        );
    }
    errors::with_advice(
        error.code,
        &format_args!(
            "the cluster is restored, but its state is in the built-in Raft log: {error}"
        ),
        &advice,
    )
}

/// Returns the identity of the manager `member`, with the addresses and the control port that `request`
/// specifies.
async fn listed_candidate(
    member: &ClusterMember,
    request: &RestoreRequest,
) -> Result<JoinCandidate, ApiError> {
    let mut contact = member.contact.clone();
    if let Some(first) = request.advertise.first() {
        host_addresses::check_assigned(&request.advertise).await?;
        contact.vteps = host_addresses::vteps(&request.advertise)?;
        contact.control = SocketAddr::new(*first, contact.control.port());
    }
    if let Some(listen) = request.listen {
        contact.control.set_port(listen.port());
    }
    Ok(JoinCandidate {
        key: member.key,
        name: member.name.clone(),
        contact,
        labels: member.labels.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_move_to_etcd_says_whether_the_nodes_must_join_again() {
        let cause = ApiError::new(Code::Unavailable, "etcd is down", "start etcd");
        for nodes_join_again in [false, true] {
            let remedy = failed_move_error(&cause, nodes_join_again).remedy;
            assert!(remedy.contains("overlay store move"), "{remedy}");
            assert_eq!(remedy.contains("join command"), nodes_join_again);
        }
    }
}
