//! API types for the address and the transport with which a node reaches a peer.

use std::net::SocketAddr;

use overlay_paths::traversal::{self, PeerRoute};
use serde::{Deserialize, Serialize};

/// How a node sends traffic to a peer, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The underlay destination. Native ESP ignores the port. `None` if there is no path.
    #[serde(default)]
    pub address: Option<SocketAddr>,
    pub transport: Transport,
    pub reason: RouteReason,
    /// A sentence that explains `reason`, without a final full stop.
    pub explanation: String,
    /// Whether each SA lane has its own UDP source port.
    pub spreads_lanes: bool,
}

string_enum! {
    /// The protocol that carries encrypted traffic on the underlay.
    pub enum Transport {
        /// Native ESP (IP protocol 50).
        Esp = "esp",
        /// ESP in UDP (RFC 3948).
        Udp = "udp",
        #[serde(other)]
        Unknown = "unknown",
    }
}

string_enum! {
    /// Why a node chose a route. [`traversal::RouteReason`] describes the values.
    pub enum RouteReason {
        Direct = "direct",
        PrivateAddress = "private_address",
        EspBlocked = "esp_blocked",
        Forced = "forced",
        PeerRequest = "peer_request",
        Throughput = "throughput",
        Nat = "nat",
        NoPath = "no_path",
        /// No direct path works. The route's address is that of the relay.
        Relay = "relay",
        #[serde(other)]
        Unknown = "unknown",
    }
}

impl Route {
    /// Returns the route through the relay `name`, which is at `address`.
    pub fn through_relay(name: &str, address: SocketAddr) -> Self {
        Self {
            address: Some(address),
            transport: Transport::Udp,
            reason: RouteReason::Relay,
            explanation: format!("no direct path works, so {name} relays the encrypted packets"),
            spreads_lanes: false,
        }
    }

    pub fn has_no_path(&self) -> bool {
        self.reason == RouteReason::NoPath
    }
}

impl From<PeerRoute> for Route {
    fn from(route: PeerRoute) -> Self {
        Self {
            address: route.address,
            transport: match route.transport {
                traversal::Transport::Esp => Transport::Esp,
                traversal::Transport::Udp => Transport::Udp,
            },
            reason: match route.reason {
                traversal::RouteReason::Direct => RouteReason::Direct,
                traversal::RouteReason::PrivateAddress => RouteReason::PrivateAddress,
                traversal::RouteReason::EspBlocked => RouteReason::EspBlocked,
                traversal::RouteReason::Forced => RouteReason::Forced,
                traversal::RouteReason::PeerRequest => RouteReason::PeerRequest,
                traversal::RouteReason::Throughput => RouteReason::Throughput,
                traversal::RouteReason::Nat => RouteReason::Nat,
                traversal::RouteReason::NoPath => RouteReason::NoPath,
            },
            explanation: route.reason.explanation().to_owned(),
            spreads_lanes: route.spreads_lanes,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::{node::Ping, overview::Link, status::Peer};

    #[test]
    fn messages_of_release_0_4_have_no_route() {
        let peer = json!({
            "index": 2, "name": "n2", "status": "ready", "vtep": "192.0.2.2",
            "tx_packets": 0, "tx_bytes": 0, "rx_packets": 0, "rx_bytes": 0,
        });
        assert_eq!(from_value::<Peer>(peer).unwrap().route, None);
        let ping = json!({"node": "n2", "paths": []});
        assert_eq!(from_value::<Ping>(ping).unwrap().route, None);
        let rates = json!({"sent_bytes": 0, "received_bytes": 0, "retransmits": 0, "dropped": 0});
        let link = json!({"peer": "n2", "network": "plain", "per_second": rates, "closed": false});
        assert_eq!(from_value::<Link>(link).unwrap().route, None);
    }

    #[test]
    fn route_of_a_later_release_is_readable() {
        let route = json!({
            "address": null, "transport": "tcp", "reason": "proxy", "explanation": "proxied",
            "spreads_lanes": false,
        });
        let route: Route = from_value(route).unwrap();
        assert_eq!(route.transport, Transport::Unknown);
        assert_eq!(route.reason, RouteReason::Unknown);
    }
}
