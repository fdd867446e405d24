//! Describes how this node reaches a peer, and why it chose that way.

use std::net::SocketAddr;

pub use overlay_dataplane::stand_in::{is_stand_in, stand_in_vtep};
use overlay_ebpf::abi::LanePorts;
use serde::{Deserialize, Serialize};

/// The operator's choice of the transport for the encrypted traffic that a host sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TransportPolicy {
    /// Native ESP where it passes, and ESP in UDP elsewhere.
    #[default]
    Auto,
    /// Never fall back to UDP. Paths through NAT still use UDP, because ESP has no ports.
    Esp,
    /// ESP in UDP to every peer that can receive it.
    Udp,
}

/// The protocol that carries encrypted traffic on the underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// Native ESP (IP protocol 50).
    Esp,
    /// ESP in UDP (RFC 3948).
    Udp,
}

/// Why a peer is reached at its current address and with its current transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RouteReason {
    /// The peer is at its advertised address, and nothing calls for UDP.
    Direct,
    /// The cluster spans NAT, and the peer has responded at its own address without translation.
    PrivateAddress,
    /// Probes in native ESP got no response, and UDP works.
    EspBlocked,
    /// This host's configuration selects the transport.
    Forced,
    /// The peer has requested UDP.
    PeerRequest,
    /// One CPU limited the pair, so one of the nodes has requested UDP with a port per SA lane.
    Throughput,
    /// NAT translates the address of this node, of the peer, or of both.
    Nat,
    /// The peer has not responded at any of its addresses.
    NoPath,
}

impl RouteReason {
    /// Returns a sentence for operators, without a final full stop.
    pub const fn explanation(self) -> &'static str {
        match self {
            Self::Direct => "the peer is reached at its advertised address",
            Self::PrivateAddress => "the peer responds at its own address, without NAT",
            Self::EspBlocked => "IP protocol 50 (ESP) is blocked, and UDP passes",
            Self::Forced => "this host's `transport` setting selects the transport",
            Self::PeerRequest => "the peer requested UDP",
            Self::Throughput => "UDP spreads the pair's traffic across more CPUs",
            Self::Nat => "NAT translates an address on the path",
            Self::NoPath => "the peer responds at none of its addresses",
        }
    }
}

/// A node's request to a peer, so that more CPUs receive the pair's traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpreadRequest {
    /// Whether both directions should use UDP, provided that each SA lane can have its own port.
    pub wants_udp: bool,
    /// The source ports from which the peer should send.
    pub ports: LanePorts,
}

/// How this node sends traffic to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRoute {
    /// The underlay destination. Native ESP ignores the port. `None` for [`RouteReason::NoPath`].
    pub address: Option<SocketAddr>,
    pub transport: Transport,
    pub reason: RouteReason,
    /// Whether each SA lane has its own UDP source port.
    pub spreads_lanes: bool,
    /// The source ports that the peer has requested. Every probe of the peer repeats them.
    #[serde(skip)]
    pub lane_ports: LanePorts,
    /// Whether the tunnels use IPv6 although both nodes have an IPv4 address, because IPv4 has no
    /// path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ipv6_only: bool,
    /// Whether the host has an uplink, but reaches this translated address from its VTEP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub avoids_uplink: bool,
}

impl PeerRoute {
    pub const NO_PATH: Self = Self {
        address: None,
        transport: Transport::Udp,
        reason: RouteReason::NoPath,
        spreads_lanes: false,
        lane_ports: LanePorts::UNCHANGED,
        is_ipv6_only: false,
        avoids_uplink: false,
    };

    /// The route to a peer that needs no special treatment.
    pub const fn direct(address: SocketAddr) -> Self {
        Self {
            address: Some(address),
            transport: Transport::Esp,
            reason: RouteReason::Direct,
            spreads_lanes: false,
            lane_ports: LanePorts::UNCHANGED,
            is_ipv6_only: false,
            avoids_uplink: false,
        }
    }

    /// Returns the peer's address if the route crosses NAT.
    pub fn translated_address(&self) -> Option<SocketAddr> {
        self.address.filter(|_| self.reason == RouteReason::Nat)
    }
}
