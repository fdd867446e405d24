//! API types for attaching and listing endpoints, which are containers' interfaces in a network.

use std::{fmt, net::IpAddr, path::PathBuf};

use ipnet::IpNet;
use overlay_cluster::names::Labels;
use overlay_dataplane::desired::{Exposure, NetnsRef, Route};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::attach;
use overlay_primitives::{
    address::port::PublishedPort,
    text::{subnet, visible},
};
use serde::{Deserialize, Serialize};

use super::{ApiError, Code};

/// Name of the interface inside the container if the request does not specify one.
pub const DEFAULT_INTERFACE: &str = "eth0";

/// Request body of `POST /v1/endpoints`. The response is an [`Endpoint`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointAttach {
    /// Name of the network to attach to.
    pub network: String,
    /// The endpoint's name: a DNS label that is unique in the network on this node. Defaults to the
    /// name of the network namespace.
    #[serde(default)]
    pub name: Option<String>,
    pub netns: Netns,
    /// Name of the interface inside the container. Defaults to [`DEFAULT_INTERFACE`].
    #[serde(default)]
    pub interface: Option<String>,
    /// The interface's MAC address. If `None`, it is derived from the endpoint's IP address.
    #[serde(default)]
    pub mac: Option<MacAddr>,
    /// Requested IP addresses. An address is allocated for each of the network's IP families that
    /// is missing here.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Routes to add in the container, in addition to those for the network's subnets.
    #[serde(default)]
    pub routes: Vec<RouteSpec>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub labels: Labels,
    /// Host ports to forward to the endpoint, each written as `[ADDR:]HOST:ENDPOINT[/udp]`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<PublishedPort>,
    /// Subnets for which this endpoint acts as the router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub owns: Vec<OwnedSpec>,
    /// Whether the request comes from an orchestrator. A network that is not `attachable` accepts
    /// only such requests.
    #[serde(default)]
    pub managed: bool,
}

impl EndpointAttach {
    /// Validates the request, fills in defaults, and converts it to the core crate's request type.
    pub fn into_request(self) -> Result<attach::EndpointRequest, ApiError> {
        let name = match (self.name, &self.netns) {
            (Some(name), _) => name,
            (None, Netns::Name(name)) => name.clone(),
            (None, Netns::Pid(_) | Netns::Path(_)) => {
                return Err(ApiError::new(
                    Code::BadRequest,
                    format!(
                        "an endpoint in the network namespace of {} needs a name",
                        self.netns
                    ),
                    "specify one with `--name`",
                ));
            }
        };
        // Reject control characters: the namespace is recorded in an interface alias, which other
        // tools print.
        if self.netns.to_string().contains(visible::is_control) {
            return Err(ApiError::new(
                Code::BadRequest,
                "`netns` contains control characters",
                "rename the network namespace",
            ));
        }
        let routes = self.routes.into_iter().map(RouteSpec::into_route);
        Ok(attach::EndpointRequest {
            network: self.network,
            name,
            netns: self.netns.into(),
            interface: self.interface.unwrap_or_else(|| DEFAULT_INTERFACE.into()),
            mac: self.mac,
            addresses: self.addresses,
            all_addresses: false,
            routes: routes.collect::<Result<_, _>>()?,
            labels: self.labels,
            exposed: Exposure {
                container_ports: None,
                ports: self.publish,
                owns: self.owns.into_iter().map(|it| it.0).collect(),
                ..Exposure::default()
            },
            managed: self.managed,
        })
    }
}

/// A network namespace: `{"name": "a"}`, `{"pid": 7}` or `{"path": "/proc/7/ns/net"}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Netns {
    /// A named namespace at `/run/netns/NAME`, as created by `ip netns add`.
    Name(String),
    /// The network namespace of the process with this PID.
    Pid(u32),
    Path(PathBuf),
}

impl From<Netns> for NetnsRef {
    fn from(netns: Netns) -> Self {
        match netns {
            Netns::Name(name) => Self::Name(name),
            Netns::Pid(pid) => Self::Pid(pid),
            Netns::Path(path) => Self::Path(path),
        }
    }
}

impl Netns {
    /// Converts an internal namespace reference. Returns `None` for a gateway, and for a container
    /// that its runtime has not started yet.
    pub fn of(netns: NetnsRef) -> Option<Self> {
        match netns {
            NetnsRef::Name(name) => Some(Self::Name(name)),
            NetnsRef::Pid(pid) => Some(Self::Pid(pid)),
            NetnsRef::Path(path) => Some(Self::Path(path)),
            NetnsRef::Runtime(_) | NetnsRef::Host => None,
        }
    }
}

impl fmt::Display for Netns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Pid(pid) => write!(f, "process {pid}"),
            Self::Path(path) => write!(f, "{}", path.display()),
        }
    }
}

/// A subnet for which an endpoint acts as the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedSpec(#[serde(deserialize_with = "subnet::deserialize")] pub IpNet);

/// A route to add inside the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RouteSpec {
    #[serde(deserialize_with = "subnet::deserialize")]
    pub to: IpNet,
    /// The next hop. `None` for an on-link route.
    #[serde(default)]
    pub via: Option<IpAddr>,
}

impl RouteSpec {
    fn into_route(self) -> Result<Route, ApiError> {
        let Self { to, via } = self;
        if to != to.trunc() {
            return Err(ApiError::new(
                Code::BadRequest,
                format!("route destination {to} has host bits set"),
                format!("did you mean {}?", to.trunc()),
            ));
        }
        if via.is_some_and(|via| via.is_ipv4() != to.addr().is_ipv4()) {
            return Err(ApiError::new(
                Code::BadRequest,
                format!("the route to {to} has a next hop of a different IP family"),
                "specify a next hop of the same family",
            ));
        }
        Ok(Route::unicast((to.addr(), to.prefix_len()), via))
    }
}

/// An endpoint, as listed by `GET /v1/endpoints`. `GET /v1/endpoints/{network}/{name}` returns a
/// single local endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub network: String,
    pub vni: Vni,
    pub name: String,
    /// Name of the node that hosts the endpoint.
    pub node: String,
    /// Whether the endpoint is on the node that served the request.
    pub local: bool,
    pub mac: MacAddr,
    pub addresses: Vec<IpAddr>,
    /// The endpoint's network namespace. Only set for local endpoints whose container has started.
    #[serde(default)]
    pub netns: Option<Netns>,
    /// Name of the interface inside the container. Only set for local endpoints.
    #[serde(default)]
    pub interface: Option<String>,
    #[serde(default)]
    pub labels: Labels,
    /// Whether this endpoint connects the host itself to the network.
    #[serde(default)]
    pub gateway: bool,
    /// Host ports that are forwarded to the endpoint. Only set for local endpoints.
    #[serde(default)]
    pub published: Vec<PublishedPort>,
    /// The ports within `published` that stay with the host, because a process or the overlay
    /// itself uses them. Each has the form `[ADDR:]PORT/PROTOCOL`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_by_host: Vec<String>,
    #[serde(default)]
    pub owns: Vec<IpNet>,
    /// Why the endpoint cannot send or receive traffic, with a remedy. `None` if it works.
    #[serde(default)]
    pub problem: Option<String>,
}

/// Query parameters of `GET /v1/endpoints`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointQuery {
    /// List only the endpoints of this network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Also list the endpoints on other nodes.
    #[serde(default)]
    pub all: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attach(json: &str) -> Result<attach::EndpointRequest, ApiError> {
        serde_json::from_str::<EndpointAttach>(json)
            .map_err(|error| ApiError::bad_request(&error))?
            .into_request()
    }

    #[test]
    fn attach_request_defaults_endpoint_and_interface_names() {
        let request = attach(r#"{"network":"n","netns":{"name":"web-1"}}"#).unwrap();
        assert_eq!(request.name, "web-1");
        assert_eq!(request.interface, "eth0");
        assert_eq!(request.netns, NetnsRef::Name("web-1".into()));
        let error = attach(r#"{"network":"n","netns":{"pid":7}}"#).unwrap_err();
        assert!(error.to_string().contains("process 7"), "{error}");
        assert!(error.to_string().contains("--name"), "{error}");
    }

    #[test]
    fn attach_request_rejects_invalid_routes() {
        let route = |route: &str| {
            attach(&format!(
                r#"{{"network":"n","netns":{{"name":"a"}},"routes":[{route}]}}"#
            ))
        };
        let request = route(r#"{"to":"10.1.0.0/16","via":"10.0.9.1"}"#).unwrap();
        assert_eq!(request.routes[0].to.1, 16);
        for (bad, expected) in [
            (r#"{"to":"10.1.0.1/16"}"#, "10.1.0.0/16"),
            (r#"{"to":"10.1.0.0/16","via":"fd00::1"}"#, "family"),
            (r#"{"to":"10.1.0.0/16","dev":"eth0"}"#, "dev"),
        ] {
            let error = route(bad).unwrap_err().to_string();
            assert!(error.contains(expected), "{bad}: {error}");
        }
    }
}
