//! What the driver asks of the engine of this host, over the engine's own API.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Collected, Full, Limited};
use hyper::{Method, Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;
use tokio::{net::UnixStream, time::timeout};

use super::protocol::{DockerId, or_default};

/// For an answer. Some calls wait while the engine starts a container.
const ANSWER: Duration = Duration::from_secs(5);
const JSON: &str = "application/json";
const TAR: &str = "application/x-tar";
/// Letters of an identifier that commands print.
const SHORT_ID: usize = 12;
/// Bytes of an answer: that about a thousand containers has some megabytes.
const ANSWER_BYTES: usize = 64 * 1024 * 1024;

/// Why the engine did not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot connect to the Docker daemon at {}: {source}", path.display())]
    Connect {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("the connection to the Docker daemon failed: {0}")]
    Broken(String),
    #[error("the Docker daemon did not respond within {} seconds", ANSWER.as_secs())]
    Silent,
    #[error("the Docker daemon returned an error: {message}")]
    Refused { status: u16, message: String },
}

impl EngineError {
    /// Whether the engine has such a thing already.
    pub const fn is_there_already(&self) -> bool {
        matches!(self, Self::Refused { status: 409, .. })
    }

    /// Whether the engine says that there is no such thing.
    pub const fn is_missing(&self) -> bool {
        matches!(self, Self::Refused { status: 404, .. })
    }
}

type Result<T> = std::result::Result<T, EngineError>;

/// A network, as the engine lists it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EngineNetwork {
    pub name: String,
    pub id: DockerId,
    #[serde(default)]
    pub driver: String,
    #[serde(default)]
    pub scope: String,
    #[serde(default)]
    pub internal: bool,
    #[serde(default, rename = "IPAM", deserialize_with = "or_default")]
    pub ipam: Ipam,
    #[serde(default, deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    /// Of running containers, by container; that of one that is starting has the endpoint's identifier after `ep-`.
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
    #[serde(rename = "Subnet", default)]
    pub subnet: Option<IpNet>,
    #[serde(rename = "IPRange", default, deserialize_with = "net_or_none")]
    pub range: Option<IpNet>,
    /// Of devices that are no containers, by name.
    #[serde(
        rename = "AuxiliaryAddresses",
        default,
        deserialize_with = "or_default"
    )]
    pub others: BTreeMap<String, IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct NetworkContainer {
    #[serde(rename = "Name", default)]
    pub name: String,
    #[serde(rename = "EndpointID", default)]
    pub endpoint: String,
}

/// A container, as the engine lists it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
    /// Each with a slash before it.
    #[serde(default, deserialize_with = "or_default")]
    names: BTreeSet<String>,
    #[serde(default)]
    network_settings: NetworkSettings,
}

/// A container, as far as its names and its state go.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    pub id: String,
    #[serde(default)]
    pub name: String,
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
    /// Why it did not start.
    pub error: String,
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
    /// Where its network namespace is.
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
    #[serde(rename = "Aliases", deserialize_with = "or_default")]
    pub aliases: BTreeSet<String>,
    /// Since Docker 25.
    #[serde(rename = "DNSNames", deserialize_with = "or_default")]
    pub dns_names: BTreeSet<String>,
}

impl EngineNetwork {
    /// The identifiers of all endpoints, also of containers that are starting.
    pub fn endpoints(&self) -> BTreeSet<String> {
        let containers = self.containers.iter();
        containers
            .flat_map(|(key, container)| [key.strip_prefix("ep-"), Some(&container.endpoint)])
            .flatten()
            .map(str::to_owned)
            .collect()
    }

    /// The container of an endpoint, and its key. While the engine starts it, that is the endpoint's identifier after `ep-`.
    pub fn container(&self, endpoint: &DockerId) -> Option<(&str, &NetworkContainer)> {
        let id = endpoint.as_str();
        let mut containers = self.containers.iter();
        let found = containers.find(|(key, container)| {
            container.endpoint == id || key.strip_prefix("ep-") == Some(id)
        });
        found.map(|(key, container)| (key.as_str(), container))
    }
}

impl Container {
    /// Whether the engine starts it by itself after its own start.
    pub fn restarts(&self) -> bool {
        ["always", "unless-stopped"].contains(&self.host_config.restart_policy.name.as_str())
    }

    /// Names by which other containers of a network find this one.
    pub fn names_in(&self, network: &ContainerNetwork) -> BTreeSet<String> {
        let service = self.config.labels.get("com.docker.swarm.service.name");
        let name = self.name.trim_start_matches('/').to_owned();
        let all = network.aliases.iter().chain(&network.dns_names);
        let is_id = |name: &str| name.len() >= SHORT_ID && self.id.starts_with(name);
        // Programs tell others their host name, which is the beginning of the identifier unless somebody chose another. Nobody
        // asks for the whole one.
        all.filter(|name| !is_id(name))
            .cloned()
            .chain(service.cloned())
            .chain([name, self.config.hostname.clone()])
            .filter(|name| !name.is_empty())
            .collect()
    }
}

fn net_or_none<'de, D>(from: D) -> std::result::Result<Option<IpNet>, D::Error>
where
    D: Deserializer<'de>,
{
    let text = Option::<String>::deserialize(from)?;
    // The engine writes an empty text for none.
    Ok(text.and_then(|text| text.parse().ok()))
}

/// How much of an answer is awaited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    All,
    /// The engine writes on for as long as it is heard.
    First,
}

/// The engine of this host. Each request has a connection of its own.
#[derive(Debug, Clone)]
pub struct Engine {
    socket: PathBuf,
}

impl Engine {
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
        }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub async fn networks(&self) -> Result<Vec<EngineNetwork>> {
        self.ask(Method::GET, "/networks", None).await
    }

    /// One network with its containers. The engine answers also while it starts one of them.
    pub async fn network(&self, id: &DockerId) -> Result<EngineNetwork> {
        let path = format!("/networks/{}", id.as_str());
        self.ask(Method::GET, &path, None).await
    }

    /// Whether networks may be without IPv4, as from Docker 28 on.
    pub async fn takes_ipv6_alone(&self) -> Result<bool> {
        #[derive(Deserialize)]
        struct Version {
            #[serde(rename = "ApiVersion")]
            api: String,
        }
        let version: Version = self.ask(Method::GET, "/version", None).await?;
        let mut numbers = version.api.split('.').map_while(|part| part.parse().ok());
        Ok((numbers.next(), numbers.next()) >= (Some(1_u32), Some(48)))
    }

    pub async fn create_network(&self, wanted: &Value) -> Result<()> {
        let _made: Value = self
            .ask(Method::POST, "/networks/create", Some(wanted))
            .await?;
        Ok(())
    }

    pub async fn remove_network(&self, id: &DockerId) -> Result<()> {
        let path = format!("/networks/{}", id.as_str());
        self.ask::<Option<Value>>(Method::DELETE, &path, None)
            .await?;
        Ok(())
    }

    /// The identifiers of all containers.
    pub async fn containers(&self) -> Result<Vec<String>> {
        self.list("").await.map(ids)
    }

    /// The identifiers of those that have not started, or have ended.
    pub async fn stopped_containers(&self) -> Result<Vec<String>> {
        // `{"status":["created","exited"]}`
        let filters = "&filters=%7B%22status%22%3A%5B%22created%22%2C%22exited%22%5D%7D";
        self.list(filters).await.map(ids)
    }

    /// The names of a container's networks. The engine answers also while it starts the container.
    pub async fn networks_of(&self, container: &str) -> Result<BTreeSet<String>> {
        let name = format!("/{}", container.trim_start_matches('/'));
        let mut all = self.list("").await?.into_iter();
        let found = all.find(|listed| listed.names.contains(&name));
        let networks = found.map(|listed| listed.network_settings.networks);
        Ok(networks.unwrap_or_default().into_keys().collect())
    }

    async fn list(&self, filters: &str) -> Result<Vec<Listed>> {
        let path = format!("/containers/json?all=1{filters}");
        self.ask(Method::GET, &path, None).await
    }

    /// One container. The engine answers when it is not about to start or stop it.
    pub async fn container(&self, id: &str) -> Result<Container> {
        let path = format!("/containers/{id}/json");
        self.ask(Method::GET, &path, None).await
    }

    /// Returns when a container has another name.
    pub async fn renamed(&self) -> Result<()> {
        // `{"event":["rename"],"type":["container"]}`
        let path = "/events?filters=%7B%22event%22%3A%5B%22rename%22%5D%2C%22type%22%3A%5B%22container%22%5D%7D";
        let content = (JSON, Bytes::new());
        let (status, event) = self
            .exchange(Method::GET, path, content, Part::First)
            .await?;
        match event.is_empty() {
            true => Err(EngineError::Broken("the event stream ended".to_owned())),
            false => answer_of::<Value>((status, event)).map(drop),
        }
    }

    pub async fn start_container(&self, id: &str) -> Result<()> {
        let path = format!("/containers/{id}/start");
        self.ask::<Option<Value>>(Method::POST, &path, None).await?;
        Ok(())
    }

    /// Makes a managed plugin from an archive with its description and files.
    pub async fn create_plugin(&self, name: &str, archive: Vec<u8>) -> Result<()> {
        let path = format!("/plugins/create?name={name}");
        let content = (TAR, Bytes::from(archive));
        self.order(Method::POST, &path, content).await
    }

    /// Enables it, unless it is.
    pub async fn enable_plugin(&self, name: &str) -> Result<()> {
        #[derive(Deserialize)]
        struct Plugin {
            #[serde(rename = "Enabled")]
            enabled: bool,
        }
        let about = format!("/plugins/{name}/json");
        let known: Plugin = self.ask(Method::GET, &about, None).await?;
        if known.enabled {
            return Ok(());
        }
        let path = format!("/plugins/{name}/enable?timeout=30");
        self.order(Method::POST, &path, (JSON, Bytes::new())).await
    }

    /// Disables it, unless a network uses it.
    pub async fn disable_plugin(&self, name: &str) -> Result<()> {
        let path = format!("/plugins/{name}/disable");
        self.order(Method::POST, &path, (JSON, Bytes::new())).await
    }

    pub async fn remove_plugin(&self, name: &str) -> Result<()> {
        let path = format!("/plugins/{name}?force=1");
        self.order(Method::DELETE, &path, (JSON, Bytes::new()))
            .await
    }

    /// Has something done that may take long, whatever is answered.
    async fn order(&self, method: Method, path: &str, content: (&str, Bytes)) -> Result<()> {
        let done = self.exchange(method, path, content, Part::All).await?;
        answer_of::<Option<Value>>(done).map(drop)
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T> {
        let content = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let asked = self.exchange(method, path, (JSON, content), Part::All);
        let asked = timeout(ANSWER, asked).await;
        answer_of(asked.map_err(|_| EngineError::Silent)??)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        (kind, content): (&str, Bytes),
        part: Part,
    ) -> Result<(u16, Bytes)> {
        let broken = |error: &dyn std::fmt::Display| EngineError::Broken(error.to_string());
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|source| EngineError::Connect {
            path: self.socket.clone(),
            source,
        })?;
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(|error| broken(&error))?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "docker")
            .header(header::CONTENT_TYPE, kind)
            .body(Full::new(content))
            .map_err(|error| broken(&error))?;
        let answer = async {
            let response = sender
                .send_request(request)
                .await
                .map_err(|error| broken(&error))?;
            let status = response.status().as_u16();
            let mut body = Limited::new(response.into_body(), ANSWER_BYTES);
            let bytes = match part {
                Part::All => body.collect().await.map(Collected::to_bytes),
                Part::First => match body.frame().await {
                    Some(frame) => frame.map(|frame| frame.into_data().unwrap_or_default()),
                    None => Ok(Bytes::new()),
                },
            };
            Ok((status, bytes.map_err(|error| broken(&error))?))
        };
        let mut answer = std::pin::pin!(answer);
        // The connection moves the bytes of the answer; it ends with the exchange.
        tokio::select! {
            answer = &mut answer => return answer,
            ended = connection => if let Err(error) = ended {
                return Err(broken(&error));
            },
        }
        answer.await
    }
}

fn ids(all: Vec<Listed>) -> Vec<String> {
    all.into_iter().map(|listed| listed.id).collect()
}

/// Reads an answer with its HTTP status.
fn answer_of<T: DeserializeOwned>((status, bytes): (u16, Bytes)) -> Result<T> {
    if !(200..300).contains(&status) {
        #[derive(Deserialize)]
        struct Refusal {
            message: String,
        }
        let refusal = serde_json::from_slice::<Refusal>(&bytes);
        return Err(EngineError::Refused {
            status,
            message: refusal
                .map(|refusal| refusal.message)
                .unwrap_or_else(|_| format!("HTTP status {status}")),
        });
    }
    // Some calls answer nothing.
    let content: &[u8] = if bytes.trim_ascii().is_empty() {
        b"null"
    } else {
        &bytes
    };
    serde_json::from_slice(content).map_err(|error| EngineError::Broken(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_has_the_names_that_docker_gives_it() {
        let text = r#"{"Id":"4f07aa00bb11cc22","Name":"/app-web-1","Config":{"Hostname":"h","Labels":{"com.docker.swarm.service.name":"svc"}},
            "State":{"Running":true,"Error":""},"HostConfig":{"RestartPolicy":{"Name":"always"}},
            "NetworkSettings":{"Networks":{"blue":{"NetworkID":"n","EndpointID":"e","Aliases":["web","4f","4f07aa00bb11"],"DNSNames":null}}}}"#;
        let container: Container = serde_json::from_str(text).unwrap();
        let names = container.names_in(&container.network_settings.networks["blue"]);
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        assert_eq!(names, ["4f", "app-web-1", "h", "svc", "web"]);
        let text = text.replace(r#""Hostname":"h""#, r#""Hostname":"4f07aa00bb11""#);
        let container: Container = serde_json::from_str(&text).unwrap();
        let names = container.names_in(&container.network_settings.networks["blue"]);
        assert!(names.contains("4f07aa00bb11"), "{names:?}");
    }

    #[test]
    fn a_network_is_read_as_engines_list_it() {
        let text = r#"{"Name":"blue","Id":"0003","Driver":"ovl","Scope":"local","Labels":null,"Options":null,"Containers":{"ep-07":{"Name":"web","EndpointID":"07"}},
            "IPAM":{"Driver":"default","Options":null,"Config":[{"Subnet":"10.0.9.0/24","IPRange":"","Gateway":"10.0.9.1"}]}}"#;
        let network: EngineNetwork = serde_json::from_str(text).unwrap();
        assert_eq!(network.ipam.config[0].range, None);
        assert_eq!(network.containers["ep-07"].name, "web");
    }
}
