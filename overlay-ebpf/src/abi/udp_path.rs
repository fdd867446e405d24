//! The map `udp_paths`, which describes where ESP in UDP is sent for each peer that needs it.

use bytemuck::{Pod, Zeroable};

use crate::packet::{relay, udp};

/// Value of the `udp_paths` map. The key is the peer's VTEP, which is the destination of its SAs.
///
/// The UDP header is added after encryption, so a change of this entry needs no new SA.
#[repr(C, align(4))]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct UdpPath {
    /// The destination address on the wire, in the IP family of the VTEP.
    pub address: [u8; 16],
    /// The destination port, in host byte order.
    pub port: u16,
    /// The source port of SA lane 0, in host byte order.
    pub source_port: u16,
    /// The bits of the SA lane that are added to the source port. 0 selects one port for all lanes.
    /// The bits from [`Self::RELAY_SHIFT`] upwards hold [`Self::relay`].
    pub lane_mask: u32,
    /// If not 0, NAT can change the peer's source address. Its packets are then accepted from any
    /// address, and get this mark, which the host's firewall accepts.
    pub nat_mark: u32,
}

impl UdpPath {
    /// Length of the inner IP packet of a probe that stays native ESP although the peer has a
    /// path in UDP. Such probes detect that ESP passes again.
    pub const NATIVE_PROBE_LEN: u32 = 40;

    pub const RELAY_SHIFT: u32 = 4;

    /// Returns the node index of the relay through which the peer is reached, or 0 for a direct path.
    #[inline(always)]
    pub const fn relay(&self) -> u32 {
        self.lane_mask >> Self::RELAY_SHIFT
    }

    /// Returns the number of bytes that are inserted before the ESP header.
    pub const fn overhead(&self) -> u32 {
        let relay = if self.relay() == 0 {
            0
        } else {
            relay::HEADER_LEN
        };
        (udp::HEADER_LEN + relay) as u32
    }

    /// Whether each SA lane has its own source port.
    #[inline(always)]
    pub const fn spreads_lanes(&self) -> bool {
        self.lane_mask & 0xf != 0
    }

    /// Returns the first UDP source port of the SA with this SPI. `lane_ports` can change it.
    #[inline(always)]
    pub const fn source_port_for(&self, spi: u32) -> u16 {
        self.source_port
            .wrapping_add((spi & self.lane_mask & 0xf) as u16)
    }
}
