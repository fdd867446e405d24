//! Parses container runtimes' calls to the `ovl` network plugin, and builds the results. Two
//! protocols are supported: CNI ([`specification`]) and Podman's [`netavark`].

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
    dataplane::desired::{ContainerPorts, Exposure, LocalEndpoint, NetnsRef},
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

/// Request body of `POST /v1/cni`: the arguments, environment and standard input with which the
/// container runtime ran the plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PluginCall {
    pub arguments: Vec<String>,
    /// The environment variables whose names start with `CNI_`.
    pub environment: BTreeMap<String, String>,
    pub input: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginAnswer {
    /// The JSON that the plugin prints to standard output, if any.
    pub output: Option<Value>,
}

/// The operation that a container runtime requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CniOperation {
    Add(Box<AddRequest>),
    Delete(Attachment),
    /// Checks that an attachment still exists with the addresses that the runtime has recorded for
    /// it.
    Check(Attachment, Vec<IpNet>),
    /// Removes all attachments of the network configuration, except those listed in `valid`.
    GarbageCollect {
        configuration: String,
        valid: BTreeSet<Attachment>,
    },
    Status {
        network: String,
    },
}

/// Identifies an endpoint in the way that container runtimes do.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    /// The name of the network in the runtime's configuration.
    pub configuration: String,
    pub container: String,
    pub interface: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddRequest {
    pub attachment: Attachment,
    pub network: String,
    netns: String,
    /// The container's or pod's name. Empty if the runtime does not supply one.
    name: String,
    aliases: Vec<String>,
    addresses: Vec<IpAddr>,
    mac: Option<MacAddr>,
    ports: Vec<PublishedPort>,
    /// The Kubernetes namespace, if the container is a pod.
    namespace: Option<String>,
    /// Whether the runtime itself keeps sockets bound to the published ports, as Podman does.
    pub holds_ports: bool,
    protocol: PluginProtocol,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum PluginProtocol {
    /// A CNI call. Holds the result of the previous plugins in the chain.
    Cni(specification::CniResult),
    Netavark,
}

/// The interface and addresses of a newly attached endpoint, to report to the runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddResult {
    pub host_device: String,
    pub mac: MacAddr,
    pub mtu: u32,
    /// The endpoint's addresses, each with its gateway if the network has one.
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
    /// Recovers the attachment from an endpoint's labels. Returns `None` if the endpoint was not
    /// created through this plugin.
    pub fn from_endpoint(endpoint: &LocalEndpoint) -> Option<Self> {
        Some(Self {
            configuration: endpoint.labels.get(CONFIGURATION_LABEL)?.to_owned(),
            container: endpoint.labels.get(CONTAINER_LABEL)?.to_owned(),
            interface: endpoint.interface.clone(),
        })
    }
}

impl AddRequest {
    /// Builds the request that attaches the endpoint. The endpoint is named after the container. If
    /// `is_taken` reports that name as used, a prefix of the container ID is appended.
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
        let container_ports = (!self.ports.is_empty()).then(|| ContainerPorts {
            container: container.clone(),
            ports: self.ports.clone(),
        });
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
                container_ports,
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
