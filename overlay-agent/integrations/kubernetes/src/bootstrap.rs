//! Chooses the first manager of a cluster that has no control-plane Node.
//!
//! The scheduler may put a pod on any Node, so the work is split between three workloads:
//!
//! | Workload | Has the managers' token | Task |
//! |---|---|---|
//! | `ovl-bootstrap` | No | Scales `ovl-first-manager` up while the cluster needs a first manager |
//! | `ovl-first-manager` | Yes | Labels its Node as a manager, and scales itself to zero |
//! | `ovl-manager` | Yes | Scales both to zero, unless the administrator has enabled recovery |
//!
//! A worker that has the token of `ovl-bootstrap` can skip the checks in this module. The limits that
//! hold against such a worker are the affinities of `ovl-first-manager`, which the scheduler enforces.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow};
use k8s_openapi::api::{
    apps::v1::Deployment,
    coordination::v1::Lease,
    core::v1::{Node, Pod},
};
use kube::{
    Api, Client, ResourceExt as _,
    api::{ListParams, Patch, PatchParams},
};
use overlay_cluster::identity::Role;
use overlay_primitives::ownership::Owned;
use serde_json::json;
use tokio::time::sleep;

use crate::{
    RETRY_DELAY, api_request,
    cluster::{founding::find_manager_node, join_secret::OBJECT_NAME},
    decisions::members::KubernetesNode,
    kube_api::{
        manager_client::ManagerClient,
        objects::{CONTROL_PLANE_LABELS, parse_node},
        ownership::{BOOTSTRAP, FIRST_MANAGER, HelperDeployment, HelperPod, occupied},
    },
};

/// The annotation of the Deployment `ovl-bootstrap` that holds the chart's value `bootstrap.recovery`.
const RECOVERY_ANNOTATION: &str = "overlay/recovery";
/// Interval between checks while no change is expected.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// Runs `ovl-first-manager` exactly while the cluster needs a first manager.
pub async fn request_first_manager(client: Client) -> Result<()> {
    repeat("check for a manager's Node", || async {
        // A running pod labels its Node before it scales down, so this order never starts a second pod.
        let deployment = find_deployment(&client, FIRST_MANAGER).await?;
        let deployment = deployment.with_context(|| {
            format!(
                "the Deployment {FIRST_MANAGER} does not exist; apply this release's chart or overlay.yaml"
            )
        })?;
        let is_needed = needs_first_manager(&client).await?;
        scale(&client, &deployment, is_needed.into()).await?;
        Ok(if is_needed { RETRY_DELAY } else { IDLE_INTERVAL })
    })
    .await
}

/// Labels the Node `node` as a manager if the cluster needs a first manager, and then stops this pod.
pub async fn label_first_manager(client: Client, node: &str) -> Result<()> {
    let writer = ManagerClient { client };
    repeat("choose the first manager", || async {
        if needs_first_manager(&writer.client).await? {
            let found = get_node(&writer.client, node).await?;
            label_as_manager(&writer, node, &found).await?;
        }
        stop_first_manager(&writer.client).await?;
        Ok(IDLE_INTERVAL)
    })
    .await
}

/// Returns the UID of the Node `node`, as soon as the API server answers.
pub(crate) async fn wait_for_node_uid(client: &Client, node: &str) -> String {
    loop {
        if let Ok(found) = get_node(client, node).await {
            return found.uid;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Labels the Node of a stopping `ovl-manager` again if all managers have lost their labels, because
/// no other pod could. A Node with another UID than `uid` only has the same name.
pub(crate) async fn keep_manager(client: Client, node: &str, uid: &str) -> Result<()> {
    let found = get_node(&client, node).await?;
    let has_lost_label = found.uid == uid && found.role.is_none();
    if has_lost_label && find_manager_node(&client, |_| true).await?.is_none() {
        label_as_manager(&ManagerClient { client }, node, &found).await?;
    }
    Ok(())
}

/// Stops `ovl-first-manager`, because `node` may be a manager. Also stops `ovl-bootstrap` if `node` is
/// in the control plane or recovery is turned off, and otherwise keeps that pod on a manager.
pub async fn restrict_bootstrap(client: Client, node: &str) -> Result<()> {
    let writer = ManagerClient { client };
    // A taint can force the pod back onto a worker, so each manager tries only once.
    let has_moved = AtomicBool::new(false);
    repeat("restrict ovl-bootstrap", || async {
        let Some(deployment) = find_deployment(&writer.client, BOOTSTRAP).await? else {
            return Ok(IDLE_INTERVAL);
        };
        let own = get_node(&writer.client, node).await?;
        if own.is_control_plane || !allows_recovery(&deployment) {
            scale(&writer.client, &deployment, 0).await?;
        } else if deployment.replicas() == Some(0) {
            // The chart cannot set `replicas`, because Helm 4 would conflict with the earlier scaling.
            if !has_control_plane(&writer.client).await? {
                scale(&writer.client, &deployment, 1).await?;
            }
        } else if !own.is_leaving && !has_moved.load(Ordering::Relaxed) {
            has_moved.store(move_off_worker(&writer).await?, Ordering::Relaxed);
        }
        stop_first_manager(&writer.client).await?;
        Ok(IDLE_INTERVAL)
    })
    .await
}

/// Repeats `pass`, which returns the pause before the next one. Never returns, and logs only the first
/// of consecutive failures.
async fn repeat<F>(task: &str, pass: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = Result<Duration>>,
{
    let mut has_failed = false;
    loop {
        let result = pass().await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("failed to {task}; retrying: {error:#}");
        }
        has_failed = result.is_err();
        sleep(result.unwrap_or(RETRY_DELAY)).await;
    }
}

/// Deletes the pod of `ovl-bootstrap` if it runs on a worker, and returns whether it did. The new pod
/// prefers a manager's Node.
async fn move_off_worker(writer: &ManagerClient) -> Result<bool> {
    let pods = Api::<Pod>::default_namespaced(writer.client.clone());
    let selector = format!("app.kubernetes.io/name={BOOTSTRAP}");
    let selected = ListParams::default().match_any().labels(&selector);
    let found = api_request(pods.list(&selected)).await?;
    let found = found.map(|it| it.items).unwrap_or_default();
    for pod in Vec::from_iter(found.into_iter().filter_map(HelperPod::check)) {
        let node = get_node(&writer.client, &pod.node).await?;
        if node.role.is_some() && !node.is_manager_eligible() {
            return writer.revoke_pod(&pod).await.map(|()| true);
        }
    }
    Ok(false)
}

/// Returns whether no Node may be a manager, and this is the first installation or recovery is
/// enabled. The Lease exists from the creation of the overlay cluster until the uninstallation.
async fn needs_first_manager(client: &Client) -> Result<bool> {
    if find_manager_node(client, |_| true).await?.is_some() {
        return Ok(false);
    }
    let deployment = find_deployment(client, BOOTSTRAP).await?;
    let leases = Api::<Lease>::default_namespaced(client.clone());
    Ok(deployment.as_ref().is_some_and(allows_recovery)
        || api_request(leases.get(OBJECT_NAME)).await?.is_none())
}

async fn has_control_plane(client: &Client) -> Result<bool> {
    let found = find_manager_node(client, |node| {
        let labels = node.labels();
        CONTROL_PLANE_LABELS
            .iter()
            .any(|it| labels.contains_key(*it))
    });
    Ok(found.await?.is_some())
}

fn allows_recovery(bootstrap: &Owned<HelperDeployment>) -> bool {
    let value = bootstrap.0.annotations().get(RECOVERY_ANNOTATION);
    value.is_some_and(|it| it == "true")
}

async fn label_as_manager(writer: &ManagerClient, name: &str, node: &KubernetesNode) -> Result<()> {
    writer.set_role_label(name, node, Role::Manager).await?;
    tracing::info!("labelled Node {name} as a manager");
    Ok(())
}

async fn stop_first_manager(client: &Client) -> Result<()> {
    match find_deployment(client, FIRST_MANAGER).await? {
        Some(deployment) => scale(client, &deployment, 0).await,
        None => Ok(()),
    }
}

async fn get_node(client: &Client, name: &str) -> Result<KubernetesNode> {
    let found = api_request(Api::<Node>::all(client.clone()).get(name)).await?;
    let found = found.with_context(|| format!("Node {name} does not exist"))?;
    Ok(parse_node(&found))
}

/// Fails if other software's Deployment has the name.
async fn find_deployment(client: &Client, name: &str) -> Result<Option<Owned<HelperDeployment>>> {
    let api = Api::<Deployment>::default_namespaced(client.clone());
    let Some(found) = api_request(api.get(name)).await? else {
        return Ok(None);
    };
    let namespace = client.default_namespace();
    let checked = Owned::check(HelperDeployment(found), ()).map(Some);
    checked.map_err(|_| anyhow!("{}", occupied("Deployment", namespace, name)))
}

async fn scale(client: &Client, deployment: &Owned<HelperDeployment>, replicas: i32) -> Result<()> {
    if deployment.replicas() == Some(replicas) {
        return Ok(());
    }
    let (api, name) = (
        Api::<Deployment>::default_namespaced(client.clone()),
        deployment.0.name_any(),
    );
    let patch = json!({"metadata": {"uid": deployment.0.uid()}, "spec": {"replicas": replicas}});
    let (parameters, patch) = (PatchParams::default(), Patch::Merge(patch));
    let scaled = api_request(api.patch_scale(&name, &parameters, &patch)).await?;
    scaled.with_context(|| format!("the Deployment {name} has changed"))?;
    tracing::info!("scaled the Deployment {name} to {replicas}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decisions::members::ROLE_LABEL, fake_api::FakeApi};

    fn deployment(name: &str, workload: &str, replicas: i32) -> (&'static str, serde_json::Value) {
        let pod = json!({"metadata": {"labels": {"app.kubernetes.io/name": workload}}});
        let spec = json!({"replicas": replicas, "selector": {}, "template": pod});
        (
            "deployments",
            json!({"metadata": {"name": name, "uid": "1-2"}, "spec": spec}),
        )
    }

    #[tokio::test]
    async fn only_the_deployment_of_the_chart_is_scaled_and_only_by_uid() {
        for (workload, expected) in [(FIRST_MANAGER, &["1-2"][..]), ("web", &[][..])] {
            let server = FakeApi::new([deployment(FIRST_MANAGER, workload, 1)]);
            let result = stop_first_manager(&server.client()).await;
            assert_eq!(result.is_err(), expected.is_empty(), "{result:?}");
            let writes = server.writes().into_iter();
            let uids = writes.map(|(_, it)| it["metadata"]["uid"].clone());
            assert_eq!(Vec::from_iter(uids), expected);
        }
    }

    #[tokio::test]
    async fn first_manager_is_needed_only_without_a_cluster_or_with_recovery() {
        for (label, lease, recovery, expected) in [
            ("pool", "other", "false", true),
            ("pool", OBJECT_NAME, "false", false),
            ("pool", OBJECT_NAME, "true", true),
            (
                "node-role.kubernetes.io/control-plane",
                "other",
                "true",
                false,
            ),
        ] {
            let mut bootstrap = deployment(BOOTSTRAP, BOOTSTRAP, 1);
            bootstrap.1["metadata"]["annotations"] = json!({RECOVERY_ANNOTATION: recovery});
            let server = FakeApi::new([
                bootstrap,
                (
                    "nodes",
                    json!({"metadata": {"name": "a", "labels": {label: ""}}}),
                ),
                ("leases", json!({"metadata": {"name": lease}})),
            ]);
            let is_needed = needs_first_manager(&server.client()).await.unwrap();
            assert_eq!(is_needed, expected, "{label} {lease} {recovery}");
        }
    }

    #[tokio::test]
    async fn last_manager_restores_the_label_only_on_its_own_node() {
        for (uid, other, count) in [("1", "worker", 1), ("1", "manager", 0), ("2", "worker", 0)] {
            let server = FakeApi::new([
                ("nodes", json!({"metadata": {"name": "a", "uid": uid}})),
                (
                    "nodes",
                    json!({"metadata": {"name": "b", "labels": {ROLE_LABEL: other}}}),
                ),
            ]);
            keep_manager(server.client(), "a", "1").await.unwrap();
            let calls = Vec::from_iter(server.writes().into_iter().map(|(call, _)| call));
            assert_eq!(calls, vec!["PATCH nodes/a"; count], "{uid} {other}");
        }
    }
}
