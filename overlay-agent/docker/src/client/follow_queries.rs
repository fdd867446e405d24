//! The Docker API requests with which the cluster follows a swarm.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use bytes::Bytes;
use hyper::Method;
use overlay_api::{SecretText, secret::Blob};
use overlay_primitives::ownership::Owned;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    BodyMode, DockerClient, DockerClientError, JSON, Result, filter_query,
    ownership::{MESSAGE_LABEL, owned},
    parse_response,
};
use crate::protocol::DRIVER;

/// Docker waits 15 seconds for each volume plugin that is down, even to list local volumes.
const VOLUMES_TIMEOUT: Duration = Duration::from_secs(40);

/// The label with which an administrator keeps a swarm node out of the cluster.
pub const IGNORE_LABEL: &str = "overlay.ignore";

/// A node of the swarm. The node itself reports its host name and its plugins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub struct SwarmNode {
    pub id: String,
    pub hostname: String,
    pub address: Option<IpAddr>,
    /// Whether the node has the manager role and belongs to the swarm's Raft group.
    pub is_manager: bool,
    /// Whether the node is a manager that the swarm's leader can reach.
    pub is_reachable: bool,
    pub is_leader: bool,
    pub is_ready: bool,
    /// Whether the node accepts tasks.
    pub is_active: bool,
    /// Whether the node has [`IGNORE_LABEL`] or does not run Linux.
    pub is_ignored: bool,
    pub has_plugin: bool,
}

impl From<Value> for SwarmNode {
    fn from(node: Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (spec, description) = (&node["Spec"], &node["Description"]);
        let (status, raft) = (&node["Status"], &node["ManagerStatus"]);
        let is_manager = spec["Role"] == "manager" && raft.is_object();
        let plugins = description["Engine"]["Plugins"].as_array();
        let plugin = format!("{DRIVER}:latest");
        Self {
            id: text(&node["ID"]),
            hostname: text(&description["Hostname"]),
            address: text(&status["Addr"]).parse().ok(),
            is_manager,
            is_reachable: is_manager && raft["Reachability"] == "reachable",
            is_leader: raft["Leader"] == true,
            is_ready: status["State"] == "ready",
            is_active: spec["Availability"] == "active",
            is_ignored: spec["Labels"][IGNORE_LABEL] == "true"
                || description["Platform"]["OS"] == "windows",
            has_plugin: plugins.is_some_and(|all| all.iter().any(|it| it["Name"] == *plugin)),
        }
    }
}

/// The parts of a swarm's settings that only its managers can read.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSecurity {
    #[serde(rename = "ID")]
    pub id: String,
    pub join_tokens: JoinTokens,
    spec: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinTokens {
    pub manager: SecretText,
}

impl SwarmSecurity {
    pub fn has_autolock(&self) -> bool {
        self.spec["EncryptionConfig"]["AutoLockManagers"] == true
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Volume {
    pub name: String,
    pub driver: String,
    pub scope: String,
    pub labels: BTreeMap<String, SecretText>,
}

/// A config object of the swarm.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigSpec {
    pub name: String,
    pub data: Blob,
}

#[derive(Deserialize)]
struct Specified<T> {
    #[serde(rename = "Spec")]
    spec: T,
}

impl DockerClient {
    /// Fails unless this host manages a swarm that has a leader.
    pub async fn swarm_security(&self) -> Result<SwarmSecurity> {
        self.request(Method::GET, "/swarm", None).await
    }

    pub async fn swarm_nodes(&self) -> Result<Vec<SwarmNode>> {
        self.request(Method::GET, "/nodes", None).await
    }

    /// Returns `None` if the swarm does not list the node. `/nodes/ID` would also match a host name,
    /// which each node chooses itself.
    pub async fn swarm_node(&self, id: &str) -> Result<Option<SwarmNode>> {
        let path = format!("/nodes?{}", filter_query(&json!({"id": [id]})));
        let found: Option<Vec<SwarmNode>> = self.request(Method::GET, &path, None).await?;
        Ok(found.into_iter().flatten().find(|it| it.id == id))
    }

    /// Lists this host's volumes that carry messages.
    pub async fn message_volumes(&self) -> Result<Vec<Owned<Volume>>> {
        #[derive(Deserialize)]
        struct Listing {
            #[serde(rename = "Volumes")]
            volumes: Option<Vec<Volume>>,
        }
        let filters = filter_query(&json!({"driver": ["local"], "label": [MESSAGE_LABEL]}));
        let path = format!("/volumes?{filters}");
        let content = (JSON, Bytes::new());
        let response = timeout(
            VOLUMES_TIMEOUT,
            self.exchange(Method::GET, &path, content, BodyMode::Complete),
        );
        let listing: Listing =
            parse_response(response.await.map_err(|_| DockerClientError::Timeout)??)?;
        Ok(owned(listing.volumes.unwrap_or_default(), ()))
    }

    pub async fn remove_volume(&self, volume: &Owned<Volume>) -> Result<()> {
        self.remove_object("volumes", &volume.name).await
    }

    pub async fn configs_with(&self, label: &str) -> Result<Vec<ConfigSpec>> {
        self.specs_with("configs", label).await
    }

    /// Returns the names of the services that have `label`.
    pub async fn services_with(&self, label: &str) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Named {
            #[serde(rename = "Name")]
            name: String,
        }
        let all: Vec<Named> = self.specs_with("services", label).await?;
        Ok(all.into_iter().map(|it| it.name).collect())
    }

    async fn specs_with<T>(&self, collection: &str, label: &str) -> Result<Vec<T>>
    where
        T: serde::de::DeserializeOwned,
    {
        let path = format!("/{collection}?{}", filter_query(&json!({"label": [label]})));
        let all: Option<Vec<Specified<T>>> = self.request(Method::GET, &path, None).await?;
        Ok(all.into_iter().flatten().map(|it| it.spec).collect())
    }

    /// Returns whether a node has rejected a task of `service`.
    pub async fn has_rejected_task(&self, service: &str) -> Result<bool> {
        let path = format!("/tasks?{}", filter_query(&json!({"service": [service]})));
        let tasks: Vec<Value> = self.request(Method::GET, &path, None).await?;
        Ok(tasks.iter().any(|it| it["Status"]["State"] == "rejected"))
    }

    /// Creates an object in `collection`, such as `services`.
    pub async fn create_object(&self, collection: &str, spec: &Value) -> Result<()> {
        let path = format!("/{collection}/create");
        let created = self.request::<IgnoredAny>(Method::POST, &path, Some(spec));
        created.await.map(drop)
    }

    /// Removes an object from `collection`, if it exists.
    pub async fn remove_object(&self, collection: &str, name: &str) -> Result<()> {
        let path = format!("/{collection}/{name}");
        match self
            .request::<IgnoredAny>(Method::DELETE, &path, None)
            .await
        {
            Err(error) if error.is_not_found() => Ok(()),
            result => result.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_outside_the_raft_group_is_no_manager() {
        let mut listed = json!({
            "ID": "a", "Spec": {"Role": "manager", "Availability": "drain", "Labels": null},
            "Description": {"Hostname": "n1", "Engine": {"Plugins": [{"Name": "ovl:latest"}]}},
            "Status": {"State": "ready", "Addr": ""},
        });
        let node = SwarmNode::from(listed.clone());
        assert!(node.is_ready && node.has_plugin && !node.is_manager && !node.is_active);
        listed["ManagerStatus"] = json!({"Reachability": "unreachable"});
        let node = SwarmNode::from(listed);
        assert!(node.is_manager && !node.is_reachable && !node.is_leader);
        assert_eq!(SwarmNode::from(json!([1])), SwarmNode::default());
    }
}
