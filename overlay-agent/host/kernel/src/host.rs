//! [`Host`], the handle through which the reconciler reads and changes this host's kernel state.

use std::{collections::BTreeMap, thread};

use overlay_dataplane::{
    cpu_steering::CpuSteering,
    desired::{DataPlaneSettings, MapSizes},
    underlay::KernelFeatures,
};
use overlay_firewall as firewall;
use overlay_primitives::diagnostic::Message;
use overlay_storage::{
    Directories, StateError, interfaces::InterfaceRecords, original_sysctls::OriginalSysctls,
    used_keys::UsedKeys,
};

use super::{
    bpf::{self, Bpf, BpfError, Maps, PinnedBpf, PolicyMaps},
    modules::support::SupportCache,
    rtnl, sysctl, xfrm,
};
use crate::{
    devices::{endpoint_link, links},
    netfilter::flow_state::FlowLeaseState,
    programs::xdp_rejections::XdpRejections,
    routing::{route_conflicts, routes, stored_routes::RouteFile},
};

/// An error from an operation on the kernel. The messages name the failed operation and, where
/// possible, a remedy.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error(transparent)]
    Rtnl(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Links(#[from] links::LinkError),
    #[error(transparent)]
    Routes(#[from] routes::RouteError),
    #[error(transparent)]
    Xfrm(#[from] xfrm::XfrmError),
    #[error(transparent)]
    Firewall(#[from] firewall::FirewallError),
    #[error(transparent)]
    Sysctl(#[from] sysctl::SysctlError),
    #[error(transparent)]
    Endpoint(#[from] endpoint_link::EndpointLinkError),
    #[error(transparent)]
    Bpf(#[from] BpfError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("device {0} does not exist: it was deleted or was never created")]
    NoDevice(String),
    #[error(
        "the SA was not installed because the ledger of used keys could not be written; see the \
         error for the first SA in this batch"
    )]
    LedgerNotWritten,
    #[error(
        "the BPF programs may still use the old map entry; see the error for the first entry in \
         this batch"
    )]
    StaleFlowCache,
    #[error(
        "the BPF programs are not loaded: either loading them failed, or the data plane was \
         opened read-only"
    )]
    NotLoaded,
    #[error(
        "cannot read /proc/net/udp: {source}; mount /proc, or remove esp_in_udp_port from the \
         settings"
    )]
    UdpSockets { source: std::io::Error },
    #[error("not retried, because the driver rejected an earlier attempt: {0}")]
    PreviouslyRejected(String),
    #[error(
        "sysctl {0} does not exist: the device or the kernel feature that provides it is missing"
    )]
    NoSysctl(String),
    /// An entire batch of `unreachable` route changes failed with this message.
    #[error("{0}")]
    UnreachableRoutes(Message),
}

/// This process's access to the BPF programs and maps.
#[derive(Debug)]
pub(super) enum BpfAccess {
    None,
    /// The data plane is loaded, but this process does not hold its lock.
    ReadOnly(Box<PinnedBpf>),
    /// This process holds the lock and may change the programs and maps.
    Owned(Box<Bpf>),
}

impl BpfAccess {
    pub(super) fn pinned(&self) -> Option<&PinnedBpf> {
        match self {
            Self::None => None,
            Self::ReadOnly(pinned) => Some(pinned),
            Self::Owned(bpf) => Some(bpf),
        }
    }
}

/// Handles and cached state for accessing the kernel, bound to the network namespace in which they
/// were opened.
#[derive(Debug)]
pub struct Host {
    pub(super) directories: Directories,
    pub(super) rtnl: rtnl::Handle,
    pub(super) xfrm: xfrm::Handle,
    pub(super) firewall: firewall::FirewallView,
    /// XFRM handles with the ownership settings of earlier data planes, whose SAs and policies also
    /// belong to the agent.
    pub(super) previous_xfrm: Vec<xfrm::Handle>,
    pub(super) programs: BpfAccess,
    /// A thread that loads the BPF programs concurrently with the first observation, because
    /// loading is slow.
    preload: Option<thread::JoinHandle<Result<bpf::PreloadedPrograms, BpfError>>>,
    pub(super) ledger: UsedKeys,
    pub(super) original_sysctls: OriginalSysctls,
    pub(super) interfaces: InterfaceRecords,
    pub(super) features: Option<KernelFeatures>,
    pub(super) module_support: SupportCache,
    /// Whether an observation may change the host, for example by loading kernel modules. Set by
    /// [`Self::take_over`].
    pub(super) may_change_host: bool,
    pub(super) veth_only: bool,
    pub(super) desired_sizes: MapSizes,
    /// Device names by ifindex at the last observation, used to delete the map entries of removed
    /// devices.
    pub(super) devices: BTreeMap<u32, String>,
    pub(super) xdp_rejections: XdpRejections,
    pub(super) flow_lease: FlowLeaseState,
    pub(super) loopback: crate::netfilter::loopback::LoopbackSampler,
    /// `None` until the CPU load has been sampled for the first time.
    pub(super) cpu_steering: Option<CpuSteering>,
    /// The VXLAN UDP port.
    pub(super) port: u16,
    /// The cached routing table scan, or `None` before the first scan.
    pub(super) route_scan: Option<route_conflicts::RouteScan>,
    pub(super) route_file: RouteFile,
    /// The results that [`Self::scan_namespaces`] has collected so far.
    pub(super) namespace_scan: endpoint_link::NamespaceScan,
}

impl Host {
    /// Opens the calling thread's network namespace with read-only access to the BPF data plane.
    ///
    /// `settings` and the settings of earlier data planes in `previous` identify the XFRM objects
    /// that belong to the overlay.
    pub fn open(
        directories: Directories,
        settings: &DataPlaneSettings,
        previous: &[DataPlaneSettings],
    ) -> Result<Self, HostError> {
        let programs = match PinnedBpf::open(&directories.pins)? {
            Some(pinned) => BpfAccess::ReadOnly(Box::new(pinned)),
            None => BpfAccess::None,
        };
        let ownership = xfrm::Ownership::from_settings(settings);
        let earlier = previous.iter().map(xfrm::Ownership::from_settings);
        let earlier: Vec<_> = earlier.filter(|it| *it != ownership).collect();
        let previous_xfrm = earlier
            .iter()
            .copied()
            .map(xfrm::Handle::open)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            rtnl: rtnl::Handle::open()?,
            xfrm: xfrm::Handle::open(ownership)?.inheriting(earlier),
            previous_xfrm,
            firewall: firewall::FirewallView::default(),
            programs,
            preload: None,
            ledger: UsedKeys::new(&directories.state),
            original_sysctls: OriginalSysctls::new(&directories.run),
            interfaces: InterfaceRecords::new(&directories.run),
            features: None,
            module_support: SupportCache::default(),
            may_change_host: false,
            veth_only: false,
            desired_sizes: settings.map_sizes.initial(),
            devices: BTreeMap::new(),
            xdp_rejections: XdpRejections::default(),
            flow_lease: FlowLeaseState::default(),
            loopback: Default::default(),
            cpu_steering: None,
            port: settings.port,
            route_scan: None,
            route_file: RouteFile::default(),
            namespace_scan: endpoint_link::NamespaceScan::default(),
            directories,
        })
    }

    /// Switches the ledger of used keys to per-epoch files, for keys that come from a cluster
    /// rather than from a keys file.
    pub const fn use_epoch_ledger(&mut self) {
        self.ledger.use_epoch_files();
    }

    /// Sets whether new endpoints get veth pairs even if the kernel supports netkit. The BPF
    /// programs stay configured for netkit, which existing endpoints may still use.
    pub const fn set_veth_only(&mut self, veth_only: bool) {
        self.veth_only = veth_only;
    }

    /// Stops waiting for other software's firewall rules to be read or repaired, so that a large or
    /// locked ruleset cannot delay an endpoint. [`Self::firewall_changed`] announces the results.
    pub const fn follow_firewalls_in_background(&mut self) {
        self.firewall.foreign.stop_waiting();
    }

    /// Returns whether a firewall rule that copies packets has appeared since the last observation.
    pub fn has_new_copying_rule(&self) -> bool {
        self.firewall.foreign.has_new_copy_source()
    }

    /// See [`firewall::FirewallView::changed`].
    pub async fn firewall_changed(&self) {
        self.firewall.changed().await;
    }

    /// Notifies the ledger of used keys that the desired state contains no more SAs of the oldest
    /// epoch.
    pub fn retire_epoch(&self) -> Result<(), HostError> {
        Ok(self.ledger.retire_epoch()?)
    }

    /// Takes over the loaded BPF programs, which gives this process exclusive write access. If none
    /// are loaded, a later step calls [`Self::load_programs`].
    pub fn take_over(&mut self) -> Result<(), HostError> {
        self.may_change_host = true;
        if let BpfAccess::ReadOnly(pinned) = &self.programs {
            let sizes = map_sizes(pinned, &self.desired_sizes);
            self.programs = BpfAccess::None;
            let bpf = Bpf::load(&self.directories.pins, &sizes)?;
            self.programs = BpfAccess::Owned(Box::new(bpf));
        }
        Ok(())
    }

    /// Starts loading the BPF programs on a background thread if none are loaded.
    /// [`Self::load_programs`] uses the result.
    pub fn preload_programs(&mut self, sizes: MapSizes) {
        if matches!(self.programs, BpfAccess::None) {
            let load = thread::Builder::new().name("load".into());
            self.preload = load.spawn(move || bpf::PreloadedPrograms::new(sizes)).ok();
        }
    }

    /// Loads and pins the BPF programs with maps of the given sizes, or enlarges the loaded maps.
    pub(super) fn load_programs(&mut self, sizes: &MapSizes) -> Result<(), BpfError> {
        if let BpfAccess::Owned(bpf) = &mut self.programs {
            return bpf.enlarge_maps(sizes);
        }
        let preloaded = self.preload.take();
        // Ignore a failed preload: the load below fails in the same way and reports the error.
        let preloaded = preloaded.and_then(|load| load.join().ok()?.ok());
        let loader = bpf::Loader::new(&self.directories.pins).sizes(*sizes);
        let bpf = loader.preloaded(preloaded).load()?;
        self.programs = BpfAccess::Owned(Box::new(bpf));
        Ok(())
    }

    /// Detaches all BPF programs and removes the programs and maps.
    pub(super) fn unload_programs(&mut self) -> Result<(), HostError> {
        // This is the last step of a removal. Only the records of deleted pairs are left.
        self.interfaces.clear()?;
        match std::mem::replace(&mut self.programs, BpfAccess::None) {
            BpfAccess::Owned(bpf) => Ok(bpf.clear()?),
            _ => self.remove_pins(),
        }
    }

    /// Returns write access to the BPF data plane, or [`HostError::NotLoaded`] if this process does
    /// not own it.
    pub(super) fn bpf_mut(&mut self) -> Result<&mut Bpf, HostError> {
        match &mut self.programs {
            BpfAccess::Owned(bpf) => Ok(bpf),
            BpfAccess::None | BpfAccess::ReadOnly(_) => Err(HostError::NotLoaded),
        }
    }

    /// Changes the maps and invalidates the flow caches. See [`Bpf::change_maps`].
    pub(super) fn change_maps<T>(
        &mut self,
        change: impl FnOnce(&mut Maps) -> Result<T, BpfError>,
    ) -> Result<T, HostError> {
        Ok(self.bpf_mut()?.change_maps(change)?)
    }

    /// See [`Bpf::policy_maps_mut`].
    pub(super) fn policy_maps_mut(&mut self) -> Result<&mut PolicyMaps, HostError> {
        Ok(self.bpf_mut()?.policy_maps_mut()?)
    }

    /// Returns a device's ifindex, or [`HostError::NoDevice`] if the device does not exist.
    pub(super) async fn ifindex(&self, device: &str) -> Result<u32, HostError> {
        let found = links::find(&self.rtnl, device).await?;
        found
            .map(|device| device.index)
            .ok_or_else(|| HostError::NoDevice(device.to_owned()))
    }

    /// Returns a device's ifindex, falling back to the last observation if the device was deleted.
    /// A name of the form `#N` denotes ifindex N.
    pub(super) async fn last_known_ifindex(&self, device: &str) -> Result<Option<u32>, HostError> {
        if let Some(index) = device.strip_prefix('#') {
            return Ok(index.parse().ok());
        }
        let now = links::find(&self.rtnl, device).await?;
        let previous = || self.devices.iter().find(|(_, name)| *name == device);
        Ok(now
            .map(|device| device.index)
            .or_else(|| previous().map(|(index, _)| *index)))
    }

    /// Returns the BPF programs and maps, or `None` if they are not loaded.
    pub fn pinned(&self) -> Option<&PinnedBpf> {
        self.programs.pinned()
    }

    pub fn xfrm(&self) -> &xfrm::Handle {
        &self.xfrm
    }

    pub fn rtnl(&self) -> &rtnl::Handle {
        &self.rtnl
    }

    /// Inspects the namespaces of up to `limit` endpoints and caches the results for the next
    /// observation. Returns whether all namespaces have been inspected.
    pub async fn scan_namespaces(&mut self, limit: usize) -> Result<bool, HostError> {
        let scan = &mut self.namespace_scan;
        Ok(endpoint_link::scan_namespaces(&self.rtnl, &self.interfaces, scan, limit).await?)
    }

    /// Call this before the whole data plane is removed from a host whose containers keep running. A
    /// failure is only logged, because it must not stop the removal.
    pub async fn withhold_deleted_routes(&self) {
        let stored = endpoint_link::withhold_deleted_routes(&self.rtnl, &self.interfaces);
        if let Err(error) = stored.await {
            tracing::warn!(%error, "cannot record the routes that containers have deleted");
        }
    }

    /// Makes the next observation inspect the namespace of the endpoint `device` again.
    pub fn invalidate_namespace_scan(&mut self, device: &str) {
        self.namespace_scan.invalidate(device);
    }

    /// Makes the next observation inspect `count` of the cached namespaces again.
    pub fn expire_namespace_scan(&mut self, count: usize) {
        self.namespace_scan.expire(count);
    }

    /// Removes pins that cannot be taken over, and detaches their programs.
    pub fn remove_pins(&mut self) -> Result<(), HostError> {
        self.programs = BpfAccess::None;
        Ok(bpf::clear(&self.directories.pins)?)
    }
}

/// Returns the sizes of the loaded maps. The size of `events` cannot be read, and the data planes of
/// older releases lack `connections` (0.3) or `external_conns` and the policy maps (0.4), so these
/// sizes are taken from `desired`.
pub(super) fn map_sizes(pinned: &PinnedBpf, desired: &MapSizes) -> MapSizes {
    let maps = pinned.maps();
    let policy = maps.policy.as_ref();
    MapSizes {
        networks: maps.networks.capacity(),
        local_ports: maps.local_ports.capacity(),
        endpoints: maps.endpoints.capacity(),
        addresses: maps.addresses.capacity(),
        peers: maps.vteps.capacity(),
        memberships: maps.memberships.capacity(),
        flood_lists: maps.flood_lists.capacity(),
        sas: maps.sas.capacity(),
        services: (maps.service_maps.as_ref())
            .map_or(desired.services, |it| it.services.capacity()),
        backends: (maps.service_maps.as_ref())
            .map_or(desired.backends, |it| it.backends.capacity()),
        connections: maps
            .service_maps
            .as_ref()
            .map_or(desired.connections, |it| it.connections.capacity()),
        external_connections: (maps.external_connections.as_ref())
            .map_or(desired.external_connections, |table| table.capacity()),
        policy_peers: policy.map_or(desired.policy_peers, |it| it.peers.capacity()),
        policy_classes: policy.map_or(desired.policy_classes, |it| it.classes.capacity()),
        policy_connections: policy.map_or(desired.policy_connections, |it| {
            it.connection_capacity(desired.policy_connections)
        }),
        events: desired.events,
    }
}
