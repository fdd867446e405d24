//! Rejoins a running node that has lost its managers.
//!
//! This is needed when the cluster was restored on another host, or when the node trusts none of
//! the current managers.

use std::sync::Arc;

use overlay_api::{
    ApiError, Code,
    cluster::{JoinRequest, Membership},
};
use overlay_cluster::{
    identity::{Role, token::JoinToken},
    replicated::view::ClusterView,
};
use overlay_control::join::{JoinGrant, JoiningNode};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_primitives::diagnostic::Message;
use overlay_transport::control::client::{ClientError, JoinOrigin};

use super::membership::{join_via_manager, local_membership, no_manager_error, save_credentials};
use crate::agent::{
    Agent,
    node::{
        current_node::HostState, lifecycle::NodeLifecycle, private_address::save_join_addresses,
    },
};

/// The result of [`Agent::rejoin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejoinOutcome {
    /// The node is a member, and its endpoints keep their addresses.
    Member,
    /// The managers have removed the node, so other nodes may have its addresses.
    Removed,
    /// This node can never accept the managers, whose state has this incarnation. It has seen a
    /// later incarnation, or the eviction of the only manager.
    Unacceptable(u32),
}

/// A manager's response to a node that asks to join again.
enum Readmission {
    Granted(Box<JoinGrant>),
    Evicted(ApiError),
}

impl Agent {
    /// Moves this running node to the managers in `request`, which an orchestrator has published.
    pub async fn rejoin(&self, request: JoinRequest) -> Result<RejoinOutcome, ApiError> {
        let lifecycle = &self.lifecycle;
        let _guard = lifecycle.membership_lock.lock().await;
        let runtime = self.current.runtime()?;
        let Readmission::Granted(grant) = lifecycle.request_readmission(&runtime, &request).await?
        else {
            return Ok(RejoinOutcome::Removed);
        };
        let view = runtime.view();
        if check_acceptable(&grant.view, &view).is_err() {
            return Ok(RejoinOutcome::Unacceptable(grant.view.version.incarnation));
        }
        let is_restored = grant.view.version.incarnation > view.version.incarnation;
        let own = view
            .peers
            .get(&view.node)
            .ok_or_else(ApiError::not_member)?;
        // A restored state lacks the nodes that joined later. They get new indices, and claim their blocks.
        let is_removed = !is_restored && grant.index != own.index;
        // A restart would only delay the election that this manager is waiting for.
        let is_known_manager = !is_restored
            && [own.role, grant.role] == [Role::Manager; 2]
            && grant.view.trust == view.trust;
        if !is_known_manager {
            lifecycle.rejoin(runtime, &request, *grant).await?;
        }
        Ok(match is_removed {
            true => RejoinOutcome::Removed,
            false => RejoinOutcome::Member,
        })
    }
}

impl NodeLifecycle {
    /// Asks the managers in `request` to admit this running node again. Returns `None` if the node
    /// has no reason to rejoin.
    ///
    /// The former managers of a restored cluster may still have a quorum. A node that follows them
    /// rejoins only a later incarnation. A restore on a new host replaces the root CA, so a token
    /// with the current root cannot lead to one.
    pub(crate) async fn request_rejoin(
        &self,
        runtime: &NodeRuntime,
        request: &JoinRequest,
    ) -> Result<Option<JoinGrant>, ApiError> {
        if runtime.has_lost_managers() {
            return self.request_grant(runtime, request).await.map(Some);
        }
        let view = runtime.view();
        let root = (request.token.expose().trim().parse()).map(|it: JoinToken| it.root);
        if runtime.is_evicted() || !root.is_ok_and(|it| it != view.trust.issuer().digest()) {
            return Ok(None);
        }
        let grant = self.request_grant(runtime, request).await.ok();
        Ok(grant.filter(|it| it.view.version.incarnation > view.version.incarnation))
    }

    async fn request_grant(
        &self,
        runtime: &NodeRuntime,
        request: &JoinRequest,
    ) -> Result<JoinGrant, ApiError> {
        match self.request_readmission(runtime, request).await? {
            Readmission::Granted(grant) => Ok(*grant),
            Readmission::Evicted(error) => Err(error),
        }
    }

    /// Sends a join request with the node's existing key.
    ///
    /// The join token proves that the manager is the one that the operator intends. A cluster
    /// certificate alone is not enough, because an evicted manager could have issued it.
    async fn request_readmission(
        &self,
        runtime: &NodeRuntime,
        request: &JoinRequest,
    ) -> Result<Readmission, ApiError> {
        let view = runtime.view();
        let node = view
            .peers
            .get(&view.node)
            .ok_or_else(ApiError::not_member)?;
        let joiner = JoiningNode {
            key: &runtime.key,
            name: node.name.clone(),
            contact: node.contact.clone(),
            labels: view.labels.clone(),
        };
        let mut last_error = None;
        for manager in &request.managers {
            // If this node was evicted while it was offline, the manager checks it like a new host.
            let policy = self.options.join_policy();
            let origin = JoinOrigin {
                source: None,
                identity: policy.and_then(|it| it.identity_token()),
            };
            match join_via_manager(origin, *manager, request, &joiner, Some(view.cluster)).await? {
                Ok(grant) => return Ok(Readmission::Granted(Box::new(grant))),
                Err(ClientError::JoinRejected(rejection)) if rejection.is_eviction() => {
                    let error = ApiError::from_error(Code::Forbidden, &rejection);
                    return Ok(Readmission::Evicted(error));
                }
                Err(error) => last_error = Some(error),
            }
        }
        Err(no_manager_error(last_error))
    }

    /// Restarts the node with the membership in `joined`. Endpoints, encryption keys and traffic are
    /// unaffected.
    pub(crate) async fn rejoin(
        &self,
        runtime: Arc<NodeRuntime>,
        request: &JoinRequest,
        mut joined: JoinGrant,
    ) -> Result<Membership, ApiError> {
        let view = runtime.view();
        check_acceptable(&joined.view, &view)?;
        joined.view.inherit_irreversible(&view);
        joined.view.inherit_rows(&view);
        let incarnation = joined.view.version.incarnation;
        self.resolvers.stop_resolvers(&runtime).await;
        // After a restore, this node's stored manager state is obsolete. Without a restore, the
        // node has only missed updates, such as a new root CA, and keeps that state.
        if incarnation > view.version.incarnation {
            runtime
                .manager
                .stop_and_remove_state()
                .await
                .map_err(|error| errors::from_start(&error))?;
        }
        runtime.stop().await;
        // The node's sockets stay open until the last reference to `runtime` is dropped.
        drop(runtime);
        self.current.set_state(HostState::Restarting(
            "it is rejoining the cluster through another manager",
        ));
        let files = self.files();
        let saved =
            save_credentials(&files, &joined.certificate, &joined.trust, None).and_then(|()| {
                save_join_addresses(&files, &joined.view, &request.managers)?;
                let saved = files.save_view(&joined.view);
                saved.map_err(|error| errors::internal(&error))
            });
        let resumed = match saved {
            Ok(()) => self.resume().await,
            Err(error) => Err(error),
        };
        if let Err(error) = resumed {
            // The supervisor repeats a failed start.
            self.current
                .set_state(HostState::Failed(Message::from_display(&error)));
            return Err(error);
        }
        local_membership(&*self.current.runtime()?)
    }
}

/// Fails if a node with the view `own` must not follow the managers of `offered`.
fn check_acceptable(offered: &ClusterView, own: &ClusterView) -> Result<(), ApiError> {
    if offered.version.incarnation < own.version.incarnation {
        return Err(ApiError::new(
            Code::Conflict,
            format!(
                "the manager's state of cluster {} is older than the state that this node \
                 already has",
                own.cluster
            ),
            "join through another manager, or leave the cluster first with `overlay leave \
             --force`",
        ));
    }
    let mut managers = offered
        .peers
        .iter()
        .filter(|(_, it)| it.role == Role::Manager);
    if managers.all(|(node, _)| own.eviction_notice(node).is_some()) {
        return Err(ApiError::new(
            Code::Conflict,
            "this node has seen the eviction of the cluster's only manager, and does not accept it",
            "shut that host down, and restore the cluster on another one",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        rows::{RowFields, RowKey, RowReaders, RowSubject, RowValue, log::Row},
        testing::{id, peer, view},
    };
    use serde::{Deserialize, Serialize};
    use serde_json::{Value, json};

    use super::*;

    /// The stored form of the row that proves an eviction.
    #[derive(Default, Serialize, Deserialize)]
    struct EvictionNotice {
        node: Value,
    }

    impl RowValue for EvictionNotice {
        const KIND: &'static str = "eviction-notice";
    }

    fn view_with_managers(incarnation: u32, managers: &[u8]) -> ClusterView {
        let mut offered = view();
        offered.version.incarnation = incarnation;
        for number in managers {
            let mut manager = peer(*number);
            manager.role = Role::Manager;
            offered.peers.insert(id(*number), manager);
        }
        offered
    }

    #[test]
    fn managers_of_an_earlier_incarnation_are_rejected() {
        let own = view_with_managers(1, &[2]);
        for (incarnation, expected) in [(0, false), (1, true), (2, true)] {
            let offered = view_with_managers(incarnation, &[3]);
            assert_eq!(
                check_acceptable(&offered, &own).is_ok(),
                expected,
                "{incarnation}"
            );
        }
    }

    #[test]
    fn restored_cluster_is_rejected_if_all_its_managers_were_evicted() {
        let notice = EvictionNotice {
            node: json!({"statement": id(2), "signer": id(3), "signature": ""}),
        };
        let row = Row {
            version: 0,
            readers: RowReaders::Nodes,
            fields: RowFields::from_value(&notice),
        };
        let key = RowKey::new::<EvictionNotice>(RowSubject::Cluster, &id(2).to_string());
        let mut own = view_with_managers(0, &[3]);
        own.rows.insert(key, row);
        let accepts =
            |managers: &[u8]| check_acceptable(&view_with_managers(1, managers), &own).is_ok();
        assert!(!accepts(&[2]));
        assert!(!accepts(&[]));
        assert!(accepts(&[2, 3]));
        assert!(accepts(&[4]));
    }
}
