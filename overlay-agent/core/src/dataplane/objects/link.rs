//! The agent's devices.

use std::fmt;

use super::{Change, Drift, FlowTable, Objects};

/// The device into which `endpoint_tx` sends GSO packets, because its transmit path recomputes
/// `gso_segs`.
pub const HOP_DEVICE: &str = "ovl-hop";
/// The other end of [`HOP_DEVICE`], where encapsulated packets enter the IP stack again.
pub const REENTRY_DEVICE: &str = "ovl-in";
/// The xfrm interface on which decrypted packets appear.
pub const XFRM_DEVICE: &str = "ovl-xfrm";
/// The same for lanes [without TCP](overlay_ebpf::abi::Lane::carries_datagrams). It has no GRO.
pub const DATAGRAM_DEVICE: &str = "ovl-datagrams";
/// A kernel VXLAN device that exists only to register VXLAN GRO. Packets that reach it are dropped.
pub const GRO_DEVICE: &str = "ovl-gro";

/// What stands for [`GRO_DEVICE`] where other software has VXLAN on the port, too. The kernel gives one socket
/// to all devices of the same kind, and this one is of the kind that nearly all software makes. An
/// `external` device would keep the port from them.
pub const SHARED_GRO_DEVICE: &str = "ovl-gro4";

/// A device of the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    /// A veth pair, both ends up and without an address. `name` is its key in [`Objects`].
    Veth {
        peer: String,
        mtu: u32,
        /// Whether the transmit path of `name` segments IPv6 GSO packets, by a small
        /// `gso_max_size`. ESP over IPv6 repeats IVs on GSO packets (see
        /// docs/development/decisions.md). Before Linux 6.3 there is one limit for both families.
        segments_ipv6: bool,
    },
    /// An xfrm interface, which is up.
    Xfrm { if_id: u32, mtu: u32 },
    /// `vxlan external dstport PORT udp6zerocsumrx`, which is up.
    VxlanExternal { port: u16 },
    /// `vxlan id 0 dstport PORT`, which is up.
    VxlanShared { port: u16 },
    /// A device of the agent that others have changed, in the way that the text says. It is only
    /// observed, and creating the device again repairs it.
    Altered(String),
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
    /// Changes what the kernel changes along with a device. The map `config` names devices by index, so it is stale once
    /// one of them is new.
    pub(in crate::dataplane) fn apply_link_side_effects(&mut self, change: &Change<String, Link>) {
        let current = self.links.get(change.key());
        match change {
            Change::Set(name, _) => {
                if [HOP_DEVICE, XFRM_DEVICE].contains(&name.as_str()) && current.is_none() {
                    self.maps.config = None;
                }
            }
            Change::Remove(name) => {
                if let Some(Link::Veth { peer, .. }) = current {
                    let peer = peer.clone();
                    self.remove_device_dependents(&peer);
                }
                self.remove_device_dependents(name);
            }
        }
    }

    /// Removes what goes with a device.
    pub(in crate::dataplane) fn remove_device_dependents(&mut self, device: &str) {
        self.attachments.retain(|a| a.device != device);
        self.addresses.retain(|a| a.device != device);
        self.neighbours.retain(|n| n.device != device);
        if [HOP_DEVICE, REENTRY_DEVICE, XFRM_DEVICE].contains(&device) {
            self.maps.config = None;
        }
        if device == REENTRY_DEVICE && self.flow_table.is_some() {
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
