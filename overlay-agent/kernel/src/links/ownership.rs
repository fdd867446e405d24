//! Recognizes the overlay's devices among those of other software.

use std::borrow::Borrow;

use overlay_dataplane::{
    endpoint_name::{ENDPOINT_PREFIX, lower_device_name},
    objects::{
        DATAGRAM_DEVICE, GRO_DEVICE, HOP_DEVICE, REENTRY_DEVICE, SHARED_GRO_DEVICE, XFRM_DEVICE,
    },
};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::ownership::Ownership;
use sha2::{Digest as _, Sha512};

use super::{LinkDevice, LinkKind};

/// The start of the alias of every endpoint's host-side device.
pub(crate) const ENDPOINT_ALIAS_PREFIX: &str = "overlay endpoint ";

/// Returns the MAC address of an endpoint's host-side device. The address marks the device until it
/// has its alias, which the kernel does not accept in the request that creates a device.
pub(crate) fn endpoint_mac(device: &str) -> MacAddr {
    let hash = Sha512::digest(device);
    // The first byte makes this a locally administered unicast address.
    MacAddr([0x6e, hash[0], hash[1], hash[2], hash[3], hash[4]])
}

impl LinkDevice {
    /// Whether this is the host side of one of the overlay's endpoints.
    pub fn is_endpoint(&self) -> bool {
        self.name.starts_with(ENDPOINT_PREFIX)
            && self.kind.is_pair()
            && match &self.alias {
                Some(alias) => alias.starts_with(ENDPOINT_ALIAS_PREFIX),
                None => self.mac == Some(endpoint_mac(&self.name)),
            }
    }
}

impl Ownership for LinkDevice {
    /// The device's veth peer or lower device, if that is in the same network namespace.
    type Evidence<'a> = Option<&'a Self>;

    /// A device with a fixed name has no mark. It must have both the exact name and the immutable
    /// settings with which the agent creates it.
    fn is_ours(&self, linked: Option<&Self>) -> bool {
        let is_linked_to = |name: &str| linked.is_some_and(|it| it.name == name);
        match (self.name.as_str(), &self.kind) {
            (HOP_DEVICE, LinkKind::Veth { .. }) => is_linked_to(REENTRY_DEVICE),
            (REENTRY_DEVICE, LinkKind::Veth { .. }) => is_linked_to(HOP_DEVICE),
            (XFRM_DEVICE | DATAGRAM_DEVICE, LinkKind::Xfrm { .. }) => true,
            (GRO_DEVICE, LinkKind::Vxlan(vxlan)) => vxlan.external,
            (SHARED_GRO_DEVICE, LinkKind::Vxlan(vxlan)) => !vxlan.external && vxlan.vni == 0,
            (name, _) if self.is_upper_device() => {
                lower_device_name(name).is_some_and(is_linked_to)
                    && linked.is_some_and(Self::is_endpoint)
            }
            _ => self.is_endpoint(),
        }
    }
}

/// An ifb device of the CNI plugin `bandwidth`.
#[derive(Debug)]
pub(crate) struct BandwidthQueue(pub(crate) LinkDevice);

impl BandwidthQueue {
    /// Returns the name that the plugin derives from a CNI network's name and a container's ID.
    pub(crate) fn name(network: &str, container: &str) -> String {
        let hash = Sha512::digest([network, container].concat());
        let digits: String = hash[..6].iter().map(|it| format!("{it:02x}")).collect();
        format!("bwp{digits}")
    }
}

impl Borrow<LinkDevice> for BandwidthQueue {
    fn borrow(&self) -> &LinkDevice {
        &self.0
    }
}

impl Ownership for BandwidthQueue {
    /// The CNI network's name and the container's ID in one of the agent's stored endpoints.
    type Evidence<'a> = (&'a str, &'a str);

    fn is_ours(&self, (network, container): (&str, &str)) -> bool {
        self.0.is_bandwidth_queue() && self.0.name == Self::name(network, container)
    }
}
