//! Creates the overlay cluster, unless one exists.
//!
//! A cluster can exist although the Secret is empty, because deployment tools replace and delete
//! the Secret. Three more checks prevent a second cluster. No state must be saved, the other Nodes
//! that may be managers must not have a member ID, and the Lease selects one of the agents that start together.

use anyhow::{Context as _, Result};
use k8s_openapi::{api::core::v1::Node, jiff::Timestamp};
use kube::{Api, Client, ResourceExt as _, api::ListParams, core::PartialObjectMeta};
use overlay_api::cluster::InitRequest;
use overlay_api_server::Backend as _;
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};

use super::{
    join_secret::{JoinSecret, LeaseHolder, LeaseObserver},
    membership::Membership,
};
use crate::{
    api_request,
    decisions::{members::ROLE_LABEL, node_marks::MEMBER_ID_ANNOTATION},
    kube_api::{
        informer::Consistency,
        objects::{CONTROL_PLANE_LABELS, LocalKubernetesNode},
    },
    problem_error,
};

impl Membership {
    /// Handles an empty or missing Secret on a host that is not a member.
    pub(crate) async fn try_create_cluster(
        &self,
        own: &LocalKubernetesNode,
        lease: &mut LeaseObserver,
    ) -> Result<()> {
        if !own.node.is_manager_eligible() {
            let namespace = self.context.client.default_namespace();
            let command = self.context.label_command();
            return Err(problem_error(
                ProblemCode::KUBERNETES_CLUSTER_PENDING,
                format_args!(
                    "no manager has published a join token yet{REMEDY}if this persists, check the \
                     pods in the namespace {namespace}; if no ovl-manager pod exists and you trust \
                     this Node, run `{command}`"
                ),
            ));
        }
        let writer = self.context.manager_client()?;
        if self.saved_state().await?.is_some() {
            return Err(problem_error(
                ProblemCode::KUBERNETES_CLUSTER_PENDING,
                format_args!(
                    "Kubernetes has the state of an overlay cluster, whose leader has not \
                     published a join token yet{REMEDY}wait a minute; to create a new cluster \
                     instead, delete the Secret `overlay-state`"
                ),
            ));
        }
        if own.node.agent.is_some() {
            // This host has lost the state of that member, so other agents must not wait for it.
            writer
                .set_member_id(&self.context.node_name, &own.node, None)
                .await?;
        }
        if let Some(node) = self.find_node_with_member_id().await? {
            return Err(problem_error(
                ProblemCode::KUBERNETES_CLUSTER_PENDING,
                format_args!(
                    "Node {node} belongs to an existing overlay cluster, whose leader has not \
                     published a join token yet{REMEDY}if this persists, start that Node, or \
                     delete it if it is permanently lost"
                ),
            ));
        }
        let (name, labels) = self.identity()?;
        let advertise = self.first_manager_addresses(own).await?;
        if !self.secret.try_acquire_lease(lease).await?
            || self
                .secret
                .read_join_secret(Consistency::Latest)
                .await?
                .is_some()
        {
            return Ok(());
        }
        let created = self.context.agent.api.init(InitRequest {
            advertise,
            listen: None,
            name: Some(name),
            labels,
            autolock: false,
            key_rotation_interval_seconds: None,
            subnet_pools: Vec::new(),
            vxlan_port: self.context.settings.vxlan_port.map(u16::from),
            store: None,
        });
        let created = created.await.map(drop);
        created.context("failed to create the overlay cluster")
    }

    /// Empties the Secret if neither a member nor a saved state of its cluster remains, for example
    /// because an autoscaler removed all Nodes of release 0.6. Returns whether the cluster is abandoned.
    pub(crate) async fn clear_abandoned_cluster(
        &self,
        secret: &JoinSecret,
        lease: &mut LeaseObserver,
    ) -> Result<bool> {
        let LeaseHolder::Expired(renewed) =
            self.secret.lease_holder(lease, Consistency::Latest).await?
        else {
            return Ok(false);
        };
        let last_alive = match renewed {
            Some(_) => renewed,
            None => self.secret.join_secret_creation_time().await?,
        };
        // Without a Lease, a ready agent on another Node is the only sign of a living cluster.
        let is_abandoned = self.are_all_nodes_newer(last_alive).await?
            && self.saved_state().await?.is_none()
            && self.find_node_with_member_id().await?.is_none()
            && (renewed.is_some() || !self.is_other_agent_ready().await?);
        if is_abandoned {
            self.secret.clear_join_secret(secret).await?;
        }
        Ok(is_abandoned)
    }

    /// Returns the name of another Node that may hold a cluster's Raft log. Workers are ignored,
    /// because their kubelets can forge the annotation.
    async fn find_node_with_member_id(&self) -> Result<Option<String>> {
        find_manager_node(&self.context.client, |node| {
            let id = node.annotations().get(MEMBER_ID_ANNOTATION);
            node.name_any() != self.context.node_name
                && id.is_some_and(|it| it.parse::<NodeId>().is_ok())
        })
        .await
    }

    /// Returns whether every Kubernetes Node was created after `than`.
    async fn are_all_nodes_newer(&self, than: Option<Timestamp>) -> Result<bool> {
        let nodes = Api::<Node>::all(self.context.client.clone());
        let mut page = ListParams::default().limit(20);
        while let (Some(than), Some(found)) = (than, api_request(nodes.list_metadata(&page)).await?)
        {
            let mut created = found
                .items
                .iter()
                .map(|it| it.metadata.creation_timestamp.as_ref());
            if !created.all(|at| at.is_some_and(|at| at.0 > than)) {
                break;
            }
            match found.metadata.continue_.filter(|it| !it.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(true),
            }
        }
        Ok(false)
    }
}

/// Returns the name of a Node that may be a manager and satisfies `is_match`. The result `None` is
/// confirmed in etcd.
pub async fn find_manager_node(
    client: &Client,
    is_match: impl Fn(&PartialObjectMeta<Node>) -> bool,
) -> Result<Option<String>> {
    let nodes = Api::<Node>::all(client.clone());
    let [control_plane, master] = CONTROL_PLANE_LABELS;
    let manager = Role::Manager.to_string();
    let labelled = format!("{ROLE_LABEL}={manager}");
    let is_eligible = |node: &PartialObjectMeta<Node>| {
        let labels = node.labels();
        labels.get(ROLE_LABEL) == Some(&manager)
            || CONTROL_PLANE_LABELS
                .iter()
                .any(|it| labels.contains_key(*it))
    };
    for parameters in [ListParams::default().match_any(), ListParams::default()] {
        for selector in [control_plane, master, labelled.as_str()] {
            let selected = parameters.clone().labels(selector);
            let found = api_request(nodes.list_metadata(&selected)).await?;
            let found = found.context("the Kubernetes API server did not list the Nodes")?;
            if let Some(node) = found
                .items
                .iter()
                .find(|it| is_eligible(it) && is_match(it))
            {
                return Ok(Some(node.name_any()));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_api::FakeApi;

    #[tokio::test]
    async fn workers_are_no_managers_even_if_the_server_ignores_the_selector() {
        let node = |name: &str, labels| {
            (
                "nodes",
                json!({"metadata": {"name": name, "labels": labels}}),
            )
        };
        let server = FakeApi::new([
            node("a", json!(null)),
            node("b", json!({ROLE_LABEL: "worker"})),
            node("c", json!({ROLE_LABEL: "manager"})),
        ]);
        let found = find_manager_node(&server.client(), |_| true).await;
        assert_eq!(found.unwrap().as_deref(), Some("c"));
    }
}
