//! Creates, repairs and deletes the overlay's own network devices, and looks up the host's devices.

use std::{borrow::Borrow, collections::BTreeMap};

use futures_util::TryStreamExt as _;
use overlay_dataplane::{
    endpoint_name,
    loopback::LOOPBACK_DEVICE,
    objects::{
        DATAGRAM_DEVICE, GRO_DEVICE, HOP_DEVICE, Link, REENTRY_DEVICE, SHARED_GRO_DEVICE,
        SPLIT_DEVICE, WRAP_DEVICE, XFRM_DEVICE,
    },
};
use overlay_ebpf::abi::{LOOPBACK_IFINDEX, MacAddr};
use overlay_primitives::{
    diagnostic::REMEDY,
    ownership::{Owned, Ownership as _},
};
use rtnetlink::{
    LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan, LinkXfrm,
    packet_route::{
        RouteNetlinkMessage,
        link::{
            AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InfoData, InfoKind, InfoNetkit, InfoVeth,
            LinkAttribute, LinkInfo, LinkMessage, NetkitMode, NetkitPolicy,
        },
    },
};

pub use self::device::{LinkDevice, LinkKind, LinkLayer};
pub(crate) use self::ownership::{
    BandwidthQueue, Configurable, ENDPOINT_ALIAS_PREFIX, LinkClaim, endpoint_mac,
};
use crate::{
    ethtool,
    rtnl::{self, Handle, Tolerate as _},
};

mod device;
mod ownership;

/// Names of the overlay's devices in the host's namespace, excluding endpoint devices.
pub const OWN_DEVICES: [&str; 8] = [
    HOP_DEVICE,
    REENTRY_DEVICE,
    WRAP_DEVICE,
    SPLIT_DEVICE,
    XFRM_DEVICE,
    DATAGRAM_DEVICE,
    GRO_DEVICE,
    SHARED_GRO_DEVICE,
];

/// A `gso_max_size` that forces software segmentation. It is smaller than any useful GSO packet,
/// but above the minimum that kernels accept.
const SEGMENTING_GSO_SIZE: u32 = 512;
/// The kernel's default `gso_max_size` (`GSO_LEGACY_MAX_SIZE`).
const DEFAULT_GSO_SIZE: u32 = 65_536;

/// A request that changes a device.
pub(crate) type Settings = LinkMessageBuilder<LinkUnspec>;

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error(transparent)]
    Netlink(#[from] rtnl::RtnlError),
    /// A device of other software has a name that the overlay needs.
    #[error(
        "device {name} is {found} that the overlay did not create, and the overlay needs its \
         name{REMEDY}rename or delete the device (`ip link delete {name}`)"
    )]
    Foreign { name: String, found: String },
    /// Another VXLAN device uses the overlay's UDP port.
    #[error(
        "VXLAN device {device} already uses UDP port {port}{REMEDY}delete that device, or \
         configure another port for the overlay"
    )]
    PortUsedByDevice { device: String, port: u16 },
    #[error(
        "UDP port {port} is in use by another socket{REMEDY}stop the process that owns the \
         socket (see `ss -ulnp`), or configure another port for the overlay"
    )]
    PortUsedBySocket { port: u16 },
    #[error("cannot change the GRO setting of {device}: {error}")]
    Gro {
        device: String,
        error: std::io::Error,
    },
    #[error("cannot change the tunnel segmentation offloads of {device}: {error}")]
    TunnelOffloads {
        device: String,
        error: std::io::Error,
    },
    #[error("device {0} does not exist")]
    Missing(String),
    #[error("device {0} has no Ethernet address")]
    NoMac(String),
    #[error(
        "cannot create device {name}: the agent computed an invalid configuration for it; please report this bug"
    )]
    InvalidConfig { name: String },
    #[error("cannot generate a random MAC address for {name}: {error}")]
    Random {
        name: String,
        error: getrandom::Error,
    },
}

/// Returns the state of the overlay's devices. A device that other software has modified is
/// reported as [`Link::Altered`]. An unrelated device with one of the overlay's names is an error.
pub async fn observe(handle: &Handle) -> Result<BTreeMap<String, Link>, LinkError> {
    let devices = list(handle).await?;
    check_reserved_names(&devices)?;
    Ok(own_links(&devices))
}

/// Fails if a device of other software has one of the names in [`OWN_DEVICES`]. The agent configures
/// those devices by name, so it must not apply a data plane then.
pub(crate) fn check_reserved_names(
    devices: &BTreeMap<String, LinkDevice>,
) -> Result<(), LinkError> {
    let mut reserved = OWN_DEVICES.iter().filter_map(|name| devices.get(*name));
    match reserved.find(|it| !it.is_ours(linked_device(devices, it))) {
        Some(foreign) => Err(LinkError::Foreign {
            name: foreign.name.clone(),
            found: foreign.kind.to_string(),
        }),
        None => Ok(()),
    }
}

/// Returns the ifindex of a device's peer or lower device, if that is in the same namespace. An XFRM
/// interface without a lower device reports 0.
fn linked_index(device: &LinkDevice) -> Option<u32> {
    (device.link).filter(|index| *index != 0 && device.peer_netns_id.is_none())
}

fn linked_device<'a>(
    devices: &'a BTreeMap<String, LinkDevice>,
    device: &LinkDevice,
) -> Option<&'a LinkDevice> {
    let index = linked_index(device)?;
    devices.values().find(|it| it.index == index)
}

/// Like [`observe`], but uses an existing device list, and skips the devices of other software.
pub(crate) fn own_links(devices: &BTreeMap<String, LinkDevice>) -> BTreeMap<String, Link> {
    let observe = |name: &str| {
        let device = devices.get(name)?;
        let linked = linked_device(devices, device);
        if [REENTRY_DEVICE, SPLIT_DEVICE].contains(&name) || !device.is_ours(linked) {
            return None;
        }
        let (link, drift) = match &device.kind {
            LinkKind::Veth { .. } => {
                let link = Link::Veth {
                    peer: REENTRY_DEVICE.to_owned(),
                    mtu: device.mtu.min(linked?.mtu),
                    segments_ipv6: (device.gso_max_size)
                        .is_some_and(|size| size <= SEGMENTING_GSO_SIZE),
                    segments_all: ethtool::has_udp_tunnel_offload(name).is_ok_and(|is_on| !is_on),
                };
                (link, describe_drift(linked?))
            }
            LinkKind::Netkit { .. } => {
                let (peer, mtu) = (SPLIT_DEVICE.to_owned(), device.mtu.min(linked?.mtu));
                (Link::Netkit { peer, mtu }, describe_drift(linked?))
            }
            &LinkKind::Xfrm { if_id } => {
                let mtu = device.mtu;
                (Link::Xfrm { if_id, mtu }, None)
            }
            LinkKind::Vxlan(vxlan) if vxlan.external => (
                Link::VxlanExternal { port: vxlan.port },
                (!vxlan.zero_checksum6_rx).then(|| format!("{name} rejects zero UDP checksums")),
            ),
            LinkKind::Vxlan(vxlan) => (Link::VxlanShared { port: vxlan.port }, None),
            _ => return None,
        };
        let drift = describe_drift(device).or(drift);
        Some((name.to_owned(), drift.map_or(link, Link::Altered)))
    };
    OWN_DEVICES.into_iter().filter_map(observe).collect()
}

/// Describes how a device deviates from the settings that [`create`] applies. Settings that
/// [`Link`] represents are not checked here.
fn describe_drift(device: &LinkDevice) -> Option<String> {
    let name = &device.name;
    if !device.up {
        Some(format!("{name} is down"))
    } else if !matches!(device.addr_gen, None | Some(In6AddrGenMode::None)) {
        Some(format!("{name} has IPv6 address generation enabled"))
    } else {
        device
            .master
            .map(|_| format!("{name} was added to a bridge, bond or VRF"))
    }
}

/// Updates the device `name` to match `link`. Creates the device, repairs it in place, or recreates
/// it if the differing setting is immutable.
pub async fn create(handle: &Handle, name: &str, link: &Link) -> Result<(), LinkError> {
    let existing = observe(handle).await?.remove(name);
    if existing.as_ref() == Some(link) {
        return Ok(());
    }
    match link {
        Link::Veth {
            peer,
            mtu,
            segments_ipv6,
            segments_all,
        } => {
            if existing.is_none() {
                let peer_message = LinkMessageBuilder::<LinkUnspec>::new()
                    .name(peer.as_str())
                    .address(random_mac(peer)?.0.to_vec())
                    .mtu(*mtu)
                    .build();
                let message = LinkVeth::new(name, peer)
                    .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer_message)]))
                    .address(random_mac(name)?.0.to_vec())
                    .mtu(*mtu)
                    .build();
                add(handle, name, message).await?;
            }
            limit_gso(handle, name, *segments_ipv6).await?;
            ethtool::set_tunnel_offloads(name, !segments_all).map_err(|error| {
                LinkError::TunnelOffloads {
                    device: name.to_owned(),
                    error,
                }
            })?;
            for end in [name, peer] {
                bring_up(handle, &get_own(handle, end).await?, Some(*mtu)).await?;
            }
        }
        Link::Netkit { peer, mtu } => {
            if existing.is_none() {
                add(handle, name, closed_netkit_pair(name, peer)?).await?;
            }
            for end in [name, peer] {
                bring_up(handle, &get_own(handle, end).await?, Some(*mtu)).await?;
            }
        }
        Link::Xfrm { if_id, mtu } => {
            if !matches!(list(handle).await?.get(name), Some(LinkDevice { kind: LinkKind::Xfrm { if_id: found }, .. }) if found == if_id)
            {
                delete(handle, name).await?;
                let message = LinkMessageBuilder::<LinkXfrm>::new(name)
                    .if_id(*if_id)
                    .mtu(*mtu)
                    .build();
                add(handle, name, message).await?;
            }
            ethtool::set_gro(name, name != DATAGRAM_DEVICE).map_err(|error| LinkError::Gro {
                device: name.to_owned(),
                error,
            })?;
            bring_up(handle, &get_own(handle, name).await?, Some(*mtu)).await?;
        }
        Link::VxlanExternal { port } => {
            let devices = list(handle).await?;
            if let Some(other) = devices.values().find(|other| {
                ![name, SHARED_GRO_DEVICE].contains(&other.name.as_str())
                    && matches!(&other.kind, LinkKind::Vxlan(vxlan) if vxlan.port == *port)
            }) {
                return Err(LinkError::PortUsedByDevice {
                    device: other.name.clone(),
                    port: *port,
                });
            }
            // An `external` VXLAN device needs exclusive use of the port.
            delete(handle, SHARED_GRO_DEVICE).await?;
            if !matches!(devices.get(name), Some(LinkDevice { kind: LinkKind::Vxlan(vxlan), .. })
                if vxlan.external && vxlan.zero_checksum6_rx && vxlan.port == *port)
            {
                delete(handle, name).await?;
                let message = LinkMessageBuilder::<LinkVxlan>::new(name)
                    .address(random_mac(name)?.0.to_vec())
                    .port(*port)
                    .collect_metadata(true)
                    .learning(false)
                    .udp_zero_csum6_rx(true)
                    .build();
                add(handle, name, message).await?;
            }
            bring_up_vxlan(handle, name, *port).await?;
        }
        Link::VxlanShared { port } => {
            // Delete the overlay's `external` VXLAN device, which would keep all other devices from
            // using the UDP port.
            delete(handle, GRO_DEVICE).await?;
            if !matches!(find(handle, name).await?, Some(LinkDevice { kind: LinkKind::Vxlan(vxlan), .. })
                if !vxlan.external && vxlan.port == *port)
            {
                delete(handle, name).await?;
                // No network uses VNI 0, so no packet is addressed to this device.
                let message = LinkVxlan::new(name, 0)
                    .address(random_mac(name)?.0.to_vec())
                    .port(*port)
                    .learning(false)
                    .build();
                add(handle, name, message).await?;
            }
            bring_up_vxlan(handle, name, *port).await?;
        }
        Link::Altered(_) => {
            return Err(LinkError::InvalidConfig {
                name: name.to_owned(),
            });
        }
    }
    Ok(())
}

/// Brings a VXLAN device up, which binds its UDP socket.
async fn bring_up_vxlan(handle: &Handle, name: &str, port: u16) -> Result<(), LinkError> {
    match bring_up(handle, &get_own(handle, name).await?, None).await {
        Err(LinkError::Netlink(error)) if error.errno() == Some(libc::EADDRINUSE) => {
            Err(LinkError::PortUsedBySocket { port })
        }
        result => result,
    }
}

/// Returns the request for a netkit pair that drops the packets of both ends by default.
fn closed_netkit_pair(name: &str, peer: &str) -> Result<LinkMessage, LinkError> {
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(peer)
        .address(random_mac(peer)?.0.to_vec());
    let attributes = vec![
        InfoNetkit::Mode(NetkitMode::L2),
        InfoNetkit::Policy(NetkitPolicy::Drop),
        InfoNetkit::PeerPolicy(NetkitPolicy::Drop),
        InfoNetkit::Peer(peer.build()),
    ];
    Ok(
        LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Netkit)
            .set_info_data(InfoData::Netkit(attributes))
            .name(name)
            .address(random_mac(name)?.0.to_vec())
            .build(),
    )
}

/// Generates a random, locally administered MAC address for a new device. If the device were
/// created without one, udev would change the address after the agent has recorded it
/// (`MACAddressPolicy=persistent`).
pub(crate) fn random_mac(name: &str) -> Result<MacAddr, LinkError> {
    let mut mac = [0; 6];
    getrandom::fill(&mut mac).map_err(|error| LinkError::Random {
        name: name.to_owned(),
        error,
    })?;
    // Clear the multicast bit (bit 0) and set the locally administered bit (bit 1), as defined by
    // IEEE 802.
    mac[0] = mac[0] & 0xfc | 2;
    Ok(MacAddr(mac))
}

/// Sets a device's `gso_max_size`. Packets of at least that size are segmented in software before
/// transmission (`gso_features_check`, net/core/dev.c).
///
/// Since Linux 6.3, this limit applies only to IPv6, and IPv4 has a separate attribute, which older
/// kernels ignore.
async fn limit_gso(handle: &Handle, name: &str, segments_ipv6: bool) -> Result<(), LinkError> {
    let size = if segments_ipv6 {
        SEGMENTING_GSO_SIZE
    } else {
        DEFAULT_GSO_SIZE
    };
    let device = get_own(handle, name).await?;
    let action = format!("limit the GSO size of {name}");
    change(handle, &device, action, |it| {
        it.append_attribute(LinkAttribute::GsoMaxSize(size))
            .append_attribute(LinkAttribute::GsoIpv4MaxSize(DEFAULT_GSO_SIZE))
    })
    .await
}

pub(crate) async fn add(
    handle: &Handle,
    name: &str,
    message: LinkMessage,
) -> Result<(), LinkError> {
    let mut action = format!("create device {name}");
    // The type identifies the module that the kernel may lack.
    for attribute in &message.attributes {
        if let LinkAttribute::LinkInfo(infos) = attribute
            && let Some(LinkInfo::Kind(kind)) = infos.first()
        {
            action = format!("{action} of type {kind}");
        }
    }
    handle
        .inner()
        .link()
        .add(message)
        .execute()
        .await
        .map_err(|error| rtnl::RtnlError::new(action, error).into())
}

/// Disables IPv6 address generation, then sets the MTU and brings the device up. A device that came
/// up first would already have a link-local address.
pub(crate) async fn bring_up(
    handle: &Handle,
    device: &Owned<Configurable>,
    mtu: Option<u32>,
) -> Result<(), LinkError> {
    disable_ipv6_addr_gen(handle, device).await?;
    let action = format!("configure device {}", device.name);
    change(handle, device, action, |it| match mtu {
        Some(mtu) => it.nocontroller().up().mtu(mtu),
        None => it.nocontroller().up(),
    })
    .await
}

/// Sets `addrgenmode none`. Does nothing on a kernel without IPv6.
async fn disable_ipv6_addr_gen(
    handle: &Handle,
    device: &Owned<Configurable>,
) -> Result<(), LinkError> {
    let name = &device.name;
    let message = LinkUnspec::new_with_ifindex(device.index)
        .append_attribute(LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(
            vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)],
        )]))
        .build();
    handle
        .inner()
        .link()
        .set(message)
        .execute()
        .await
        .tolerate(
            || format!("disable IPv6 address generation on device {name}"),
            &[libc::EAFNOSUPPORT, libc::EOPNOTSUPP],
        )?;
    Ok(())
}

/// Overwrites the device's settings with those that `settings` adds to the request.
pub(crate) async fn change(
    handle: &Handle,
    device: &Owned<Configurable>,
    action: String,
    settings: impl FnOnce(Settings) -> Settings,
) -> Result<(), LinkError> {
    let message = settings(LinkUnspec::new_with_ifindex(device.index)).build();
    let changed = handle.inner().link().change(message).execute().await;
    changed.tolerate(|| action, &[])?;
    Ok(())
}

/// Brings a device up, and changes none of its settings. Use this only in a probe's private
/// namespace, or for the loopback device during an attach. `netns` names the namespace in errors.
pub(crate) async fn set_up(handle: &Handle, name: &str, netns: &str) -> Result<(), LinkError> {
    let up = LinkUnspec::new_with_ifindex(index(handle, name).await?).up();
    let changed = handle.inner().link().change(up.build()).execute().await;
    changed.tolerate(|| format!("bring {name} up in {netns}"), &[])?;
    Ok(())
}

/// Returns the overlay's device `name`. Fails if a device of other software has that name.
async fn get_own(handle: &Handle, name: &str) -> Result<Owned<Configurable>, LinkError> {
    let device = get(handle, name).await?;
    let linked = find_linked(handle, &device).await?;
    Configurable::check(&device, LinkClaim::Marked(linked.as_ref()))
}

async fn find_linked(
    handle: &Handle,
    device: &LinkDevice,
) -> Result<Option<LinkDevice>, LinkError> {
    match linked_index(device) {
        Some(index) => find_by_index(handle, index).await,
        None => Ok(None),
    }
}

/// Deletes the overlay's device `name`. Does nothing if no device has that name, or if the device
/// belongs to other software.
pub async fn delete(handle: &Handle, name: &str) -> Result<(), LinkError> {
    let Some(device) = find(handle, name).await? else {
        return Ok(());
    };
    let linked = find_linked(handle, &device).await?;
    match Owned::check(device, linked.as_ref()) {
        Ok(device) => delete_owned(handle, &device).await,
        Err(_foreign) => Ok(()),
    }
}

/// Deletes the ifb device of the container in a stored endpoint, if it has one.
pub(crate) async fn delete_bandwidth_queue(
    handle: &Handle,
    network: &str,
    container: &str,
) -> Result<(), LinkError> {
    let Some(device) = find(handle, &BandwidthQueue::name(network, container)).await? else {
        return Ok(());
    };
    match Owned::check(BandwidthQueue(device), (network, container)) {
        Ok(queue) => delete_owned(handle, &queue).await,
        Err(_foreign) => Ok(()),
    }
}

async fn delete_owned(
    handle: &Handle,
    device: &Owned<impl Borrow<LinkDevice>>,
) -> Result<(), LinkError> {
    let LinkDevice { index, name, .. } = Borrow::<LinkDevice>::borrow(&**device);
    let deleted = handle.inner().link().del_ifindex(*index).execute().await;
    deleted.tolerate(|| format!("delete device {name}"), &[libc::ENODEV])?;
    Ok(())
}

/// Returns a device's ifindex, or [`LinkError::Missing`] if the device does not exist.
pub async fn index(handle: &Handle, name: &str) -> Result<u32, LinkError> {
    Ok(get(handle, name).await?.index)
}

/// Returns a device's Ethernet address, or [`LinkError::NoMac`] if it has none.
pub async fn mac(handle: &Handle, name: &str) -> Result<MacAddr, LinkError> {
    let device = get(handle, name).await?;
    device.mac.ok_or(LinkError::NoMac(device.name))
}

/// Returns the name of the device with this ifindex, if it exists.
pub async fn name_by_index(handle: &Handle, index: u32) -> Result<Option<String>, LinkError> {
    Ok(find_by_index(handle, index).await?.map(|it| it.name))
}

async fn find_by_index(handle: &Handle, index: u32) -> Result<Option<LinkDevice>, LinkError> {
    let mut found = handle.inner().link().dump().match_ifindex(index).execute();
    let message = found
        .try_next()
        .await
        .tolerate(|| format!("look up device {index}"), &[libc::ENODEV])?
        .flatten();
    Ok(message.as_ref().map(LinkDevice::from_message))
}

pub async fn get(handle: &Handle, name: &str) -> Result<LinkDevice, LinkError> {
    find(handle, name)
        .await?
        .ok_or_else(|| LinkError::Missing(name.to_owned()))
}

pub async fn find(handle: &Handle, name: &str) -> Result<Option<LinkDevice>, LinkError> {
    // The `match_name` of the `rtnetlink` crate would not find a device by an alternative name.
    let query = RouteNetlinkMessage::GetLink(LinkUnspec::new_with_name(name).build());
    let action = || format!("look up device {name}");
    Ok(match handle.get(query, action, &[libc::ENODEV]).await? {
        Some(RouteNetlinkMessage::NewLink(found)) => Some(LinkDevice::from_message(&found)),
        _ => None,
    })
}

/// Lists all devices of the namespace, keyed by name.
pub async fn list(handle: &Handle) -> Result<BTreeMap<String, LinkDevice>, LinkError> {
    let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
    let device = |object| match object {
        RouteNetlinkMessage::NewLink(message) => Some(LinkDevice::from_message(&message)),
        _ => None,
    };
    let devices = handle.dump("devices", request, device).await?;
    Ok(devices
        .into_iter()
        .map(|device| (device.name.clone(), device))
        .collect())
}

/// Returns whether the loopback device is up and has its usual name. An administrator can change both.
pub fn is_loopback_usable(devices: &BTreeMap<String, LinkDevice>) -> bool {
    let device = devices.get(LOOPBACK_DEVICE);
    device.is_some_and(|it| it.up && it.index == LOOPBACK_IFINDEX)
}

/// Returns the devices that could carry underlay traffic: all except loopback, the overlay's own
/// devices and endpoint devices.
pub fn underlay_candidates(
    devices: &BTreeMap<String, LinkDevice>,
) -> impl Iterator<Item = &LinkDevice> {
    devices.values().filter(|device| {
        let name = device.name.as_str();
        let has_generated_name =
            endpoint_name::is_endpoint_name(name) || endpoint_name::is_gateway_name(name);
        let endpoint = (has_generated_name && device.kind.is_pair())
            || device.is_endpoint()
            || device.is_upper_device()
            || device.is_bandwidth_queue();
        !device.loopback && !OWN_DEVICES.contains(&name) && !endpoint
    })
}
