//! Makes the pod of `helm test` a dependent of the chart's ConfigMap, so that Kubernetes deletes the
//! pod with the release.
//!
//! `helm uninstall` ignores the objects of hooks, and a template cannot know the UID of an owner.
//! The delete policy `hook-succeeded` would break `helm test --logs`, because Helm before 4.1 deletes
//! the pod before it reads the log.

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::{
    Api, Client, ResourceExt as _,
    api::{Patch, PatchParams},
};
use overlay_primitives::shared_map::SharedMap;
use serde_json::json;
use tokio::time::sleep;

use super::{
    RETRY_DELAY, api_request, client::connect, informer::Informer, reconfigure::CONFIG_MAP,
};

const TEST_POD: &str = "ovl-connectivity-test";

/// Runs until it is cancelled.
pub(super) async fn adopt_test_pods() -> Result<()> {
    let client = connect().await?;
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let mut orphans = Informer::start(pods, &format!("metadata.name={TEST_POD}"), |pod| {
        pod.owner_references().is_empty().then_some(())
    });
    let mut has_failed = false;
    loop {
        orphans.take_changed();
        let result = if orphans.read(SharedMap::is_empty) == Some(false) {
            set_owner(&client).await
        } else {
            Ok(())
        };
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("failed to set the owner of the pod {TEST_POD}; retrying: {error:#}");
        }
        has_failed = result.is_err();
        if has_failed {
            sleep(RETRY_DELAY).await;
        } else {
            orphans.changed().await;
        }
    }
}

async fn set_owner(client: &Client) -> Result<()> {
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    let map = api_request(maps.get(CONFIG_MAP)).await?;
    let uid = map.and_then(|it| it.metadata.uid);
    let uid = uid.context("the ConfigMap `overlay` does not exist")?;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": CONFIG_MAP, "uid": uid});
    let patch = Patch::Merge(json!({"metadata": {"ownerReferences": [owner]}}));
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let patched = api_request(pods.patch_metadata(TEST_POD, &PatchParams::default(), &patch)).await;
    patched.map(drop)
}
