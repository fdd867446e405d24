//! API types for floating addresses. A floating address moves between the endpoints of a set, for
//! example with keepalived.

use std::net::IpAddr;

use overlay_cluster::names::Labels;
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

/// Request body of `POST /v1/floating-addresses`. The response is a [`FloatingAddress`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FloatingCreate {
    pub name: String,
    /// The network's name or VNI.
    pub network: String,
    /// Requested addresses. One is allocated for each of the network's IP families that is missing
    /// here.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The names or aliases of the endpoints that may take the addresses.
    #[serde(default)]
    pub endpoints: Vec<String>,
    /// The labels with which any other endpoint may take the addresses.
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub selector: Labels,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddress {
    pub name: String,
    pub network: String,
    pub vni: Vni,
    pub addresses: Vec<IpAddr>,
    pub endpoints: Vec<String>,
    pub selector: Labels,
    /// Whether the network delivers multicast, which VRRP uses unless it has unicast peers.
    pub multicast: bool,
    /// The allowed endpoints that have one of the addresses, as seen by the node that served the
    /// request.
    pub claims: Vec<FloatingAddressClaim>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAddressClaim {
    pub address: IpAddr,
    pub endpoint: String,
    pub node: String,
    /// Whether this endpoint receives the address's traffic and may send from it.
    pub holder: bool,
}
