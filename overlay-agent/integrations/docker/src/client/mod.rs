//! A minimal client for the HTTP API of this host's Docker daemon.
//!
//! Each request that deletes or changes an object takes the proof of [`ownership`], and the result of
//! each filtered listing is checked again.

pub mod event_stream;
pub mod follow_queries;
pub mod ingress_queries;
pub mod ownership;
pub mod plugin;
pub mod policy_queries;
pub mod state_file;
pub mod swarm_queries;
pub mod tolerant;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Method, Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use overlay_api::REMEDY;
use overlay_primitives::{address::family::nets_overlap, ownership::Owned};
use overlay_service::readiness::RuntimeHealth;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{net::UnixStream, time::timeout};

use self::swarm_queries::{SERVICE_ID_LABEL, SERVICE_NAME_LABEL};
use crate::protocol::{DockerId, or_default};

/// Timeout for a Docker API request. Some requests block while Docker is starting a container.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const JSON: &str = "application/json";
const TAR: &str = "application/x-tar";
/// Length of the abbreviated container IDs that Docker commands print.
const SHORT_ID_LEN: usize = 12;
/// Maximum size of a response body. A listing of a thousand containers takes several megabytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

/// Error from a request to the Docker daemon.
#[derive(Debug, thiserror::Error)]
pub enum DockerClientError {
    #[error("cannot connect to the Docker daemon at {}: {source}", path.display())]
    Connect {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("the connection to the Docker daemon failed: {0}")]
    Transport(String),
    #[error("the Docker daemon did not respond within {} seconds", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("the Docker daemon returned an error: {message}")]
    Api { status: u16, message: String },
    #[error("cannot parse the response of the Docker daemon: {0}")]
    Format(#[from] serde_json::Error),
    #[error("cannot collect the files of the Docker plugin: {0}")]
    PluginArchive(std::io::Error),
    #[error(
        "the Docker plugin {0} belongs to other software{REMEDY}install that plugin under another \
         name with `docker plugin install --alias`, and remove {0} with `docker plugin rm`"
    )]
    ForeignPlugin(&'static str),
}

impl DockerClientError {
    /// Returns whether Docker responded with HTTP 409, which means that the object already exists.
    pub const fn is_conflict(&self) -> bool {
        matches!(self, Self::Api { status: 409, .. })
    }

    /// Returns whether Docker responded with HTTP 404, which means that the object does not exist.
    pub const fn is_not_found(&self) -> bool {
        matches!(self, Self::Api { status: 404, .. })
    }

    /// Returns whether Docker responded with HTTP 500, which it uses for both brief and lasting faults.
    pub const fn is_internal(&self) -> bool {
        matches!(self, Self::Api { status: 500, .. })
    }

    /// Returns whether Docker has responded, and would probably respond in the same way again.
    pub const fn is_permanent(&self) -> bool {
        match self {
            Self::Api { status, .. } => !matches!(*status, 408 | 429 | 502..=504),
            Self::Format(_) => true,
            _ => false,
        }
    }
}

type Result<T> = std::result::Result<T, DockerClientError>;

/// A network as returned by the Docker API.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerNetwork {
    pub name: String,
    pub id: DockerId,
    #[serde(default)]
    pub driver: String,
    #[serde(default)]
    pub scope: String,
    #[serde(default)]
    pub internal: bool,
    /// Whether this is the network through which Docker Swarm forwards published ports.
    #[serde(default)]
    pub ingress: bool,
    #[serde(default, deserialize_with = "or_default")]
    pub options: BTreeMap<String, String>,
    #[serde(default, rename = "IPAM", deserialize_with = "or_default")]
    pub ipam: Ipam,
    #[serde(default, deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    /// The network's running containers, keyed by container ID. A container that is still starting
    /// is keyed by `ep-` followed by its endpoint ID.
    #[serde(default, deserialize_with = "or_default")]
    pub containers: BTreeMap<String, NetworkContainer>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Ipam {
    #[serde(default, deserialize_with = "or_default")]
    pub driver: String,
    #[serde(default, deserialize_with = "or_default")]
    pub config: Vec<IpamConfig>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct IpamConfig {
    #[serde(rename = "Subnet", default, deserialize_with = "parse_or_none")]
    pub subnet: Option<IpNet>,
    #[serde(rename = "IPRange", default, deserialize_with = "parse_or_none")]
    pub range: Option<IpNet>,
    #[serde(rename = "Gateway", default, deserialize_with = "parse_or_none")]
    pub gateway: Option<IpAddr>,
    /// Addresses set aside with `--aux-address` for devices that are not containers, keyed by name.
    #[serde(
        rename = "AuxiliaryAddresses",
        default,
        deserialize_with = "or_default"
    )]
    pub aux_addresses: BTreeMap<String, IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct NetworkContainer {
    #[serde(rename = "Name", default)]
    pub name: String,
    #[serde(rename = "EndpointID", default)]
    pub endpoint: String,
}

/// An entry of the Docker API's container list.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerSummary {
    id: String,
    /// The container's names. Docker prefixes each with a slash.
    #[serde(default, deserialize_with = "or_default")]
    names: BTreeSet<String>,
    #[serde(default, deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(rename = "ImageID", default)]
    image: String,
    /// A word such as `exited`.
    #[serde(default)]
    state: String,
    /// A summary such as `Up 5 seconds (health: starting)`.
    #[serde(default)]
    status: String,
    #[serde(default)]
    network_settings: NetworkSettings,
}

/// The parts of Docker's container inspection result that the driver uses: names, state and
/// networks.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ContainerDetails {
    pub id: String,
    #[serde(default)]
    pub name: String,
    /// The ID of the container's image.
    #[serde(default)]
    pub image: String,
    #[serde(default)]
    pub state: ContainerState,
    #[serde(default)]
    pub host_config: HostConfig,
    #[serde(default)]
    pub config: ContainerConfig,
    #[serde(default)]
    pub network_settings: NetworkSettings,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    pub running: bool,
    /// Docker's error message if the container failed to start.
    pub error: String,
    pub paused: bool,
    /// `None` if the container has no health check.
    pub health: Option<ContainerHealth>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerHealth {
    status: String,
}

impl ContainerState {
    pub fn runtime_health(&self) -> RuntimeHealth {
        match self.health.as_ref().map(|health| health.status.as_str()) {
            _ if self.paused => RuntimeHealth::Paused,
            Some("starting") => RuntimeHealth::Starting,
            Some("unhealthy") => RuntimeHealth::Unhealthy,
            _ => RuntimeHealth::Healthy,
        }
    }
}

/// The health of the container that owns an endpoint.
#[derive(Debug)]
pub struct EndpointHealth {
    pub endpoint: DockerId,
    pub health: RuntimeHealth,
    /// The ID of the container's service, if the container is a task of Docker Swarm.
    pub orchestrator_service: Option<String>,
}

impl ContainerSummary {
    /// Returns `None` if the container is not running.
    fn runtime_health(&self) -> Option<RuntimeHealth> {
        let note = self.status.strip_prefix("Up ")?.rsplit_once('(');
        Some(match note.map(|(_, note)| note) {
            Some("Paused)") => RuntimeHealth::Paused,
            Some("health: starting)") => RuntimeHealth::Starting,
            Some("unhealthy)") => RuntimeHealth::Unhealthy,
            _ => RuntimeHealth::Healthy,
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    pub restart_policy: RestartPolicy,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerConfig {
    pub hostname: String,
    #[serde(deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    /// Path of the container's network namespace.
    #[serde(rename = "SandboxKey")]
    pub sandbox: String,
    #[serde(deserialize_with = "or_default")]
    pub networks: BTreeMap<String, ContainerNetwork>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ContainerNetwork {
    #[serde(rename = "NetworkID")]
    pub network: String,
    #[serde(rename = "EndpointID")]
    pub endpoint: String,
    #[serde(rename = "IPAddress", deserialize_with = "parse_or_none")]
    pub address: Option<Ipv4Addr>,
    #[serde(rename = "Aliases", deserialize_with = "or_default")]
    pub aliases: BTreeSet<String>,
    /// The container's DNS names in this network. Reported by Docker 25 and later.
    #[serde(rename = "DNSNames", deserialize_with = "or_default")]
    pub dns_names: BTreeSet<String>,
}

impl DockerNetwork {
    pub fn is_swarm(&self) -> bool {
        self.scope == "swarm"
    }

    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let configured = self.ipam.config.iter();
        configured.filter_map(|config| Some(config.subnet?.trunc()))
    }

    pub fn overlaps(&self, subnet: &IpNet) -> bool {
        self.subnets().any(|own| nets_overlap(&own, subnet))
    }

    /// Returns the IDs of all endpoints in the network, including those of starting containers.
    pub fn endpoints(&self) -> BTreeSet<String> {
        let containers = self.containers.iter();
        containers
            .flat_map(|(key, container)| [key.strip_prefix("ep-"), Some(&container.endpoint)])
            .flatten()
            .map(str::to_owned)
            .collect()
    }

    /// Returns the container that owns `endpoint`, with its key in [`Self::containers`]. The key is
    /// the container ID, or `ep-<endpoint ID>` while the container is starting.
    pub fn container(&self, endpoint: &DockerId) -> Option<(&str, &NetworkContainer)> {
        let id = endpoint.as_str();
        let mut containers = self.containers.iter();
        let found = containers.find(|(key, container)| {
            container.endpoint == id || key.strip_prefix("ep-") == Some(id)
        });
        found.map(|(key, container)| (key.as_str(), container))
    }
}

impl ContainerDetails {
    /// Returns whether the restart policy starts this container when the Docker daemon starts.
    pub fn auto_restarts(&self) -> bool {
        ["always", "unless-stopped"].contains(&self.host_config.restart_policy.name.as_str())
    }

    /// Returns the DNS names under which other containers in `network` can reach this container.
    pub fn names_in(&self, network: &ContainerNetwork) -> BTreeSet<String> {
        let service = self.config.labels.get(SERVICE_NAME_LABEL);
        let name = self.name.trim_start_matches('/').to_owned();
        let all = network.aliases.iter().chain(&network.dns_names);
        let is_id = |name: &str| name.len() >= SHORT_ID_LEN && self.id.starts_with(name);
        // Omit the container ID from the aliases, but keep the hostname. The hostname defaults to
        // the short ID, and applications advertise it to their peers. The full ID is never looked
        // up.
        all.filter(|name| !is_id(name))
            .cloned()
            .chain(service.cloned())
            .chain([name, self.config.hostname.clone()])
            .filter(|name| !name.is_empty())
            .collect()
    }
}

fn parse_or_none<'de, T, D>(from: D) -> std::result::Result<Option<T>, D::Error>
where
    T: FromStr,
    D: Deserializer<'de>,
{
    let text = Option::<String>::deserialize(from)?;
    // Docker sends an empty string for an absent value.
    Ok(text.and_then(|text| text.parse().ok()))
}

type Sender = http1::SendRequest<Full<Bytes>>;
type Connection = http1::Connection<TokioIo<UnixStream>, Full<Bytes>>;

/// Client for this host's Docker daemon. It opens a new connection for each request.
#[derive(Debug, Clone)]
pub struct DockerClient {
    socket: PathBuf,
}

impl DockerClient {
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
        }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub async fn networks(&self) -> Result<Vec<DockerNetwork>> {
        self.list("/networks").await
    }

    /// Inspects a network, including its containers. Unlike [`Self::container`], this does not
    /// block while Docker is starting one of those containers.
    pub async fn network(&self, id: &DockerId) -> Result<DockerNetwork> {
        let path = format!("/networks/{}", id.as_str());
        self.inspect(&path).await
    }

    /// Returns whether Docker supports networks without IPv4, which requires Docker 28 (API 1.48).
    pub async fn supports_ipv6_only(&self) -> Result<bool> {
        #[derive(Deserialize)]
        struct Version {
            #[serde(rename = "ApiVersion")]
            api: String,
        }
        let version: Version = self.request(Method::GET, "/version", None).await?;
        let mut numbers = version.api.split('.').map_while(|part| part.parse().ok());
        Ok((numbers.next(), numbers.next()) >= (Some(1_u32), Some(48)))
    }

    pub async fn create_network(&self, spec: &Value) -> Result<()> {
        let _created: Value = self
            .request(Method::POST, "/networks/create", Some(spec))
            .await?;
        Ok(())
    }

    pub async fn remove_network(&self, network: &Owned<DockerNetwork>) -> Result<()> {
        let path = format!("/networks/{}", network.id.as_str());
        self.request::<Option<Value>>(Method::DELETE, &path, None)
            .await?;
        Ok(())
    }

    /// Disconnects a container from a network, even if the container is not running.
    pub async fn disconnect(&self, network: &Owned<DockerNetwork>, container: &str) -> Result<()> {
        let path = format!("/networks/{}/disconnect", network.id.as_str());
        let body = json!({"Container": container, "Force": true});
        let response = self.request::<Option<Value>>(Method::POST, &path, Some(&body));
        response.await.map(drop)
    }

    /// Returns the IDs of all containers, running or not.
    pub async fn containers(&self) -> Result<Vec<String>> {
        self.list_containers("").await.map(ids)
    }

    /// Returns the IDs of the containers in the `created` or `exited` state.
    pub async fn stopped_containers(&self) -> Result<Vec<String>> {
        let states = ["created", "exited"];
        let filters = filter_query(&json!({"status": states}));
        let mut listed = self.list_containers(&filters).await?;
        listed.retain(|it| states.contains(&it.state.as_str()));
        Ok(ids(listed))
    }

    /// Returns the names of the networks that the named container is connected to.
    pub async fn container_networks(&self, container: &str) -> Result<BTreeSet<String>> {
        let found = self.find_container(container).await?;
        let networks = found.map(|listed| listed.network_settings.networks);
        Ok(networks.unwrap_or_default().into_keys().collect())
    }

    /// Returns all labels and the image ID of the named container, or `None` if Docker does not list
    /// it.
    pub async fn container_labels(
        &self,
        container: &str,
    ) -> Result<Option<(BTreeMap<String, String>, String)>> {
        let found = self.find_container(container).await?;
        Ok(found.map(|it| (it.labels, it.image)))
    }

    /// Finds a container by its name. This uses the container list, which does not block while
    /// Docker is starting the container.
    async fn find_container(&self, container: &str) -> Result<Option<ContainerSummary>> {
        let container = container.trim_start_matches('/');
        let name = format!("/{container}");
        let all = self.list_containers(&name_filter(container)).await?;
        Ok(all.into_iter().find(|listed| listed.names.contains(&name)))
    }

    /// Returns the health of the running containers, once for each of their endpoints.
    pub async fn health_by_endpoint(&self) -> Result<Vec<EndpointHealth>> {
        let running: Vec<ContainerSummary> = self.list("/containers/json").await?;
        let endpoints = running.iter().flat_map(|container| {
            let networks = container.network_settings.networks.values();
            networks.filter_map(|network| {
                Some(EndpointHealth {
                    endpoint: network.endpoint.clone().try_into().ok()?,
                    health: container.runtime_health()?,
                    orchestrator_service: container.labels.get(SERVICE_ID_LABEL).cloned(),
                })
            })
        });
        Ok(endpoints.collect())
    }

    async fn list_containers(&self, filters: &str) -> Result<Vec<ContainerSummary>> {
        let path = format!("/containers/json?all=1&{filters}");
        self.list(&path).await
    }

    /// Inspects a container. Docker delays the response while it is starting or stopping the
    /// container.
    pub async fn container(&self, id: &str) -> Result<ContainerDetails> {
        let path = format!("/containers/{id}/json");
        self.inspect(&path).await
    }

    pub async fn start_container(&self, container: &Owned<ContainerDetails>) -> Result<()> {
        let path = format!("/containers/{}/start", container.id);
        self.request::<Option<Value>>(Method::POST, &path, None)
            .await?;
        Ok(())
    }

    /// Reads one object. Values with an unexpected format count as absent.
    async fn inspect<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let object: Value = self.request(Method::GET, path, None).await?;
        Ok(tolerant::parse(&object)?)
    }

    /// Reads a listing like [`Self::inspect`], and skips the entries without a valid identity.
    async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let objects: Vec<Value> = self.request(Method::GET, path, None).await?;
        Ok(tolerant::parse_all(&objects))
    }

    /// Like [`Self::list`], but accepts `null` for an empty listing. It must not be used where a
    /// missing object makes the agent remove something.
    async fn list_or_null<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let objects: Option<Vec<Value>> = self.request(Method::GET, path, None).await?;
        Ok(tolerant::parse_all(&objects.unwrap_or_default()))
    }

    /// Sends a request that may take longer than [`REQUEST_TIMEOUT`], and discards a successful
    /// response's body.
    async fn request_without_timeout(
        &self,
        method: Method,
        path: &str,
        content: (&str, Bytes),
    ) -> Result<()> {
        let response = self.exchange(method, path, content).await?;
        parse_response::<Option<Value>>(response).map(drop)
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T> {
        self.request_within(REQUEST_TIMEOUT, method, path, body)
            .await
    }

    async fn request_within<T: DeserializeOwned>(
        &self,
        limit: Duration,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T> {
        let content = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let response = self.exchange(method, path, (JSON, content));
        let response = timeout(limit, response).await;
        parse_response(response.map_err(|_| DockerClientError::Timeout)??)
    }

    /// The returned connection performs the I/O, so it must be polled while a response is read.
    async fn connect(&self) -> Result<(Sender, Connection)> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|source| DockerClientError::Connect {
            path: self.socket.clone(),
            source,
        })?;
        http1::handshake(TokioIo::new(stream)).await.map_err(broken)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        content: (&str, Bytes),
    ) -> Result<(u16, Bytes)> {
        let (mut sender, connection) = self.connect().await?;
        let request = build_request(method, path, content)?;
        let read = async {
            let response = sender.send_request(request).await.map_err(broken)?;
            let status = response.status().as_u16();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
            Ok((status, body.collect().await.map_err(broken)?.to_bytes()))
        };
        let mut read = std::pin::pin!(read);
        tokio::select! {
            read = &mut read => return read,
            result = connection => if let Err(error) = result {
                return Err(broken(error));
            },
        }
        read.await
    }
}

fn build_request(
    method: Method,
    path: &str,
    (kind, content): (&str, Bytes),
) -> Result<Request<Full<Bytes>>> {
    Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, "docker")
        .header(header::CONTENT_TYPE, kind)
        .body(Full::new(content))
        .map_err(broken)
}

fn broken(error: impl std::fmt::Display) -> DockerClientError {
    DockerClientError::Transport(error.to_string())
}

/// Returns the query that limits a container list to the names that contain `name`. It is empty if
/// `name` would need escapes, which Docker's own rules for names exclude.
fn name_filter(name: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    match name.bytes().all(is_plain) {
        true => filter_query(&json!({"name": [name]})),
        false => String::new(),
    }
}

/// Returns the query parameter that passes `filters` to a listing or to the event stream.
fn filter_query(filters: &Value) -> String {
    let text = filters.to_string();
    format!("filters={}", utf8_percent_encode(&text, NON_ALPHANUMERIC))
}

fn ids(all: Vec<ContainerSummary>) -> Vec<String> {
    all.into_iter().map(|listed| listed.id).collect()
}

/// Deserializes a JSON response body, or converts a non-2xx status into [`DockerClientError::Api`].
fn parse_response<T: DeserializeOwned>((status, bytes): (u16, Bytes)) -> Result<T> {
    if !(200..300).contains(&status) {
        return Err(api_error(status, &bytes));
    }
    // Some API calls return an empty body. Treat it as JSON `null`.
    let content: &[u8] = if bytes.trim_ascii().is_empty() {
        b"null"
    } else {
        &bytes
    };
    Ok(serde_json::from_slice(content)?)
}

fn api_error(status: u16, body: &[u8]) -> DockerClientError {
    #[derive(Deserialize)]
    struct ErrorBody {
        message: String,
    }
    let message = serde_json::from_slice::<ErrorBody>(body)
        .map_or_else(|_| format!("HTTP status {status}"), |body| body.message);
    DockerClientError::Api { status, message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_names_include_aliases_hostname_and_service() {
        let text = r#"{"Id":"4f07aa00bb11cc22","Name":"/app-web-1","Config":{"Hostname":"h","Labels":{"com.docker.swarm.service.name":"svc"}},
            "State":{"Running":true,"Error":""},"HostConfig":{"RestartPolicy":{"Name":"always"}},
            "NetworkSettings":{"Networks":{"blue":{"NetworkID":"n","EndpointID":"e","Aliases":["web","4f","4f07aa00bb11"],"DNSNames":null}}}}"#;
        let container: ContainerDetails = serde_json::from_str(text).unwrap();
        let names = container.names_in(&container.network_settings.networks["blue"]);
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        assert_eq!(names, ["4f", "app-web-1", "h", "svc", "web"]);
        let text = text.replace(r#""Hostname":"h""#, r#""Hostname":"4f07aa00bb11""#);
        let container: ContainerDetails = serde_json::from_str(&text).unwrap();
        let names = container.names_in(&container.network_settings.networks["blue"]);
        assert!(names.contains("4f07aa00bb11"), "{names:?}");
    }

    #[test]
    fn container_list_has_labels_and_is_filtered_only_by_plain_names() {
        let text = r#"[{"Id":"1","Names":["/db"],"Labels":{"com.docker.compose.service":"db"}},{"Id":"2","Labels":null}]"#;
        let listed: Vec<ContainerSummary> = serde_json::from_str(text).unwrap();
        assert_eq!(listed[0].labels["com.docker.compose.service"], "db");
        assert!(listed[1].labels.is_empty());
        assert!(name_filter("shop_db-1.a").contains("%22shop%5Fdb%2D1%2Ea%22"));
        assert_eq!(name_filter("db&all=0"), "");
    }

    #[test]
    fn docker_network_parses_with_null_and_empty_fields() {
        let text = r#"{"Name":"blue","Id":"0003","Driver":"ovl","Scope":"local","Labels":null,"Options":null,"Containers":{"ep-07":{"Name":"web","EndpointID":"07"}},
            "IPAM":{"Driver":"default","Options":null,"Config":[{"Subnet":"10.0.9.0/24","IPRange":"","Gateway":"10.0.9.1"}]}}"#;
        let network: DockerNetwork = serde_json::from_str(text).unwrap();
        assert_eq!(network.ipam.config[0].range, None);
        assert_eq!(network.containers["ep-07"].name, "web");
    }
}
