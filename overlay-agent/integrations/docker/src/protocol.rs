//! Docker's plugin protocol for network and IPAM drivers.
//!
//! The Docker daemon posts JSON to a path that names the call. The driver responds with JSON, which
//! contains an error message if the call failed. See `docs/extend/plugins_network.md` in Docker's
//! documentation, and Docker's source code.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use ipnet::IpNet;

use overlay_ebpf::abi::MacAddr;
use overlay_primitives::text::visible;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

/// Name of the driver and of its socket. The name `overlay` is taken by Docker's built-in driver.
pub const DRIVER: &str = "ovl";
/// Name of the managed plugin, and of the driver that it provides.
pub const PLUGIN: &str = "ovl:latest";

/// The agent's socket for the managed plugin, relative to Docker's plugin directory. Docker does not
/// discover it as a plugin, because its name differs from that of its directory.
pub const RELAY_SOCKET: &str = "ovl-swarm/agent.sock";
/// The agent's socket for the managed plugin of releases up to 0.6, relative to the run directory.
/// Its directory is mounted into that plugin, so it must contain nothing else.
pub const SWARM_SOCKET: &str = "docker/swarm.sock";
/// The content type of the driver's responses.
pub const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// Returns whether `name` is this network or IPAM driver.
pub fn is_own_driver(name: &str) -> bool {
    [DRIVER, PLUGIN].contains(&name)
}

/// Key under which Docker nests the user's `--opt` values in a network's options.
const GENERIC_OPTION: &str = "com.docker.network.generic";
const INTERNAL_OPTION: &str = "com.docker.network.internal";
const PORTMAP_OPTION: &str = "com.docker.network.portmap";
/// Prefix of the options that Docker itself adds.
const DOCKER_OPTION_PREFIX: &str = "com.docker.network.";
const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const GATEWAY_ADDRESS_TYPE: &str = "com.docker.network.gateway";

/// Error from parsing a Docker plugin request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error(
        "unsupported call {0}: the call is for another kind of driver, or this driver is older \
         than the Docker daemon"
    )]
    UnknownCall(String),
    /// The request body is empty. Docker retries a call without its body if the connection broke
    /// before the response arrived.
    #[error(
        "the {0} request has no body, because the connection to the driver was interrupted: try \
         again"
    )]
    EmptyBody(&'static str),
    #[error("cannot parse the body of the {call} request: {reason}")]
    InvalidBody { call: &'static str, reason: String },
}

/// A parsed plugin call from the Docker daemon.
#[derive(Debug, Clone, PartialEq)]
pub enum DriverRequest {
    Activate,
    NetworkCapabilities,
    AllocateNetwork(CreateNetwork),
    FreeNetwork(NetworkRef),
    CreateNetwork(CreateNetwork),
    DeleteNetwork(NetworkRef),
    CreateEndpoint(CreateEndpoint),
    DeleteEndpoint(EndpointRef),
    EndpointInfo(EndpointRef),
    Join(Join),
    Leave(EndpointRef),
    /// A call that needs no action from this driver, such as `DiscoverNew`.
    Ignored,
    IpamCapabilities,
    AddressSpaces,
    RequestPool(RequestPool),
    ReleasePool,
    RequestAddress(RequestAddress),
    ReleaseAddress(ReleaseAddress),
}

impl DriverRequest {
    /// Parses a call from its URL path and JSON body.
    pub fn parse(path: &str, body: &[u8]) -> Result<Self, ProtocolError> {
        Ok(match path.trim_start_matches('/') {
            "Plugin.Activate" => Self::Activate,
            "NetworkDriver.GetCapabilities" => Self::NetworkCapabilities,
            "NetworkDriver.AllocateNetwork" => {
                Self::AllocateNetwork(parse_body("AllocateNetwork", body)?)
            }
            "NetworkDriver.FreeNetwork" => Self::FreeNetwork(parse_body("FreeNetwork", body)?),
            "NetworkDriver.CreateNetwork" => {
                Self::CreateNetwork(parse_body("CreateNetwork", body)?)
            }
            "NetworkDriver.DeleteNetwork" => {
                Self::DeleteNetwork(parse_body("DeleteNetwork", body)?)
            }
            "NetworkDriver.CreateEndpoint" => {
                Self::CreateEndpoint(parse_body("CreateEndpoint", body)?)
            }
            "NetworkDriver.DeleteEndpoint" => {
                Self::DeleteEndpoint(parse_body("DeleteEndpoint", body)?)
            }
            "NetworkDriver.EndpointOperInfo" => {
                Self::EndpointInfo(parse_body("EndpointOperInfo", body)?)
            }
            "NetworkDriver.Join" => Self::Join(parse_body("Join", body)?),
            "NetworkDriver.Leave" => Self::Leave(parse_body("Leave", body)?),
            "NetworkDriver.DiscoverNew"
            | "NetworkDriver.DiscoverDelete"
            | "NetworkDriver.ProgramExternalConnectivity"
            | "NetworkDriver.RevokeExternalConnectivity" => Self::Ignored,
            "IpamDriver.GetCapabilities" => Self::IpamCapabilities,
            "IpamDriver.GetDefaultAddressSpaces" => Self::AddressSpaces,
            "IpamDriver.RequestPool" => Self::RequestPool(parse_body("RequestPool", body)?),
            "IpamDriver.ReleasePool" => Self::ReleasePool,
            "IpamDriver.RequestAddress" => {
                Self::RequestAddress(parse_body("RequestAddress", body)?)
            }
            "IpamDriver.ReleaseAddress" => {
                Self::ReleaseAddress(parse_body("ReleaseAddress", body)?)
            }
            other => return Err(ProtocolError::UnknownCall(excerpt(other))),
        })
    }
}

/// Returns the first 80 characters of `text`, escaped for use in an error message.
fn excerpt(text: &str) -> String {
    let prefix: String = text.chars().take(80).collect();
    visible::escape_line(&prefix).into_owned()
}

fn parse_body<T: DeserializeOwned>(call: &'static str, body: &[u8]) -> Result<T, ProtocolError> {
    if body.trim_ascii().is_empty() {
        return Err(ProtocolError::EmptyBody(call));
    }
    // Parse as an object first, because serde would also accept a JSON array for a struct.
    let content = serde_json::from_slice::<Map<String, Value>>(body);
    let read = content.and_then(|content| serde_json::from_value(content.into()));
    read.map_err(|error| ProtocolError::InvalidBody {
        call,
        reason: error.to_string(),
    })
}

/// Deserializes `null` as the default value. Docker writes `null` for empty maps and lists.
pub fn or_default<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: Deserializer<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Parses an optional string field. Docker writes an empty string for an absent value.
fn or_none<'de, T, D>(deserializer: D) -> Result<Option<T>, D::Error>
where
    T: std::str::FromStr<Err: fmt::Display>,
    D: Deserializer<'de>,
{
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    match text.as_str() {
        "" => Ok(None),
        text => text
            .parse()
            .map(Some)
            .map_err(|error| serde::de::Error::custom(format!("`{}`: {error}", excerpt(text)))),
    }
}

/// Docker's ID of a network or an endpoint: 64 hexadecimal digits, or 25 letters and digits in a
/// swarm.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DockerId(String);

impl DockerId {
    const MAX_LEN: usize = 64;
    const SWARM_LEN: usize = 25;

    /// Returns whether the ID is that of a Docker Swarm object.
    pub const fn is_swarm(&self) -> bool {
        self.0.len() == Self::SWARM_LEN
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the first 12 characters, as Docker commands display them.
    pub fn short(&self) -> &str {
        &self.0[..self.0.len().min(12)]
    }
}

impl TryFrom<String> for DockerId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_id = (1..=Self::MAX_LEN).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        match is_id {
            true => Ok(Self(text)),
            false => Err(format!("`{}` is not a valid Docker ID", excerpt(&text))),
        }
    }
}

impl From<DockerId> for String {
    fn from(id: DockerId) -> Self {
        id.0
    }
}

impl fmt::Display for DockerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.short())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct NetworkRef {
    #[serde(rename = "NetworkID")]
    pub network: DockerId,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct EndpointRef {
    #[serde(rename = "NetworkID")]
    pub network: DockerId,
    #[serde(rename = "EndpointID")]
    pub endpoint: DockerId,
}

/// One subnet of a network that Docker is creating.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PoolData {
    /// [`ADDRESS_SPACE`] if this driver assigns the addresses, otherwise the address space of
    /// Docker's built-in IPAM.
    #[serde(default)]
    pub address_space: String,
    pub pool: IpNet,
    #[serde(default, deserialize_with = "or_none")]
    pub gateway: Option<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct CreateNetwork {
    #[serde(rename = "NetworkID")]
    pub network: DockerId,
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    options: Map<String, Value>,
    #[serde(rename = "IPv4Data", default, deserialize_with = "or_default")]
    ipv4: Vec<PoolData>,
    #[serde(rename = "IPv6Data", default, deserialize_with = "or_default")]
    ipv6: Vec<PoolData>,
}

impl CreateNetwork {
    /// Returns the network's subnets, IPv4 first.
    pub fn pools(&self) -> impl Iterator<Item = &PoolData> {
        self.ipv4.iter().chain(&self.ipv6)
    }

    /// Returns the user's `--opt` values by name. Docker nests them under
    /// `com.docker.network.generic`, whereas Docker Swarm passes them at the top level.
    pub fn options(&self) -> BTreeMap<String, String> {
        let given = match self.options.get(GENERIC_OPTION) {
            Some(Value::Object(generic)) => generic,
            _ => &self.options,
        };
        given
            .iter()
            .filter(|(name, _)| is_driver_option(name))
            .map(|(name, value)| (name.clone(), value_to_string(value)))
            .collect()
    }

    /// Returns whether the network is being created with `--internal`.
    pub fn is_internal(&self) -> bool {
        self.options.get(INTERNAL_OPTION).is_some_and(is_true)
    }
}

/// Returns whether a network option is meant for the driver. Docker adds other options of its own.
pub fn is_driver_option(name: &str) -> bool {
    !name.starts_with(DOCKER_OPTION_PREFIX) || name.starts_with("com.docker.network.driver.")
}

fn value_to_string(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn is_true(value: &Value) -> bool {
    *value == Value::Bool(true) || value.as_str() == Some("true")
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Interface {
    #[serde(rename = "Address", default, deserialize_with = "or_none")]
    pub ipv4: Option<IpNet>,
    #[serde(rename = "AddressIPv6", default, deserialize_with = "or_none")]
    pub ipv6: Option<IpNet>,
    #[serde(rename = "MacAddress", default, deserialize_with = "or_none")]
    pub mac: Option<MacAddr>,
}

impl Interface {
    pub fn addresses(&self) -> Vec<IpAddr> {
        let both = self.ipv4.iter().chain(&self.ipv6);
        both.map(IpNet::addr).collect()
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct CreateEndpoint {
    #[serde(flatten)]
    pub ids: EndpointRef,
    #[serde(rename = "Interface", default, deserialize_with = "or_default")]
    pub interface: Interface,
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    options: Map<String, Value>,
}

impl CreateEndpoint {
    /// Whether the container has ports that were requested with `-p`.
    pub fn publishes_ports(&self) -> bool {
        let ports = self.options.get(PORTMAP_OPTION).and_then(Value::as_array);
        ports.is_some_and(|it| !it.is_empty())
    }

    /// Returns the user's `--driver-opt` values, which become the endpoint's labels.
    pub fn labels(&self) -> BTreeMap<String, String> {
        let own = self.options.iter();
        own.filter(|(name, _)| !name.starts_with("com.docker."))
            .map(|(name, value)| (name.clone(), value_to_string(value)))
            .collect()
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Join {
    #[serde(flatten)]
    pub ids: EndpointRef,
    /// Path of the container's network namespace, which may not exist yet.
    #[serde(rename = "SandboxKey", default)]
    pub sandbox: String,
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    options: Map<String, Value>,
}

impl Join {
    /// Returns the host ports that were requested with `-p`. The list is empty if another of the
    /// container's networks has already published them.
    pub fn published_ports(&self) -> Vec<u64> {
        let ports = self.options.get(PORTMAP_OPTION).and_then(Value::as_array);
        ports
            .into_iter()
            .flatten()
            .filter_map(|port| port.get("HostPort")?.as_u64())
            .collect()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RequestPool {
    #[serde(rename = "Pool", default, deserialize_with = "or_none")]
    pub pool: Option<IpNet>,
    /// The range given with `--ip-range`.
    #[serde(rename = "SubPool", default, deserialize_with = "or_none")]
    pub range: Option<IpNet>,
    #[serde(rename = "V6", default)]
    pub is_ipv6: bool,
}

/// The ID by which this driver identifies an address pool to Docker. Its text form is the subnet,
/// optionally followed by a space and the allocation range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct PoolId {
    pub pool: IpNet,
    pub range: Option<IpNet>,
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.pool)?;
        match self.range {
            Some(range) => write!(f, " {range}"),
            None => Ok(()),
        }
    }
}

impl TryFrom<String> for PoolId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let read = |net: &str| {
            net.parse::<IpNet>()
                .map_err(|_| format!("`{}` is not an address pool of this driver", excerpt(&text)))
        };
        let (pool, range) = match text.split_once(' ') {
            Some((pool, range)) => (pool, Some(read(range)?)),
            None => (text.as_str(), None),
        };
        Ok(Self {
            pool: read(pool)?,
            range,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct RequestAddress {
    #[serde(rename = "PoolID")]
    pub pool: PoolId,
    #[serde(rename = "Address", default, deserialize_with = "or_none")]
    pub address: Option<IpAddr>,
    #[serde(rename = "Options", default, deserialize_with = "or_default")]
    options: Map<String, Value>,
}

impl RequestAddress {
    /// Returns whether Docker is requesting the subnet's gateway address rather than a container's.
    pub fn is_gateway(&self) -> bool {
        self.options
            .get(ADDRESS_TYPE_OPTION)
            .and_then(Value::as_str)
            == Some(GATEWAY_ADDRESS_TYPE)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ReleaseAddress {
    #[serde(rename = "PoolID")]
    pub pool: PoolId,
    #[serde(rename = "Address")]
    pub address: IpAddr,
}

impl ReleaseAddress {
    /// Builds the `ReleaseAddress` request that undoes a successful `RequestAddress`. Returns
    /// `None` if `response` assigned no container address.
    pub fn for_rollback(request: &RequestAddress, response: &Value) -> Option<Self> {
        let given: IpNet = response.get("Address")?.as_str()?.parse().ok()?;
        (!request.is_gateway()).then(|| Self {
            pool: request.pool,
            address: given.addr(),
        })
    }
}

/// Builders for the JSON responses to Docker's plugin calls.
pub mod response {
    use super::*;

    pub fn activated() -> Value {
        json!({"Implements": ["NetworkDriver", "IpamDriver"]})
    }

    /// Builds the `GetCapabilities` response. `scope` is `local` for networks of a single Docker
    /// daemon, or `global` for swarm networks.
    pub fn network_capabilities(scope: &str) -> Value {
        json!({"Scope": scope, "ConnectivityScope": "global"})
    }

    /// Builds the IPAM `GetCapabilities` response. It asks Docker to replay the address requests of
    /// running containers after a daemon restart.
    pub fn ipam_capabilities() -> Value {
        json!({"RequiresMACAddress": false, "RequiresRequestReplay": true})
    }

    pub fn address_spaces() -> Value {
        json!({"LocalDefaultAddressSpace": super::ADDRESS_SPACE, "GlobalDefaultAddressSpace": super::ADDRESS_SPACE})
    }

    pub fn pool(id: &PoolId) -> Value {
        json!({"PoolID": id.to_string(), "Pool": id.pool.to_string(), "Data": {}})
    }

    pub fn address(address: IpAddr, prefix_length: u8) -> Value {
        json!({"Address": format!("{address}/{prefix_length}"), "Data": {}})
    }

    /// Builds the `CreateEndpoint` response. Pass `mac` only if Docker did not specify one, because
    /// the response may only contain values that the request lacked.
    pub fn endpoint(mac: Option<MacAddr>) -> Value {
        match mac {
            Some(mac) => json!({"Interface": {"MacAddress": mac.to_string()}}),
            None => json!({"Interface": {}}),
        }
    }

    /// Builds the `Join` response. Docker moves `interface` into the container and renames it to
    /// `eth<N>`. If `has_egress` is set and `gateways` is empty, Docker also connects its own
    /// bridge for egress.
    pub fn joined(interface: &str, has_egress: bool, gateways: &[std::net::IpAddr]) -> Value {
        let mut joined = json!({
            "InterfaceName": {"SrcName": interface, "DstPrefix": "eth"},
            "DisableGatewayService": !has_egress,
        });
        for gateway in gateways {
            let field = if gateway.is_ipv4() {
                "Gateway"
            } else {
                "GatewayIPv6"
            };
            joined[field] = json!(gateway);
        }
        joined
    }

    /// Adds on-link routes to the response of [`joined`], so that they exist before the container's
    /// first packet.
    pub fn with_routes(mut joined: Value, subnets: &[ipnet::IpNet]) -> Value {
        /// `CONNECTED` in libnetwork.
        const ON_LINK: u8 = 1;
        if !subnets.is_empty() {
            let route = |it: &ipnet::IpNet| json!({"Destination": it, "RouteType": ON_LINK});
            joined["StaticRoutes"] = subnets.iter().map(route).collect();
        }
        joined
    }

    /// Builds the response to the call at `path` while no agent runs. Docker can then start without
    /// delay, and remove containers and networks. An agent that starts later finds their endpoints.
    pub fn without_agent(path: &str, scope: &str) -> Value {
        match path.trim_start_matches('/') {
            "Plugin.Activate" => activated(),
            "NetworkDriver.GetCapabilities" => network_capabilities(scope),
            "IpamDriver.GetCapabilities" => ipam_capabilities(),
            "IpamDriver.GetDefaultAddressSpaces" => address_spaces(),
            "NetworkDriver.DiscoverNew"
            | "NetworkDriver.DiscoverDelete"
            | "NetworkDriver.RevokeExternalConnectivity"
            | "NetworkDriver.Leave"
            | "NetworkDriver.DeleteEndpoint"
            | "NetworkDriver.DeleteNetwork"
            | "NetworkDriver.FreeNetwork"
            | "IpamDriver.ReleaseAddress"
            | "IpamDriver.ReleasePool" => json!({}),
            _ => error(&"the overlay agent is not running on this host: start it, and try again"),
        }
    }

    /// Builds an error response with both `Err` (for network calls) and `Error` (for IPAM calls).
    ///
    /// Docker stores the message as the reason why a container failed to start. The driver-name
    /// prefix lets the agent recognize its own errors there.
    pub fn error(message: &impl fmt::Display) -> Value {
        let message = format!("{DRIVER}: {message}");
        json!({"Err": message, "Error": message})
    }
}

/// Name of the IPAM address space for networks whose addresses this driver assigns.
pub const ADDRESS_SPACE: &str = "ovl";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(path: &str, body: &str) -> Result<DriverRequest, ProtocolError> {
        DriverRequest::parse(path, body.as_bytes())
    }

    #[test]
    fn create_network_parses_options_and_pools() {
        let call = parse(
            "/NetworkDriver.CreateNetwork",
            r#"{"NetworkID":"0003","Options":{"com.docker.network.enable_ipv6":false,"com.docker.network.internal":true,
                "com.docker.network.generic":{"encrypted":"","com.docker.network.driver.mtu":"1400"}},
                "IPv4Data":[{"AddressSpace":"ovl","Gateway":"10.20.0.9/16","Pool":"10.20.0.0/16"}],"IPv6Data":null}"#,
        );
        let Ok(DriverRequest::CreateNetwork(create)) = call else {
            panic!("{call:?}")
        };
        assert!(create.is_internal());
        let options = create.options();
        assert_eq!(options["encrypted"], "");
        assert_eq!(options["com.docker.network.driver.mtu"], "1400");
        let pools: Vec<_> = create.pools().collect();
        assert_eq!(pools.len(), 1);
        assert_eq!(pools[0].pool.to_string(), "10.20.0.0/16");
    }

    #[test]
    fn create_endpoint_parses_labels_and_interface() {
        let call = parse(
            "/NetworkDriver.CreateEndpoint",
            r#"{"NetworkID":"3","EndpointID":"e","Interface":{"Address":"10.20.7.7/16","AddressIPv6":"","MacAddress":"02:00:00:00:00:07"},
                "Options":{"tier":"web","com.docker.network.portmap":[]}}"#,
        );
        let Ok(DriverRequest::CreateEndpoint(create)) = call else {
            panic!("{call:?}")
        };
        assert_eq!(
            create.labels(),
            BTreeMap::from([("tier".into(), "web".into())])
        );
        assert_eq!(
            create.interface.addresses(),
            ["10.20.7.7".parse::<IpAddr>().unwrap()]
        );
        assert_eq!(create.interface.mac, Some(MacAddr([2, 0, 0, 0, 0, 7])));
    }

    #[test]
    fn join_parses_published_ports() {
        for (ports, expected) in [
            (r#"[{"Proto":6,"Port":80,"HostPort":8080}]"#, &[8080][..]),
            ("null", &[]),
        ] {
            let call = parse(
                "/NetworkDriver.Join",
                &format!(
                    r#"{{"NetworkID":"3","EndpointID":"e","SandboxKey":"/x","Options":{{"com.docker.network.portmap":{ports}}}}}"#
                ),
            );
            let Ok(DriverRequest::Join(join)) = call else {
                panic!("{call:?}")
            };
            assert_eq!(join.published_ports(), expected);
        }
    }

    #[test]
    fn empty_unknown_and_invalid_docker_plugin_requests_get_clear_errors() {
        let error = parse("/NetworkDriver.Join", " \n").unwrap_err();
        assert!(error.to_string().contains("try again"), "{error}");
        assert_eq!(parse("/Plugin.Activate", ""), Ok(DriverRequest::Activate));
        let unknown = parse("/VolumeDriver.Create", "{}").unwrap_err();
        assert!(unknown.to_string().contains("VolumeDriver"), "{unknown}");
        let bad = parse("/IpamDriver.RequestAddress", r#"{"PoolID":"x"}"#).unwrap_err();
        assert!(bad.to_string().contains("RequestAddress"), "{bad}");
    }

    #[test]
    fn pool_id_round_trips() {
        for (pool, range) in [("10.0.9.0/24", None), ("fd00:9::/64", Some("fd00:9::/80"))] {
            let id = PoolId {
                pool: pool.parse().unwrap(),
                range: range.map(|range| range.parse().unwrap()),
            };
            assert_eq!(PoolId::try_from(id.to_string()), Ok(id));
        }
    }

    proptest! {
        #[test]
        fn docker_plugin_request_parser_never_panics_on_random_input(path in "(/(NetworkDriver|IpamDriver)\\.)?[A-Za-z]{0,20}", body in any::<Vec<u8>>()) {
            let _result = DriverRequest::parse(&path, &body);
        }
    }
}
