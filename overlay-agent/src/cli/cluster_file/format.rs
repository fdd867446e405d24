//! The format of a cluster file, and the checks that need no cluster state.

use std::{collections::BTreeSet, net::IpAddr};

use anyhow::anyhow;
use ipnet::IpNet;
use overlay_core::{
    address::{port::PublishedPort, service_port::ServicePort},
    cluster::{
        identity::Role,
        names::{Labels, NetworkName, NodeName},
    },
    network::rules::Rule,
    service::{
        admission,
        http_check::HealthCheck,
        row::{Affinity, ServiceAttributes},
    },
    text::subnet,
};
use overlay_protocols::policy::{parse_file, to_manifest};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::super::{CliError, network::create};
use crate::api::network::NetworkCreate;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Document {
    nodes: Vec<NodeEntry>,
    networks: Vec<NetworkFields>,
    services: Vec<ServiceEntry>,
    policies: Vec<Map<String, Value>>,
}

/// A validated cluster file.
#[derive(Debug)]
pub struct ClusterFile {
    pub nodes: Vec<NodeEntry>,
    pub networks: Vec<NetworkEntry>,
    pub services: Vec<ServiceEntry>,
    pub policies: Vec<PolicyEntry>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    #[default]
    Present,
    Absent,
}

/// The role and labels of a node. A field that is `None` stays unchanged.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    pub name: NodeName,
    pub role: Option<Role>,
    pub labels: Option<Labels>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NetworkFields {
    name: NetworkName,
    #[serde(default)]
    state: State,
    encrypted: Option<bool>,
    attachable: Option<bool>,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    subnets: Vec<IpNet>,
    #[serde(default)]
    gateways: Vec<IpAddr>,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    ip_ranges: Vec<IpNet>,
    #[serde(default)]
    options: Vec<String>,
    #[serde(default)]
    constraints: Vec<Rule>,
    #[serde(default)]
    labels: Labels,
}

#[derive(Debug)]
pub struct NetworkEntry {
    pub state: State,
    pub request: NetworkCreate,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceEntry {
    pub name: String,
    pub network: NetworkName,
    #[serde(default)]
    pub state: State,
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    #[serde(default)]
    pub ports: BTreeSet<ServicePort>,
    #[serde(default)]
    pub selector: Labels,
    #[serde(default)]
    pub affinity: Affinity,
    #[serde(default)]
    pub published: BTreeSet<PublishedPort>,
    #[serde(default)]
    pub publish_on: Labels,
    #[serde(default)]
    pub health: HealthCheck,
}

#[derive(Debug)]
pub struct PolicyEntry {
    pub namespace: String,
    pub name: String,
    pub network: Option<String>,
    pub state: State,
    /// The policy in the canonical form that the agent also reports.
    pub manifest: Value,
}

impl ServiceEntry {
    pub fn label(&self) -> String {
        format!("{}/{}", self.network, self.name)
    }
}

impl PolicyEntry {
    pub fn label(&self) -> String {
        let scope = self.network.as_ref().map(|it| format!(" in network {it}"));
        let scope = scope.unwrap_or_default();
        format!("{}/{}{scope}", self.namespace, self.name)
    }
}

pub fn parse(text: &str) -> Result<ClusterFile, CliError> {
    let document: Document = serde_saphyr::from_str(text)
        .map_err(|error| CliError::Input(anyhow!("the cluster file is not valid: {error}")))?;
    let file = ClusterFile {
        nodes: document.nodes,
        networks: convert_all(document.networks, "networks", convert_network)?,
        services: convert_all(document.services, "services", convert_service)?,
        policies: convert_all(document.policies, "policies", convert_policy)?,
    };
    let networks = file.networks.iter();
    check_unique("node", file.nodes.iter().map(|it| it.name.to_string()))?;
    check_unique("network", networks.map(|it| it.request.name.to_string()))?;
    check_unique("service", file.services.iter().map(ServiceEntry::label))?;
    check_unique("policy", file.policies.iter().map(PolicyEntry::label))?;
    Ok(file)
}

/// Converts the items of the list `list`, and adds the item's position to an error.
fn convert_all<T, U>(
    items: Vec<T>,
    list: &str,
    convert: fn(T) -> Result<U, CliError>,
) -> Result<Vec<U>, CliError> {
    let converted = items.into_iter().enumerate().map(|(index, item)| {
        convert(item).map_err(|(CliError::Input(error) | CliError::Runtime(error))| {
            CliError::Input(error.context(format!("item {} of `{list}`", index + 1)))
        })
    });
    converted.collect()
}

fn check_unique(kind: &str, names: impl Iterator<Item = String>) -> Result<(), CliError> {
    let mut seen = BTreeSet::new();
    for name in names {
        if !seen.insert(name.to_ascii_lowercase()) {
            return Err(CliError::Input(anyhow!(
                "the cluster file lists {kind} {name} twice: remove one of the items"
            )));
        }
    }
    Ok(())
}

fn convert_network(fields: NetworkFields) -> Result<NetworkEntry, CliError> {
    let options = create::parse_options(&fields.options).map_err(anyhow::Error::msg)?;
    let sets_encryption = fields.options.iter().any(|it| it.starts_with("encrypted"));
    if sets_encryption || !options.services.is_empty() {
        return Err(CliError::Input(anyhow!(
            "`options` cannot set encryption or services: use the field `encrypted` and the list \
             `services`"
        )));
    }
    let request = NetworkCreate {
        name: fields.name,
        vni: options.vni,
        encrypted: fields.encrypted.unwrap_or(true),
        attachable: fields.attachable.unwrap_or(true),
        replicate: options.replicate,
        mtu: options.mtu,
        subnets: create::build_subnet_specs(&fields.subnets, &fields.gateways, &fields.ip_ranges)?,
        rules: fields.constraints,
        labels: options.connectivity(false).add_to_labels(fields.labels)?,
    };
    create::validate_request(&request)?;
    let state = fields.state;
    Ok(NetworkEntry { state, request })
}

fn convert_service(mut service: ServiceEntry) -> Result<ServiceEntry, CliError> {
    service.name = admission::normalize_name(&service.name)?;
    let attributes = ServiceAttributes {
        ports: service.ports.clone(),
        published: service.published.clone(),
        ..ServiceAttributes::default()
    };
    attributes.check_ports()?;
    attributes.check_published()?;
    if service.published.is_empty() && !service.publish_on.is_empty() {
        return Err(CliError::Input(anyhow!(
            "`publish_on` selects the nodes for published ports, but there are none: add \
             `published`"
        )));
    }
    Ok(service)
}

/// Converts a NetworkPolicy that may have the additional fields `network` and `state`.
fn convert_policy(mut fields: Map<String, Value>) -> Result<PolicyEntry, CliError> {
    let network: Option<String> =
        serde_json::from_value(fields.remove("network").unwrap_or_default())?;
    let state: Option<State> = serde_json::from_value(fields.remove("state").unwrap_or_default())?;
    let text = Value::Object(fields).to_string();
    let documents = parse_file(text.as_bytes()).map_err(|error| anyhow!("{error}"))?;
    let [document] = &documents[..] else {
        let error = anyhow!("the item is not a single NetworkPolicy: write one policy per item");
        return Err(CliError::Input(error));
    };
    Ok(PolicyEntry {
        namespace: document.namespace.clone(),
        name: document.name.clone(),
        network,
        state: state.unwrap_or_default(),
        manifest: to_manifest(&document.namespace, &document.name, &document.policy),
    })
}
