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

use self::labels::{CONFIGURATION_LABEL, CONTAINER_LABEL};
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
pub enum CniOperation {
    Add(Box<AddRequest>),
    Delete(Attachment),
    /// With the addresses that the runtime knows of it.
    Check(Attachment, Vec<IpNet>),
    /// Removes the attachments of a configuration, but those that are `valid`.
    GarbageCollect {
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
pub struct AddRequest {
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
    protocol: PluginProtocol,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PluginProtocol {
    /// With the result so far.
    Cni(specification::CniResult),
    Netavark,
}

/// What an endpoint has got.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddResult {
    pub host_device: String,
    pub mac: MacAddr,
    pub mtu: u32,
    /// Each with its gateway, if the network has them.
    pub addresses: Vec<(IpNet, Option<IpAddr>)>,
    pub has_default_route: bool,
    pub resolver: Option<IpAddr>,
}

impl PluginCall {
    pub fn operation(&self) -> Result<CniOperation, ApiError> {
        match self.arguments.is_empty() {
            true => specification::parse_operation(self),
            false => netavark::parse_operation(self),
        }
    }

    fn parse_input<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        let mut input = serde_json::Deserializer::from_str(&self.input);
        serde_path_to_error::deserialize(&mut input).map_err(invalid_request)
    }
}

fn invalid_request(reason: impl ToString) -> ApiError {
    let message = format!(
        "invalid request from the container runtime ({})",
        reason.to_string().escape_debug()
    );
    ApiError::new(
        Code::BadRequest,
        message,
        "run `overlay cni install` to write a working configuration",
    )
}

fn parse_published_port(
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
    pub fn from_endpoint(endpoint: &LocalEndpoint) -> Option<Self> {
        Some(Self {
            configuration: endpoint.labels.get(CONFIGURATION_LABEL)?.to_owned(),
            container: endpoint.labels.get(CONTAINER_LABEL)?.to_owned(),
            interface: endpoint.interface.clone(),
        })
    }
}

impl AddRequest {
    /// Two containers may have one name: if it `is_taken`, the endpoint's ends with the beginning of the id.
    pub fn to_attach_request(
        &self,
        is_taken: impl Fn(&str) -> bool,
    ) -> Result<attach::EndpointRequest, ApiError> {
        const SHORT_ID_LEN: usize = 12;
        if !self.netns.starts_with('/') || self.netns.contains(is_control) {
            return Err(invalid_request(
                "the network namespace is not a valid absolute path",
            ));
        }
        let Attachment {
            configuration,
            container,
            interface,
        } = self.attachment.clone();
        let mut name = to_dns_label(&self.name);
        if name.is_empty() || is_taken(&name) {
            name = to_dns_label(&format!(
                "{name:.0$}-{container:.SHORT_ID_LEN$}",
                MAX_NAME_LEN - SHORT_ID_LEN - 1
            ));
        }
        let aliases = self.aliases.iter().chain([&self.name]);
        let aliases = aliases
            .filter(|alias| **alias != name && is_valid_alias(alias))
            .cloned()
            .collect();
        let labels = [
            (CONFIGURATION_LABEL.into(), configuration),
            (CONTAINER_LABEL.into(), container),
        ];
        let namespace = self.namespace.iter();
        let pod_labels =
            namespace.flat_map(|namespace| labels::pod_identity_labels(namespace, &self.name));
        Ok(attach::EndpointRequest {
            network: self.network.clone(),
            name,
            netns: NetnsRef::Path(self.netns.clone().into()),
            interface,
            mac: self.mac,
            addresses: self.addresses.clone(),
            all_addresses: false,
            routes: Vec::new(),
            labels: Labels::new(pod_labels.chain(labels).collect()).map_err(invalid_request)?,
            exposed: Exposure {
                ports: self.ports.clone(),
                owns: Vec::new(),
                aliases,
            },
            managed: self.namespace.is_some(),
        })
    }

    pub fn output(&self, added: &AddResult) -> Value {
        match &self.protocol {
            PluginProtocol::Cni(prev_result) => {
                specification::build_result(prev_result.clone(), self, added)
            }
            PluginProtocol::Netavark => netavark::build_status_block(self, added),
        }
    }
}
