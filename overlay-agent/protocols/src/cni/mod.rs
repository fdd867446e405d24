//! Calls of container runtimes to the plugin `ovl`: by the [`specification`] of CNI, and by podman's [`netavark`].

pub mod labels;
mod netavark;
mod specification;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_core::{
    address::port::PublishedPort,
    cluster::{gossip::record::MAX_NAME_LEN, names::Labels},
    dataplane::desired::{Exposure, LocalEndpoint, NetnsRef},
    endpoint::{
        aliases::is_valid_alias,
        attach::{self, to_dns_label},
    },
    text::visible::is_control,
};
use overlay_ebpf::abi::MacAddr;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use self::labels::{CONFIGURATION, CONTAINER};
use crate::api::{ApiError, Code};

/// `POST /v1/cni`: how the plugin was run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PluginCall {
    pub arguments: Vec<String>,
    /// The variables whose names begin with `CNI_`.
    pub environment: BTreeMap<String, String>,
    pub input: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginAnswer {
    /// What the plugin prints.
    pub output: Option<Value>,
}

/// What a runtime wants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Add(Box<Add>),
    Delete(Attachment),
    /// With the addresses that the runtime knows of it.
    Check(Attachment, Vec<IpNet>),
    /// Removes the attachments of a configuration, but those that are `valid`.
    Collect {
        configuration: String,
        valid: BTreeSet<Attachment>,
    },
    Status {
        network: String,
    },
}

/// An endpoint, as runtimes name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    /// The runtime's name of the network.
    pub configuration: String,
    pub container: String,
    pub interface: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Add {
    pub attachment: Attachment,
    pub network: String,
    netns: String,
    /// Of the container; empty if the runtime does not say.
    name: String,
    aliases: Vec<String>,
    addresses: Vec<IpAddr>,
    mac: Option<MacAddr>,
    ports: Vec<PublishedPort>,
    /// That of Kubernetes, if it is a pod.
    namespace: Option<String>,
    /// Whether the runtime itself keeps sockets on the ports, as podman does.
    pub holds_ports: bool,
    dialect: Dialect,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Dialect {
    /// With the result so far.
    Cni(specification::Outcome),
    Netavark,
}

/// What an endpoint has got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Added {
    pub host_device: String,
    pub mac: MacAddr,
    pub mtu: u32,
    /// Each with its gateway, if the network has them.
    pub addresses: Vec<(IpNet, Option<IpAddr>)>,
    pub has_default_route: bool,
    pub resolver: Option<IpAddr>,
}

impl PluginCall {
    pub fn operation(&self) -> Result<Operation, ApiError> {
        match self.arguments.is_empty() {
            true => specification::operation(self),
            false => netavark::operation(self),
        }
    }

    fn input<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        let mut input = serde_json::Deserializer::from_str(&self.input);
        serde_path_to_error::deserialize(&mut input).map_err(wrong)
    }
}

fn wrong(what: impl ToString) -> ApiError {
    let message = format!(
        "invalid request from the container runtime ({})",
        what.to_string().escape_debug()
    );
    ApiError::new(
        Code::BadRequest,
        message,
        "run `overlay cni install` to write a working configuration",
    )
}

fn port(
    address: &str,
    host: u32,
    endpoint: u32,
    protocol: &str,
) -> Result<PublishedPort, ApiError> {
    let colon = if address.is_empty() { "" } else { ":" };
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    let port = format!("{address}{colon}{host}:{endpoint}/{protocol}").parse();
    port.map_err(|error| ApiError::bad_request(&error))
}

impl Attachment {
    /// `None` if no runtime has made the endpoint.
    pub fn of(endpoint: &LocalEndpoint) -> Option<Self> {
        Some(Self {
            configuration: endpoint.labels.get(CONFIGURATION)?.to_owned(),
            container: endpoint.labels.get(CONTAINER)?.to_owned(),
            interface: endpoint.interface.clone(),
        })
    }
}

impl Add {
    /// Two containers may have one name: if it `is_taken`, the endpoint's ends with the beginning of the id.
    pub fn request(
        &self,
        is_taken: impl Fn(&str) -> bool,
    ) -> Result<attach::EndpointRequest, ApiError> {
        const SHORT_ID: usize = 12;
        if !self.netns.starts_with('/') || self.netns.contains(is_control) {
            return Err(wrong("the network namespace is not a valid absolute path"));
        }
        let Attachment {
            configuration,
            container,
            interface,
        } = self.attachment.clone();
        let mut name = to_dns_label(&self.name);
        if name.is_empty() || is_taken(&name) {
            name = to_dns_label(&format!(
                "{name:.0$}-{container:.SHORT_ID$}",
                MAX_NAME_LEN - SHORT_ID - 1
            ));
        }
        let aliases = self.aliases.iter().chain([&self.name]);
        let aliases = aliases
            .filter(|alias| **alias != name && is_valid_alias(alias))
            .cloned()
            .collect();
        let labels = [
            (CONFIGURATION.into(), configuration),
            (CONTAINER.into(), container),
        ];
        let namespace = self.namespace.iter();
        let of_pod = namespace.flat_map(|namespace| labels::naming(namespace, &self.name));
        Ok(attach::EndpointRequest {
            network: self.network.clone(),
            name,
            netns: NetnsRef::Path(self.netns.clone().into()),
            interface,
            mac: self.mac,
            addresses: self.addresses.clone(),
            all_addresses: false,
            routes: Vec::new(),
            labels: Labels::new(of_pod.chain(labels).collect()).map_err(wrong)?,
            exposed: Exposure {
                ports: self.ports.clone(),
                owns: Vec::new(),
                aliases,
            },
            managed: self.namespace.is_some(),
        })
    }

    pub fn output(&self, added: &Added) -> Value {
        match &self.dialect {
            Dialect::Cni(before) => specification::output(before.clone(), self, added),
            Dialect::Netavark => netavark::output(self, added),
        }
    }
}
