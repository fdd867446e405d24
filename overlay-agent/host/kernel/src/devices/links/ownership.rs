//! Recognizes the overlay's devices among those of other software.

use std::{borrow::Borrow, ops::Deref};

use overlay_dataplane::{
    endpoint_name::{ENDPOINT_PREFIX, lower_device_name},
    objects::{
        DATAGRAM_DEVICE, GRO_DEVICE, HOP_DEVICE, REENTRY_DEVICE, SHARED_GRO_DEVICE, SPLIT_DEVICE,
        WRAP_DEVICE, XFRM_DEVICE,
    },
};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::ownership::{Owned, Ownership};
use sha2::{Digest as _, Sha512};

use super::{LinkDevice, LinkError, LinkKind};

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
            (WRAP_DEVICE, LinkKind::Netkit { .. }) => is_linked_to(SPLIT_DEVICE),
            (SPLIT_DEVICE, LinkKind::Netkit { .. }) => is_linked_to(WRAP_DEVICE),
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

/// A device whose settings the agent wants to change.
#[derive(Debug)]
pub(crate) struct Configurable {
    device: LinkDevice,
}

/// The reason why the agent may change a device's settings.
#[derive(Clone, Copy)]
pub(crate) enum LinkClaim<'a> {
    /// The device passes the check for its deletion, with this veth peer or lower device.
    Marked(Option<&'a LinkDevice>),
    /// The device is the host side of the stored endpoint that has this device name.
    HostSide(&'a str),
    /// The device is the other side of this endpoint's pair.
    PeerOf(&'a LinkDevice),
    /// The agent has just created the device with this random MAC address.
    Created(MacAddr),
}

impl Configurable {
    /// Fails with [`LinkError::Foreign`] unless `claim` holds for `device`.
    pub(crate) fn check(
        device: &LinkDevice,
        claim: LinkClaim<'_>,
    ) -> Result<Owned<Self>, LinkError> {
        let device = device.clone();
        Owned::check(Self { device }, claim).map_err(|it| LinkError::Foreign {
            found: it.device.kind.to_string(),
            name: it.device.name,
        })
    }
}

impl Deref for Configurable {
    type Target = LinkDevice;

    fn deref(&self) -> &LinkDevice {
        &self.device
    }
}

impl Ownership for Configurable {
    type Evidence<'a> = LinkClaim<'a>;

    fn is_ours(&self, claim: LinkClaim<'_>) -> bool {
        let device = &self.device;
        match claim {
            LinkClaim::Marked(linked) => device.is_ours(linked),
            LinkClaim::HostSide(name) => {
                // An agent before 0.8 that was killed during an attach has left a pair without a mark.
                let is_unfinished = device.kind.is_pair() && device.alias.is_none() && !device.up;
                device.name == name && (device.is_endpoint() || is_unfinished)
            }
            LinkClaim::PeerOf(host_side) => {
                host_side.is_endpoint()
                    && host_side.kind.peer_index() == Some(device.index)
                    && device.kind.peer_index() == Some(host_side.index)
            }
            LinkClaim::Created(mac) => device.mac == Some(mac),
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
