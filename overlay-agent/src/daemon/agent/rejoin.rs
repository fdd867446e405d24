//! How a living node goes over to the manager that has restored its cluster on another host, or comes
//! back when it trusts no manager any more.

use std::sync::Arc;

use overlay_core::control::join::JoiningNode;

use super::{
    current_node::HostState,
    errors,
    lifecycle::NodeLifecycle,
    membership::{join_via_manager, local_membership, no_manager_error, save_credentials},
};
use crate::{
    api::{
        ApiError, Code,
        cluster::{JoinRequest, Membership},
    },
    daemon::node::NodeRuntime,
};

impl NodeLifecycle {
    /// Joins the restored cluster of this node with the node's own key. Endpoints, keys and traffic go
    /// on. The token proves that the manager is the one whom the operator means: a certificate of the
    /// cluster is not enough, because evicted managers could have issued it.
    pub(super) async fn rejoin(
        &self,
        runtime: Arc<NodeRuntime>,
        request: &JoinRequest,
    ) -> Result<Membership, ApiError> {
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
        let mut joined = None;
        for manager in &request.managers {
            match join_via_manager(None, *manager, &request.token, &joiner, Some(view.cluster))
                .await?
            {
                Ok(response) => {
                    joined = Some(response);
                    break;
                }
                Err(error) => last_error = Some(error),
            }
        }
        let joined = joined.ok_or_else(|| no_manager_error(last_error))?;
        let incarnation = joined.view.version.incarnation;
        if incarnation < view.version.incarnation {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "the manager's state of cluster {} is older than the state that this node \
                     already has",
                    view.cluster
                ),
                "join through another manager, or leave the cluster first with `overlay leave \
                 --force`",
            ));
        }
        self.resolvers.stop_resolvers().await;
        // In the same state the node only lacks what changed while it was away, as the cluster's root.
        if incarnation > view.version.incarnation {
            runtime
                .manager
                .stop_and_remove_state()
                .await
                .map_err(|error| errors::from_start(&error))?;
        }
        runtime.stop().await;
        // Its sockets are open as long as anything has it.
        drop(runtime);
        self.current.set_state(HostState::Restarting(
            "it is rejoining the cluster through another manager",
        ));
        let files = self.files();
        let saved =
            save_credentials(&files, &joined.certificate, &joined.trust, None).and_then(|()| {
                let saved = files.save_view(&joined.view);
                saved.map_err(|error| errors::internal(&error))
            });
        match saved {
            Ok(()) => self.resume().await?,
            Err(error) => {
                self.current.set_state(HostState::Failed(error.to_string()));
                return Err(error);
            }
        }
        local_membership(&*self.current.runtime()?)
    }
}
