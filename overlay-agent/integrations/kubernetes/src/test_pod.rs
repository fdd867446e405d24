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
use overlay_primitives::ownership::Owned;
use serde_json::json;
use tokio::time::sleep;

use super::{RETRY_DELAY, api_request};
use crate::{
    kube_api::{
        client::connect,
        informer::Informer,
        ownership::{TEST_POD, TestPod},
        selector::Selector,
    },
    network::reconfigure::CONFIG_MAP,
};

/// Runs until it is cancelled.
pub(super) async fn adopt_test_pods() -> Result<()> {
    let client = connect().await?;
    let mut orphans = watch_orphan(client.clone());
    let mut has_failed = false;
    loop {
        orphans.take_changed();
        let result = match orphans.read(|all| all.values().next().cloned()).flatten() {
            Some(pod) => set_owner(&client, &pod).await,
            None => Ok(()),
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

fn watch_orphan(client: Client) -> Informer<Owned<TestPod>> {
    let pods = Api::<Pod>::default_namespaced(client);
    Informer::start(pods, Selector::named(TEST_POD), |pod| {
        let is_orphan = pod.owner_references().is_empty();
        Owned::check(TestPod(pod.metadata), ())
            .ok()
            .filter(|_| is_orphan)
    })
}

/// Does nothing if the pod has changed. The watch then reports it again.
async fn set_owner(client: &Client, pod: &Owned<TestPod>) -> Result<()> {
    let maps = Api::<ConfigMap>::default_namespaced(client.clone());
    let map = api_request(maps.get(CONFIG_MAP)).await?;
    let uid = map.and_then(|it| it.metadata.uid);
    let uid = uid.context("the ConfigMap `overlay` does not exist")?;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": CONFIG_MAP, "uid": uid});
    let patch = Patch::Merge(json!({
        "metadata": {"resourceVersion": pod.0.resource_version, "ownerReferences": [owner]},
    }));
    let pods = Api::<Pod>::default_namespaced(client.clone());
    let patched = api_request(pods.patch_metadata(TEST_POD, &PatchParams::default(), &patch)).await;
    patched.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_api::{FakeApi, listed};

    #[tokio::test]
    async fn only_the_pod_of_the_chart_is_adopted() {
        let own = json!({"app.kubernetes.io/name": TEST_POD});
        for (name, labels, count) in [
            (TEST_POD, &own, 1),
            (TEST_POD, &json!(null), 0),
            ("copy", &own, 0),
        ] {
            let server = FakeApi::new([
                (
                    "configmaps",
                    json!({"metadata": {"name": CONFIG_MAP, "uid": "1-2"}}),
                ),
                (
                    "pods",
                    json!({"metadata": {"name": name, "labels": labels, "resourceVersion": "7"}}),
                ),
            ]);
            for pod in listed(&watch_orphan(server.client())).await {
                set_owner(&server.client(), &pod).await.unwrap();
            }
            let writes = server.writes();
            assert_eq!(writes.len(), count, "{name} {labels}");
            assert!(
                writes
                    .iter()
                    .all(|(_, it)| it["metadata"]["resourceVersion"] == "7")
            );
        }
    }
}
