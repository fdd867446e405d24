//! Creates, inspects and repairs the veth or netkit pair of a local endpoint.
//!
//! The container side has the endpoint's interface name and addresses. The host side has no
//! addresses, and the `endpoint_tx` BPF program is attached to it. The agent repairs the host side and
//! both sides of a gateway, but leaves the inside of a container to [its workload](overlay_dataplane::workload).

use std::{collections::BTreeMap, io};

use ipnet::IpNet;
use overlay_dataplane::{
    chained::ChainedPlugins,
    desired::{NetnsRef, Route},
    endpoint_name,
    objects::{Change, EndpointLink},
    workload::InterfaceRecord,
};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::{diagnostic::REMEDY, ownership::Owned};
use overlay_storage::{StateError, interfaces::InterfaceRecords};
use rtnetlink::packet_route::link::LinkAttribute;

use self::{
    alias::Alias,
    container_side::{Inspection, Origin},
    gateway_side::GatewaySide,
};
use super::links::{self, Configurable, LinkClaim, LinkDevice};
use crate::{
    namespaces::netns::{self, Netns},
    rtnl::{self, Handle},
    sysctl,
};

mod alias;
mod container_side;
pub(crate) mod deleted;
mod gateway_side;
mod leak_guard;
mod offloads;
mod pair;
mod peer;
mod replies;
mod reply_mtu;
mod route_selection;
mod routes;
mod sysctls;
mod upper;

pub use pair::has_netkit;
pub use reply_mtu::follow_container_routes;
pub use upper::has_macvlan;

#[derive(Debug, thiserror::Error)]
pub enum EndpointLinkError {
    #[error(transparent)]
    Netlink(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Link(#[from] links::LinkError),
    #[error(transparent)]
    Netns(#[from] netns::NetnsError),
    #[error(transparent)]
    Sysctl(#[from] sysctl::SysctlError),
    #[error(transparent)]
    Record(#[from] StateError),
    #[error("cannot identify a container's network namespace (SO_NETNS_COOKIE): {0}")]
    Cookie(io::Error),
    /// The pair was deleted after the reconciler had last observed the host.
    #[error(
        "the interface of endpoint {device} was deleted while its container runs{REMEDY}restart \
         the container, or detach the endpoint and attach it again"
    )]
    Deleted { device: String },
    /// The requested namespace is the host's own network namespace.
    #[error("endpoint {device} cannot be placed in the host's own network namespace ({netns})")]
    HostNetns { device: String, netns: String },
    #[error(
        "{netns} already has an interface {interface}{REMEDY}remove that interface, or choose \
         another interface name for the endpoint"
    )]
    InterfaceExists { interface: String, netns: String },
    /// A device that is not an endpoint already has the host-side name.
    #[error(
        "device {device} is {found}, not the host side of this endpoint{REMEDY}remove it (`ip link delete {device}`)"
    )]
    DeviceNameInUse { device: String, found: String },
    /// The container already has a route to the same destination that the agent did not add.
    #[error(
        "{netns} already has a route with the same destination as {route}{REMEDY}remove the \
         existing route (`ip route delete`), or omit the new route"
    )]
    RouteExists { route: Route, netns: String },
    #[error("the endpoint's namespace path and interface name are too long: they need {length} bytes \
         in the device alias, and the limit is {limit}{REMEDY}use a shorter path for the \
         namespace", limit = alias::MAX_LEN)]
    AliasTooLong { length: usize },
    #[error("cannot configure offloads on {interface} in {netns}: {error}")]
    Offloads {
        interface: String,
        netns: String,
        error: io::Error,
    },
}

/// Returns this host's endpoint pairs, keyed by host-side device name.
///
/// If a pair has drifted or cannot be inspected, [`EndpointLink::altered`] gives the reason.
pub async fn observe(
    handle: &Handle,
    records: &InterfaceRecords,
) -> Result<BTreeMap<String, EndpointLink>, EndpointLinkError> {
    observe_with_scan(
        &links::list(handle).await?,
        records,
        &mut NamespaceScan::default(),
    )
    .await
}

/// Stores which routes the workloads have deleted, so that they stay deleted if the pairs are recreated.
pub(crate) async fn withhold_deleted_routes(
    handle: &Handle,
    records: &InterfaceRecords,
) -> Result<(), EndpointLinkError> {
    let (links, mut withheld) = (
        observe(handle, records).await?,
        records.read_withheld_routes()?,
    );
    for device in records.devices() {
        let changes = links.get(&device).map(|it| it.workload_changes.as_slice());
        let is_wanted = |it: &InterfaceRecord| {
            let alias = Alias::parse(&it.alias);
            alias.is_some_and(|it| Netns::open(&it.netns).is_ok())
        };
        let record = records.read(&device)?.filter(is_wanted);
        withheld.extend(record.and_then(|it| it.withheld_routes(changes)));
    }
    Ok(records.write_withheld_routes(&withheld)?)
}

/// Returns the endpoint pair whose host side is named `device`, if it exists.
pub async fn observe_one(
    records: &InterfaceRecords,
    device: &str,
) -> Result<Option<EndpointLink>, EndpointLinkError> {
    let handle = Handle::open()?;
    let Some(device) = find_host_side(&handle, device).await? else {
        return Ok(None);
    };
    let upper = links::find(&handle, &endpoint_name::upper_device_name(&device.name)).await?;
    let link = build_endpoint_link(&device, inspect_peer(records, &device).await?)?;
    with_upper_device(link, upper.as_ref()).map(Some)
}

/// Like [`observe`], but examines only `devices`, and reuses the results in `scan` instead of
/// entering those namespaces again. The new results are added to `scan`.
pub async fn observe_with_scan(
    devices: &BTreeMap<String, LinkDevice>,
    records: &InterfaceRecords,
    scan: &mut NamespaceScan,
) -> Result<BTreeMap<String, EndpointLink>, EndpointLinkError> {
    let mut endpoints = BTreeMap::new();
    for (name, device) in devices {
        if is_endpoint(device) {
            let inside = scan.inspect(records, device).await?;
            let upper = devices.get(&endpoint_name::upper_device_name(name));
            let link = with_upper_device(build_endpoint_link(device, inside)?, upper)?;
            endpoints.insert(name.clone(), link);
        }
    }
    scan.pending = None;
    scan.results.retain(|name, _| endpoints.contains_key(name));
    Ok(endpoints)
}

/// The progress of an incremental inspection of container namespaces, with the results for the
/// interfaces that had no drift. Inspecting a thousand namespaces takes seconds.
#[derive(Debug, Default)]
pub struct NamespaceScan {
    results: BTreeMap<String, (LinkDevice, PeerInspection)>,
    /// The host-side devices whose peers have not been inspected yet. `None` until the devices are
    /// listed.
    pending: Option<Vec<LinkDevice>>,
    /// The device whose result [`Self::expire`] has discarded last.
    last_expired: String,
}

impl NamespaceScan {
    /// Returns the cached result for the peer of `device`, or inspects the peer.
    async fn inspect(
        &mut self,
        records: &InterfaceRecords,
        device: &LinkDevice,
    ) -> Result<PeerInspection, EndpointLinkError> {
        if let Some((previous, inside)) = self.results.get(&device.name)
            && is_same_device(previous, device)
        {
            return Ok(inside.clone());
        }
        self.invalidate(&device.name);
        let inside = inspect_peer(records, device).await?;
        if inside.is_healthy() {
            (self.results).insert(device.name.clone(), (device.clone(), inside.clone()));
        }
        Ok(inside)
    }

    /// Discards the next `count` results in rotation, so that their namespaces are inspected again.
    pub(crate) fn expire(&mut self, count: usize) {
        for _ in 0..count {
            let later = self.results.keys().find(|it| **it > self.last_expired);
            let Some(name) = later.or_else(|| self.results.keys().next()) else {
                return;
            };
            self.last_expired = name.clone();
            self.results.remove(&self.last_expired);
        }
    }

    /// Discards the cached result for one endpoint.
    pub(crate) fn invalidate(&mut self, device: &str) {
        self.results.remove(device);
    }
}

/// Returns whether a cached inspection of the peer still applies. Other host-side attributes are
/// irrelevant, because they are never taken from the cache.
fn is_same_device(previous: &LinkDevice, now: &LinkDevice) -> bool {
    (previous.index, &previous.kind, &previous.alias) == (now.index, &now.kind, &now.alias)
}

/// Inspects up to `limit` more namespaces and returns whether the scan is complete. Cancel-safe:
/// the next call resumes where this call stopped.
pub async fn scan_namespaces(
    handle: &Handle,
    records: &InterfaceRecords,
    scan: &mut NamespaceScan,
    limit: usize,
) -> Result<bool, EndpointLinkError> {
    let pending = match &mut scan.pending {
        Some(pending) => pending,
        pending => {
            let devices = links::list(handle).await?.into_values();
            let is_new = |it: &LinkDevice| !scan.results.contains_key(&it.name);
            pending.insert(devices.filter(is_endpoint).filter(is_new).collect())
        }
    };
    for _ in 0..limit {
        let Some(device) = pending.last() else {
            break;
        };
        let inside = inspect_peer(records, device).await?;
        let Some(device) = pending.pop() else {
            break;
        };
        if inside.is_healthy() {
            scan.results.insert(device.name.clone(), (device, inside));
        }
    }
    Ok(pending.is_empty())
}

/// Returns the PID of a process in an endpoint's network namespace, for use when the namespace's
/// original reference has become invalid. Returns `None` if there is no such process or endpoint.
pub async fn find_namespace_process(
    handle: &Handle,
    device: &str,
) -> Result<Option<u32>, EndpointLinkError> {
    let Some(device) = links::find(handle, device).await?.filter(is_endpoint) else {
        return Ok(None);
    };
    let own = Netns::current()?.id();
    for (id, pid) in netns::process_namespaces() {
        if id == own {
            continue;
        }
        // Skip processes that have exited since they were listed.
        if let Ok(netns) = Netns::open(&NetnsRef::Pid(pid))
            && peer::find_in(&netns, &device).await?.is_some()
        {
            return Ok(Some(pid));
        }
    }
    Ok(None)
}

/// Adds routing rules to `netns` that keep traffic for `subnets` off the container's default route,
/// once the container runtime has moved the peer of `device` there. Returns the interface's name,
/// or `None` if the interface is not yet up in that namespace.
pub async fn secure_moved_interface(
    device: &str,
    netns: &NetnsRef,
    subnets: Vec<IpNet>,
) -> Result<Option<String>, EndpointLinkError> {
    let handle = Handle::open()?;
    let device = links::get(&handle, device).await?;
    container_side::secure_moved_interface(&Netns::open(netns)?, &device, subnets).await
}

/// Returns whether the interface exists in the calling thread's network namespace.
pub fn interface_exists(interface: &str) -> bool {
    nix::net::if_::if_nametoindex(interface).is_ok()
}

fn is_endpoint(device: &LinkDevice) -> bool {
    let mut alias = device.alias.iter();
    device.is_endpoint() && alias.all(|it| Alias::parse(it).is_some())
}

/// The result of inspecting the container side of a pair.
#[derive(Debug, Clone)]
enum PeerInspection {
    Incomplete,
    /// A container runtime moves and configures the container side, so it is not inspected.
    RuntimeManaged(Alias, MacAddr),
    /// The container side cannot be compared with a record, for the given reason.
    Unknown(Alias, String),
    Gateway(GatewaySide),
    Container(Alias, Box<InterfaceRecord>, Inspection),
}

impl PeerInspection {
    /// Only healthy results are cached, so that drift is checked again before it is reported.
    fn is_healthy(&self) -> bool {
        match self {
            Self::Gateway(inside) => inside.altered.is_none(),
            Self::Container(_, record, found) => {
                !record.is_updating && found.unguarded.is_empty() && found.follows_routes
            }
            _ => false,
        }
    }
}

async fn inspect_peer(
    records: &InterfaceRecords,
    device: &LinkDevice,
) -> Result<PeerInspection, EndpointLinkError> {
    let Some(alias) = device.alias.as_deref().and_then(Alias::parse) else {
        return Ok(PeerInspection::Incomplete);
    };
    let unknown = |reason: &str| PeerInspection::Unknown(alias.clone(), reason.to_owned());
    let elsewhere = || unknown("the interface is not in the endpoint's network namespace");
    let netns = match alias.netns {
        NetnsRef::Runtime(mac) => return Ok(PeerInspection::RuntimeManaged(alias, mac)),
        NetnsRef::Host => {
            let inside = gateway_side::inspect(device).await?;
            return Ok(inside.map_or_else(elsewhere, PeerInspection::Gateway));
        }
        _ => match Netns::open(&alias.netns) {
            Ok(netns) => netns,
            Err(error) => return Ok(unknown(&error.to_string())),
        },
    };
    let Some(record) = read_record(records, device)? else {
        return Ok(unknown(
            "the agent has no record of the container's interface yet",
        ));
    };
    let may_be_sandboxed = ChainedPlugins::from_device_group(device.group).sandbox;
    let found = container_side::inspect(&netns, device, &record, may_be_sandboxed).await?;
    Ok(match found {
        Some(found) => PeerInspection::Container(alias, record, found),
        None => elsewhere(),
    })
}

/// Returns the record of this pair. After a rollback, an earlier release may have recreated the pair.
fn read_record(
    records: &InterfaceRecords,
    device: &LinkDevice,
) -> Result<Option<Box<InterfaceRecord>>, StateError> {
    let record = records.read(&device.name)?;
    Ok((record.filter(|it| it.pair.host_index == device.index)).map(Box::new))
}

/// Combines the host side's current state with the inspection of the other side.
fn build_endpoint_link(
    device: &LinkDevice,
    inspection: PeerInspection,
) -> Result<EndpointLink, EndpointLinkError> {
    let mut link = match inspection {
        PeerInspection::Incomplete => {
            let reason = "the endpoint was only partially created".to_owned();
            return Ok(unknown_endpoint_link(device, Some(reason)));
        }
        PeerInspection::Unknown(Alias { netns, interface }, reason) => {
            return Ok(EndpointLink {
                netns,
                interface,
                ..unknown_endpoint_link(device, Some(reason))
            });
        }
        PeerInspection::RuntimeManaged(Alias { netns, interface }, mac) => EndpointLink {
            netns,
            interface,
            mac,
            ..unknown_endpoint_link(device, None)
        },
        PeerInspection::Gateway(inside) => EndpointLink {
            netns: NetnsRef::Host,
            has_overwritten_sysctls: sysctls::differ(sysctls::GATEWAY, &inside.interface)?,
            interface: inside.interface,
            mac: inside.mac,
            addresses: inside.addresses,
            routes: inside.routes,
            mtu: inside.mtu,
            ..unknown_endpoint_link(device, inside.altered)
        },
        PeerInspection::Container(Alias { netns, .. }, record, found) => {
            let altered = match found.unguarded.first() {
                Some(subnet) => Some(format!(
                    "the container lacks the routing rules that keep traffic for {subnet} off its \
                     other interfaces"
                )),
                None if !found.follows_routes => Some(EndpointLink::OUTDATED_SELECTION.to_owned()),
                None => (record.is_updating).then(|| "its last update was interrupted".to_owned()),
            };
            let applied = record.applied;
            EndpointLink {
                netns,
                interface: applied.interface,
                mac: applied.mac,
                addresses: applied.addresses,
                routes: applied.routes,
                implied_routes: applied.implied_routes,
                reply_routes: applied.reply_routes,
                route_selection: applied.route_selection,
                mtu: applied.mtu,
                workload_changes: found.changes,
                ..unknown_endpoint_link(device, altered)
            }
        }
    };
    if link.altered.is_none() {
        link.altered = host_side_drift(device, link.mtu);
    }
    link.has_overwritten_sysctls |= sysctls::differ(sysctls::HOST_SIDE, &device.name)?;
    Ok(link)
}

/// Adds the state of the upper device, if there is one, to an observed pair.
fn with_upper_device(
    mut link: EndpointLink,
    upper: Option<&LinkDevice>,
) -> Result<EndpointLink, EndpointLinkError> {
    if let Some(upper) = upper.filter(|it| it.is_upper_device()) {
        link.has_upper_device = true;
        link.has_overwritten_sysctls |= sysctls::differ(sysctls::HOST_SIDE, &upper.name)?;
        if link.altered.is_none() {
            link.altered = host_side_drift(upper, link.mtu);
        }
    }
    Ok(link)
}

/// Builds the observed state of an endpoint whose container side could not be inspected.
fn unknown_endpoint_link(device: &LinkDevice, altered: Option<String>) -> EndpointLink {
    EndpointLink {
        netns: NetnsRef::Path(Default::default()),
        interface: String::new(),
        mac: MacAddr([0; 6]),
        addresses: Default::default(),
        routes: Default::default(),
        mtu: device.mtu,
        chained: ChainedPlugins::from_device_group(device.group),
        has_upper_device: false,
        has_overwritten_sysctls: false,
        altered,
        workload_changes: Vec::new(),
        implied_routes: Default::default(),
        reply_routes: Default::default(),
        route_selection: Default::default(),
    }
}

fn host_side_drift(device: &LinkDevice, mtu: u32) -> Option<String> {
    let name = &device.name;
    if !device.up {
        return Some(format!("{name} is down"));
    }
    if device.master.is_some() {
        return Some(format!("{name} was added to a bridge, bond or VRF"));
    }
    (device.mtu != mtu).then(|| format!("{name} has MTU {}", device.mtu))
}

pub(crate) async fn apply_change(
    handle: &Handle,
    records: &InterfaceRecords,
    scan: &mut NamespaceScan,
    change: &Change<String, EndpointLink>,
    veth_only: bool,
) -> Result<(), EndpointLinkError> {
    scan.invalidate(change.key());
    match change {
        Change::Set(name, link) => create(handle, records, name, link, veth_only).await,
        Change::Remove(name) => detach(handle, records, name).await,
    }
}

/// Creates the pair, or updates an existing pair in place. A new pair is deleted again if
/// configuring it fails. `veth_only` applies only to a new pair.
pub async fn create(
    handle: &Handle,
    records: &InterfaceRecords,
    device: &str,
    desired: &EndpointLink,
    veth_only: bool,
) -> Result<(), EndpointLinkError> {
    let alias = Alias {
        interface: desired.interface.clone(),
        netns: desired.netns.clone(),
    };
    let alias = alias.to_string();
    if matches!(desired.netns, NetnsRef::Runtime(_)) {
        // The container may keep running after the runtime has taken the interface back.
        let record = records.read(device)?;
        let selected = record.filter(|it| !it.applied.route_selection.is_empty());
        let former = selected.and_then(|it| Netns::open(&Alias::parse(&it.alias)?.netns).ok());
        if let Some(netns) = former {
            remove_orphans(&netns, device).await;
        }
        records.remove(device)?;
        return create_for_runtime(handle, device, &alias, desired, veth_only).await;
    }
    let netns = Netns::open(&desired.netns)?;
    if netns.id() == Netns::current()?.id() && desired.netns != NetnsRef::Host {
        return Err(EndpointLinkError::HostNetns {
            device: device.to_owned(),
            netns: netns.to_string(),
        });
    }
    if alias.len() > alias::MAX_LEN {
        return Err(EndpointLinkError::AliasTooLong {
            length: alias.len(),
        });
    }
    let configure = async |host_side: &Owned<Configurable>,
                           origin|
           -> Result<bool, EndpointLinkError> {
        if desired.netns == NetnsRef::Host {
            gateway_side::configure(handle, host_side, desired).await?;
        } else if !container_side::configure(&netns, host_side, desired, origin, records).await? {
            return Ok(false);
        }
        // The host side gets its alias and comes up last. Until then, the container cannot send, and
        // the next agent recognizes an interrupted attach.
        configure_host_side(handle, host_side, &alias, desired).await?;
        activate(handle, host_side, desired).await?;
        Ok(true)
    };
    if let Some(existing) = find_host_side(handle, device).await? {
        if let Some(origin) = origin(records, &existing, &netns, desired).await?
            && configure(&existing, origin).await?
        {
            return Ok(());
        }
        if !existing.is_endpoint() {
            // Only a marked pair can be deleted.
            let mark = LinkAttribute::IfAlias(alias.clone());
            let settings = |it: links::Settings| it.append_attribute(mark);
            let action = format!("mark device {}", existing.name);
            links::change(handle, &existing, action, settings).await?;
        }
        detach(handle, records, device).await?;
    } else if let Some(record) = records.read(device)?
        && deleted::is_still_running(&desired.netns, record, false).await?
    {
        let device = device.to_owned();
        return Err(EndpointLinkError::Deleted { device });
    }
    pair::add(handle, device, Some(&netns), desired, veth_only).await?;
    let result = match get_host_side(handle, device).await {
        Ok(created) => configure(&created, Origin::New).await,
        Err(error) => Err(error),
    };
    if matches!(result, Ok(true)) {
        return Ok(());
    }
    // Report the original error. If the deletion also fails, the next observation finds the leftover
    // device.
    let _ = detach(handle, records, device).await;
    remove_orphans(&netns, device).await;
    result?;
    Err(links::LinkError::Missing(desired.interface.clone()).into())
}

/// Returns who has last configured the other side of `existing`, or `None` if the pair must be
/// replaced.
async fn origin(
    records: &InterfaceRecords,
    existing: &LinkDevice,
    netns: &Netns,
    desired: &EndpointLink,
) -> Result<Option<Origin>, EndpointLinkError> {
    if !existing.is_endpoint() {
        return Ok(None);
    }
    if desired.netns == NetnsRef::Host {
        let peer = peer::find_in(netns, existing).await?;
        return Ok((peer.filter(|it| it.name == desired.interface)).map(|_| Origin::New));
    }
    let Some(alias) = existing.alias.as_deref().and_then(Alias::parse) else {
        return Ok(None);
    };
    let is_from_runtime = matches!(alias.netns, NetnsRef::Runtime(_));
    if !is_from_runtime && alias.interface != desired.interface {
        return Ok(None);
    }
    Ok(Some(match read_record(records, existing)? {
        Some(record) => Origin::Recorded(record),
        None if is_from_runtime => Origin::Runtime,
        None if existing.up => Origin::EarlierRelease,
        // Earlier releases set the alias first, and brought the host side up last.
        None => Origin::New,
    }))
}

/// Brings `device` and the loopback device up. `netns` names their namespace in errors.
async fn bring_up_with_loopback(
    handle: &Handle,
    device: &Owned<Configurable>,
    netns: &str,
) -> Result<(), EndpointLinkError> {
    links::set_up(handle, "lo", netns).await?;
    let action = format!("bring {} up in {netns}", device.name);
    Ok(links::change(handle, device, action, |it| it.up()).await?)
}

/// Returns the host-side device with this name, if it exists. Fails if a device that is not an
/// endpoint has the name.
async fn find_host_side(
    handle: &Handle,
    device: &str,
) -> Result<Option<Owned<Configurable>>, EndpointLinkError> {
    let check = |found: LinkDevice| {
        let checked = Configurable::check(&found, LinkClaim::HostSide(device)).ok();
        let checked = checked.filter(|it| it.alias.is_none() || is_endpoint(it));
        checked.ok_or_else(|| EndpointLinkError::DeviceNameInUse {
            device: device.to_owned(),
            found: found.kind.to_string(),
        })
    };
    links::find(handle, device).await?.map(check).transpose()
}

async fn get_host_side(
    handle: &Handle,
    device: &str,
) -> Result<Owned<Configurable>, EndpointLinkError> {
    let found = find_host_side(handle, device).await?;
    Ok(found.ok_or_else(|| links::LinkError::Missing(device.to_owned()))?)
}

/// Creates a pair whose container side stays down on the host until a container runtime moves it.
/// The container side of an existing pair is left untouched.
async fn create_for_runtime(
    handle: &Handle,
    device: &str,
    alias: &str,
    desired: &EndpointLink,
    veth_only: bool,
) -> Result<(), EndpointLinkError> {
    let existing = match find_host_side(handle, device).await? {
        Some(existing) => existing,
        None => {
            pair::add(handle, device, None, desired, veth_only).await?;
            get_host_side(handle, device).await?
        }
    };
    configure_host_side(handle, &existing, alias, desired).await?;
    activate(handle, &existing, desired).await
}

async fn configure_host_side(
    handle: &Handle,
    device: &Owned<Configurable>,
    alias: &str,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    sysctls::apply(sysctls::HOST_SIDE, &device.name)?;
    let action = format!("configure device {}", device.name);
    links::change(handle, device, action, |it| {
        (it.nocontroller().mtu(desired.mtu))
            .append_attribute(LinkAttribute::IfAlias(alias.to_owned()))
    })
    .await?;
    upper::configure(handle, device, desired).await
}

/// Brings the host side of a completely configured pair up, and stores its [`ChainedPlugins`].
async fn activate(
    handle: &Handle,
    device: &Owned<Configurable>,
    desired: &EndpointLink,
) -> Result<(), EndpointLinkError> {
    let has_group = ChainedPlugins::from_device_group(device.group) == desired.chained;
    let action = format!("bring up device {}", device.name);
    let activated = links::change(handle, device, action, |it| match has_group {
        true => it.up(),
        false => it.up().link_group(desired.chained.to_device_group()),
    });
    Ok(activated.await?)
}

/// Deletes the pair, including the container's interface with its addresses and routes. Succeeds if
/// the pair does not exist.
pub async fn detach(
    handle: &Handle,
    records: &InterfaceRecords,
    device: &str,
) -> Result<(), EndpointLinkError> {
    let Some(found) = links::find(handle, device).await? else {
        return deleted::forget(records, device).await;
    };
    let alias = found.alias;
    records.remove(device)?;
    links::delete(handle, device).await?;
    let netns = match alias.as_deref().and_then(Alias::parse).map(|it| it.netns) {
        None | Some(NetnsRef::Host | NetnsRef::Runtime(_)) => return Ok(()),
        Some(netns) => netns,
    };
    // The namespace has usually ended together with its container.
    if let Ok(netns) = Netns::open(&netns) {
        remove_orphans(&netns, device).await;
    }
    Ok(())
}

/// Removes the agent's routes and rules that the kernel keeps after it has deleted the pair `device`.
async fn remove_orphans(netns: &Netns, device: &str) {
    let name = device.to_owned();
    let clean = move || async move {
        let handle = Handle::open()?;
        route_selection::remove(&handle, &name).await?;
        replies::remove_orphaned_rules(&handle).await?;
        routes::remove_orphaned(&handle).await
    };
    if let Err(error) = netns
        .run(clean)
        .await
        .map_err(EndpointLinkError::from)
        .flatten()
    {
        tracing::warn!(%error, device, "failed to remove the routes and rules of a detached endpoint");
    }
}
