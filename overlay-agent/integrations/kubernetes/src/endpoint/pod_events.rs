//! Records an Event on each pod that runs without a working interface. Every agent reports its own
//! pods through gossip, and only the leader writes to the API server.
//! [`crate::decisions::pod_events`] decides when to write.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt as _, api::ListParams};
use overlay_api_server::Backend as _;
use overlay_cluster::id::NodeId;
use serde_json::json;
use tokio::time::sleep;

use crate::{
    api_request,
    context::Context,
    decisions::{
        members::kubernetes_node_name,
        pod_events::{DisconnectedPods, MAX_PODS, ReportLimiter},
    },
    events::EventUpdate,
    kube_api::{
        manager_client::ManagerClient,
        raw_object::{RawObject, parse_pod},
        selector::Selector,
    },
};

/// Pause between two passes. A pass writes the Events of one Node.
const INTERVAL: Duration = Duration::from_secs(3);
const REASON: &str = "PodDisconnected";
const MESSAGE: &str = "The pod has lost a network interface, and the overlay has not restored it. \
                       Delete the pod, and recreate it if it has no controller.";

pub(crate) struct PodEventReporter {
    pub(crate) context: Arc<Context>,
}

impl PodEventReporter {
    pub(crate) async fn sync_pod_events(&self) {
        let mut limiter = ReportLimiter::default();
        loop {
            sleep(INTERVAL).await;
            if !self.context.is_leader() {
                continue;
            }
            let reports = self.context.agent.disconnected_pods();
            if let Some((member, report)) = limiter.next_due(reports, self.context.now()) {
                let result = self.record_report(member, &report).await;
                if let Err(error) = &result {
                    tracing::warn!(%member, "failed to record the Events of disconnected pods: {error:#}");
                }
                limiter.record(member, result.is_ok().then_some(report), self.context.now());
            }
        }
    }

    async fn record_report(&self, member: NodeId, report: &DisconnectedPods) -> Result<()> {
        let members = self.context.agent.api.nodes().await?;
        let Some(member) = members.iter().find(|it| it.id == member) else {
            return Ok(());
        };
        let node = kubernetes_node_name(&member.name, &member.labels);
        let writer = self.context.manager_client()?;
        record_events(&self.context.client, &writer, node, report).await
    }
}

/// Considers only the pods that the API server lists for `node`, and uses no text of the report. A
/// worker therefore cannot cause Events on the pods of other Nodes.
async fn record_events(
    reader: &Client,
    writer: &ManagerClient,
    node: &str,
    report: &DisconnectedPods,
) -> Result<()> {
    let pods = Api::<RawObject<Pod>>::all(reader.clone());
    let selector = Selector::all().on_node(node);
    let listed = api_request(selector.list(&pods, ListParams::default().match_any())).await?;
    let pods = listed.unwrap_or_default();
    let mut reported = Vec::from_iter(pods.iter().map(|it| (it, parse_pod(it))));
    reported.retain(|(_, info)| info.needs_network && report.contains(&info.uid));
    reported.truncate(MAX_PODS);
    // A namespace that is being deleted rejects Events, which must not affect the other pods.
    let mut result = Ok(());
    for (pod, info) in reported {
        let namespace = pod.namespace().unwrap_or_default();
        let update = EventUpdate {
            namespace: &namespace,
            // `info` has the UID from a mirror pod's annotation, which may be any text.
            object_key: &pod.uid().unwrap_or_default(),
            object: json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "namespace": namespace,
                "name": pod.name_any(),
                "uid": info.uid,
            }),
            is_warning: true,
            reason: REASON,
            message: MESSAGE,
        };
        result = result.and(writer.record_event(update).await);
    }
    result
}

#[cfg(test)]
mod tests {
    use axum::{Router, http::Uri};
    use overlay_primitives::time::Instant;
    use parking_lot::Mutex;

    use super::*;

    #[tokio::test]
    async fn report_causes_events_only_on_the_reported_pods_of_its_own_node() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = requests.clone();
        let respond = move |uri: Uri| {
            log.lock().push(uri.path().to_owned());
            let items = [("own", "worker"), ("sound", "worker"), ("foreign", "other")];
            let items = items.map(|(uid, node)| {
                let metadata = json!({"namespace": "shop", "name": uid, "uid": uid});
                json!({"metadata": metadata, "spec": {"nodeName": node}})
            });
            let body = match uri.path() {
                "/api/v1/pods" => json!({"metadata": {}, "items": items}),
                _ => json!({"metadata": {}, "involvedObject": {}}),
            };
            std::future::ready(body.to_string())
        };
        let client = Client::new(Router::<()>::new().fallback(respond), "default");
        let writer = ManagerClient {
            client: client.clone(),
        };
        let report = DisconnectedPods::new(&["own", "foreign"], Instant::from_start(INTERVAL));
        let recorded = record_events(&client, &writer, "worker", &report).await;
        recorded.unwrap();
        let event = "/api/v1/namespaces/shop/events/own.poddisconnected";
        assert_eq!(*requests.lock(), ["/api/v1/pods", event]);
    }
}
