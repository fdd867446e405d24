//! The network devices that the agent creates for its own use.
//!
//! Some packets reach the VTEP's port in a form that the BPF programs do not parse: with IP
//! options, with extension headers, or reassembled from fragments. The kernel delivers them to the
//! device `ovl-gro`, where the program `sink` drops them. The agent attaches `sink` before it
//! configures anything else on the device, and the program stays until the device is deleted. If
//! `sink` is missing nevertheless, an nftables rule drops everything that the device passes to the
//! host (counter `stray`).

use std::{cmp::Ordering, fmt};

use super::{Change, Drift, FlowTable, Objects, UdpDetour};

/// The veth device to which `endpoint_tx` redirects GSO packets, because its transmit path
/// recomputes `gso_segs`.
pub const HOP_DEVICE: &str = "ovl-hop";
/// The veth peer of [`HOP_DEVICE`], where encapsulated packets re-enter the host's IP stack.
pub const REENTRY_DEVICE: &str = "ovl-in";
/// The netkit device that splits GSO packets of ESP in UDP into encrypted segments.
pub const SPLIT_DEVICE: &str = "ovl-split";
/// The netkit peer of [`SPLIT_DEVICE`], whose program adds the UDP header to each segment.
pub const WRAP_DEVICE: &str = "ovl-wrap";
/// The xfrm interface on which decrypted packets appear.
pub const XFRM_DEVICE: &str = "ovl-xfrm";
/// The xfrm interface for decrypted packets of the SA lanes that [carry non-TCP
/// traffic](overlay_ebpf::abi::Lane::carries_datagrams). Unlike [`XFRM_DEVICE`], it does not use
/// GRO.
pub const DATAGRAM_DEVICE: &str = "ovl-datagrams";
/// A kernel VXLAN device that exists only to register VXLAN GRO. Packets that reach it are dropped.
pub const GRO_DEVICE: &str = "ovl-gro";

/// The replacement for [`GRO_DEVICE`] when other software also runs VXLAN on the port.
///
/// VXLAN devices can share a UDP socket only if they are of the same kind. This device is of the
/// ordinary kind that nearly all software creates. An `external` device would prevent that software
/// from using the port.
pub const SHARED_GRO_DEVICE: &str = "ovl-gro4";

/// The configuration of a network device that the agent owns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    /// A veth pair with both ends up and without addresses. The name of the first end is its key in
    /// [`Objects`].
    Veth {
        peer: String,
        mtu: u32,
        /// Whether the first end segments IPv6 GSO packets on transmit, which is forced with a
        /// small `gso_max_size`. This is needed because ESP over IPv6 repeats IVs on GSO packets
        /// (see docs/development/decisions.md). Before Linux 6.3, the same limit also applies to
        /// IPv4.
        segments_ipv6: bool,
        /// Whether the first end segments every encapsulated GSO packet, because its UDP tunnel
        /// offload is turned off. A size limit would let small GSO packets pass.
        segments_all: bool,
    },
    /// A netkit pair with both ends up and without addresses. The primary device is its key in
    /// [`Objects`]. The pair drops every packet that no BPF program redirects.
    Netkit { peer: String, mtu: u32 },
    /// An xfrm interface in the up state.
    Xfrm { if_id: u32, mtu: u32 },
    /// A VXLAN device in the up state, as created by `vxlan external dstport PORT udp6zerocsumrx`.
    VxlanExternal { port: u16 },
    /// A VXLAN device in the up state, as created by `vxlan id 0 dstport PORT`.
    VxlanShared { port: u16 },
    /// A device that other software has changed, as the string describes. This variant occurs only
    /// in observed state. Setting the device again repairs it.
    Altered(String),
}

impl Link {
    /// Returns the other end of a pair.
    pub const fn peer(&self) -> Option<&String> {
        match self {
            Self::Veth { peer, .. } | Self::Netkit { peer, .. } => Some(peer),
            _ => None,
        }
    }
}

impl fmt::Display for Change<String, Link> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self {
            Self::Set(..) => "create",
            Self::Remove(_) => "delete",
        };
        write!(f, "{verb} device {}", self.key())
    }
}

impl Objects {
    /// Applies the side effects of creating or deleting a device. For example, the `config` BPF map
    /// refers to devices by ifindex, so it becomes stale when one of them is recreated.
    pub(crate) fn apply_link_side_effects(&mut self, change: &Change<String, Link>) {
        let current = self.links.get(change.key());
        match change {
            Change::Set(name, _) => {
                if [HOP_DEVICE, XFRM_DEVICE].contains(&name.as_str()) && current.is_none() {
                    self.maps.config = None;
                }
            }
            Change::Remove(name) => {
                if let Some(peer) = current.and_then(Link::peer).cloned() {
                    self.remove_device_dependents(&peer);
                }
                self.remove_device_dependents(name);
            }
        }
    }

    /// Removes or invalidates the objects that depend on a deleted device.
    pub(crate) fn remove_device_dependents(&mut self, device: &str) {
        self.attachments.retain(|a| a.device != device);
        self.addresses.retain(|a| a.device != device);
        let neighbours = self
            .neighbours
            .group(Ordering::Equal, |it| it.device.as_str().cmp(device));
        for neighbour in neighbours.cloned().collect::<Vec<_>>() {
            self.neighbours.remove(&neighbour);
        }
        if [HOP_DEVICE, REENTRY_DEVICE, XFRM_DEVICE].contains(&device) {
            self.maps.config = None;
        }
        if device == WRAP_DEVICE
            && let Some(config) = &mut self.maps.config
            && config.udp_detour == UdpDetour::Netkit
        {
            config.udp_detour = UdpDetour::Stale;
        }
        if device == REENTRY_DEVICE && self.flow_table == Some(FlowTable::Installed) {
            self.flow_table = Some(FlowTable::Altered(format!(
                "has lost device {REENTRY_DEVICE}"
            )));
        }
    }
}

pub fn alarm(name: &String, drift: Drift<'_, Link>) -> Option<String> {
    let reason = match drift {
        Drift::Changed(_, Link::Altered(reason)) => format!(": {reason}"),
        _ => String::new(),
    };
    Some(format!("device {name} {drift}{reason}"))
}
