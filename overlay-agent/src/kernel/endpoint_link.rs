//! The pair of devices of a local endpoint: one end in the container, under the name and with the
//! addresses the container sees; the other on the host, bare, behind `endpoint_tx`.

use std::{collections::BTreeMap, io};

use ipnet::IpNet;
use overlay_core::{
    dataplane::{
        desired::{NetnsRef, Route},
        endpoint_name,
        objects::{Change, EndpointLink},
    },
    diagnostic::REMEDY,
};
use overlay_ebpf::abi::MacAddr;
use rtnetlink::{LinkUnspec, packet_route::link::LinkAttribute};

use self::{alias::Alias, inside::Inside};
use super::{
    addresses,
    links::{self, LinkDevice},
    netns::{self, Netns},
    rtnl::{self, Handle},
    sysctl,
};

mod alias;
mod inside;
mod other_ways;
mod pair;
mod routes;

pub use pair::has_netkit;

#[derive(Debug, thiserror::Error)]
pub enum EndpointLinkError {
    #[error(transparent)]
    Netlink(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Link(#[from] links::LinkError),
    #[error(transparent)]
    Address(#[from] addresses::InterfaceAddressError),
    #[error(transparent)]
    Netns(#[from] netns::NetnsError),
    #[error(transparent)]
    Sysctl(#[from] sysctl::SysctlError),
    /// The container would be the host.
    #[error("endpoint {device} cannot be placed in the host's own network namespace ({netns})")]
    HostNetns { device: String, netns: String },
    #[error(
        "{netns} already has an interface {interface}{REMEDY}remove that interface, or choose \
         another interface name for the endpoint"
    )]
    InterfaceTaken { interface: String, netns: String },
    /// The name of the host-side device is another's, or another endpoint's.
    #[error(
        "device {device} is {found}, not the host side of this endpoint{REMEDY}remove it (`ip link delete {device}`)"
    )]
    DeviceTaken { device: String, found: String },
    /// Another has a route there.
    #[error(
        "{netns} already has a route with the same destination as {route}{REMEDY}remove the \
         existing route (`ip route delete`), or omit the new route"
    )]
    RouteTaken { route: Route, netns: String },
    #[error("the endpoint's namespace path and interface name are too long: they need {length} bytes \
         in the device alias, and the limit is {limit}{REMEDY}use a shorter path for the \
         namespace", limit = alias::LIMIT)]
    AliasTooLong { length: usize },
    #[error("cannot configure offloads on {interface} in {netns}: {error}")]
    Offloads {
        interface: String,
        netns: String,
        error: io::Error,
    },
}

/// Settings of the host side, below `net/`: until `endpoint_tx` is attached, and should it ever be
/// gone, nothing that a container sends may reach the host's IP stack. No address is on the device
/// and no route leads there, so strict reverse-path filtering refuses every source.
const HOST_SIDE: [(&str, &str, &str); 7] = [
    ("ipv6", "disable_ipv6", "1"),
    ("ipv4", "forwarding", "0"),
    ("ipv4", "rp_filter", "1"),
    ("ipv4", "arp_ignore", "8"),
    ("ipv4", "accept_local", "0"),
    ("ipv4", "drop_unicast_in_l2_multicast", "1"),
    ("ipv4", "drop_gratuitous_arp", "1"),
];

/// The endpoint pairs of this host, by host-side device.
///
/// What was changed on a pair, or cannot be examined any more, is in [`EndpointLink::altered`].
pub async fn observe(handle: &Handle) -> Result<BTreeMap<String, EndpointLink>, EndpointLinkError> {
    observe_beside(&links::list(handle).await?, Seen::default()).await
}

/// The pair with this host side.
pub async fn observe_one(device: &str) -> Result<Option<EndpointLink>, EndpointLinkError> {
    let Some(device) = find(&Handle::open()?, device).await? else {
        return Ok(None);
    };
    endpoint(&device, look_inside(&device).await?).map(Some)
}

/// As [`observe`] among these devices, without a look into the namespaces that were looked into
/// already.
pub async fn observe_beside(
    devices: &BTreeMap<String, LinkDevice>,
    mut seen: Seen,
) -> Result<BTreeMap<String, EndpointLink>, EndpointLinkError> {
    let mut endpoints = BTreeMap::new();
    for (name, device) in devices {
        if is_endpoint(device) {
            let inside = match seen.take(device) {
                Some(inside) => inside,
                None => look_inside(device).await?,
            };
            endpoints.insert(name.clone(), endpoint(device, inside)?);
        }
    }
    Ok(endpoints)
}

/// Container's ends that were found as they should be, for a look that is not done at one go: looking
/// into a thousand namespaces takes seconds.
#[derive(Debug, Default)]
pub struct Seen {
    inside: BTreeMap<String, (LinkDevice, Found)>,
    /// The host sides that are still to be looked behind; `None` before they are listed.
    left: Option<Vec<LinkDevice>>,
}

impl Seen {
    fn take(&mut self, device: &LinkDevice) -> Option<Found> {
        let (seen, inside) = self.inside.remove(&device.name)?;
        is_same(&seen, device).then_some(inside)
    }

    /// The endpoint is changed, and has to be looked at again.
    fn forget(&mut self, device: &str) {
        self.inside.remove(device);
    }
}

/// Of the host side itself nothing is kept.
fn is_same(seen: &LinkDevice, now: &LinkDevice) -> bool {
    (seen.index, &seen.kind, &seen.alias) == (now.index, &now.kind, &now.alias)
}

/// Looks into so many more namespaces; whether none is left. It may be dropped, and goes on where it
/// was.
pub async fn look(
    handle: &Handle,
    seen: &mut Seen,
    at_most: usize,
) -> Result<bool, EndpointLinkError> {
    let left = match &mut seen.left {
        Some(left) => left,
        left => {
            let devices = links::list(handle).await?.into_values();
            left.insert(devices.filter(is_endpoint).collect())
        }
    };
    for _ in 0..at_most {
        let Some(device) = left.last() else {
            break;
        };
        let inside = look_inside(device).await?;
        let Some(device) = left.pop() else {
            break;
        };
        // What is not as it should be is looked at once more before it is told.
        if matches!(&inside, Found::Inside(_, inside) if inside.altered.is_none()) {
            seen.inside.insert(device.name.clone(), (device, inside));
        }
    }
    Ok(left.is_empty())
}

/// A process in the namespace of an endpoint that can't be reached by its name any more; `None` if there is none, or no
/// such endpoint.
pub async fn process_behind(
    handle: &Handle,
    device: &str,
) -> Result<Option<u32>, EndpointLinkError> {
    let Some(device) = links::find(handle, device).await?.filter(is_endpoint) else {
        return Ok(None);
    };
    let own = Netns::current()?.id();
    for (id, process) in netns::process_namespaces() {
        if id == own {
            continue;
        }
        // A process that has ended meanwhile is none.
        if let Ok(netns) = Netns::open(&NetnsRef::Pid(process))
            && inside::examine(&netns, &device).await?.is_some()
        {
            return Ok(Some(process));
        }
    }
    Ok(None)
}

/// The name that a container engine gave the other end of `device` in a namespace; `None` as long as it is not there. The
/// container reaches `subnets` by no other way from then on.
pub async fn taken(
    device: &str,
    netns: &NetnsRef,
    subnets: Vec<IpNet>,
) -> Result<Option<String>, EndpointLinkError> {
    let handle = Handle::open()?;
    let device = links::get(&handle, device).await?;
    inside::taken(&Netns::open(netns)?, &device, subnets).await
}

/// Whether an interface is in the namespace of the caller.
pub fn is_here(interface: &str) -> bool {
    nix::net::if_::if_nametoindex(interface).is_ok()
}

fn is_endpoint(device: &LinkDevice) -> bool {
    device.name.starts_with(endpoint_name::ENDPOINT_PREFIX)
        && device.kind.is_pair()
        && device
            .alias
            .as_ref()
            .is_none_or(|alias| Alias::parse(alias).is_some())
}

/// What can be said of the container's end of a pair.
#[derive(Debug)]
enum Found {
    HalfMade,
    /// Of a container engine, which moves and sets up the container's end.
    Engine(Alias, MacAddr),
    Lost(Alias, String),
    Inside(Alias, Inside),
}

async fn look_inside(device: &LinkDevice) -> Result<Found, EndpointLinkError> {
    let Some(alias) = device.alias.as_deref().and_then(Alias::parse) else {
        return Ok(Found::HalfMade);
    };
    if let NetnsRef::Runtime(mac) = alias.netns {
        return Ok(Found::Engine(alias, mac));
    }
    let inside = match Netns::open(&alias.netns) {
        Ok(open) => inside::examine(&open, device).await?,
        Err(error) => return Ok(Found::Lost(alias, error.to_string())),
    };
    Ok(match inside {
        Some(inside) => Found::Inside(alias, inside),
        None => Found::Lost(
            alias,
            "the container interface is not in the endpoint's network namespace".to_owned(),
        ),
    })
}

/// The pair, with its host side as it is now.
fn endpoint(device: &LinkDevice, found: Found) -> Result<EndpointLink, EndpointLinkError> {
    let (Alias { netns, .. }, inside) = match found {
        Found::HalfMade => {
            return Ok(unknown(
                device,
                "the endpoint was only partially created".to_owned(),
            ));
        }
        Found::Engine(Alias { netns, interface }, mac) => {
            return Ok(EndpointLink {
                netns,
                interface,
                mac,
                addresses: Default::default(),
                routes: Default::default(),
                mtu: device.mtu,
                altered: host_side_altered(device, device.mtu)?,
                implied_routes: Default::default(),
            });
        }
        Found::Lost(Alias { netns, interface }, why) => {
            return Ok(EndpointLink {
                netns,
                interface,
                ..unknown(device, why)
            });
        }
        Found::Inside(alias, inside) => (alias, inside),
    };
    let Inside {
        interface,
        mac,
        mtu,
        addresses,
        routes,
        implied_routes,
        altered,
    } = inside;
    let altered = match altered {
        Some(altered) => Some(altered),
        None => host_side_altered(device, mtu)?,
    };
    Ok(EndpointLink {
        netns,
        interface,
        mac,
        addresses,
        routes,
        implied_routes,
        mtu,
        altered,
    })
}

/// An endpoint of which nothing but the host side is known.
fn unknown(device: &LinkDevice, why: String) -> EndpointLink {
    EndpointLink {
        netns: NetnsRef::Path(Default::default()),
        interface: String::new(),
        mac: MacAddr([0; 6]),
        addresses: Default::default(),
        routes: Default::default(),
        mtu: device.mtu,
        altered: Some(why),
        implied_routes: Default::default(),
    }
}

fn host_side_altered(device: &LinkDevice, mtu: u32) -> Result<Option<String>, EndpointLinkError> {
    let name = &device.name;
    if !device.up {
        return Ok(Some(format!("{name} is down")));
    }
    if device.master {
        return Ok(Some(format!("{name} was added to a bridge, bond or VRF")));
    }
    if device.mtu != mtu {
        return Ok(Some(format!("{name} has MTU {}", device.mtu)));
    }
    for (path, value) in host_side_settings(name) {
        if let Some(found) = sysctl::read(&path)?
            && found != value
        {
            return Ok(Some(format!("{path} is {found}")));
        }
    }
    Ok(None)
}

fn host_side_settings(device: &str) -> impl Iterator<Item = (String, &'static str)> {
    HOST_SIDE
        .into_iter()
        .map(move |(family, name, value)| (format!("net/{family}/conf/{device}/{name}"), value))
}

pub(super) async fn change(
    handle: &Handle,
    seen: &mut Seen,
    change: &Change<String, EndpointLink>,
) -> Result<(), EndpointLinkError> {
    seen.forget(change.key());
    match change {
        Change::Set(name, link) => create(handle, name, link).await,
        Change::Remove(name) => detach(handle, name).await,
    }
}

/// Makes the pair be as `wanted`: creates it, or repairs it in place. What was created and cannot be
/// completed is removed again, both ends.
pub async fn create(
    handle: &Handle,
    device: &str,
    wanted: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let alias = Alias {
        interface: wanted.interface.clone(),
        netns: wanted.netns.clone(),
    };
    let alias = alias.to_string();
    if matches!(wanted.netns, NetnsRef::Runtime(_)) {
        return create_for_engine(handle, device, &alias, wanted).await;
    }
    let netns = Netns::open(&wanted.netns)?;
    if netns.id() == Netns::current()?.id() && wanted.netns != NetnsRef::Host {
        return Err(EndpointLinkError::HostNetns {
            device: device.to_owned(),
            netns: netns.to_string(),
        });
    }
    if alias.len() > alias::LIMIT {
        return Err(EndpointLinkError::AliasTooLong {
            length: alias.len(),
        });
    }
    if let Some(existing) = find(handle, device).await? {
        let there = inside::examine(&netns, &existing).await?;
        if there.is_some_and(|inside| inside.interface == wanted.interface) {
            return complete(handle, &existing, &alias, &netns, wanted).await;
        }
        detach(handle, device).await?;
    }
    pair::add(handle, device, Some(&netns), wanted).await?;
    let completed = match links::get(handle, device).await {
        Ok(made) => complete(handle, &made, &alias, &netns, wanted).await,
        Err(error) => Err(error.into()),
    };
    if completed.is_err() {
        // The first error says why; a device left behind shows when it is next observed.
        let _ = detach(handle, device).await;
    }
    completed
}

/// The host side of a pair, if it is there.
async fn find(handle: &Handle, device: &str) -> Result<Option<LinkDevice>, EndpointLinkError> {
    match links::find(handle, device).await? {
        Some(found) if !is_endpoint(&found) => Err(EndpointLinkError::DeviceTaken {
            device: device.to_owned(),
            found: found.kind.to_string(),
        }),
        found => Ok(found),
    }
}

/// Makes a pair whose other end stays on the host, down, until a container engine takes it. Wherever that end is, it stays.
async fn create_for_engine(
    handle: &Handle,
    device: &str,
    alias: &str,
    wanted: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let existing = match find(handle, device).await? {
        Some(existing) => existing,
        None => {
            pair::add(handle, device, None, wanted).await?;
            links::get(handle, device).await?
        }
    };
    set_host_side(handle, &existing, alias, wanted).await?;
    bring_up(handle, &existing).await
}

/// The host side comes up last: the container sends nothing before both are complete.
async fn complete(
    handle: &Handle,
    device: &LinkDevice,
    alias: &str,
    netns: &Netns,
    wanted: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    set_host_side(handle, device, alias, wanted).await?;
    inside::complete(netns, device, wanted).await?;
    bring_up(handle, device).await
}

async fn set_host_side(
    handle: &Handle,
    device: &LinkDevice,
    alias: &str,
    wanted: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let name = &device.name;
    for (path, value) in host_side_settings(name) {
        if sysctl::read(&path)?.is_some() {
            sysctl::write(&path, value)?;
        }
    }
    let message = LinkUnspec::new_with_index(device.index)
        .nocontroller()
        .mtu(wanted.mtu)
        .append_extra_attribute(LinkAttribute::IfAlias(alias.to_owned()))
        .build();
    links::change(handle, format!("configure device {name}"), message).await?;
    Ok(())
}

async fn bring_up(handle: &Handle, device: &LinkDevice) -> Result<(), EndpointLinkError> {
    let up = LinkUnspec::new_with_index(device.index).up().build();
    links::change(handle, format!("bring device {} up", device.name), up).await?;
    Ok(())
}

/// Deletes the pair, and with it everything in the container; one that is not there is gone already.
pub async fn detach(handle: &Handle, device: &str) -> Result<(), EndpointLinkError> {
    Ok(links::delete(handle, device).await?)
}
