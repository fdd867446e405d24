//! Lists, adds and removes the IP addresses of network devices through rtnetlink.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_dataplane::{
    objects::DeviceAddress,
    underlay::{AddressAssignment, VtepDevice},
};
use overlay_primitives::ownership::{Owned, Ownership};
use rtnetlink::packet_route::{
    RouteNetlinkMessage,
    address::{
        AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage,
        AddressProtocol, AddressScope,
    },
};

use super::links::{self, LinkError};
use crate::{
    routing::routes,
    rtnl::{Handle, Tolerate as _},
};

/// The `IFA_PROTO` value (Linux 5.18) that marks the addresses added by the agent. The kernel
/// reports it in dumps, which distinguishes them from addresses that a container's own software
/// added.
const PROTOCOL: AddressProtocol = AddressProtocol::Other(0x6f);

/// Returns the addresses that the agent added to its own devices ([`links::OWN_DEVICES`]).
pub async fn observe(
    handle: &Handle,
    devices: &BTreeMap<String, links::LinkDevice>,
) -> Result<BTreeSet<DeviceAddress>, LinkError> {
    let own_devices: BTreeMap<u32, &str> = links::OWN_DEVICES
        .iter()
        .filter_map(|name| Some((devices.get(*name)?.index, *name)))
        .collect();
    Ok(list_all(handle)
        .await?
        .into_iter()
        .filter(|entry| entry.is_owned)
        .filter_map(|entry| {
            Some(DeviceAddress {
                device: (*own_devices.get(&entry.index)?).to_owned(),
                address: entry.address,
                prefix_length: entry.prefix_length,
            })
        })
        .collect())
}

/// Adds an address with host scope. Succeeds if the address already exists.
pub async fn add(handle: &Handle, desired: &DeviceAddress) -> Result<(), LinkError> {
    let index = links::index(handle, &desired.device).await?;
    add_by_index(
        handle,
        index,
        &desired.device,
        (desired.address, desired.prefix_length),
        AddressScope::Host,
    )
    .await
}

/// Removes an address. Succeeds if the address or its device does not exist.
pub async fn remove(handle: &Handle, address: &DeviceAddress) -> Result<(), LinkError> {
    let Some(device) = links::find(handle, &address.device).await? else {
        return Ok(());
    };
    remove_by_index(
        handle,
        device.index,
        &device.name,
        (address.address, address.prefix_length),
    )
    .await
}

/// Returns the host's addresses, excluding those that the agent added.
pub async fn host_addresses(
    handle: &Handle,
) -> Result<BTreeMap<IpAddr, AddressAssignment>, LinkError> {
    let found = list_all(handle).await?.into_iter();
    let foreign = found.filter(|found| !found.is_owned);
    let location = |found: &AddressEntry| AddressAssignment {
        device: found.index,
        prefix_length: found.prefix_length,
    };
    Ok(foreign
        .map(|found| (found.address, location(&found)))
        .collect())
}

/// Returns the addresses of the devices whose ifindex satisfies `is_selected`.
pub(crate) async fn on_devices(
    handle: &Handle,
    is_selected: impl Fn(u32) -> bool,
) -> Result<BTreeSet<IpAddr>, LinkError> {
    Ok(AddressList::read(handle).await?.on_devices(is_selected))
}

/// Maps each of `addresses` to the device that it is assigned to. Addresses that the host does not
/// have are omitted.
pub async fn vtep_devices(
    handle: &Handle,
    devices: &BTreeMap<String, links::LinkDevice>,
    addresses: &[IpAddr],
) -> Result<BTreeMap<IpAddr, VtepDevice>, LinkError> {
    Ok(AddressList::read(handle)
        .await?
        .vtep_devices(devices, addresses))
}

/// One dump of a namespace's addresses, which answers several queries.
pub(crate) struct AddressList(Vec<AddressEntry>);

impl AddressList {
    pub(crate) async fn read(handle: &Handle) -> Result<Self, LinkError> {
        list_all(handle).await.map(Self)
    }

    pub(crate) fn has_address_in(&self, subnet: IpNet) -> bool {
        self.0.iter().any(|it| subnet.contains(&it.address))
    }

    /// Iterates over the addresses without a lifetime, each with its prefix length and its device's
    /// ifindex.
    pub(crate) fn permanent(&self) -> impl Iterator<Item = (IpNet, u32)> {
        let found = self.0.iter().filter(|it| it.is_permanent);
        found.filter_map(|it| Some((IpNet::new(it.address, it.prefix_length).ok()?, it.index)))
    }

    /// See [`on_devices`].
    pub(crate) fn on_devices(&self, is_selected: impl Fn(u32) -> bool) -> BTreeSet<IpAddr> {
        let selected = self.0.iter().filter(|it| is_selected(it.index));
        selected.map(|it| it.address).collect()
    }

    /// See [`vtep_devices`].
    pub(crate) fn vtep_devices(
        &self,
        devices: &BTreeMap<String, links::LinkDevice>,
        addresses: &[IpAddr],
    ) -> BTreeMap<IpAddr, VtepDevice> {
        let holder = |address: &IpAddr| {
            let found = self.0.iter().find(|found| found.address == *address)?;
            let mut devices = devices.values();
            let device = devices.find(|device| device.index == found.index)?;
            Some(VtepDevice {
                mtu: device.mtu_for(*address),
                device: device.name.clone(),
            })
        };
        let held = addresses.iter();
        held.filter_map(|address| Some((*address, holder(address)?)))
            .collect()
    }
}

/// Returns the addresses, with prefix lengths, that the agent added to the device with this
/// ifindex.
pub(crate) async fn list_owned(
    handle: &Handle,
    index: u32,
) -> Result<BTreeSet<(IpAddr, u8)>, LinkError> {
    Ok(list_all(handle)
        .await?
        .into_iter()
        .filter(|entry| entry.is_owned && entry.index == index)
        .map(|entry| (entry.address, entry.prefix_length))
        .collect())
}

/// Returns the agent's IPv4 host addresses (/32) that precede the device's first address with a subnet.
pub(crate) async fn leading_host_addresses(
    handle: &Handle,
    index: u32,
) -> Result<Vec<(IpAddr, u8)>, LinkError> {
    let all = list_all(handle).await?.into_iter();
    let own = all.filter(|it| it.index == index && it.is_owned && it.address.is_ipv4());
    let leading = own.take_while(|it| it.prefix_length == 32);
    Ok(leading.map(|it| (it.address, it.prefix_length)).collect())
}

/// Adds or replaces an address, without duplicate address detection. The detection probes would
/// never get a reply, and would leave the address unusable for a second.
pub(crate) async fn add_by_index(
    handle: &Handle,
    index: u32,
    device: &str,
    (address, prefix_length): (IpAddr, u8),
    scope: AddressScope,
) -> Result<(), LinkError> {
    let mut request = handle
        .inner()
        .address()
        .replace_ip(index, address, prefix_length);
    let message = request.message_mut();
    message.header.scope = scope;
    message.attributes.extend([
        AddressAttribute::Flags(AddressFlags::NoDad),
        AddressAttribute::Protocol(PROTOCOL),
    ]);
    if prefix_length == 128 && device.starts_with(overlay_dataplane::endpoint_name::GATEWAY_PREFIX)
    {
        // Every host's gateway has this address. A preferred lifetime of 0 keeps the kernel from
        // selecting it as a source address.
        let mut lifetimes = AddressCacheInfo::default();
        lifetimes.ifa_valid = u32::MAX;
        message
            .attributes
            .push(AddressAttribute::CacheInfo(lifetimes));
    }
    let action = || format!("add address {address}/{prefix_length} to {device}");
    request.execute().await.tolerate(action, &[])?;
    Ok(())
}

/// Removes an address if it carries the agent's mark.
pub(crate) async fn remove_by_index(
    handle: &Handle,
    index: u32,
    device: &str,
    address: (IpAddr, u8),
) -> Result<(), LinkError> {
    remove_if_own(handle, index, device, address, &BTreeSet::new()).await
}

/// Removes an address if it carries the agent's mark, or is among the addresses that the cluster has
/// `assigned` to the device.
pub(crate) async fn remove_if_own(
    handle: &Handle,
    index: u32,
    device: &str,
    address: (IpAddr, u8),
    assigned: &BTreeSet<(IpAddr, u8)>,
) -> Result<(), LinkError> {
    let mut entries = list_all(handle).await?.into_iter();
    let entry = entries.find(|it| it.index == index && (it.address, it.prefix_length) == address);
    match entry.and_then(|it| Owned::check(it, assigned).ok()) {
        Some(entry) => delete(handle, device, entry).await,
        None => Ok(()),
    }
}

async fn delete(
    handle: &Handle,
    device: &str,
    entry: Owned<AddressEntry>,
) -> Result<(), LinkError> {
    let (index, address, prefix_length) = (entry.index, entry.address, entry.prefix_length);
    let mut message = AddressMessage::default();
    message.header.family = routes::family(address);
    message.header.index = index;
    message.header.prefix_len = prefix_length;
    message.attributes.push(AddressAttribute::Local(address));
    handle
        .inner()
        .address()
        .del(message)
        .execute()
        .await
        .tolerate(
            || format!("remove address {address}/{prefix_length} from {device}"),
            &[libc::EADDRNOTAVAIL, libc::ENODEV],
        )?;
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct AddressEntry {
    index: u32,
    address: IpAddr,
    prefix_length: u8,
    is_owned: bool,
    /// Whether the address has no lifetime, unlike one from DHCP or a router advertisement.
    is_permanent: bool,
}

impl Ownership for AddressEntry {
    /// The addresses that the cluster has assigned to the entry's device.
    type Evidence<'a> = &'a BTreeSet<(IpAddr, u8)>;

    fn is_ours(&self, assigned: Self::Evidence<'_>) -> bool {
        self.is_owned || assigned.contains(&(self.address, self.prefix_length))
    }
}

impl AddressEntry {
    fn from_message(message: &AddressMessage) -> Option<Self> {
        let mut local = None;
        let mut plain = None;
        let mut is_owned = false;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::Local(address) => local = Some(*address),
                // `IFA_ADDRESS` is the remote address on a point-to-point link, and the local
                // address otherwise. IPv6 addresses normally have only this attribute.
                AddressAttribute::Address(address) => plain = Some(*address),
                AddressAttribute::Protocol(protocol) => is_owned = *protocol == PROTOCOL,
                _ => {}
            }
        }
        Some(Self {
            index: message.header.index,
            address: local.or(plain)?,
            prefix_length: message.header.prefix_len,
            is_owned,
            is_permanent: message.header.flags.contains(AddressHeaderFlags::Permanent),
        })
    }
}

async fn list_all(handle: &Handle) -> Result<Vec<AddressEntry>, LinkError> {
    let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let found = |object| match object {
        RouteNetlinkMessage::NewAddress(message) => AddressEntry::from_message(&message),
        _ => None,
    };
    Ok(handle.dump("addresses", request, found).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn point_to_point_link_uses_local_address() {
        let mut message = AddressMessage::default();
        message.header.prefix_len = 32;
        message.attributes = vec![
            AddressAttribute::Address("10.0.0.2".parse().unwrap()),
            AddressAttribute::Local("10.0.0.1".parse().unwrap()),
        ];
        let found = AddressEntry::from_message(&message).unwrap();
        assert_eq!(found.address, "10.0.0.1".parse::<IpAddr>().unwrap());
        assert!(!found.is_owned);
    }
}
