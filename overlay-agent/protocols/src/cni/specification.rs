//! The Container Network Interface, 0.3.0 to 1.1.0.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::abi::MacAddr;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Add, Added, Attachment, Dialect, Operation, PluginCall, port, wrong};
use crate::api::ApiError;

/// What each call needs. A `DEL` works whatever else is wrong.
#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Configuration {
    cni_version: String,
    name: String,
    /// `None` is `name`.
    network: Option<String>,
    runtime_config: Option<Runtime>,
    prev_result: Option<Outcome>,
}

#[derive(Deserialize)]
struct Collection {
    /// It may be `null`, and not missing.
    #[serde(
        rename = "cni.dev/valid-attachments",
        deserialize_with = "Option::deserialize"
    )]
    valid: Option<Vec<Valid>>,
}

#[derive(Deserialize)]
struct Valid {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Runtime {
    port_mappings: Option<Vec<Mapping>>,
    ips: Option<Vec<String>>,
    mac: Option<MacAddr>,
    aliases: Option<Aliases>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Aliases {
    List(Vec<String>),
    /// As podman has them.
    ByNetwork(BTreeMap<String, Vec<String>>),
}

/// containerd begins the names with capitals.
#[derive(Deserialize)]
struct Mapping {
    #[serde(rename = "hostPort", alias = "HostPort")]
    host: u32,
    #[serde(rename = "containerPort", alias = "ContainerPort")]
    container: u32,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    address: String,
}

/// A result, to which each plugin of a chain adds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Outcome {
    cni_version: String,
    interfaces: Vec<Value>,
    ips: Vec<Value>,
    routes: Vec<Value>,
    dns: BTreeMap<String, Value>,
}

pub(super) fn operation(call: &PluginCall) -> Result<Operation, ApiError> {
    let Named { name } = call.input()?;
    let named = |container: &str, interface: &str| Attachment {
        configuration: name.clone(),
        container: container.to_owned(),
        interface: interface.to_owned(),
    };
    let attachment = || {
        Ok(named(
            variable(call, "CNI_CONTAINERID")?,
            variable(call, "CNI_IFNAME")?,
        ))
    };
    Ok(match variable(call, "CNI_COMMAND")? {
        "ADD" => Operation::Add(Box::new(add(call, attachment()?)?)),
        "DEL" => return attachment().map(Operation::Delete),
        "CHECK" => {
            let known = call
                .input::<Configuration>()?
                .prev_result
                .unwrap_or_default()
                .ips;
            let known = known
                .iter()
                .filter_map(|ip| ip["address"].as_str()?.parse().ok());
            Operation::Check(attachment()?, known.collect())
        }
        "GC" => {
            let valid = call.input::<Collection>()?.valid.into_iter().flatten();
            let valid = valid.map(|it| named(&it.container, &it.ifname)).collect();
            Operation::Collect {
                configuration: name,
                valid,
            }
        }
        "STATUS" => Operation::Status {
            network: call.input::<Configuration>()?.network.unwrap_or(name),
        },
        other => return Err(wrong(format!("unknown CNI_COMMAND {other}"))),
    })
}

fn variable<'a>(call: &'a PluginCall, name: &str) -> Result<&'a str, ApiError> {
    let value = call.environment.get(name).filter(|value| !value.is_empty());
    value
        .map(String::as_str)
        .ok_or_else(|| wrong(format!("{name} is missing")))
}

fn add(call: &PluginCall, attachment: Attachment) -> Result<Add, ApiError> {
    let configuration: Configuration = call.input()?;
    let runtime = configuration.runtime_config.unwrap_or_default();
    let arguments = variable(call, "CNI_ARGS").unwrap_or_default().split(';');
    let arguments: BTreeMap<_, _> = arguments.filter_map(|pair| pair.split_once('=')).collect();
    let named = arguments
        .get("IP")
        .into_iter()
        .flat_map(|all| all.split(','));
    let addresses = runtime
        .ips
        .iter()
        .flatten()
        .map(String::as_str)
        .chain(named);
    let mac = arguments
        .get("MAC")
        .map(|mac| mac.parse())
        .transpose()
        .map_err(wrong)?;
    let ports = runtime.port_mappings.iter().flatten();
    Ok(Add {
        attachment,
        netns: variable(call, "CNI_NETNS")?.to_owned(),
        name: arguments
            .get("K8S_POD_NAME")
            .copied()
            .unwrap_or_default()
            .to_owned(),
        aliases: match runtime.aliases {
            Some(Aliases::List(all)) => all,
            Some(Aliases::ByNetwork(mut all)) => {
                all.remove(&configuration.name).unwrap_or_default()
            }
            None => Vec::new(),
        },
        network: configuration.network.unwrap_or(configuration.name),
        addresses: addresses.map(address).collect::<Result<_, _>>()?,
        mac: runtime.mac.or(mac),
        ports: ports
            .map(|it| port(&it.address, it.host, it.container, &it.protocol))
            .collect::<Result<_, _>>()?,
        namespace: arguments.get("K8S_POD_NAMESPACE").map(|it| it.to_string()),
        holds_ports: arguments.contains_key("K8S_POD_NAME")
            && !arguments.contains_key("K8S_POD_NAMESPACE"),
        dialect: Dialect::Cni(Outcome {
            cni_version: configuration.cni_version,
            ..configuration.prev_result.unwrap_or_default()
        }),
    })
}

/// With a prefix length or without.
fn address(text: &str) -> Result<IpAddr, ApiError> {
    text.split_once('/')
        .map_or(text, |(address, _)| address)
        .parse()
        .map_err(wrong)
}

pub(super) fn output(mut outcome: Outcome, add: &Add, added: &Added) -> Value {
    let inside = json!({"name": add.attachment.interface, "mac": added.mac, "mtu": added.mtu, "sandbox": add.netns});
    outcome
        .interfaces
        .extend([json!({"name": added.host_device}), inside]);
    for (address, gateway) in &added.addresses {
        let (version, anywhere) = if address.addr().is_ipv4() {
            ("4", "0.0.0.0/0")
        } else {
            ("6", "::/0")
        };
        let mut ip = json!({"address": address, "interface": outcome.interfaces.len() - 1});
        if outcome.cni_version.starts_with("0.") {
            ip["version"] = json!(version);
        }
        if let Some(gateway) = gateway {
            ip["gateway"] = json!(gateway);
            outcome.routes.extend(
                added
                    .has_default_route
                    .then(|| json!({"dst": anywhere, "gw": gateway})),
            );
        }
        outcome.ips.push(ip);
    }
    outcome.dns.extend(
        added
            .resolver
            .map(|resolver| ("nameservers".into(), json!([resolver]))),
    );
    json!(outcome)
}
