//! The `config` map, whose single entry holds the node-wide settings of all BPF programs.

use bytemuck::{Pod, Zeroable};

/// Value of the `config` array (one entry, index 0).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct Config {
    /// [`crate::abi::ABI_VERSION`] of the agent that wrote the entry, or 0 if the data plane has
    /// not been configured yet.
    pub abi_version: u32,
    /// A bitwise OR of [`ConfigFlags`]. The upper 16 bits hold [`Self::udp_port`].
    pub flags: u32,
    /// Interface index of `ovl-hop`, the veth device whose transmit path recomputes `gso_segs`.
    pub hop_ifindex: u32,
    /// Interface index of `ovl-in`, the veth peer of `ovl-hop`, where encapsulated packets re-enter
    /// the IP stack.
    pub reentry_ifindex: u32,
    /// Interface index of the XFRM interface `ovl-xfrm`.
    pub xfrm_ifindex: u32,
    /// This node's 20-bit index in the cluster.
    pub node: u32,
    /// Sampling rate of the `events` ring buffer: one in this many drops is reported. 0 disables
    /// reporting, and 1 reports every drop.
    pub event_sample: u32,
    pub mark: MarkLayout,
    /// UDP destination port for VXLAN, in host byte order.
    pub port: u16,
    /// MAC address of `ovl-in`. Re-entering packets are addressed to it, so that the IP stack
    /// accepts them.
    pub reentry_mac: [u8; 6],
    /// UDP destination port for ESP in UDP (RFC 3948), in host byte order. 0 selects native ESP.
    pub esp_in_udp_port: u16,
    /// Number of CPUs across which XDP steers received ESP packets. 0 disables steering.
    pub processors: u16,
}

impl Config {
    /// Returns the port on which this node receives ESP in UDP from single peers, or 0 if it has
    /// none. The agent's gossip shares the port.
    #[inline(always)]
    pub const fn udp_port(&self) -> u16 {
        (self.flags >> ConfigFlags::UDP_PORT_SHIFT) as u16
    }
}

/// Describes how `skb->mark` selects the IPsec SA for a packet that is passed to XFRM. The mark
/// encodes a key slot (one set of SAs) and an SA lane (one of the parallel SAs in that set).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct MarkLayout {
    /// The fixed bits that identify a mark as the overlay's.
    pub value: u32,
    /// All mark bits that the overlay uses: the fixed bits, and the 12 bits of key slot and SA
    /// lane.
    pub mask: u32,
    /// Bit offset within the mark of the field `slot << 4 | lane`, which selects the IPsec SA.
    pub shift: u32,
}

impl MarkLayout {
    /// The default layout, which avoids the marks of Docker (0xD0C4E3), kube-proxy (0x4000, 0x8000)
    /// and Cilium (0x0F00).
    pub const DEFAULT: Self = Self {
        value: 0x6000_00a7,
        mask: 0xffff_00ff,
        shift: 16,
    };

    /// Mask of the unshifted field that holds the key slot (8 bits) and the SA lane (4 bits).
    pub const SLOT_LANE_MASK: u32 = 0xfff;

    /// Returns the packet mark that selects the IPsec SA with the given key slot and SA lane.
    #[inline(always)]
    pub const fn mark(&self, slot: u8, lane: u8) -> u32 {
        self.value | ((slot as u32) << 4 | lane as u32) << (self.shift & 31)
    }

    /// Extracts the key slot and SA lane from a packet mark, as `slot << 4 | lane`.
    #[inline(always)]
    pub const fn slot_and_lane(&self, mark: u32) -> u16 {
        (mark >> (self.shift & 31) & Self::SLOT_LANE_MASK) as u16
    }

    /// Returns the mask of the mark's fixed bits, which excludes the key slot and SA lane.
    #[inline(always)]
    pub const fn fixed_mask(&self) -> u32 {
        self.mask & !(Self::SLOT_LANE_MASK << (self.shift & 31))
    }

    /// Returns whether `mark` contains the overlay's fixed bits.
    #[inline(always)]
    pub const fn is_ours(&self, mark: u32) -> bool {
        mark & self.fixed_mask() == self.value
    }

    /// Returns whether the layout is valid: `value` is nonzero and does not overlap the field for
    /// the key slot and SA lane, and `mask` covers both.
    pub const fn is_consistent(&self) -> bool {
        if self.shift > 20 {
            return false;
        }
        let field = Self::SLOT_LANE_MASK << self.shift;
        self.value & field == 0
            && field & !self.mask == 0
            && self.value & !self.mask == 0
            && self.value != 0
    }
}

/// Bits of [`Config::flags`].
pub struct ConfigFlags;

impl ConfigFlags {
    /// Deliver frames with `bpf_redirect_peer`. Set if a probe at startup showed that the helper
    /// works correctly.
    pub const REDIRECT_PEER: u32 = 1 << 0;
    /// XDP decapsulates unencrypted frames that would not benefit from GRO.
    pub const XDP_DECAP: u32 = 1 << 1;
    /// `bpf_skb_adjust_room` supports the `BPF_F_ADJ_ROOM_DECAP_L3_*` flags (Linux 6.3 and later).
    pub const DECAP_L3: u32 = 1 << 2;
    /// Other software uses the same VXLAN port. Packets with an unknown VNI are treated as that
    /// software's traffic.
    pub const SHARED_PORT: u32 = 1 << 3;
    /// Endpoints use netkit devices, which report a dropped packet to its sender as if a queue were
    /// full.
    pub const NETKIT: u32 = 1 << 4;
    /// The kernel has not passed the ESP offload probe, so no GSO packet may reach XFRM.
    pub const SEGMENT_BEFORE_ESP: u32 = 1 << 5;
    /// While the flow lease is valid, encrypted packets without GSO re-enter the IP stack through `lo`.
    pub const VIA_LOOPBACK: u32 = 1 << 6;
    /// Bit offset of [`Config::udp_port`].
    pub const UDP_PORT_SHIFT: u32 = 16;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_fwmark_avoids_the_marks_of_docker_kube_proxy_and_cilium() {
        let layout = MarkLayout::DEFAULT;
        assert!(layout.is_consistent());
        for slot in 0..=255 {
            for lane in 0..16 {
                let mark = layout.mark(slot, lane);
                assert_eq!(
                    layout.slot_and_lane(mark),
                    u16::from(slot) << 4 | u16::from(lane)
                );
                assert_eq!(mark & (0x4000 | 0x8000 | 0x0f00), 0);
                assert_ne!(mark, 0x00d0_c4e3);
                assert_ne!(0x00d0_c4e3 & layout.mask, mark & layout.mask);
            }
        }
    }
}
