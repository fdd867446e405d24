//! Writes Kubernetes Events.
//!
//! The managers' token cannot read Events, so the API server checks the ownership: it refuses a
//! server-side apply that would change the fields of another field manager.

use anyhow::{Result, ensure};
use k8s_openapi::{api::core::v1::Event, jiff::Timestamp};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};

use super::api_request;
use crate::kube_api::manager_client::ManagerClient;

const EVENT_SOURCE: &str = "overlay";

pub struct EventUpdate<'a> {
    pub namespace: &'a str,
    /// Identifies the object in the name of the Event.
    pub object_key: &'a str,
    /// The Event's `involvedObject`.
    pub object: Value,
    pub is_warning: bool,
    pub reason: &'a str,
    pub message: &'a str,
}

impl ManagerClient {
    /// Creates or updates the Event for an object and a reason. An object whose state flaps therefore
    /// has only one Event per reason.
    pub async fn record_event(&self, event: EventUpdate<'_>) -> Result<()> {
        let name = format!("{}.{}", event.object_key, event.reason.to_ascii_lowercase());
        let now = format!("{:.0}", Timestamp::now());
        let patch = Patch::Apply(json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": name},
            "involvedObject": event.object,
            "type": if event.is_warning { "Warning" } else { "Normal" },
            "reason": event.reason,
            "message": event.message,
            "source": {"component": EVENT_SOURCE},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }));
        let events = Api::<Event>::namespaced(self.client.clone(), event.namespace);
        let parameters = PatchParams::apply(EVENT_SOURCE);
        let apply = async {
            match events.patch(&name, &parameters, &patch).await {
                Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
                result => result.map(|_| true),
            }
        };
        let namespace = event.namespace;
        ensure!(
            api_request(apply).await? != Some(false),
            "other software's Event has the name {namespace}/{name}: delete that Event, or wait \
             until it expires"
        );
        Ok(())
    }
}
