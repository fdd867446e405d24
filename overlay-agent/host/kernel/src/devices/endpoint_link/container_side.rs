//! Inspects and configures the container side of an endpoint from inside its network namespace.
//! [`overlay_dataplane::workload`] decides what the agent may change there.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    desired::{NetnsRef, Route},
    objects::EndpointLink,
    workload::{
        FoundInterface, FoundMtu, InterfaceConfig, InterfaceRecord, PairIdentity, WorkloadChange,
    },
};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::ownership::Owned;
use overlay_storage::interfaces::InterfaceRecords;
use overlay_syscalls::netns_cookie;
use rtnetlink::packet_route::address::AddressScope;

use super::{
    EndpointLinkError,
    alias::Alias,
    leak_guard, offloads,
    peer::HostSide,
    replies, reply_mtu, route_selection,
    routes::{self, FoundRoutes, RouteTarget},
    sysctls,
};
use crate::{
    devices::{
        addresses,
        links::{self, Configurable, LinkClaim, LinkDevice},
    },
    namespaces::{interception, netns::Netns},
    rtnl::Handle,
};

/// How a container differs from the agent's record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Inspection {
    pub(super) changes: Vec<WorkloadChange>,
    /// The subnets that lack their leak guards.
    pub(super) unguarded: BTreeSet<IpNet>,
    /// Whether the container has the routing rules that its route selection needs.
    pub(super) follows_routes: bool,
}

/// The party that has last configured an interface.
#[derive(Debug)]
pub(super) enum Origin {
    /// Nobody has: the pair is new, or an earlier release did not finish its attach.
    New,
    /// A container runtime has moved the interface into the container.
    Runtime,
    EarlierRelease,
    Recorded(Box<InterfaceRecord>),
}

/// An endpoint's interface and the routes of its namespace.
struct Contents {
    /// `None` if the interface has left the namespace.
    interface: Option<(LinkDevice, FoundInterface)>,
    routes: FoundRoutes,
}

impl Contents {
    /// `may_be_sandboxed` is the flag of the endpoint's chained plugins, and `expected` the
    /// configuration whose addresses a sandbox would have taken.
    async fn read(
        handle: &Handle,
        host_side: &HostSide,
        expected: &InterfaceConfig,
        may_be_sandboxed: bool,
    ) -> Result<Self, EndpointLinkError> {
        let Some(device) = host_side.find_peer(handle).await? else {
            let (interface, routes) = (None, routes::list(handle, routes::NO_DEVICE).await?);
            return Ok(Self { interface, routes });
        };
        let routes = routes::list(handle, device.index).await?;
        let addresses = addresses::on_devices(handle, |it| it == device.index).await?;
        let expected = Vec::from_iter(expected.addresses.iter().map(|(it, _)| *it));
        let found = FoundInterface {
            name: device.name.clone(),
            is_up: device.up,
            is_enslaved: device.master.is_some(),
            mac: device.mac.unwrap_or(MacAddr([0; 6])),
            mtu: device.mtu,
            has_own_offloads: offloads::are_set(&device),
            is_sandboxed: may_be_sandboxed
                && expected.iter().any(|it| !addresses.contains(it))
                && interception::has_sandbox(device.index, &expected),
            addresses,
            connected: routes.connected.clone(),
            routes: routes.own.iter().map(|it| it.route).collect(),
            reply_routes: replies::observe(handle, device.index, &routes.tables).await?,
        };
        let interface = Some((device, found));
        Ok(Self { interface, routes })
    }

    fn found(&self) -> Option<&FoundInterface> {
        self.interface.as_ref().map(|(_, found)| found)
    }
}

/// Returns the cookie of the calling thread's namespace.
pub(super) fn current_cookie() -> Result<u64, EndpointLinkError> {
    netns_cookie::current().map_err(EndpointLinkError::Cookie)
}

/// Compares the container with `record`. Returns `None` if `netns` is not the record's namespace.
pub(super) async fn inspect(
    netns: &Netns,
    host_side: &LinkDevice,
    record: &InterfaceRecord,
    may_be_sandboxed: bool,
) -> Result<Option<Inspection>, EndpointLinkError> {
    let (host_side, record) = (HostSide::new(host_side)?, record.clone());
    let inspect = move || async move {
        if current_cookie()? != record.pair.netns_cookie {
            return Ok(None);
        }
        let handle = Handle::open()?;
        let contents = Contents::read(&handle, &host_side, &record.applied, may_be_sandboxed);
        let contents = contents.await?;
        let (found, host) = (contents.found(), &host_side.netns);
        Ok(Some(Inspection {
            changes: record.changes(found),
            unguarded: leak_guard::missing(&handle, host, &record, found, &contents.routes).await?,
            follows_routes: route_selection::is_current(&handle, &host_side, &record.applied)
                .await?,
        }))
    };
    netns.run(inspect).await?
}

/// Adds routing rules that keep traffic for `subnets` off the container's default route, even if
/// the interface is removed. Returns the name of the peer of `host_side`, or `None` without adding
/// rules if the container runtime has not yet set the peer up in `netns`.
pub(super) async fn secure_moved_interface(
    netns: &Netns,
    host_side: &LinkDevice,
    subnets: Vec<IpNet>,
) -> Result<Option<String>, EndpointLinkError> {
    let host_side = HostSide::new(host_side)?;
    netns
        .run(move || async move {
            let handle = Handle::open()?;
            let device = host_side.find_peer(&handle).await?;
            // The container runtime brings the interface up after it has set the name and
            // addresses.
            let Some(device) = device.filter(|device| device.up) else {
                return Ok(None);
            };
            for subnet in &subnets {
                leak_guard::add_rules(&handle, subnet).await?;
            }
            Ok(Some(device.name))
        })
        .await?
}

/// Restores the leak guards, applies the overlay's own changes since the last record, and stores the
/// new record. Returns `false` without a change if the pair does not belong to `netns`.
pub(super) async fn configure(
    netns: &Netns,
    host_side: &LinkDevice,
    desired: &EndpointLink,
    origin: Origin,
    records: &InterfaceRecords,
) -> Result<bool, EndpointLinkError> {
    let (host_side, records) = (HostSide::new(host_side)?, records.clone());
    let (link, name) = (desired.clone(), netns.to_string());
    let configure = move || async move {
        let container = Container {
            handle: Handle::open()?,
            host_side,
            desired: InterfaceConfig::from(&link),
            may_be_sandboxed: link.chained.sandbox,
            netns: link.netns,
            name,
            records,
        };
        container.configure(origin).await
    };
    netns.run(configure).await?
}

/// The state of one call to [`configure`], on a thread in the container's namespace.
struct Container {
    handle: Handle,
    host_side: HostSide,
    desired: InterfaceConfig,
    may_be_sandboxed: bool,
    netns: NetnsRef,
    /// The name of the namespace in errors.
    name: String,
    records: InterfaceRecords,
}

impl Container {
    async fn configure(&self, origin: Origin) -> Result<bool, EndpointLinkError> {
        let (handle, desired, host) = (&self.handle, &self.desired, &self.host_side.device);
        let pair = PairIdentity {
            host_index: host.index,
            netns_cookie: current_cookie()?,
        };
        let is_new = matches!(origin, Origin::New);
        let is_starting = matches!(origin, Origin::Runtime);
        let may_be_sandboxed = self.may_be_sandboxed && !is_new;
        let contents = Contents::read(handle, &self.host_side, desired, may_be_sandboxed).await?;
        let (mut record, is_stored) = match (origin, &contents.interface) {
            (Origin::Recorded(record), _) if record.pair == pair => (*record, true),
            (_, None) => return Ok(false),
            (Origin::New, Some((device, found))) => {
                let device = self.claim(device)?;
                offloads::set(handle, &device, &self.name).await?;
                super::bring_up_with_loopback(handle, &device, &self.name).await?;
                (InterfaceRecord::new(pair, desired, found), false)
            }
            (Origin::Runtime, Some((device, found))) => {
                offloads::set(handle, &self.claim(device)?, &self.name).await?;
                (InterfaceRecord::from_runtime(pair, desired, found), false)
            }
            (Origin::EarlierRelease | Origin::Recorded(_), Some((_, found))) => {
                let record = InterfaceRecord::from_earlier_release(pair, desired, found, host.mtu);
                (record, false)
            }
        };
        let (interface, netns) = (desired.interface.clone(), self.netns.clone());
        record.alias = Alias { interface, netns }.to_string();
        let mut withheld = match is_new {
            true => self.records.read_withheld_routes()?,
            false => Vec::new(),
        };
        let has_withheld = record.take_withheld_routes(&mut withheld);
        if !is_stored && !is_new {
            record.adopt_guards(desired, &leak_guard::list(handle).await?);
        }
        self.guard(&mut record, &contents).await?;
        if let Some((device, found)) = &contents.interface
            && (!is_stored || record.is_updating || record.applied != *desired)
        {
            // The kernel rejects a route on an interface that is down, for example. The next
            // inspection reports what is missing.
            let is_changed = !is_new && !record.changes(Some(found)).is_empty();
            let allowed = record.start_update(desired, found);
            // The host side of a new pair has no alias yet, which also marks it as unfinished.
            if !is_new {
                self.records.write(&host.name, &record)?;
            }
            if let Some((owned, mtu)) = record.next_mtu(desired, found) {
                self.set_mtu(device, owned, mtu).await?;
            }
            let update = Update {
                container: self,
                device,
                tolerates_errors: is_changed || found.is_sandboxed,
            };
            if !found.is_enslaved {
                let may_set_replies = record.may_set_replies(desired);
                (update.run(found, contents.routes, &allowed, may_set_replies)).await?;
            }
        }
        if !is_new || !desired.route_selection.is_empty() {
            route_selection::set(handle, &self.host_side, desired, is_starting).await?;
        }
        record.finish_update(desired.clone());
        self.records.write(&host.name, &record)?;
        if has_withheld {
            self.records.write_withheld_routes(&withheld)?;
        }
        Ok(true)
    }

    /// Installs the leak guards that are missing or that the update needs.
    async fn guard(
        &self,
        record: &mut InterfaceRecord,
        contents: &Contents,
    ) -> Result<(), EndpointLinkError> {
        let (handle, routes) = (&self.handle, &contents.routes);
        let needed = record.subnets_to_guard(&self.desired, routes.has_foreign_default);
        record.guards.extend(needed);
        let host = &self.host_side.netns;
        for subnet in leak_guard::missing(handle, host, record, contents.found(), routes).await? {
            leak_guard::add_rules(handle, &subnet).await?;
            record.guards.insert(subnet);
        }
        Ok(())
    }

    async fn set_mtu(
        &self,
        device: &LinkDevice,
        _current: Owned<FoundMtu>,
        mtu: u32,
    ) -> Result<(), EndpointLinkError> {
        let device = self.claim(device)?;
        let action = format!("set the MTU of {} in {}", device.name, self.name);
        Ok(links::change(&self.handle, &device, action, |it| it.mtu(mtu)).await?)
    }

    fn claim(&self, device: &LinkDevice) -> Result<Owned<Configurable>, links::LinkError> {
        Configurable::check(device, LinkClaim::PeerOf(&self.host_side.device))
    }
}

/// Changes the addresses and routes of one interface.
struct Update<'a> {
    container: &'a Container,
    device: &'a LinkDevice,
    /// Whether the workload's changes explain why the kernel rejects an addition.
    tolerates_errors: bool,
}

impl Update<'_> {
    /// Removes the agent's objects that are no longer desired, and adds those of `allowed`.
    async fn run(
        &self,
        found: &FoundInterface,
        mut routes: FoundRoutes,
        allowed: &InterfaceConfig,
        may_set_replies: bool,
    ) -> Result<(), EndpointLinkError> {
        let Container {
            handle,
            desired,
            netns,
            ..
        } = self.container;
        let index = self.device.index;
        // The kernel deletes routes together with an address, and IPv6 routes at a low MTU.
        if self.set_addresses(found, allowed).await? || found.mtu != desired.mtu {
            routes = routes::list(handle, index).await?;
        }
        self.remove_routes(&routes).await?;
        // A next hop can need an on-link route.
        self.add_routes(&routes, allowed, |it| it.via.is_none())
            .await?;
        if may_set_replies {
            let result = replies::set(handle, index, &routes.tables, &desired.reply_routes).await;
            self.tolerate(result.map_err(Into::into))?;
        }
        self.add_routes(&routes, allowed, |it| it.via.is_some())
            .await?;
        if desired.routes.iter().any(|it| !it.kind.is_unicast()) {
            routes::remove_orphaned(handle).await?;
        }
        if !routes.tables.is_empty() || !desired.reply_routes.is_empty() {
            self.tolerate(reply_mtu::update(handle, netns).await)?;
        }
        Ok(())
    }

    /// Returns whether an address was removed. An address that the container runtime has assigned
    /// stays as it is.
    async fn set_addresses(
        &self,
        found: &FoundInterface,
        allowed: &InterfaceConfig,
    ) -> Result<bool, EndpointLinkError> {
        let (handle, desired) = (&self.container.handle, &self.container.desired);
        let (index, interface) = (self.device.index, &self.device.name);
        let mut present = found.addresses.clone();
        let own = addresses::list_owned(handle, index).await?;
        for address in own.difference(&desired.addresses) {
            addresses::remove_by_index(handle, index, interface, *address).await?;
            present.remove(&address.0);
        }
        let has_removed = present != found.addresses;
        if has_removed {
            // Secondary IPv4 addresses disappear together with the primary one.
            present = addresses::on_devices(handle, |it| it == index).await?;
        }
        let mut missing = allowed.addresses.clone();
        missing.retain(|(address, _)| !present.contains(address));
        sysctls::enable_ipv6(interface, &missing)?;
        for &address in &missing {
            let scope = AddressScope::Universe;
            let added = addresses::add_by_index(handle, index, interface, address, scope).await;
            self.tolerate(added.map_err(Into::into))?;
        }
        // The workload may have taken the interface down, or have made an addition fail.
        if !self.tolerates_errors {
            crate::routing::routes::wait_until_local(handle, missing.into_iter().map(|it| it.0))
                .await;
        }
        Ok(has_removed)
    }

    async fn remove_routes(&self, found: &FoundRoutes) -> Result<(), EndpointLinkError> {
        let (handle, desired) = (&self.container.handle, &self.container.desired);
        for listed in &found.own {
            let desired = match listed.target.implied {
                true => &desired.implied_routes,
                false => &desired.routes,
            };
            if !desired.contains(&listed.route) {
                routes::remove(handle, &self.device.name, listed).await?;
            }
        }
        Ok(())
    }

    /// Call this after [`Self::set_addresses`], because a next hop must be on the link.
    async fn add_routes(
        &self,
        found: &FoundRoutes,
        allowed: &InterfaceConfig,
        is_selected: fn(&Route) -> bool,
    ) -> Result<(), EndpointLinkError> {
        let Container { handle, name, .. } = self.container;
        let (index, interface) = (self.device.index, &self.device.name);
        for (implied, allowed) in [(false, &allowed.routes), (true, &allowed.implied_routes)] {
            let target = RouteTarget { index, implied };
            for route in allowed {
                if is_selected(route) && !found.contains(target, route) {
                    self.tolerate(routes::add(handle, target, interface, name, route).await)?;
                }
            }
        }
        Ok(())
    }

    fn tolerate(&self, result: Result<(), EndpointLinkError>) -> Result<(), EndpointLinkError> {
        match result {
            Err(error) if self.tolerates_errors => {
                tracing::debug!(%error, "skipping an update of an interface that its container has changed");
                Ok(())
            }
            result => result,
        }
    }
}
