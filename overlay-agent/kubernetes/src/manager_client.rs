//! Writes to the API server with the token of the managers' service account.
//!
//! Kubernetes issues that token only to the Nodes that run a [helper pod](super::helper_pod), which stores it in the
//! agent's run directory.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, Client,
    api::{DeleteParams, Patch, PatchParams},
};
use overlay_api::status::Severity;
use overlay_cluster::{id::NodeId, identity::Role};
use overlay_primitives::diagnostic::ProblemCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{api_request, context::Context, objects::MEMBER_ID_ANNOTATION, problem_error};
use crate::decisions::members::{ROLE_LABEL, STANDBY_LABEL};

/// The token file, relative to the run directory.
pub const TOKEN_FILE: &str = "kubernetes/manager-token";

/// The file with the managers' token, and the Kubernetes client that was built from it.
pub struct ManagerToken {
    path: PathBuf,
    /// A client caches its token, so it is rebuilt when the file's modification time changes.
    cached: Mutex<Option<(SystemTime, Client)>>,
}

impl ManagerToken {
    pub fn new(run_directory: &Path) -> Self {
        Self {
            path: run_directory.join(TOKEN_FILE),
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
            let mut config = kube::Config::incluster()?;
            config.auth_info.token_file = Some(self.path.to_string_lossy().into_owned());
            *cached = Some((modified, Client::try_from(config)?));
        }
        Ok(cached.as_ref().map(|(_, client)| client.clone()))
    }
}

impl Context {
    pub(super) fn manager_client(&self) -> Result<ManagerClient> {
        let client = self.admission.manager_token.client();
        let client = client.context("failed to load the managers' Kubernetes token")?;
        client.map(|client| ManagerClient { client }).ok_or_else(|| {
            problem_error(
                Severity::Warning,
                ProblemCode::KUBERNETES_MANAGER_TOKEN_MISSING,
                "this node cannot write to the Kubernetes API, because no ovl-manager pod has given it the managers' token",
                &format!(
                    "apply this release's chart or overlay.yaml; if no ovl-manager pod starts on this \
                     node, run `kubectl label --overwrite node {} {ROLE_LABEL}=manager`",
                    self.node_name
                ),
            )
        })
    }
}

/// A client with the managers' permissions.
pub struct ManagerClient {
    pub client: Client,
}

impl ManagerClient {
    pub async fn set_role_label(&self, node: &str, role: Role) -> Result<()> {
        let metadata = json!({"labels": {ROLE_LABEL: role.to_string()}});
        self.patch_metadata(node, metadata).await
    }

    pub async fn set_standby_label(&self, node: &str, is_standby: bool) -> Result<()> {
        let value = is_standby.then_some("true");
        let metadata = json!({"labels": {STANDBY_LABEL: value}});
        self.patch_metadata(node, metadata).await
    }

    /// Annotates the Node `node` with the member ID `id`. This proves to the leader that the member
    /// is that Node's agent. `None` removes the annotation.
    pub async fn set_member_id(&self, node: &str, id: Option<NodeId>) -> Result<()> {
        let metadata = json!({"annotations": {MEMBER_ID_ANNOTATION: id.map(|it| it.to_string())}});
        self.patch_metadata(node, metadata).await
    }

    /// Deletes a pod without waiting for its kubelet, which revokes the pod's token.
    pub async fn revoke_pod(&self, name: &str) -> Result<()> {
        let pods = Api::<Pod>::default_namespaced(self.client.clone());
        let immediately = DeleteParams::default().grace_period(0);
        api_request(pods.delete(name, &immediately)).await.map(drop)
    }

    async fn patch_metadata(&self, node: &str, metadata: Value) -> Result<()> {
        let nodes = Api::<Node>::all(self.client.clone());
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let patched =
            api_request(nodes.patch_metadata(node, &PatchParams::default(), &patch)).await;
        patched.map(drop)
    }
}
