//! Implements the Container Network Interface (CNI) specification, versions 0.3.0 to 1.1.0.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_dataplane::chained::ChainedPlugins;
use overlay_ebpf::abi::MacAddr;
use overlay_gossip::record::MAX_ADDRESSES;
use overlay_primitives::diagnostic::Message;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    AddRequest, AddResult, Attachment, CniOperation, Invocation, PluginProtocol, UnknownKeys,
    WARNINGS_KEY, dns::DnsSettings, invalid_request, parse_input, parse_published_port, pod,
    strings,
};

/// The only configuration field that every call needs. It is parsed separately, so that `DEL` works
/// even if the rest of the configuration is invalid.
#[derive(Deserialize)]
struct NetConfName {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NetConf {
    cni_version: String,
    name: String,
    /// The overlay network to attach to. Defaults to `name`.
    network: Option<String>,
    runtime_config: Option<CniRuntimeConfig>,
    prev_result: Option<CniResult>,
}

#[derive(Deserialize)]
struct GcConfig {
    /// The attachments to keep. The field may be `null`, but must be present.
    #[serde(
        rename = "cni.dev/valid-attachments",
        deserialize_with = "Option::deserialize"
    )]
    valid: Option<Vec<GcAttachment>>,
}

#[derive(Deserialize)]
struct GcAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CniRuntimeConfig {
    port_mappings: Option<Vec<CniPortMapping>>,
    ips: Option<Vec<String>>,
    mac: Option<MacAddr>,
    aliases: Option<Aliases>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Aliases {
    List(Vec<String>),
    /// Aliases keyed by network name, as Podman sends them.
    ByNetwork(BTreeMap<String, Vec<String>>),
}

/// An entry of the `portMappings` capability. The serde aliases exist because containerd
/// capitalizes the field names.
#[derive(Deserialize)]
struct CniPortMapping {
    #[serde(rename = "hostPort", alias = "HostPort")]
    host: u32,
    #[serde(rename = "containerPort", alias = "ContainerPort")]
    container: u32,
    #[serde(default, alias = "Protocol")]
    protocol: String,
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    address: String,
}

/// A CNI result. Each plugin in a chain extends the result of the previous one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct CniResult {
    cni_version: String,
    interfaces: Vec<Value>,
    ips: Vec<Value>,
    routes: Vec<Value>,
    dns: BTreeMap<String, Value>,
}

pub(super) fn parse_operation(call: &Invocation<'_>) -> Result<CniOperation, Message> {
    let NetConfName { name } = parse_input(call)?;
    let named = |container: &str, interface: &str| Attachment {
        configuration: name.clone(),
        container: container.to_owned(),
        interface: interface.to_owned(),
    };
    let attachment = || {
        Ok(named(
            required_env(call, "CNI_CONTAINERID")?,
            required_env(call, "CNI_IFNAME")?,
        ))
    };
    Ok(match required_env(call, "CNI_COMMAND")? {
        "ADD" => CniOperation::Add(Box::new(parse_add(call, attachment()?)?)),
        "DEL" => return attachment().map(CniOperation::Delete),
        "CHECK" => {
            let known = parse_input::<NetConf>(call)?
                .prev_result
                .unwrap_or_default()
                .ips;
            let known = known
                .iter()
                .filter_map(|ip| ip["address"].as_str()?.parse().ok());
            CniOperation::Check(attachment()?, known.collect())
        }
        "GC" => {
            let valid = parse_input::<GcConfig>(call)?.valid.into_iter().flatten();
            let valid = valid.map(|it| named(&it.container, &it.ifname)).collect();
            CniOperation::GarbageCollect {
                configuration: name,
                valid,
            }
        }
        "STATUS" => CniOperation::Status {
            unknown_keys: UnknownKeys::in_cni_configuration(&name, &parse_input(call)?),
            network: parse_input::<NetConf>(call)?.network.unwrap_or(name),
        },
        other => return Err(invalid_request(format!("unknown CNI_COMMAND {other}"))),
    })
}

fn required_env<'a>(call: &Invocation<'a>, name: &str) -> Result<&'a str, Message> {
    let value = call.environment.get(name).filter(|value| !value.is_empty());
    value
        .map(String::as_str)
        .ok_or_else(|| invalid_request(format!("{name} is missing")))
}

fn parse_add(call: &Invocation<'_>, attachment: Attachment) -> Result<AddRequest, Message> {
    let configuration: NetConf = parse_input(call)?;
    let runtime = configuration.runtime_config.unwrap_or_default();
    let arguments = required_env(call, "CNI_ARGS")
        .unwrap_or_default()
        .split(';');
    let arguments = Vec::from_iter(arguments.filter_map(|pair| pair.split_once('=')));
    pod::check_arguments(&arguments)?;
    let arguments = BTreeMap::from_iter(arguments);
    let namespace = arguments.get("K8S_POD_NAMESPACE").copied();
    let argument = |name: &str| arguments.get(name).copied().filter(|it| !it.is_empty());
    // Optional data is read leniently, because other plugins may define another format for it.
    let entries = parse_input(call)?;
    let unknown_keys = UnknownKeys::in_cni_configuration(&configuration.name, &entries);
    let input = Value::Object(entries);
    let (conventional, chain) = (&input["args"]["cni"], &input["ovl/chain"]);
    // The CNI conventions give `args` precedence over `CNI_ARGS`.
    let mut named: Vec<_> = strings(&conventional["ips"]).collect();
    if named.is_empty() {
        named.extend(argument("IP").into_iter().flat_map(|all| all.split(',')));
    }
    let mut addresses = Vec::new();
    for text in runtime
        .ips
        .iter()
        .flatten()
        .map(String::as_str)
        .chain(named)
    {
        let address = parse_address(text)?;
        // Multus passes the same address in several ways.
        if addresses.len() <= MAX_ADDRESSES && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    // Anti-spoofing would block a MAC address that a chained `tuning` plugin sets later, so the
    // endpoint gets that address from the start.
    let macs = [
        conventional["mac"].as_str(),
        argument("MAC"),
        chain["mac"].as_str(),
    ];
    let mac = macs.into_iter().flatten().find(|it| !it.is_empty());
    let mac = mac
        .map(|mac| mac.parse())
        .transpose()
        .map_err(invalid_request)?;
    let nerdctl_hostname = argument("NERDCTL_CNI_DHCP_HOSTNAME");
    let names = [
        argument("K8S_POD_NAME"),
        input["ovl/containerName"].as_str(),
        nerdctl_hostname,
    ];
    let mut aliases = match runtime.aliases {
        Some(Aliases::List(all)) => all,
        Some(Aliases::ByNetwork(mut all)) => all.remove(&configuration.name).unwrap_or_default(),
        None => Vec::new(),
    };
    aliases.extend(nerdctl_hostname.map(str::to_owned));
    let labels = conventional["labels"].as_array().into_iter().flatten();
    let labels =
        labels.filter_map(|it| Some((it["key"].as_str()?.into(), it["value"].as_str()?.into())));
    let is_podman =
        arguments.contains_key("K8S_POD_NAME") && !arguments.contains_key("K8S_POD_NAMESPACE");
    let ports = runtime.port_mappings.iter().flatten();
    Ok(AddRequest {
        attachment,
        netns: required_env(call, "CNI_NETNS")?.to_owned(),
        name: names
            .into_iter()
            .flatten()
            .next()
            .unwrap_or_default()
            .to_owned(),
        aliases,
        network: configuration.network.unwrap_or(configuration.name),
        addresses,
        mac: runtime.mac.or(mac),
        ports: ports
            .map(|it| parse_published_port(&it.address, it.host, it.container, &it.protocol))
            .collect::<Result<_, _>>()?,
        namespace: namespace.map(str::to_owned),
        pod_uid: argument("K8S_POD_UID").map(str::to_owned),
        identity: namespace.map(pod::unlabelled_identity).unwrap_or_default(),
        holds_ports: is_podman || arguments.contains_key("NERDCTL_CNI_DHCP_HOSTNAME"),
        labels: labels.collect(),
        routes: Vec::new(),
        dns: DnsSettings::from_cni(&input["dns"], &input["runtimeConfig"]["dns"]),
        awaits_dns_servers: false,
        chained: ChainedPlugins::deserialize(chain).unwrap_or_default(),
        unknown_keys,
        warnings: strings(&input[WARNINGS_KEY])
            .take(1)
            .map(|it| it.escape_debug().to_string())
            .collect(),
        protocol: PluginProtocol::Cni(CniResult {
            cni_version: configuration.cni_version,
            ..configuration.prev_result.unwrap_or_default()
        }),
    })
}

/// Parses an IP address and ignores an optional `/prefix` suffix.
fn parse_address(text: &str) -> Result<IpAddr, Message> {
    text.split_once('/')
        .map_or(text, |(address, _)| address)
        .parse()
        .map_err(invalid_request)
}

pub(super) fn build_result(mut result: CniResult, add: &AddRequest, added: &AddResult) -> Value {
    let inside = json!({"name": add.attachment.interface, "mac": added.mac, "mtu": added.mtu, "sandbox": add.netns});
    result
        .interfaces
        .extend([json!({"name": added.host_device}), inside]);
    for (address, gateway) in &added.addresses {
        let (version, default_route) = if address.addr().is_ipv4() {
            ("4", "0.0.0.0/0")
        } else {
            ("6", "::/0")
        };
        let mut ip = json!({"address": address, "interface": result.interfaces.len() - 1});
        if result.cni_version.starts_with("0.") {
            ip["version"] = json!(version);
        }
        if let Some(gateway) = gateway {
            ip["gateway"] = json!(gateway);
            result.routes.extend(
                added
                    .has_default_route
                    .then(|| json!({"dst": default_route, "gw": gateway})),
            );
        }
        result.ips.push(ip);
    }
    for (name, value) in [
        ("nameservers", json!(add.nameservers(added))),
        ("domain", json!(add.dns.domain)),
        ("search", json!(add.dns.search)),
        ("options", json!(add.dns.options)),
    ] {
        if !value.is_null() && value != json!([]) {
            result.dns.insert(name.into(), value);
        }
    }
    json!(result)
}
