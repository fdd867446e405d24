//! Writes to the API server with the token of the managers' service account.
//!
//! Kubernetes issues that token only to the Nodes that run a [helper pod](crate::helper_pod), which stores it in the
//! agent's run directory.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams, Preconditions},
};
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_primitives::{
    diagnostic::{ProblemCode, REMEDY},
    ownership::Owned,
};
use parking_lot::Mutex;
use serde_json::json;

use super::ownership::HelperPod;
use crate::{
    api_request,
    context::Context,
    decisions::{
        members::{KubernetesNode, ROLE_LABEL},
        node_marks::{MarkKey, NodeMark},
    },
    environment::PodEnvironment,
    problem_error, problem_warning,
};

/// The token file, relative to the run directory.
pub const TOKEN_FILE: &str = "kubernetes/manager-token";

/// The file with the managers' token, and the Kubernetes client that was built from it.
pub struct ManagerToken {
    path: PathBuf,
    environment: Arc<dyn PodEnvironment>,
    /// A client caches its token, so it is rebuilt when the file's modification time changes.
    cached: Mutex<Option<(SystemTime, Client)>>,
}

impl ManagerToken {
    pub fn new(run_directory: &Path, environment: Arc<dyn PodEnvironment>) -> Self {
        Self {
            path: run_directory.join(TOKEN_FILE),
            environment,
            cached: Mutex::default(),
        }
    }

    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Returns a client that uses the managers' token, or `None` if this Node has no token file.
    pub fn client(&self) -> Result<Option<Client>> {
        let Ok(modified) = fs::metadata(&self.path).and_then(|file| file.modified()) else {
            return Ok(None);
        };
        let mut cached = self.cached.lock();
        if cached.as_ref().is_none_or(|(at, _)| *at != modified) {
            *cached = Some((modified, self.environment.manager_client(&self.path)?));
        }
        Ok(cached.as_ref().map(|(_, client)| client.clone()))
    }
}

impl Context {
    /// Returns the command that allows this Node to be a manager.
    pub(crate) fn label_command(&self) -> String {
        let node = &self.node_name;
        format!("kubectl label --overwrite node {node} {ROLE_LABEL}=manager")
    }

    pub(crate) fn manager_client(&self) -> Result<ManagerClient> {
        let client = self.admission.manager_token.client();
        let client = client.context("failed to load the managers' Kubernetes token")?;
        let client = client.map(|client| ManagerClient { client });
        client.ok_or_else(|| {
            let text = format_args!(
                "this node cannot write to the Kubernetes API, because no ovl-manager pod has \
                 given it the managers' token{REMEDY}apply this release's chart or overlay.yaml; \
                 if no ovl-manager pod starts on this node, run `{}`",
                self.label_command()
            );
            problem_error(ProblemCode::KUBERNETES_MANAGER_TOKEN_MISSING, text)
        })
    }
}

/// A client with the managers' permissions.
pub struct ManagerClient {
    pub client: Client,
}

impl ManagerClient {
    pub async fn set_role_label(
        &self,
        name: &str,
        node: &KubernetesNode,
        role: Role,
    ) -> Result<()> {
        let mark = check_mark(name, node, MarkKey::Role)?;
        self.write_mark(&mark, Some(role.to_string())).await
    }

    pub async fn set_standby_label(
        &self,
        name: &str,
        node: &KubernetesNode,
        is_standby: bool,
    ) -> Result<()> {
        let mark = check_mark(name, node, MarkKey::Standby)?;
        self.write_mark(&mark, is_standby.then(|| "true".into()))
            .await
    }

    /// Annotates the Node `name` with the member ID `id`. This proves to the leader that the member
    /// is that Node's agent. `None` removes the annotation.
    pub async fn set_member_id(
        &self,
        name: &str,
        node: &KubernetesNode,
        id: Option<NodeId>,
    ) -> Result<()> {
        let mark = check_mark(name, node, MarkKey::MemberId)?;
        self.write_mark(&mark, id.map(|it| it.to_string())).await
    }

    /// Deletes a pod without waiting for its kubelet, which revokes the pod's token.
    pub async fn revoke_pod(&self, pod: &Owned<HelperPod>) -> Result<()> {
        let pods = Api::<Pod>::default_namespaced(self.client.clone());
        let same_pod = Preconditions {
            uid: Some(pod.uid.clone()),
            resource_version: None,
        };
        let parameters = DeleteParams::default()
            .grace_period(0)
            .preconditions(same_pod);
        api_request(pods.delete(&pod.name, &parameters))
            .await
            .map(drop)
    }

    /// A UID cannot change, so the API server rejects the patch if another Node has taken the name.
    async fn write_mark(&self, mark: &Owned<NodeMark>, value: Option<String>) -> Result<()> {
        let nodes = Api::<Node>::all(self.client.clone());
        let section = if mark.key.is_label() {
            "labels"
        } else {
            "annotations"
        };
        let key = mark.key.name();
        let patch = Patch::Merge(json!({"metadata": {"uid": mark.uid, section: {key: value}}}));
        let patched =
            api_request(nodes.patch_metadata(&mark.node, &PatchParams::default(), &patch)).await;
        patched.map(drop)
    }
}

fn check_mark(name: &str, node: &KubernetesNode, key: MarkKey) -> Result<Owned<NodeMark>> {
    NodeMark::check(name, node, key).map_err(|_| {
        let (kind, verb) = match key.is_label() {
            true => ("label", "label"),
            false => ("annotation", "annotate"),
        };
        let key = key.name();
        problem_warning(
            ProblemCode::KUBERNETES_SYNC_FAILED,
            format_args!(
                "cannot set the {kind} {key} of Node {name}, because it has a value that the \
                     overlay did not write{REMEDY}if no other software needs that value, run \
                     `kubectl {verb} node {name} {key}-`"
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProblemError, fake_api::FakeApi, kube_api::objects::parse_node};

    /// Sets each of the overlay's keys on a Node with these current values.
    async fn write_all(server: &FakeApi, [role, standby, id]: [&str; 3]) -> [Result<()>; 3] {
        let node = json!({"metadata": {
            "uid": "1-2",
            "labels": {ROLE_LABEL: role, "overlay/standby": standby},
            "annotations": {"overlay/member-id": id},
        }});
        let (node, writer) = (
            parse_node(&serde_json::from_value(node).unwrap()),
            server.writer(),
        );
        [
            writer.set_role_label("a", &node, Role::Worker).await,
            writer.set_standby_label("a", &node, false).await,
            writer.set_member_id("a", &node, None).await,
        ]
    }

    #[tokio::test]
    async fn foreign_values_of_a_node_are_kept_and_reported() {
        let server = FakeApi::new([]);
        for result in write_all(&server, ["gateway", "", "7"]).await {
            let ProblemError(problem) = result.unwrap_err().downcast::<ProblemError>().unwrap();
            assert!(problem.remedy.contains(" node a "), "{problem:?}");
        }
        assert_eq!(server.writes(), []);
    }

    #[tokio::test]
    async fn own_values_are_replaced_only_on_the_node_that_had_them() {
        let (server, id) = (FakeApi::new([]), "ab".repeat(16));
        for result in write_all(&server, ["manager", "true", &id]).await {
            result.unwrap();
        }
        let uids = server
            .writes()
            .into_iter()
            .map(|(_, it)| it["metadata"]["uid"].clone());
        assert_eq!(Vec::from_iter(uids), ["1-2"; 3]);
    }
}
