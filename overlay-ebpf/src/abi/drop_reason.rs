//! The reasons for which a packet is dropped, and the points in its path at which that can happen.
//!
//! The numeric values are shared with user space. Append new variants, and never renumber existing
//! ones.

use bytemuck::{CheckedBitPattern, NoUninit};

macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $name:ident = $number:tt, $text:literal;)+) => {
        /// Why a packet was dropped.
        #[repr(u32)]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, NoUninit, CheckedBitPattern)]
        pub enum DropReason {
            $($(#[doc = $doc])+ $name = $number,)+
        }

        impl DropReason {
            /// All reasons, in ascending numeric order.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// The variant's name, as `bpftool` prints it.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)+ }
            }

            /// Returns a short summary of the reason for operators.
            pub const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)+ }
            }

            /// Returns the full description of the reason, which is the variant's doc comment.
            pub const fn explanation(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),+),)+ }
            }
        }
    };
}

reasons! {
    /// The packet is too short to contain its own headers.
    TooShort = 1, "truncated frame";
    /// A container's Ethernet frame has a VLAN tag (802.1Q or 802.1ad). Overlay networks do not carry VLAN-tagged frames, as RFC 7348 section 6.1 recommends.
    VlanTag = 2, "inner VLAN tag";
    /// The source MAC address is a multicast or broadcast address, which is never a valid sender.
    SourceMacMulticast = 3, "multicast source MAC";
    /// The packet came from an interface that is not registered as a container interface (endpoint) on this node. The interface has no entry in the BPF map `local_ports`.
    UnknownPort = 4, "device does not belong to an endpoint";
    /// The packet's VXLAN network ID (VNI) belongs to a network that this node does not have or has closed because of a problem. `overlay status` lists closed networks.
    UnknownNetwork = 5, "network (VNI) not configured on this node";
    /// A container sent a frame with a source MAC address other than its own.
    SpoofedMac = 6, "source MAC is not the endpoint's";
    /// The source IP address, or the sender address in an ARP or Neighbor Discovery message, is not assigned to the sending endpoint.
    SpoofedAddress = 7, "source address is not the endpoint's";
    /// Another node sent a frame with the source address of a container that does not run on that node.
    SourceNotOwned = 8, "peer does not own the source endpoint";
    /// Another node sent a frame for a network in which that node has no container interface (endpoint).
    NotMember = 9, "peer does not share the network";
    /// No container interface (endpoint) in the network has the destination MAC or IP address.
    UnknownDestination = 10, "unknown unicast destination";
    /// A broadcast or multicast frame was not forwarded. Either the network was created without `--opt replicate`, or this kind of frame is never forwarded.
    MulticastNotReplicated = 11, "broadcast or multicast not forwarded";
    /// A container used ARP or IPv6 Neighbor Discovery to look up an IP address that no container in the network has.
    UnknownNeighbour = 12, "ARP or IPv6 neighbour lookup for an unknown address";
    /// Another node sent a frame for a container that is not on this node.
    DestinationNotLocal = 13, "destination endpoint is not on this node";
    /// The destination container is on a node to which this node has no tunnel. That node has no entry in the BPF map `peers`.
    NoPeer = 14, "no tunnel to the destination node";
    /// The network is encrypted, but this node has no usable IPsec key (security association) for sending to the destination node. The packet was dropped so that it does not leave the host unencrypted.
    NoOutboundSa = 15, "no encryption key for the destination node";
    /// A frame of an unencrypted network could not be sent, because this host has no route to the destination node or has not resolved the MAC address of the next hop.
    NoRoute = 16, "no route or neighbour to the peer";
    /// With the tunnel headers added, the packet would exceed the MTU of the path to the destination node. An ICMP error was returned to the container.
    FrameTooBig = 17, "frame exceeds the path MTU";
    /// The kernel failed to add the tunnel (VXLAN) headers to an outgoing packet.
    EncapFailed = 18, "failed to add the tunnel headers";
    /// The kernel failed to remove the tunnel (VXLAN) headers from a received packet.
    DecapFailed = 19, "failed to remove the tunnel headers";
    /// A large packet that the kernel splits later (GSO) did not specify its number of segments. IPsec would have reused a one-time value (nonce) to encrypt it, which breaks the encryption.
    GsoSegsZero = 20, "large (GSO) packet without a segment count";
    /// A process on this host sent a packet that imitates the overlay's own VXLAN or IPsec tunnel traffic. It was dropped so that local processes cannot inject traffic into overlay networks.
    LocalInjection = 21, "tunnel packet forged by a local process";
    /// A packet that does not belong to the overlay appeared on one of the overlay's internal interfaces (`ovl-hop`, `ovl-in`, `ovl-xfrm` or `ovl-gro`).
    ForeignTraffic = 22, "foreign traffic on an overlay device";
    /// An unencrypted tunnel (VXLAN) packet of an encrypted or unknown network was received or was about to be sent. This reason also counts packets that were marked for encryption but were about to leave the host unencrypted.
    CleartextEncryptedVni = 23, "cleartext packet of an encrypted or unknown network";
    /// The packet is an IP fragment of a tunnel packet, which the overlay neither sends nor accepts. A fragment of another UDP datagram to a node is dropped only if it leaves before the datagram's first fragment.
    UnderlayFragment = 24, "fragmented UDP packet between nodes";
    /// A tunnel packet (VXLAN, or IPsec with one of the overlay's key identifiers) came from an IP address that does not belong to any node with which this node has a tunnel.
    UnknownVtep = 25, "tunnel packet from an unknown host";
    /// A large packet (GSO) should have been split into segments before it was encrypted for an IPv6 tunnel. The kernel would have reused a one-time value (IV) across the segments, which breaks the encryption.
    GsoOverIpv6 = 26, "large (GSO) packet not split before IPsec over IPv6";
    /// The IP header of a tunnel packet has options or extension headers. The overlay never sends such packets.
    OuterIpOptions = 27, "tunnel packet with IP options or extension headers";
    /// A tunnel packet is malformed: the length in its UDP header does not match the payload length in its IP header.
    BadUdpLength = 28, "tunnel packet with a wrong UDP length";
    /// The VXLAN header is malformed: the flag that marks the network ID as valid is missing, or an outgoing packet has a reserved bit set (RFC 7348 section 5).
    BadVxlanFlags = 29, "invalid VXLAN flags or reserved bits";
    /// The packet has the VXLAN network ID (VNI) 0, which no network uses.
    VniZero = 30, "invalid network ID (VNI 0)";
    /// A packet arrived encrypted with IPsec, but belongs to an unencrypted network. Nodes never encrypt the traffic of such a network.
    PlainInEsp = 31, "encrypted packet for an unencrypted network";
    /// The packet arrived on the overlay's IPsec interface, but was decrypted with a key (security association) that the agent did not install. Other software may be using the same IPsec interface ID (`if_id`).
    UnknownSa = 32, "decrypted with an IPsec key that is not the overlay's";
    /// The packet was encrypted with the IPsec key of one node, but its source IP address is not that node's.
    SpoofedSpi = 33, "IPsec key does not belong to the sending node";
    /// A router marked the tunnel packet to signal congestion, but the container's packet inside does not support such marks (ECN). RFC 6040 section 4.2 requires dropping the packet, so that the sender slows down.
    EcnCongestion = 34, "congestion mark on a packet that is not ECN-capable";
    /// The overlay's BPF programs are loaded but have no usable configuration. The BPF map `config` is empty or was written by an incompatible release.
    NotConfigured = 35, "data plane not configured";
    /// The kernel failed to copy a broadcast or multicast frame for one of its destinations, so that destination did not receive it.
    MulticastReplicationFailed = 36, "broadcast or multicast not copied to all destinations";
    /// The packet is addressed to a port that the service does not have. An error was returned to the client.
    ServiceNoPort = 37, "service has no such port";
    /// The service has no backend, or none on a reachable node. An error was returned to the client.
    ServiceNoBackend = 38, "service has no backend";
    /// A TCP segment for a service belongs to an unknown connection, or the connection's backend was removed. A TCP reset was returned to the client.
    ServiceNoConnection = 39, "connection to a service has ended";
    /// The table of connections to services (the BPF map `connections`) is full, so a new connection was rejected with an error to the client. Existing connections are not affected.
    ServiceTableFull = 40, "service connection table is full";
    /// The endpoint already holds its share of the table of connections to services, so its new connection was rejected with an error. Other endpoints are not affected. `overlay status` names the endpoint.
    ServiceQuota = 41, "endpoint has too many connections to services";
    /// The client's other connections to the same port of a backend use all of its source ports. The new connection was rejected.
    ServicePortsExhausted = 42, "no free source port for a connection to a backend";
    /// The table of external clients' connections to published services (the BPF map `external_conns`) is full of established connections, or the service has reached its quota in it, so a new connection was rejected. Connections between endpoints are not affected.
    ExternalTableFull = 43, "connection table for external clients is full";
    /// The network policies of the connection's destination do not allow the connection. `overlay policy explain` names the policies.
    PolicyIngress = 44, "denied by an ingress policy";
    /// The network policies of the connection's source do not allow the connection. `overlay policy explain` names the policies.
    PolicyEgress = 45, "denied by an egress policy";
    /// The table of connections that network policies allow (the BPF map `policy_conns`) is full of active connections, so a new connection was dropped. `overlay status` names the endpoint that holds the most.
    PolicyTableFull = 46, "connection table for network policies is full";
    /// A container sent a broadcast or multicast packet to configure its interface, such as an IPv6 router solicitation, a multicast listener report, or a check for a duplicate address. Every container does this, and no response is needed. Only `overlay dataplane`, `overlay capture` and the metrics show these drops.
    Autoconfiguration = 47, "routine interface configuration";
    /// A large packet (GSO) should have been split into segments before it was encrypted, because this kernel has not passed the agent's test of ESP offload. Other software may have changed the offload settings of `ovl-hop`, which the agent restores.
    GsoUnsafe = 48, "large (GSO) packet not split before IPsec";
    /// An IPsec key has encrypted a multiple of 2^32 packets, and Linux would have reused a nonce for one segment of this large packet (GSO). Running agents replace a key long before this point.
    SequenceWrap = 49, "large (GSO) packet at a wrap of the ESP sequence number";
    /// Another node requested that this relay forward a packet, but the sender or the receiver is not a member that the relay reaches directly. A few such packets are normal while a node starts or changes its address.
    NotRelayed = 50, "relay has no direct path to one of the two nodes";
    /// A firewall rule, such as nftables' `dup` or iptables' `TEE`, copied a large packet (GSO) before it was encrypted. Only the first copy was sent, because the second would have reused nonces. A running agent ends these drops by splitting packets earlier. If they continue, start the agent or remove the rule.
    GsoCopied = 51, "second copy of a large (GSO) packet";
}

/// The point in a packet's path at which it was dropped.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, NoUninit, CheckedBitPattern)]
pub enum Direction {
    /// A frame sent by a container.
    FromEndpoint = 1,
    /// A packet about to leave the host on the underlay.
    ToUnderlay = 2,
    /// A packet received from the underlay.
    FromUnderlay = 3,
    /// A packet that IPsec has decrypted.
    FromIpsec = 4,
    /// A packet on one of the overlay's own devices.
    Internal = 5,
}

impl Direction {
    pub const ALL: &[Self] = &[
        Self::FromEndpoint,
        Self::ToUnderlay,
        Self::FromUnderlay,
        Self::FromIpsec,
        Self::Internal,
    ];

    /// The variant's name, as `bpftool` prints it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::FromEndpoint => "FromEndpoint",
            Self::ToUnderlay => "ToUnderlay",
            Self::FromUnderlay => "FromUnderlay",
            Self::FromIpsec => "FromIpsec",
            Self::Internal => "Internal",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_reason_numbers_are_contiguous_from_one() {
        for (position, reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(*reason as usize, position + 1, "{}", reason.name());
        }
    }

    #[test]
    fn every_drop_reason_has_text_and_explanation() {
        for reason in DropReason::ALL {
            assert!(
                reason.explanation().trim_end().ends_with('.'),
                "{}",
                reason.name()
            );
            assert!(!reason.text().is_empty());
        }
    }
}
