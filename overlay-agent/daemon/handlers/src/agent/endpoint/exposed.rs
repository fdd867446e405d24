//! Registers with the managers the subnets that are routed to an endpoint (its owned subnets).

use std::sync::Arc;

use overlay_api::ApiError;
use overlay_cluster::replicated::command::Command;
use overlay_endpoint::owned;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use tokio::sync::Mutex;

use crate::agent::node::node_changes::NodeChanges;

/// Requests the managers' permission (a grant) for each subnet that is routed to an endpoint of
/// this node, and releases this node's other grants. The caller must hold [`SubnetGrants::grant_lock`].
pub(crate) async fn sync_subnet_grants(runtime: &NodeRuntime) -> Result<(), ApiError> {
    let Some(write) =
        runtime.read(|machine| owned::pending_write_of(machine.view(), machine.endpoints()))
    else {
        return Ok(());
    };
    let before = write.expected_versions.clone();
    runtime.upstream.propose(Command::WriteRows(write)).await?;
    runtime
        .wait_for_view(|view| {
            before
                .iter()
                .all(|(key, version)| view.rows.get(key).map_or(0, |row| row.version) != *version)
        })
        .await;
    runtime.wait_until_applied().await;
    Ok(())
}

/// Serializes the requests for subnets that are routed to this node's endpoints.
#[derive(Default)]
pub struct SubnetGrants {
    /// Held during a request to the managers to grant or release owned subnets.
    pub(crate) grant_lock: Mutex<()>,
}

impl SubnetGrants {
    /// Spawns a task that periodically calls [`sync_subnet_grants`]. This releases the grants that
    /// were left behind by a reboot or while the managers were unreachable.
    pub(crate) fn spawn_grant_sync(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        let (grants, node) = (self.clone(), runtime.clone());
        runtime.spawn(async move {
            let mut changes = NodeChanges::new(&node);
            loop {
                let guard = grants.grant_lock.lock().await;
                let failed = sync_subnet_grants(&node).await.err();
                drop(guard);
                let has_failed = failed.is_some();
                let problem = failed.map(|error| {
                    Message::from_display(&format_args!(
                        "failed to register the subnets routed to this node's endpoints with the \
                         managers: {error}"
                    ))
                });
                node.set_problem(ProblemCode::OWNED_SUBNETS_STALE, problem);
                changes.pause(has_failed).await;
            }
        });
    }
}
