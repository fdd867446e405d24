//! The Docker API requests with which the cluster follows a swarm.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use hyper::Method;
use overlay_api::{SecretText, secret::Blob};
use overlay_primitives::ownership::Owned;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    DockerClient, DockerClientError, JSON, Result, filter_query,
    ownership::{MESSAGE_LABEL, owned},
    parse_response,
    swarm_queries::{SwarmService, SwarmTask},
    tolerant,
};
use crate::protocol::{DockerId, PLUGIN, or_default};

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
    /// The `--advertise-addr` of a manager.
    pub manager_address: Option<IpAddr>,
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
        Self {
            id: text(&node["ID"]),
            hostname: text(&description["Hostname"]),
            address: text(&status["Addr"]).parse().ok(),
            manager_address: text(&raft["Addr"])
                .parse()
                .ok()
                .map(|it: SocketAddr| it.ip()),
            is_manager,
            is_reachable: is_manager && raft["Reachability"] == "reachable",
            is_leader: raft["Leader"] == true,
            is_ready: status["State"] == "ready",
            is_active: spec["Availability"] == "active",
            is_ignored: spec["Labels"][IGNORE_LABEL] == "true"
                || description["Platform"]["OS"] == "windows",
            has_plugin: plugins.is_some_and(|all| all.iter().any(|it| it["Name"] == PLUGIN)),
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
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, SecretText>,
}

/// A config object of the swarm.
#[derive(Debug, Clone, Deserialize)]
pub struct SwarmConfig {
    #[serde(rename = "ID")]
    pub id: DockerId,
    #[serde(rename = "Spec", default)]
    pub spec: ConfigSpec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConfigSpec {
    pub name: String,
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    pub data: Blob,
}

impl DockerClient {
    /// Fails unless this host manages a swarm that has a leader.
    pub async fn swarm_security(&self) -> Result<SwarmSecurity> {
        self.request(Method::GET, "/swarm", None).await
    }

    pub async fn swarm_nodes(&self) -> Result<Vec<SwarmNode>> {
        self.list_nodes("/nodes").await
    }

    /// Returns `None` if the swarm does not list the node. `/nodes/ID` would also match a host name,
    /// which each node chooses itself.
    pub async fn swarm_node(&self, id: &str) -> Result<Option<SwarmNode>> {
        let path = format!("/nodes?{}", filter_query(&json!({"id": [id]})));
        let found = self.list_nodes(&path).await?;
        Ok(found.into_iter().find(|it| it.id == id))
    }

    async fn list_nodes(&self, path: &str) -> Result<Vec<SwarmNode>> {
        let nodes: Option<Vec<SwarmNode>> = self.request(Method::GET, path, None).await?;
        let nodes = nodes.into_iter().flatten();
        Ok(nodes.filter(|it| !it.id.is_empty()).collect())
    }

    /// Lists this host's volumes that carry messages.
    pub async fn message_volumes(&self) -> Result<Vec<Owned<Volume>>> {
        #[derive(Deserialize)]
        struct Listing {
            #[serde(rename = "Volumes")]
            volumes: Option<Vec<Value>>,
        }
        let filters = filter_query(&json!({"driver": ["local"], "label": [MESSAGE_LABEL]}));
        let path = format!("/volumes?{filters}");
        let content = (JSON, Bytes::new());
        let response = timeout(VOLUMES_TIMEOUT, self.exchange(Method::GET, &path, content));
        let listing: Listing =
            parse_response(response.await.map_err(|_| DockerClientError::Timeout)??)?;
        let volumes = listing.volumes.unwrap_or_default();
        Ok(owned(tolerant::parse_all(&volumes), ()))
    }

    pub async fn remove_volume(&self, volume: &Owned<Volume>) -> Result<()> {
        self.remove_object("volumes", &volume.name).await
    }

    /// Lists the configs whose names start with `prefix`, including those of other software.
    pub async fn configs_named(&self, prefix: &str) -> Result<Vec<SwarmConfig>> {
        let path = format!("/configs?{}", filter_query(&json!({"name": [prefix]})));
        let mut configs: Vec<SwarmConfig> = self.list_or_null(&path).await?;
        configs.retain(|it| it.spec.name.starts_with(prefix));
        Ok(configs)
    }

    pub async fn remove_config(&self, config: &Owned<SwarmConfig>) -> Result<()> {
        self.remove_object("configs", config.id.as_str()).await
    }

    /// Lists the services that carry messages.
    pub async fn message_services(&self) -> Result<Vec<Owned<SwarmService>>> {
        let filters = filter_query(&json!({"label": [MESSAGE_LABEL]}));
        let services = self.list_or_null(&format!("/services?{filters}")).await?;
        Ok(owned(services, ()))
    }

    pub async fn remove_service(&self, service: &Owned<SwarmService>) -> Result<()> {
        self.remove_object("services", &service.id).await
    }

    /// Removes the message service with this name. Returns whether it existed.
    pub async fn remove_message_service(&self, name: &str) -> Result<bool> {
        let services = self.message_services().await?;
        match services.iter().find(|it| it.spec.name == name) {
            Some(service) => self.remove_service(service).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Returns the reason if a node has rejected a task of the service with this ID.
    pub async fn task_rejection(&self, service: &str) -> Result<Option<String>> {
        let path = format!("/tasks?{}", filter_query(&json!({"service": [service]})));
        let tasks: Vec<SwarmTask> = self.list_or_null(&path).await?;
        let mut own = tasks.iter().filter(|it| it.service == service);
        Ok(own.find_map(SwarmTask::rejection).map(str::to_owned))
    }

    /// Creates an object in `collection`, such as `services`, and returns its ID. Fails if its name
    /// is taken.
    pub async fn create_object(&self, collection: &str, spec: &Value) -> Result<String> {
        #[derive(Deserialize)]
        struct Created {
            #[serde(rename = "ID", alias = "Id")]
            id: String,
        }
        let path = format!("/{collection}/create");
        let created: Created = self.request(Method::POST, &path, Some(spec)).await?;
        Ok(created.id)
    }

    /// Removes an object from `collection`, if it exists.
    async fn remove_object(&self, collection: &str, key: &str) -> Result<()> {
        let path = format!("/{collection}/{key}");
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
