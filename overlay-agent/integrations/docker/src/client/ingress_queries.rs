//! The Docker API requests that describe a swarm's ingress network. They also work on a worker.

use std::{collections::BTreeMap, net::Ipv4Addr};

use ipnet::Ipv4Net;
use overlay_dataplane::engine_bridge::ENGINE_BRIDGE;
use serde::Deserialize;

use super::{DockerClient, Result, or_default, parse_or_none};

/// The ingress network as this host's Docker daemon sees it.
#[derive(Debug, Default)]
pub struct IngressNetwork {
    /// The load balancer's address on the bridge. It is missing while Docker sets the network up.
    pub balancer: Option<Ipv4Addr>,
    /// The services that have a running task, by name.
    pub services: BTreeMap<String, IngressService>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IngressService {
    /// Texts such as `Target: 80, Publish: 8000`.
    #[serde(deserialize_with = "or_default")]
    ports: Vec<String>,
    #[serde(deserialize_with = "or_default")]
    tasks: Vec<IngressTask>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct IngressTask {
    name: String,
}

impl IngressService {
    /// Iterates over the numbers of the published ports. Docker does not list their protocols.
    pub fn published(&self) -> impl Iterator<Item = u16> {
        let texts = self.ports.iter();
        texts.filter_map(|it| it.split_once("Publish: ")?.1.parse().ok())
    }

    /// Iterates over the names of the tasks' containers on all nodes.
    pub fn containers(&self) -> impl Iterator<Item = &str> {
        self.tasks.iter().map(|it| it.name.as_str())
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkDetails {
    #[serde(deserialize_with = "or_default")]
    services: BTreeMap<String, IngressService>,
    #[serde(deserialize_with = "or_default")]
    containers: BTreeMap<String, Attachment>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Attachment {
    #[serde(rename = "IPv4Address", deserialize_with = "parse_or_none")]
    address: Option<Ipv4Net>,
}

impl DockerClient {
    /// Returns `None` if this host has no ingress network.
    pub async fn ingress_network(&self) -> Result<Option<IngressNetwork>> {
        let networks = self.networks().await?;
        let Some(ingress) = networks.iter().find(|it| it.ingress) else {
            return Ok(None);
        };
        let Some(bridge) = networks.iter().find(|it| it.name == ENGINE_BRIDGE) else {
            return Ok(Some(IngressNetwork::default()));
        };
        let path = format!("/networks/{}", bridge.id.as_str());
        let bridge: NetworkDetails = self.inspect(&path).await?;
        // See `lbSandboxName` in moby's libnetwork.
        let sandbox = bridge.containers.get(&format!("{}-sbox", ingress.name));
        let path = format!("/networks/{}?verbose=true", ingress.id.as_str());
        Ok(Some(IngressNetwork {
            balancer: sandbox.and_then(|it| Some(it.address?.addr())),
            services: self.inspect::<NetworkDetails>(&path).await?.services,
        }))
    }
}
