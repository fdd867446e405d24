//! Why a packet was dropped, and where. Shared with user space by number: append, never renumber.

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
            /// Every reason, ascending.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// The variant's name, as `bpftool` prints it.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)+ }
            }

            /// A few words for an operator.
            pub const fn text(self) -> &'static str {
                match self { $(Self::$name => $text,)+ }
            }

            /// What happened, in a sentence.
            pub const fn explanation(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),+),)+ }
            }
        }
    };
}

reasons! {
    /// A header extends beyond the end of the frame.
    TooShort = 1, "truncated frame";
    /// The inner frame has an 802.1Q or 802.1ad VLAN tag. RFC 7348 section 6.1 recommends discarding such frames.
    VlanTag = 2, "inner VLAN tag";
    /// The source MAC address is a multicast or broadcast address (its group bit is set).
    SourceMacMulticast = 3, "multicast source MAC";
    /// The BPF program ran on a device that has no entry in the `local_ports` map.
    UnknownPort = 4, "device does not belong to an endpoint";
    /// The `networks` map has no entry for the VNI, so this node drops the network's traffic (the network is closed).
    UnknownNetwork = 5, "VNI not configured on this node";
    /// A container sent a frame with a source MAC address other than its own.
    SpoofedMac = 6, "source MAC is not the endpoint's";
    /// The source IP address, or the sender address in an ARP or Neighbor Discovery message, is not assigned to the sending endpoint.
    SpoofedAddress = 7, "source address is not the endpoint's";
    /// A peer sent a frame whose source endpoint is not on that peer.
    SourceNotOwned = 8, "peer does not own the source endpoint";
    /// A peer sent a frame for a network (VNI) in which that peer has no endpoint.
    NotMember = 9, "peer does not share the network";
    /// No endpoint in the network has the destination MAC or IP address.
    UnknownDestination = 10, "unknown unicast destination";
    /// The network does not replicate broadcast and multicast frames, or this kind of frame is never replicated.
    MulticastNotReplicated = 11, "broadcast or multicast not replicated";
    /// No endpoint in the network has the address requested by ARP or Neighbor Discovery.
    UnknownNeighbour = 12, "ARP or ND target unknown";
    /// A peer sent a frame for an endpoint that is not on this node.
    DestinationNotLocal = 13, "destination endpoint is not on this node";
    /// The node that hosts the destination endpoint has no entry in the `peers` map.
    NoPeer = 14, "peer entry missing";
    /// The network is encrypted, but this node has no live outbound security association (SA) for the peer.
    NoOutboundSa = 15, "no live outbound SA (barrier 1)";
    /// A frame of an unencrypted network could not be sent, because the underlay has no route to the peer or no resolved neighbour entry.
    NoRoute = 16, "no route or neighbour to the peer";
    /// The encapsulated packet would exceed the path MTU. An ICMP error was returned to the container.
    FrameTooBig = 17, "frame exceeds the path MTU";
    /// The kernel failed to add space for the outer headers.
    EncapFailed = 18, "failed to add the outer headers";
    /// The kernel failed to remove the outer headers.
    DecapFailed = 19, "failed to remove the outer headers";
    /// A GSO packet with `gso_segs = 0` was about to enter XFRM (kernel IPsec), where encrypting it would reuse a nonce.
    GsoSegsZero = 20, "GSO packet without a segment count";
    /// A local process, not the `endpoint_tx` program, created a packet for the overlay's VXLAN port or an ESP packet with one of the overlay's SPIs.
    LocalInjection = 21, "locally injected underlay packet";
    /// A packet that does not belong to the overlay appeared on `ovl-hop`, `ovl-in`, `ovl-xfrm` or `ovl-gro`.
    ForeignTraffic = 22, "foreign traffic on an overlay device";
    /// An unencrypted VXLAN packet with the VNI of an encrypted or unknown network was received or was about to be sent. This reason also counts packets that were marked for encryption but were about to leave the host without ESP.
    CleartextEncryptedVni = 23, "cleartext VXLAN of an encrypted VNI (barrier 3)";
    /// The packet is a fragment of a UDP datagram between tunnel endpoints (VTEPs). Overlay packets have the Don't Fragment flag and are never fragmented.
    UnderlayFragment = 24, "fragment of an underlay datagram";
    /// A VXLAN packet, or an ESP packet with one of the overlay's SPIs, came from an address that does not belong to a peer.
    UnknownVtep = 25, "outer source is not a peer's VTEP";
    /// A GSO packet was about to be encrypted with ESP over IPv6, where the kernel would reuse IVs across its segments. The packet should have been segmented earlier.
    GsoOverIpv6 = 26, "unsegmented GSO packet for ESP over IPv6";
    /// The outer IP header has options or extension headers. Overlay packets never have them.
    OuterIpOptions = 27, "outer IP options or extension headers";
    /// The length field of the outer UDP header does not match the payload length of the outer IP header.
    BadUdpLength = 28, "outer UDP length does not match the IP length";
    /// The VXLAN header lacks the I flag, or an outgoing packet has a reserved bit set (RFC 7348 section 5).
    BadVxlanFlags = 29, "invalid VXLAN flags or reserved bits";
    /// The packet has VNI 0, which no network uses.
    VniZero = 30, "VNI 0";
    /// A frame of an unencrypted network arrived through IPsec.
    PlainInEsp = 31, "VNI of an unencrypted network inside IPsec";
    /// The packet was decrypted by an SA that has the overlay's `if_id` but was not installed by the agent.
    UnknownSa = 32, "unknown SA on the overlay's XFRM interface";
    /// The SA that decrypted the packet belongs to one peer, but the outer source address is not that peer's.
    SpoofedSpi = 33, "SPI does not belong to the outer source";
    /// The outer header has the Congestion Experienced (CE) mark, but the inner packet is not ECN-capable (RFC 6040 section 4.2).
    EcnCongestion = 34, "congestion mark on a packet that is not ECN-capable";
    /// The `config` map is empty or has a different ABI version.
    NotConfigured = 35, "data plane not configured";
    /// The kernel failed to clone a broadcast or multicast frame for one of the targets in the flood list.
    MulticastReplicationFailed = 36, "replication to some targets failed";
    /// The packet is addressed to a port that the service does not have. An error was returned to the client.
    ServiceNoPort = 37, "service has no such port";
    /// The service has no backend, or none on a reachable node. An error was returned to the client.
    ServiceNoBackend = 38, "service has no backend";
    /// A TCP segment for a service belongs to an unknown connection, or the connection's backend was removed. A TCP reset was returned to the client.
    ServiceNoConnection = 39, "connection to a service has ended";
    /// The `connections` map has no room for a new connection. An error was returned to the client. Existing connections are not affected.
    ServiceTableFull = 40, "service connection table is full";
}

/// Where in its path a packet was dropped.
#[repr(u32)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, NoUninit, CheckedBitPattern)]
pub enum Direction {
    /// A frame that leaves a container.
    FromEndpoint = 1,
    /// A packet on its way to the wire.
    ToUnderlay = 2,
    /// A packet from the wire.
    FromUnderlay = 3,
    /// A packet that IPsec has decrypted.
    FromIpsec = 4,
    /// A packet on a device of the overlay itself.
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
    fn numbers_are_dense_from_one() {
        for (position, reason) in DropReason::ALL.iter().enumerate() {
            assert_eq!(*reason as usize, position + 1, "{}", reason.name());
        }
    }

    #[test]
    fn every_reason_explains_itself_in_a_sentence() {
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
