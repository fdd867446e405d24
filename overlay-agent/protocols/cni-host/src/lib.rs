//! Parses container runtimes' calls to the `ovl` network plugin, and builds the results. Two
//! protocols are supported: CNI ([`specification`]) and Podman's [`netavark`].
//!
//! Only [`plugin`], which installs the plugin, performs I/O.

pub mod dns;
pub mod labels;
mod netavark;
pub mod plugin;
pub mod pod;
pub mod pod_list;
mod specification;
mod unknown_keys;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_cluster::names::Labels;
use overlay_dataplane::{
    chained::ChainedPlugins,
    desired::{ContainerPorts, Exposure, LocalEndpoint, NetnsRef, Route},
};
use overlay_ebpf::abi::MacAddr;
use overlay_endpoint::{
    aliases::is_valid_alias,
    attach::{self, to_dns_label},
};
use overlay_gossip::record::MAX_NAME_LEN;
use overlay_policy::EndpointIdentity;
use overlay_primitives::{
    address::{coalesce::coalesce, port::PublishedPort},
    diagnostic::Message,
    text::visible::is_control,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::unknown_keys::UnknownKeys;
use self::{
    dns::DnsSettings,
    labels::{CONFIGURATION_LABEL, CONTAINER_LABEL},
};

/// The key of the output under which the plugin finds warnings. It prints them to standard error.
const WARNINGS_KEY: &str = "ovl/warnings";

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
        unknown_keys: UnknownKeys,
    },
    /// Reports the DNS servers that Podman has for a container. The list may be empty. The
    /// error is the reason why the plugin could not read them.
    SetDnsServers(Attachment, Result<Vec<IpAddr>, String>),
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
    /// The UID of the pod, if it is known.
    pub pod_uid: Option<String>,
    /// The attributes by which network policies select the container.
    pub identity: EndpointIdentity,
    /// Whether the runtime itself keeps sockets bound to the published ports, as Podman does.
    pub holds_ports: bool,
    labels: Vec<(String, String)>,
    routes: Vec<Route>,
    dns: DnsSettings,
    /// Whether a [`CniOperation::SetDnsServers`] will follow.
    pub awaits_dns_servers: bool,
    chained: ChainedPlugins,
    pub unknown_keys: UnknownKeys,
    /// Messages about the parts of the request that are ignored.
    pub warnings: Vec<String>,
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

/// The arguments, the `CNI_` variables and the standard input with which a runtime ran the plugin.
#[derive(Debug)]
pub struct Invocation<'a> {
    pub arguments: &'a [String],
    pub environment: &'a BTreeMap<String, String>,
    pub input: &'a str,
}

impl CniOperation {
    pub fn parse(call: &Invocation<'_>) -> Result<Self, Message> {
        match call.arguments.is_empty() {
            true => specification::parse_operation(call),
            false => netavark::parse_operation(call),
        }
    }
}

fn parse_input<T: DeserializeOwned>(call: &Invocation<'_>) -> Result<T, Message> {
    let mut input = serde_json::Deserializer::from_str(call.input);
    serde_path_to_error::deserialize(&mut input).map_err(invalid_request)
}

/// Reads a field regardless of its case, as runtimes that are written in Go do.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    let found = fields.find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map_or(&Value::Null, |(_, value)| value)
}

/// Returns the strings in a JSON array. Any other value has none.
fn strings(array: &Value) -> impl Iterator<Item = &str> {
    array
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

fn invalid_request(reason: impl ToString) -> Message {
    let message = format!(
        "invalid request from the container runtime ({})",
        reason.to_string().escape_debug()
    );
    Message::from(message).with_remedy("run `overlay cni install` to write a working configuration")
}

/// Merges a runtime's port mappings into ranges. A short list consists of single ports instead,
/// because API clients of release 0.4 cannot parse ranges.
fn merge_ports(ports: Vec<PublishedPort>) -> Vec<PublishedPort> {
    const MAX_SINGLE_PORTS: usize = 16;
    let mut singles = ports.iter().flat_map(PublishedPort::singles);
    match singles.nth(MAX_SINGLE_PORTS).is_some() {
        true => coalesce(ports),
        false => ports.iter().flat_map(PublishedPort::singles).collect(),
    }
}

/// `host` and `endpoint` are each a port or a port range.
fn parse_published_port(
    address: &str,
    host: impl Display,
    endpoint: impl Display,
    protocol: &str,
) -> Result<PublishedPort, Message> {
    let colon = if address.is_empty() { "" } else { ":" };
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    let port = format!("{address}{colon}{host}:{endpoint}/{protocol}").parse();
    port.map_err(|error| Message::from_display(&error))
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
    /// Removes the routes whose next hop is in none of the network's `subnets`, with a warning.
    pub fn remove_unusable_routes(&mut self, subnets: &[IpNet]) {
        let is_off_link = |route: &mut Route| {
            (route.via).is_some_and(|via| !subnets.iter().any(|subnet| subnet.contains(&via)))
        };
        for route in self.routes.extract_if(.., is_off_link) {
            self.warnings.push(format!(
                "the route {route} is ignored, because its next hop is not in the overlay network"
            ));
        }
    }

    /// Builds the request that attaches the endpoint. The endpoint is named after the container. If
    /// `is_taken` reports that name as used, a prefix of the container ID is appended.
    pub fn to_attach_request(
        &self,
        is_taken: impl Fn(&str) -> bool,
    ) -> Result<attach::EndpointRequest, Message> {
        const SHORT_ID_LEN: usize = 12;
        const FULL_ID_LEN: usize = 64;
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
            // nerdctl puts its namespace in front of the container's ID.
            let id = container.rsplit_once('-').map(|(_, id)| id);
            let id = id
                .filter(|id| id.len() >= FULL_ID_LEN)
                .unwrap_or(&container);
            name = to_dns_label(&format!(
                "{name:.0$}-{id:.SHORT_ID_LEN$}",
                MAX_NAME_LEN - SHORT_ID_LEN - 1
            ));
        }
        let aliases = self.aliases.iter().chain([&self.name]);
        let aliases = aliases
            .filter(|alias| **alias != name && is_valid_alias(alias))
            .cloned()
            .collect();
        let ports = merge_ports(self.ports.clone());
        let container_ports = (!ports.is_empty()).then(|| ContainerPorts {
            container: container.clone(),
            ports: ports.clone(),
        });
        let labels = [
            (CONFIGURATION_LABEL.into(), configuration),
            (CONTAINER_LABEL.into(), container),
        ];
        let namespace = self.namespace.iter();
        let pod_labels =
            namespace.flat_map(|namespace| labels::pod_identity_labels(namespace, &self.name));
        let requested = self.labels.iter();
        let requested = requested.filter_map(|(key, value)| labels::accept_requested(key, value));
        let labels = pod_labels
            .chain(labels)
            .chain(dns::to_label(&self.dns.servers));
        // One label stays free for DNS servers that are reported later.
        let labels = labels.chain(requested).take(Labels::MAX - 1);
        Ok(attach::EndpointRequest {
            network: self.network.clone(),
            name,
            netns: NetnsRef::Path(self.netns.clone().into()),
            interface,
            mac: self.mac,
            addresses: self.addresses.clone(),
            all_addresses: false,
            routes: self.routes.clone(),
            labels: Labels::new(labels.collect()).map_err(invalid_request)?,
            exposed: Exposure {
                ports,
                owns: Vec::new(),
                aliases,
                container_ports,
                // Runtimes do not report whether a container will run in a sandbox.
                chained: ChainedPlugins {
                    sandbox: true,
                    ..self.chained
                },
                identity: self.identity.clone(),
                pod_uid: self.pod_uid.clone(),
                without_snat: false,
                filters_host: false,
            },
            managed: self.namespace.is_some(),
        })
    }

    pub fn output(&self, added: &AddResult) -> Value {
        let mut output = match &self.protocol {
            PluginProtocol::Cni(prev_result) => {
                specification::build_result(prev_result.clone(), self, added)
            }
            PluginProtocol::Netavark => netavark::build_status_block(self, added),
        };
        if !self.warnings.is_empty() {
            output[WARNINGS_KEY] = self.warnings.clone().into();
        }
        output
    }

    /// Returns the DNS servers for the container's `resolv.conf`. The overlay's resolver forwards
    /// to the requested servers, so these are listed only if there is no such resolver.
    fn nameservers(&self, added: &AddResult) -> Vec<IpAddr> {
        (added.resolver).map_or_else(|| self.dns.servers.clone(), |resolver| vec![resolver])
    }
}
