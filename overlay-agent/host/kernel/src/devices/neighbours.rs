//! Maintains managed neighbour entries (`NTF_EXT_MANAGED`, Linux 5.16), which the kernel keeps
//! resolved even without traffic. A packet that is redirected straight to the NIC then always finds
//! the next hop's MAC address.
//!
//! Entries on [`REENTRY_DEVICE`] are permanent instead, because ARP and NDP requests get no reply
//! on that device. Each IPv6 entry there comes with its [`reentry_route`].
//!
//! `bpf_redirect_neigh` would run into the block policy of barrier 2. The BPF programs use
//! `bpf_fib_lookup` instead, which does not resolve neighbors.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_dataplane::{
    objects::{Neighbour, REENTRY_DEVICE},
    underlay::UnderlayState,
};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::ownership::{Owned, Ownership};
use rtnetlink::{
    NeighbourMessageBuilder,
    packet_core::{NetlinkMessage, NetlinkPayload},
    packet_route::{
        RouteNetlinkMessage,
        neighbour::{
            NeighbourAddress, NeighbourAttribute, NeighbourExtFlags, NeighbourFlags,
            NeighbourMessage, NeighbourState,
        },
        route::RouteProtocol,
    },
};

use super::links::{self, LinkDevice, LinkError};
use crate::{
    routing::{reentry_route, routes},
    rtnl::{Handle, Tolerate as _},
};

/// The `NDA_PROTOCOL` value that distinguishes the agent's neighbour entries from those of other
/// software. The number is unassigned in `/etc/iproute2/rt_protos`.
pub const PROTOCOL: u8 = 0x6f;

/// One of the agent's neighbour entries, with the MAC address that the kernel resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedNeighbour {
    pub neighbour: Neighbour,
    /// `None` while the neighbour is unresolved.
    pub mac: Option<MacAddr>,
}

/// Returns the neighbour entries that the agent added.
pub async fn observe(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
) -> Result<BTreeSet<Neighbour>, LinkError> {
    Ok(resolutions(handle, devices)
        .await?
        .into_iter()
        .map(|resolution| resolution.neighbour)
        .collect())
}

/// Returns the neighbour entries that the agent added, with their resolved MAC addresses.
pub async fn resolutions(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
) -> Result<Vec<ResolvedNeighbour>, LinkError> {
    list(handle, devices, |entry, device| entry.is_ours(device)).await
}

/// Computes [`UnderlayState::static_next_hops`].
pub(crate) async fn static_next_hops(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    underlay: &UnderlayState,
) -> Result<BTreeSet<Neighbour>, LinkError> {
    let foreign = list(handle, devices, NeighbourEntry::is_foreign).await?;
    let foreign = BTreeSet::from_iter(foreign.into_iter().map(|it| it.neighbour));
    let hops = underlay.routes.values().flat_map(|it| it.next_hops.iter());
    Ok(hops.filter(|it| foreign.contains(*it)).cloned().collect())
}

/// Lists the entries that pass `filter`, which also gets the name of the entry's device.
async fn list(
    handle: &Handle,
    devices: &BTreeMap<String, LinkDevice>,
    filter: impl Fn(&NeighbourEntry, &str) -> bool,
) -> Result<Vec<ResolvedNeighbour>, LinkError> {
    let devices = devices.values();
    let names: BTreeMap<u32, &str> = devices.map(|it| (it.index, it.name.as_str())).collect();
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let resolution = |object| {
        let RouteNetlinkMessage::NewNeighbour(message) = object else {
            return None;
        };
        let entry = NeighbourEntry::from_message(&message)?;
        let device = *names.get(&entry.index)?;
        filter(&entry, device).then(|| ResolvedNeighbour {
            neighbour: Neighbour {
                device: device.to_owned(),
                address: entry.address,
            },
            mac: entry.mac,
        })
    };
    Ok(handle.dump("neighbours", request, resolution).await?)
}

/// Looks up one entry. `index` is the ifindex of the neighbour's device.
async fn find(
    handle: &Handle,
    index: u32,
    Neighbour { device, address }: &Neighbour,
) -> Result<Option<NeighbourEntry>, LinkError> {
    let query = RouteNetlinkMessage::GetNeighbour(selector(index, *address));
    let action = || format!("look up the neighbour entry for {address} on {device}");
    let absent = [libc::ENOENT, libc::ENODEV];
    Ok(match handle.get(query, action, &absent).await? {
        Some(RouteNetlinkMessage::NewNeighbour(found)) => NeighbourEntry::from_message(&found),
        _ => None,
    })
}

fn selector(index: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = routes::family(address);
    message.header.ifindex = index;
    message.attributes = vec![NeighbourAttribute::Destination(match address {
        IpAddr::V4(address) => NeighbourAddress::Inet(address),
        IpAddr::V6(address) => NeighbourAddress::Inet6(address),
    })];
    message
}

/// Returns whether a netlink notification reports the deletion of one of the agent's neighbour
/// entries.
pub(crate) fn is_own_entry_deleted(message: &[u8]) -> bool {
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(message) {
        Ok(NetlinkMessage {
            payload: NetlinkPayload::InnerMessage(RouteNetlinkMessage::DelNeighbour(message)),
            ..
        }) => NeighbourEntry::from_message(&message).is_some_and(|it| it.is_marked()),
        _ => false,
    }
}

/// Adds a managed neighbour entry, which the kernel resolves immediately and keeps resolved. An
/// already resolved MAC address is preserved. Does nothing if an administrator or other software has
/// configured an entry for the address.
pub async fn add(handle: &Handle, neighbour: &Neighbour) -> Result<(), LinkError> {
    let index = links::index(handle, &neighbour.device).await?;
    let existing = find(handle, index, neighbour).await?;
    match Owned::check(NeighbourSlot(existing), neighbour.device.as_str()) {
        Ok(slot) => replace(handle, index, neighbour, slot).await,
        Err(_configured) => Ok(()),
    }
}

async fn replace(
    handle: &Handle,
    index: u32,
    neighbour: &Neighbour,
    _slot: Owned<NeighbourSlot>,
) -> Result<(), LinkError> {
    let entry = NeighbourMessageBuilder::new()
        .ifindex(index)
        .destination(neighbour.address);
    let entry = if neighbour.device == REENTRY_DEVICE {
        if let IpAddr::V6(vtep) = neighbour.address {
            reentry_route::add(handle, index, vtep).await?;
        }
        let own = links::mac(handle, REENTRY_DEVICE).await?;
        entry
            .state(NeighbourState::Permanent)
            .link_layer_address(&own.0)
    } else {
        let managed = NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed);
        // Without `ExtLearned`, the entry counts toward `gc_thresh3`. That limit is 1,024 by
        // default and covers all namespaces, so a large cluster would leave no room for the
        // containers' entries.
        entry
            .append_attribute(managed)
            .flags(NeighbourFlags::ExtLearned)
            .state(NeighbourState::None)
    };
    let protocol = NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL));
    let message = entry.append_attribute(protocol).build();
    // Without the replace flag, the request fails if traffic has already created the entry.
    // Replacing keeps the state of such an entry (`__neigh_update` in net/core/neighbour.c).
    let Neighbour { device, address } = neighbour;
    let action = || format!("add a managed neighbour entry for {address} on {device}");
    let request = handle.inner().neighbour().replace(message);
    request.execute().await.tolerate(action, &[])?;
    Ok(())
}

/// Updates the entries of earlier releases. Those of release 0.4 lack `NTF_EXT_LEARNED`, so they
/// count toward `gc_thresh3`. The permanent IPv6 entries of release 0.5 lack their route.
pub async fn update_inherited(handle: &Handle) -> Result<(), LinkError> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let outdated = |object| {
        let RouteNetlinkMessage::NewNeighbour(message) = object else {
            return None;
        };
        let header = &message.header;
        let entry = NeighbourEntry::from_message(&message).filter(NeighbourEntry::is_marked)?;
        let is_current = match header.state {
            NeighbourState::Permanent => entry.address.is_ipv4(),
            _ => header.flags.contains(NeighbourFlags::ExtLearned),
        };
        (!is_current).then_some((header.ifindex, entry.address))
    };
    let entries: Vec<(u32, IpAddr)> = handle.dump("neighbours", request, outdated).await?;
    if entries.is_empty() {
        return Ok(());
    }
    for device in links::list(handle).await?.into_values() {
        for &(_, address) in entries.iter().filter(|(index, _)| *index == device.index) {
            if let (REENTRY_DEVICE, IpAddr::V6(vtep)) = (device.name.as_str(), address) {
                // This changes nothing if the routes exist.
                reentry_route::add(handle, device.index, vtep).await?;
            } else {
                let device = device.name.clone();
                add(handle, &Neighbour { device, address }).await?;
            }
        }
    }
    Ok(())
}

/// Removes the agent's neighbour entry. Succeeds if there is none.
pub async fn remove(handle: &Handle, neighbour: &Neighbour) -> Result<(), LinkError> {
    let device = links::find(handle, &neighbour.device).await?;
    if let (REENTRY_DEVICE, IpAddr::V6(vtep)) = (neighbour.device.as_str(), neighbour.address) {
        reentry_route::remove(handle, device.as_ref().map(|it| it.index), vtep).await?;
    }
    let Some(device) = device else {
        return Ok(());
    };
    let found = find(handle, device.index, neighbour).await?;
    match found.map(|it| Owned::check(it, device.name.as_str())) {
        Some(Ok(entry)) => delete(handle, &entry, &device.name).await,
        _ => Ok(()),
    }
}

async fn delete(
    handle: &Handle,
    entry: &Owned<NeighbourEntry>,
    device: &str,
) -> Result<(), LinkError> {
    let action = || {
        format!(
            "remove the neighbour entry for {} on {device}",
            entry.address
        )
    };
    let message = selector(entry.index, entry.address);
    let removed = handle.inner().neighbour().del(message).execute().await;
    removed.tolerate(action, &[libc::ENOENT, libc::ENODEV])?;
    Ok(())
}

/// A neighbour entry of any software, or one that the kernel has learned.
#[derive(Debug)]
struct NeighbourEntry {
    index: u32,
    address: IpAddr,
    mac: Option<MacAddr>,
    protocol: u8,
    is_managed: bool,
    is_permanent: bool,
    /// Whether a control plane has added the entry (`NTF_EXT_LEARNED`).
    is_external: bool,
}

impl NeighbourEntry {
    fn from_message(message: &NeighbourMessage) -> Option<Self> {
        let (mut address, mut mac, mut protocol, mut is_managed) = (None, None, 0, false);
        for attribute in &message.attributes {
            match attribute {
                NeighbourAttribute::Destination(NeighbourAddress::Inet(found)) => {
                    address = Some(IpAddr::V4(*found));
                }
                NeighbourAttribute::Destination(NeighbourAddress::Inet6(found)) => {
                    address = Some(IpAddr::V6(*found));
                }
                NeighbourAttribute::LinkLayerAddress(found) => {
                    mac = found.as_slice().try_into().ok().map(MacAddr);
                }
                NeighbourAttribute::ExtFlags(flags) => {
                    is_managed = flags.contains(NeighbourExtFlags::Managed);
                }
                NeighbourAttribute::Protocol(found) => protocol = u8::from(*found),
                _ => {}
            }
        }
        Some(Self {
            index: message.header.ifindex,
            address: address?,
            mac,
            protocol,
            is_managed,
            is_permanent: message.header.state == NeighbourState::Permanent,
            is_external: message.header.flags.contains(NeighbourFlags::ExtLearned),
        })
    }

    fn is_marked(&self) -> bool {
        self.protocol == PROTOCOL && (self.is_managed || self.is_permanent)
    }

    /// Whether other software has configured the entry. An entry that the kernel has learned belongs
    /// to nobody.
    fn is_foreign(&self, device: &str) -> bool {
        let is_external = self.is_external && self.protocol != PROTOCOL;
        (self.is_managed || self.is_permanent || is_external) && !self.is_ours(device)
    }
}

impl Ownership for NeighbourEntry {
    /// The name of the entry's device.
    type Evidence<'a> = &'a str;

    /// An entry keeps its protocol when an administrator makes it permanent.
    fn is_ours(&self, device: &str) -> bool {
        self.is_marked() && (self.is_managed || device == REENTRY_DEVICE)
    }
}

/// The current entry for an address that the agent wants to manage, if there is one.
struct NeighbourSlot(Option<NeighbourEntry>);

impl Ownership for NeighbourSlot {
    /// The name of the device.
    type Evidence<'a> = &'a str;

    fn is_ours(&self, device: &str) -> bool {
        device == REENTRY_DEVICE || self.0.as_ref().is_none_or(|it| !it.is_foreign(device))
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::{packet_core::Emitable as _, packet_route::AddressFamily};

    use super::*;

    #[test]
    fn managed_neighbour_entry_of_other_software_is_ignored() {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Inet;
        message.attributes = vec![
            NeighbourAttribute::Destination(NeighbourAddress::Inet([10, 0, 0, 1].into())),
            NeighbourAttribute::ExtFlags(NeighbourExtFlags::Managed),
        ];
        let entry = NeighbourEntry::from_message(&message).unwrap();
        assert!(entry.is_foreign("eth0") && !entry.is_ours("eth0"));
        message
            .attributes
            .push(NeighbourAttribute::Protocol(RouteProtocol::Other(PROTOCOL)));
        let entry = NeighbourEntry::from_message(&message).unwrap();
        assert!(!entry.is_foreign("eth0") && entry.is_ours("eth0"));
        let notification = |message| {
            let mut bytes = Vec::new();
            NetlinkMessage::from(message).emit(&mut bytes).unwrap();
            is_own_entry_deleted(&bytes)
        };
        assert!(!notification(RouteNetlinkMessage::NewNeighbour(
            message.clone()
        )));
        assert!(notification(RouteNetlinkMessage::DelNeighbour(
            message.clone()
        )));
        message.attributes.pop();
        assert!(!notification(RouteNetlinkMessage::DelNeighbour(message)));
    }
}
