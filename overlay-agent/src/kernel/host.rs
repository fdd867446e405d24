//! The kernel of this host, as the reconciler reads and changes it.

use std::{collections::BTreeMap, path::PathBuf, thread};

use overlay_core::dataplane::{
    cpu_steering::CpuSteering,
    desired::{DataPlaneSettings, MapSizes},
    underlay::KernelFeatures,
};

use super::{
    addresses,
    bpf::{self, Bpf, BpfError, Maps, PinnedBpf},
    clashes, endpoint_link, firewall,
    flow_state::FlowLeaseState,
    links,
    modules::support::SupportCache,
    neighbours,
    refused_xdp::XdpRejections,
    routes, rtnl, sysctl, xfrm,
};
use crate::state::{StateError, original_sysctls::OriginalSysctls, used_keys::UsedKeys};

/// The directories of a node's pins and files.
#[derive(Debug, Clone)]
pub struct Directories {
    pub pins: PathBuf,
    pub state: PathBuf,
    pub run: PathBuf,
}

/// Why an operation on the kernel failed. Each error says what was attempted and what the operator
/// can do.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error(transparent)]
    Rtnl(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Links(#[from] links::LinkError),
    #[error(transparent)]
    Addresses(#[from] addresses::InterfaceAddressError),
    #[error(transparent)]
    Routes(#[from] routes::RouteError),
    #[error(transparent)]
    Neighbours(#[from] neighbours::NeighbourError),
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
        "the BPF programs may still use the old peer entry; see the error for the first peer in \
         this batch"
    )]
    StalePeerCache,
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
    /// The cause for which a whole batch of `unreachable` routes failed.
    #[error("{0}")]
    UnreachableRoutes(String),
}

/// The eBPF programs and maps, by what this process may do with them.
#[derive(Debug)]
pub(super) enum BpfAccess {
    None,
    /// This process may only read them.
    ReadOnly(Box<PinnedBpf>),
    /// This process may change them.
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

/// The kernel, in the network namespace in which this was opened.
#[derive(Debug)]
pub struct Host {
    pub(super) directories: Directories,
    pub(super) rtnl: rtnl::Handle,
    pub(super) xfrm: xfrm::Handle,
    pub(super) firewall: firewall::FirewallView,
    /// XFRM under the settings of earlier data planes, whose objects are ours, too.
    pub(super) previous_xfrm: Vec<xfrm::Handle>,
    pub(super) programs: BpfAccess,
    /// Loads the programs, which takes long, while the host is looked at.
    preload: Option<thread::JoinHandle<Result<bpf::PreloadedPrograms, BpfError>>>,
    pub(super) ledger: UsedKeys,
    pub(super) original_sysctls: OriginalSysctls,
    pub(super) features: Option<KernelFeatures>,
    pub(super) module_support: SupportCache,
    /// Whether an observation may load kernel modules.
    pub(super) load_modules: bool,
    pub(super) desired_sizes: MapSizes,
    /// The names of devices by index at the last observation. Entries of devices that are gone are
    /// deleted by index.
    pub(super) devices: BTreeMap<u32, String>,
    pub(super) xdp_rejections: XdpRejections,
    pub(super) flow_lease: FlowLeaseState,
    /// `None` before the first look at the processors.
    pub(super) cpu_steering: Option<CpuSteering>,
    /// UDP port of the underlay.
    pub(super) port: u16,
    /// `None` before the first.
    pub(super) route_scan: Option<clashes::RouteScan>,
    /// What [`Self::scan_namespaces`] has observed so far.
    pub(super) namespace_scan: endpoint_link::NamespaceScan,
}

impl Host {
    /// Opens the network namespace of the calling thread, to read only.
    ///
    /// `settings` and those of earlier data planes in `before` tell which objects are ours.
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
        let previous_xfrm = previous
            .iter()
            .map(xfrm::Ownership::from_settings)
            .filter(|previous| *previous != ownership)
            .map(xfrm::Handle::open)
            .collect::<Result<_, _>>()?;
        Ok(Self {
            rtnl: rtnl::Handle::open()?,
            xfrm: xfrm::Handle::open(ownership)?,
            previous_xfrm,
            firewall: firewall::FirewallView::default(),
            programs,
            preload: None,
            ledger: UsedKeys::new(&directories.state),
            original_sysctls: OriginalSysctls::new(&directories.run),
            features: None,
            module_support: SupportCache::default(),
            load_modules: false,
            desired_sizes: settings.map_sizes,
            devices: BTreeMap::new(),
            xdp_rejections: XdpRejections::default(),
            flow_lease: FlowLeaseState::default(),
            cpu_steering: None,
            port: settings.port,
            route_scan: None,
            namespace_scan: endpoint_link::NamespaceScan::default(),
            directories,
        })
    }

    /// Records new keys as those of a cluster's epochs, not of a keys file.
    pub const fn use_epoch_ledger(&mut self) {
        self.ledger.use_epoch_files();
    }

    /// Tells the ledger of used keys that no SA of the oldest epoch is desired any more.
    pub fn retire_epoch(&self) -> Result<(), HostError> {
        Ok(self.ledger.retire_epoch()?)
    }

    /// Takes over the loaded programs, so that only this process may change them. If none are
    /// loaded, [`Self::load_programs`] is a later step.
    pub fn take_over(&mut self) -> Result<(), HostError> {
        self.load_modules = true;
        if let BpfAccess::ReadOnly(pinned) = &self.programs {
            let sizes = map_sizes(pinned, &self.desired_sizes);
            self.programs = BpfAccess::None;
            let bpf = Bpf::load(&self.directories.pins, &sizes)?;
            self.programs = BpfAccess::Owned(Box::new(bpf));
        }
        Ok(())
    }

    /// Begins with what [`Self::load_programs`] will do if no programs are loaded.
    pub fn preload_programs(&mut self, sizes: MapSizes) {
        if matches!(self.programs, BpfAccess::None) {
            let load = thread::Builder::new().name("load".into());
            self.preload = load.spawn(move || bpf::PreloadedPrograms::new(sizes)).ok();
        }
    }

    /// Loads the programs, with maps of these sizes.
    pub(super) fn load_programs(&mut self, sizes: &MapSizes) -> Result<(), BpfError> {
        let preloaded = self.preload.take();
        // What has failed there fails again, and is reported.
        let preloaded = preloaded.and_then(|load| load.join().ok()?.ok());
        let loader = bpf::Loader::new(&self.directories.pins).sizes(*sizes);
        let bpf = loader.preloaded(preloaded).load()?;
        self.programs = BpfAccess::Owned(Box::new(bpf));
        Ok(())
    }

    /// Takes every program off its device, and removes the programs and the maps.
    pub(super) fn unload_programs(&mut self) -> Result<(), HostError> {
        match std::mem::replace(&mut self.programs, BpfAccess::None) {
            BpfAccess::Owned(bpf) => Ok(bpf.clear()?),
            _ => self.remove_pins(),
        }
    }

    /// The programs and maps, to change them.
    pub(super) fn bpf_mut(&mut self) -> Result<&mut Bpf, HostError> {
        match &mut self.programs {
            BpfAccess::Owned(bpf) => Ok(bpf),
            BpfAccess::None | BpfAccess::ReadOnly(_) => Err(HostError::NotLoaded),
        }
    }

    /// As [`Bpf::change_maps`].
    pub(super) fn change_maps<T>(
        &mut self,
        change: impl FnOnce(&mut Maps) -> Result<T, BpfError>,
    ) -> Result<T, HostError> {
        Ok(self.bpf_mut()?.change_maps(change)?)
    }

    /// The index of a device that is there.
    pub(super) async fn ifindex(&self, device: &str) -> Result<u32, HostError> {
        let found = links::find(&self.rtnl, device).await?;
        found
            .map(|device| device.index)
            .ok_or_else(|| HostError::NoDevice(device.to_owned()))
    }

    /// The index of a device that is there, or was at the last observation.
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

    /// The programs and maps; `None` if they are not loaded.
    pub fn pinned(&self) -> Option<&PinnedBpf> {
        self.programs.pinned()
    }

    pub fn xfrm(&self) -> &xfrm::Handle {
        &self.xfrm
    }

    pub fn rtnl(&self) -> &rtnl::Handle {
        &self.rtnl
    }

    /// Observes the namespaces of at most `check_no_growth` endpoints, for the next observation. Returns
    /// whether it has observed all.
    pub async fn scan_namespaces(&mut self, limit: usize) -> Result<bool, HostError> {
        Ok(endpoint_link::scan_namespaces(&self.rtnl, &mut self.namespace_scan, limit).await?)
    }

    /// Removes pins that cannot be taken over, and detaches their programs.
    pub fn remove_pins(&mut self) -> Result<(), HostError> {
        self.programs = BpfAccess::None;
        Ok(bpf::clear(&self.directories.pins)?)
    }
}

/// The sizes of the loaded maps. That of `events` cannot be read, and release 0.3 has no `connections`: these are as
/// `wanted`.
pub(super) fn map_sizes(pinned: &PinnedBpf, desired: &MapSizes) -> MapSizes {
    let maps = pinned.maps();
    MapSizes {
        networks: maps.networks.capacity(),
        local_ports: maps.local_ports.capacity(),
        endpoints: maps.endpoints.capacity(),
        addresses: maps.addresses.capacity(),
        peers: maps.vteps.capacity(),
        memberships: maps.memberships.capacity(),
        flood_lists: maps.flood_lists.capacity(),
        sas: maps.sas.capacity(),
        connections: maps
            .service_maps
            .as_ref()
            .map_or(desired.connections, |maps| maps.capacity()),
        events: desired.events,
    }
}
