//! The Docker API requests that only the Docker Swarm integration needs.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use hyper::Method;
use ipnet::IpNet;
use overlay_primitives::address::port::PublishedPort;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::json;

use super::{DockerClient, Result, filter_query, or_default, parse_or_none};

/// Docker runs several programs for each `GET /info` (`fillPlatformInfo` in moby's
/// `daemon/info_unix.go`). On a busy host, an early timeout and a retry only add to the load.
const INFO_TIMEOUT: Duration = Duration::from_secs(30);

/// The labels that Docker sets on the container of a task.
pub const SERVICE_ID_LABEL: &str = "com.docker.swarm.service.id";
pub const SERVICE_NAME_LABEL: &str = "com.docker.swarm.service.name";
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// This host's role in a swarm.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The address that this node advertises.
    #[serde(rename = "NodeAddr", deserialize_with = "parse_or_none")]
    pub node_address: Option<IpAddr>,
    local_node_state: String,
    #[serde(deserialize_with = "or_default")]
    error: String,
    /// Whether this host has the manager role, even if the swarm has no leader.
    pub control_available: bool,
    #[serde(deserialize_with = "or_default")]
    remote_managers: Vec<RemoteManager>,
    /// `None` unless this host is a manager of the swarm.
    pub cluster: Option<SwarmSettings>,
    /// The directory in which Docker keeps its state.
    #[serde(skip)]
    pub data_root: PathBuf,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RemoteManager {
    #[serde(deserialize_with = "parse_or_none")]
    addr: Option<SocketAddr>,
}

impl SwarmInfo {
    pub fn is_active(&self) -> bool {
        match self.local_node_state.as_str() {
            "active" => true,
            // Docker restarts its swarm node after some failures, such as a failed demotion.
            // Docker then reports this state without a message until the daemon restarts, although the
            // node works (`nodeRunner.State` in moby's daemon/cluster/noderunner.go).
            "error" => self.error.is_empty() && !self.node_id.is_empty(),
            _ => false,
        }
    }

    /// Whether this host is joining a swarm, or reconnecting to it.
    pub fn is_pending(&self) -> bool {
        self.local_node_state == "pending"
    }

    pub fn is_locked(&self) -> bool {
        self.local_node_state == "locked"
    }

    /// Returns the settings of the swarm if this host is one of its managers.
    pub fn managed_swarm(&self) -> Option<&SwarmSettings> {
        self.cluster.as_ref().filter(|it| !it.id.is_empty())
    }

    pub fn manager_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let managers = self.remote_managers.iter();
        managers.filter_map(|manager| Some(manager.addr?.ip()))
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmSettings {
    #[serde(rename = "ID")]
    pub id: String,
    /// The ranges from which the swarm allocates subnets. Empty for the default range.
    #[serde(deserialize_with = "or_default")]
    pub default_addr_pool: Vec<IpNet>,
    /// The UDP port of Docker's own overlay networks, or 0 for the default port.
    data_path_port: u16,
}

impl SwarmSettings {
    pub const DEFAULT_VXLAN_PORT: u16 = 4789;

    pub const fn vxlan_port(&self) -> u16 {
        match self.data_path_port {
            0 => Self::DEFAULT_VXLAN_PORT,
            port => port,
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmService {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: ObjectVersion,
    pub spec: ServiceSpec,
    previous_spec: Option<ServiceSpec>,
    pub endpoint: ServiceEndpoint,
    update_status: Option<Status>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ObjectVersion {
    pub index: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceSpec {
    pub name: String,
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    task_template: TaskTemplate,
    /// The deprecated place of the networks, which old API clients still use.
    #[serde(deserialize_with = "or_default")]
    networks: Vec<NetworkAttachment>,
}

impl ServiceSpec {
    fn networks(&self) -> &[NetworkAttachment] {
        match self.task_template.networks.as_slice() {
            [] => &self.networks,
            networks => networks,
        }
    }

    pub fn has_network(&self, id: &str) -> bool {
        self.networks().iter().any(|it| it.target == id)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TaskTemplate {
    #[serde(deserialize_with = "or_default")]
    networks: Vec<NetworkAttachment>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkAttachment {
    /// The ID of the network.
    target: String,
    #[serde(deserialize_with = "or_default")]
    aliases: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Status {
    state: String,
    /// The reason for a task's failure.
    err: String,
}

/// The addresses and ports that the swarm has allocated to a service.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct ServiceEndpoint {
    #[serde(rename = "Ports", deserialize_with = "or_default")]
    ports: Vec<SwarmPort>,
    #[serde(rename = "VirtualIPs", deserialize_with = "or_default")]
    pub virtual_ips: Vec<VirtualIp>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmPort {
    protocol: String,
    target_port: u32,
    published_port: u32,
    publish_mode: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub network: String,
    #[serde(rename = "Addr", deserialize_with = "parse_or_none")]
    pub address: Option<IpNet>,
}

impl SwarmService {
    /// Returns whether the swarm is replacing the service's tasks.
    pub fn is_updating(&self) -> bool {
        let state = self.update_status.as_ref().map(|it| it.state.as_str());
        matches!(state, Some("updating" | "rollback_started"))
    }

    /// Returns the IDs of the networks that the last update has added, until that update completes.
    pub fn added_networks(&self) -> Vec<&str> {
        let is_complete = (self.update_status.as_ref()).is_some_and(|it| it.state == "completed");
        let Some(previous) = self.previous_spec.as_ref().filter(|_| !is_complete) else {
            return Vec::new();
        };
        let all = self.spec.networks().iter().map(|it| it.target.as_str());
        all.filter(|id| !previous.has_network(id)).collect()
    }

    /// Iterates over the service's aliases in lower case, each with the ID of its network.
    pub fn aliases(&self) -> impl Iterator<Item = (&str, String)> {
        self.spec.networks().iter().flat_map(|network| {
            let aliases = network.aliases.iter();
            aliases.map(|alias| (network.target.as_str(), alias.to_ascii_lowercase()))
        })
    }

    /// Iterates over the SCTP ports that the service publishes on every node.
    pub fn sctp_ingress_ports(&self) -> impl Iterator<Item = u32> {
        let ports = self.endpoint.ports.iter();
        ports
            .filter(|port| port.publish_mode == "ingress" && port.protocol == "sctp")
            .map(|port| port.published_port)
    }

    /// Returns the TCP and UDP ports that the service publishes on every node.
    pub fn ingress_ports(&self) -> Vec<PublishedPort> {
        let ports = self.endpoint.ports.iter();
        ports
            .filter(|port| port.publish_mode == "ingress")
            .filter_map(|port| {
                let (host, target) = (port.published_port, port.target_port);
                format!("{host}:{target}/{}", port.protocol).parse().ok()
            })
            .collect()
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmTask {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "ServiceID")]
    pub service: String,
    desired_state: String,
    status: Status,
    #[serde(deserialize_with = "or_default")]
    networks_attachments: Vec<TaskAttachment>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TaskAttachment {
    network: TaskNetwork,
    #[serde(deserialize_with = "or_default")]
    addresses: Vec<IpNet>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct TaskNetwork {
    #[serde(rename = "ID")]
    id: String,
}

impl SwarmTask {
    /// Returns the reason if a node has rejected the task.
    pub fn rejection(&self) -> Option<&str> {
        (self.status.state == "rejected").then_some(&self.status.err)
    }

    pub fn is_in_network(&self, id: &str) -> bool {
        (self.networks_attachments.iter()).any(|it| it.network.id == id)
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let attachments = self.networks_attachments.iter();
        attachments.flat_map(|it| &it.addresses).map(IpNet::addr)
    }
}

impl DockerClient {
    /// Costs Docker several child processes, so it must not be polled often.
    pub async fn swarm_info(&self) -> Result<SwarmInfo> {
        #[derive(Deserialize)]
        struct Info {
            #[serde(rename = "Swarm", default)]
            swarm: SwarmInfo,
            #[serde(rename = "DockerRootDir", default, deserialize_with = "or_default")]
            data_root: PathBuf,
        }
        let info: Info = self
            .request_within(INFO_TIMEOUT, Method::GET, "/info", None)
            .await?;
        Ok(SwarmInfo {
            data_root: info.data_root,
            ..info.swarm
        })
    }

    /// Returns the name under which a swarm lists this host.
    pub async fn host_name(&self) -> Result<String> {
        #[derive(Deserialize)]
        struct Info {
            #[serde(rename = "Name")]
            name: String,
        }
        let info: Info = self
            .request_within(INFO_TIMEOUT, Method::GET, "/info", None)
            .await?;
        Ok(info.name)
    }

    /// Fails unless this host manages a swarm that has a leader.
    pub async fn swarm_settings(&self) -> Result<SwarmSettings> {
        self.request(Method::GET, "/swarm", None).await
    }

    pub async fn swarm_services(&self) -> Result<Vec<SwarmService>> {
        self.list("/services").await
    }

    /// Returns the running tasks of these services that have one of the `desired` states. An empty
    /// list of services selects all of them.
    pub async fn running_tasks(
        &self,
        services: &[&str],
        desired: &[&str],
    ) -> Result<Vec<SwarmTask>> {
        let mut filters = json!({"desired-state": desired});
        if !services.is_empty() {
            filters["service"] = services.into();
        }
        let path = format!("/tasks?{}", filter_query(&filters));
        let mut tasks: Vec<SwarmTask> = self.list(&path).await?;
        tasks.retain(|task| {
            task.status.state == "running"
                && desired.contains(&task.desired_state.as_str())
                && (services.is_empty() || services.contains(&task.service.as_str()))
        });
        Ok(tasks)
    }

    /// Returns the tasks that should run, and to which the swarm has not given their addresses yet.
    pub async fn unallocated_tasks(&self) -> Result<Vec<SwarmTask>> {
        let filters = filter_query(&json!({"desired-state": ["running"]}));
        let mut tasks: Vec<SwarmTask> = self.list(&format!("/tasks?{filters}")).await?;
        tasks.retain(|task| task.status.state == "new" && task.desired_state == "running");
        Ok(tasks)
    }

    /// Returns whether this host manages a swarm in which no other node has the managed plugin. A
    /// node that is down counts with its last known plugins.
    pub async fn is_last_plugin_host(&self) -> Result<bool> {
        let info = self.swarm_info().await?;
        if info.managed_swarm().is_none() {
            return Ok(false);
        }
        let nodes = self.swarm_nodes().await?;
        let is_listed = nodes.iter().any(|it| it.id == info.node_id);
        Ok(is_listed
            && nodes
                .iter()
                .all(|it| it.id == info.node_id || !it.has_plugin))
    }

    /// Makes Docker register the drivers of all plugin sockets. That is a side effect of listing
    /// the volumes (`GetAll` in moby's `pkg/plugins`).
    pub async fn activate_plugin_sockets(&self) -> Result<()> {
        let listed = self.request::<IgnoredAny>(Method::GET, "/volumes", None);
        listed.await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;
    use overlay_server_sockets::http_server;
    use serde_json::json;

    use super::*;
    use crate::client::JSON;

    #[tokio::test]
    async fn tasks_are_selected_although_docker_ignores_the_filter() {
        let task = |id, service, desired, state| json!({"ID": id, "ServiceID": service, "DesiredState": desired, "Status": {"State": state}});
        let tasks = json!([
            task("stopping", "web", "shutdown", "running"),
            task("healthy", "web", "running", "running"),
            task("other", "db", "shutdown", "running"),
            task("rejected", "db", "shutdown", "rejected"),
        ]);
        let directory = tempfile::tempdir().unwrap();
        let docker = DockerClient::new(directory.path().join("docker.sock"));
        let listener = tokio::net::UnixListener::bind(docker.socket()).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let body = tasks.to_string();
                let respond = move |_| {
                    std::future::ready(http_server::response(StatusCode::OK, JSON, body.clone()))
                };
                tokio::spawn(http_server::serve_connection(stream, respond));
            }
        });
        let found = docker.running_tasks(&["web"], &["shutdown"]).await.unwrap();
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| it.id.as_str())),
            ["stopping"]
        );
        assert!(docker.task_rejection("db").await.unwrap().is_some());
        assert_eq!(docker.task_rejection("web").await.unwrap(), None);
    }

    #[test]
    fn restarted_swarm_node_is_active_although_docker_reports_an_error_state() {
        for (state, node, error, expected) in [
            ("active", "a", "", true),
            ("error", "a", "", true),
            ("error", "a", "certificate has expired", false),
            ("error", "", "", false),
            ("pending", "a", "", false),
        ] {
            let info = json!({"LocalNodeState": state, "NodeID": node, "Error": error});
            let info: SwarmInfo = serde_json::from_value(info).unwrap();
            assert_eq!(info.is_active(), expected, "{info:?}");
        }
    }
}
