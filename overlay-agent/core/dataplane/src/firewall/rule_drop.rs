//! The reasons for which the overlay's firewall rules and routes drop a packet. Each reason has an
//! nftables counter with its name.

use std::{net::IpAddr, time::Duration};

macro_rules! reasons {
    ($($variant:ident = $number:literal, $name:literal, $text:literal;)*) => {
        /// The numbers are stored in the kernel's samples of lost packets, so they never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RuleDrop {
            $(#[doc = $text] $variant = $number,)*
        }

        impl RuleDrop {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub const fn text(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

reasons! {
    NoEgress = 1, "no_egress", "The firewall dropped a packet from a network without egress to a destination outside that network.";
    NotFromNetwork = 2, "not_from_network", "The firewall dropped a packet for an overlay network, because it came from outside that network.";
    OtherNetwork = 3, "other_network", "The firewall dropped an endpoint's packet for a subnet of the cluster that the host does not route for it.";
    ForeignSource = 4, "foreign_source", "The firewall dropped a packet whose source address belongs to an overlay network or a LAN behind another interface.";
    ReversePath = 5, "reverse_path", "The firewall dropped an endpoint's packet, because the host routes its source address through another interface.";
    LoopbackDestination = 6, "loopback_destination", "The firewall dropped a packet for a loopback address that did not come from the host itself.";
    TunnelPort = 7, "tunnel_port", "The firewall dropped an endpoint's packet for the overlay's VXLAN port.";
    IngressOnly = 8, "ingress_only", "The firewall dropped a packet at a gateway that carries only the connections to published ports.";
    UnknownClusterIp = 9, "unknown_cluster_ip", "The firewall dropped a packet for an address in the Service CIDR that no service has translated.";
    Untracked = 10, "untracked", "The firewall dropped an egress packet that belongs to no tracked connection, and would have left without NAT.";
    ForwardingOff = 11, "forwarding_off", "The firewall dropped a packet on an interface on which forwarding is enabled only for the overlay.";
    OwnedSubnet = 12, "owned_subnet", "The firewall dropped a packet of an owned subnet that was not part of an egress connection.";
    Diverted = 13, "diverted", "The firewall dropped a packet for a container, because a routing rule sent it to another interface than the gateway.";
    LoopbackCleartext = 14, "cleartext_on_lo", "The firewall dropped a packet of an encrypted network on `lo`, because the packet would have left the host unencrypted.";
    Unreachable = 15, "unreachable_route", "The overlay's `unreachable` route rejected a packet for a network or a subnet to which this host has no gateway.";
    ShapedCopy = 16, "shaped_copy", "The firewall dropped the host's copy of a multicast frame from an endpoint with a rate limit. The frame itself was processed as usual.";
    Translated = 17, "translated_no_egress", "The firewall dropped a packet from a network without egress, after a rule of the host had translated its destination to an address outside that network.";
    PortNotOpened = 18, "port_not_opened", "The firewall dropped a packet for a Swarm service's port that the routing mesh has not opened on this host, because Docker would have forwarded it unencrypted.";
    RouteUnavailable = 19, "route_unavailable", "The firewall dropped a packet that a route selects, because no router of that route is available for the packet's IP family.";
    RouteUndecided = 20, "route_undecided", "The firewall dropped a packet that a route may select, because the labels of its endpoint are not known yet.";
    RouteDiverted = 21, "route_diverted", "The firewall dropped a packet that a route selects, because a packet mark or a routing rule of other software would have made the packet bypass the router.";
    RouteChanged = 22, "route_changed", "The firewall dropped a packet whose connection has a source address that does not belong on the packet's current route.";
    RouteNotServed = 23, "route_not_served", "A router dropped a packet, because none of its routes covers the packet's sender and destination.";
    RouteAddressMissing = 24, "route_address_missing", "A router dropped a packet, because none of its interfaces has the route's fixed egress address.";
}

/// A sample of the packets from a gateway or a bridge of this host that were dropped within the last minute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostPacket {
    pub rule: RuleDrop,
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The source port of a TCP segment. A retransmission repeats the port, and a new connection does not.
    pub tcp_port: Option<u16>,
    /// The remaining lifetime of the sample.
    pub expires_in: Duration,
}
