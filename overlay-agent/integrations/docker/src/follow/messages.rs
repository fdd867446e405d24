//! Delivers a message from a swarm manager to the agent on one swarm node.
//!
//! The sender creates a service whose only task is constrained to that node. The task has a volume
//! with the message in a label, and an image that cannot exist. Docker creates the volume, and then
//! rejects the task (`Prepare` in moby's `daemon/cluster/executor/container/controller.go`).
//! Nothing is pulled and nothing runs. The volume waits for an agent that is installed later.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_api::SecretText;
use overlay_cluster::id::{ClusterId, NodeId};
use overlay_primitives::{ownership::Owned, time::Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::keys::{NodeSecret, fingerprint};
use crate::client::{
    DockerClient,
    follow_queries::Volume,
    ownership::{MESSAGE_LABEL, MESSAGE_PREFIX},
};

/// The volume's label with the message. Docker's debug log masks the values of this name.
const CONTENT_LABEL: &str = "secret";
const MISSING_IMAGE: &str =
    "sha256:0000000000000000000000000000000000000000000000000000000000000000";
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Message {
    /// The ID of the receiving swarm node.
    pub node: String,
    pub sent: Timestamp,
    pub content: Content,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    Invitation(Invitation),
    /// Asks a manager of `cluster` to promote `member`, which manages the swarm. The receiver can
    /// trust the sender, because a swarm manager can run any command on every swarm node.
    Promotion {
        cluster: ClusterId,
        member: NodeId,
    },
}

/// Everything that a swarm node needs to join the cluster, or to prove its ID as a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Invitation {
    pub cluster: ClusterId,
    pub incarnation: u32,
    pub token: SecretText,
    pub managers: Vec<SocketAddr>,
    pub evicted: Vec<NodeId>,
    pub secret: NodeSecret,
}

impl Message {
    pub fn new(node: &str, content: Content) -> Self {
        Self {
            node: node.to_owned(),
            sent: overlay_environment::clock::now().0,
            content,
        }
    }

    /// Returns the name of the service and of the volume. A repeated invitation has the same name,
    /// so a host without an agent collects no further volumes.
    pub fn name(&self) -> String {
        let text = match &self.content {
            Content::Invitation(invitation) => to_json(invitation),
            Content::Promotion { .. } => to_json(self),
        };
        format!("{MESSAGE_PREFIX}{}", fingerprint(&text))
    }

    fn service_spec(&self) -> Value {
        let name = self.name();
        let volume = json!({
            "Labels": {MESSAGE_LABEL: "true", CONTENT_LABEL: *to_json(self)},
            "DriverConfig": {"Name": "local"},
        });
        let mount = json!({"Type": "volume", "Source": name, "Target": "/message", "VolumeOptions": volume});
        json!({
            "Name": name,
            "Labels": {MESSAGE_LABEL: "true"},
            "Mode": {"Replicated": {"Replicas": 1}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": MISSING_IMAGE, "Mounts": [mount]},
                "Placement": {"Constraints": [format!("node.id=={}", self.node)]},
                "RestartPolicy": {"Condition": "none"},
            },
        })
    }

    /// Returns when the receiving node has stored the message.
    pub async fn send(&self, docker: &DockerClient) -> Result<()> {
        let (name, spec) = (self.name(), self.service_spec());
        let deliver = async {
            let id = docker.create_object("services", &spec).await?;
            let reason = loop {
                match docker.task_rejection(&id).await? {
                    Some(reason) => break reason,
                    None => sleep(POLL_INTERVAL).await,
                }
            };
            // Docker looks for the image last, so any other failure can precede the volume.
            ensure!(
                reason.contains(MISSING_IMAGE),
                "the node rejected the task: {reason}"
            );
            Ok(())
        };
        let delivered = timeout(DELIVERY_TIMEOUT, deliver).await;
        // Docker may have created the service although the request has failed.
        docker.remove_message_service(&name).await?;
        delivered.context("the swarm did not assign a task to the node")?
    }
}

fn to_json(value: &impl Serialize) -> Zeroizing<String> {
    Zeroizing::new(serde_json::to_string(value).expect("a message has only text keys"))
}

/// Returns the newest message of each kind for the swarm node `node`, with its volume. Removes all
/// other messages.
pub async fn receive(docker: &DockerClient, node: &str) -> Result<Vec<(Owned<Volume>, Message)>> {
    let volumes = docker.message_volumes().await?.into_iter();
    let mut found = Vec::from_iter(volumes.map(|volume| {
        let text = volume.labels.get(CONTENT_LABEL);
        let message = text.and_then(|it| serde_json::from_str::<Message>(it.expose()).ok());
        (volume, message.filter(|it| it.node == node))
    }));
    found.sort_by_key(|(_, message)| message.as_ref().map(|it| it.sent));
    let mut newest: Vec<(Owned<Volume>, Message)> = Vec::new();
    let kind = |it: &Message| std::mem::discriminant(&it.content);
    for (volume, message) in found.into_iter().rev() {
        match message.filter(|new| newest.iter().all(|(_, it)| kind(it) != kind(new))) {
            Some(message) => newest.push((volume, message)),
            None => docker.remove_volume(&volume).await?,
        }
    }
    Ok(newest)
}

pub async fn discard_all(docker: &DockerClient) -> Result<()> {
    for volume in docker.message_volumes().await? {
        docker.remove_volume(&volume).await?;
    }
    Ok(())
}

/// Removes the services that an interrupted sender has left.
pub async fn remove_services(docker: &DockerClient) -> Result<()> {
    for service in docker.message_services().await? {
        docker.remove_service(&service).await?;
    }
    Ok(())
}
