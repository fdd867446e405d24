//! Finds the identity of a pod during its CNI `ADD`, so that the pod is isolated before its first
//! packet.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, api::ListParams};
use overlay_api::{ApiError, Code};
use overlay_cni_host::{AddRequest, pod::PodRef, pod_list::POD_NETWORK_NAME};
use overlay_policy::EndpointIdentity;
use tokio::time::{Instant, sleep, timeout};

use super::pod_labels::PodIdentities;
use crate::{
    MIN_SYNC_INTERVAL,
    decisions::pods::{PodInfo, Pods},
    kube_api::{
        raw_object::{self, RawObject},
        selector::Selector,
    },
};

/// Maximum time that an `ADD` waits for the API server. Static pods start while it is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
struct ResolvedPod {
    uid: Option<String>,
    identity: EndpointIdentity,
}

impl PodIdentities {
    /// Adds the identity of `pod` to its CNI request.
    pub(crate) async fn identify(&self, pod: PodRef, add: &mut AddRequest) -> Result<(), ApiError> {
        let resolved = self.resolve_pod(pod, &add.network).await?;
        add.pod_uid = resolved.uid;
        add.identity = resolved.identity;
        Ok(())
    }

    async fn resolve_pod(&self, pod: PodRef, network: &str) -> Result<ResolvedPod, ApiError> {
        let (found, is_namespace_known) = tokio::join!(
            find_pod(
                &self.context.client,
                &self.context.node_name,
                self.pods.snapshot(),
                &pod
            ),
            self.wait_for_namespace(&pod.namespace),
        );
        if network == POD_NETWORK_NAME && !self.policies.has_policies() {
            return Err(policies_unknown());
        }
        let resolved = resolved_pod(&pod, found, is_namespace_known);
        if resolved.identity == EndpointIdentity::Pending {
            tracing::info!(
                namespace = ?pod.namespace,
                pod = ?pod.name,
                "the labels of a new pod are not known yet, so no policy allows its traffic yet"
            );
        }
        Ok(resolved)
    }

    /// Waits until the node has the listed policies and the labels of `namespace`. Returns `false`
    /// after [`LOOKUP_TIMEOUT`].
    async fn wait_for_namespace(&self, namespace: &str) -> bool {
        let started = Instant::now();
        // The namespace is checked first, so that the state that is published next includes it.
        while self.policies.namespace_labels(namespace).is_none()
            || !self.policies.publish_policies()
        {
            if started.elapsed() >= LOOKUP_TIMEOUT {
                return false;
            }
            sleep(MIN_SYNC_INTERVAL).await;
        }
        true
    }
}

/// Returns the pod from `cached` or from the API server. Without a UID, the cached pod could be a
/// predecessor with the same name, so the cache is not used.
async fn find_pod(
    client: &Client,
    node: &str,
    cached: Option<Pods>,
    pod: &PodRef,
) -> Option<PodInfo> {
    let key = (pod.namespace.clone(), pod.name.clone());
    let cached = cached.and_then(|all| all.get(&key).cloned());
    if let Some(cached) = cached.filter(|it| pod.uid.as_ref() == Some(&it.uid)) {
        return Some(cached);
    }
    // The agents may list pods, but not get them.
    let api = Api::<RawObject<Pod>>::namespaced(client.clone(), &pod.namespace);
    let selector = Selector::named(&pod.name).on_node(node);
    let listed = timeout(LOOKUP_TIMEOUT, selector.list(&api, ListParams::default())).await;
    let listed = listed.ok()?.ok()?;
    let found = listed.first()?;
    let found = raw_object::parse_pod(found);
    let is_same = pod.uid.as_ref().is_none_or(|uid| *uid == found.uid);
    is_same.then_some(found)
}

/// A pod stays pending without its namespace's labels, because missing labels would match selectors
/// such as `NotIn`.
fn resolved_pod(pod: &PodRef, found: Option<PodInfo>, is_namespace_known: bool) -> ResolvedPod {
    let found_uid = found.as_ref().map(|it| it.uid.clone());
    ResolvedPod {
        uid: pod.uid.clone().or(found_uid),
        identity: match found {
            Some(found) if is_namespace_known => EndpointIdentity::Known(found.identity),
            _ => EndpointIdentity::Pending,
        },
    }
}

pub(crate) fn policies_unknown() -> ApiError {
    ApiError::new(
        Code::Unavailable,
        "the pod cannot be isolated, because the overlay agent has not read the NetworkPolicies \
         from the Kubernetes API server yet",
        "if this persists, run `overlay status` in this Node's pod of the DaemonSet overlay",
    )
}

#[cfg(test)]
mod tests {
    use axum::{Router, http::StatusCode};
    use serde_json::{Value, json};

    use super::*;

    fn object(uid: &str, app: &str) -> Value {
        let labels = json!({"app": app});
        json!({
            "metadata": {"namespace": "shop", "name": "db-0", "uid": uid, "labels": labels},
            "spec": {"nodeName": "node"},
        })
    }

    fn info(uid: &str, app: &str) -> PodInfo {
        raw_object::parse_pod(&serde_json::from_value(object(uid, app)).unwrap())
    }

    fn reference(uid: Option<&str>) -> PodRef {
        PodRef {
            namespace: "shop".into(),
            name: "db-0".into(),
            uid: uid.map(str::to_owned),
        }
    }

    /// The cache has the pod `old`. The API server responds with `code` and the pod `new`.
    async fn find(uid: Option<&str>, code: StatusCode) -> Option<PodInfo> {
        let items = [object("new", "listed")];
        let list = json!({"apiVersion": "v1", "kind": "PodList", "metadata": {}, "items": items});
        let respond = move || std::future::ready((code, list.to_string()));
        let client = Client::new(Router::<()>::new().fallback(respond), "default");
        let key = ("shop".to_owned(), "db-0".to_owned());
        let cached = Pods::from_iter([(key, info("old", "cached"))]);
        find_pod(&client, "node", Some(cached), &reference(uid)).await
    }

    #[tokio::test]
    async fn cached_pod_is_used_only_if_its_uid_matches() {
        let (cached, listed) = (Some(info("old", "cached")), Some(info("new", "listed")));
        assert_eq!(find(Some("old"), StatusCode::OK).await, cached);
        assert_eq!(find(Some("new"), StatusCode::OK).await, listed);
        assert_eq!(find(None, StatusCode::OK).await, listed);
        assert_eq!(find(Some("deleted"), StatusCode::OK).await, None);
        assert_eq!(find(None, StatusCode::SERVICE_UNAVAILABLE).await, None);
    }

    #[test]
    fn identity_is_pending_unless_the_pod_and_its_namespace_are_known() {
        let found = info("new", "db");
        let resolved = |identity| ResolvedPod {
            uid: Some("new".into()),
            identity,
        };
        assert_eq!(
            resolved_pod(&reference(None), Some(found.clone()), true),
            resolved(EndpointIdentity::Known(found.identity.clone()))
        );
        assert_eq!(
            resolved_pod(&reference(None), Some(found), false),
            resolved(EndpointIdentity::Pending)
        );
        assert_eq!(
            resolved_pod(&reference(Some("new")), None, true),
            resolved(EndpointIdentity::Pending)
        );
    }
}
