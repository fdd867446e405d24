//! Inspects a loaded data plane through its pinned maps, programs and links.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
};

use aya::programs::{Program as AyaProgram, ProgramError, ProgramFd, SchedClassifier, Xdp};
use aya_obj::programs::XdpAttachType;
use overlay_dataplane::objects::{Attachment, Program};
use overlay_ebpf::abi::{
    BackendStatsKey, Direction, DropReason, PacketCount, PeerKey, PeerStats, map, program,
};

use super::{
    clsact,
    counters::DropCounters,
    error::{BpfError, ForeignProgram},
    events::DropEvents,
    hook::{self, BRIDGE_PROGRAMS, Hook, PROGRAMS, XdpMode},
    lock,
    maps::{Maps, ObservedMaps},
    netlink::Netlink,
    pin_root::{self, PinRoot},
    sys::{self, LinkInfo},
};

/// Read access to a loaded data plane. Use [`super::Bpf`] to change the data plane.
#[derive(Debug)]
pub struct PinnedBpf {
    pub(super) pins: PinRoot,
    pub(super) maps: Maps,
    pub(super) programs: BTreeMap<&'static str, LoadedProgram>,
    drops: DropCounters,
}

/// A BPF program that is loaded in the kernel, with its program ID.
#[derive(Debug)]
pub(super) struct LoadedProgram {
    pub(super) program: AyaProgram,
    pub(super) id: u32,
}

/// An open BPF link, with its pin path and the kernel's information about it.
#[derive(Debug)]
pub(super) struct PinnedLink {
    pub(super) path: PathBuf,
    /// Name of the program that the link was created for. The link may run an older version of that
    /// program.
    pub(super) program: &'static str,
    pub(super) fd: OwnedFd,
    pub(super) info: LinkInfo,
}

impl PinnedBpf {
    /// Opens the data plane pinned at `root` without modifying it. Returns `None` if there is no
    /// data plane, or if a process is still loading it.
    pub fn open(root: &Path) -> Result<Option<Self>, BpfError> {
        let pins = PinRoot::checked(root)?;
        if !pins.maps_dir().exists() {
            return Ok(None);
        }
        let was_loading = lock::is_loading(root);
        match Self::from_pins(pins) {
            Err(BpfError::NotPinned { .. }) if was_loading || lock::is_loading(root) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Like [`Self::open`], but waits while a process is loading the data plane.
    pub fn open_when_loaded(root: &Path) -> Result<Option<Self>, BpfError> {
        while lock::is_loading(root) {
            std::thread::sleep(lock::POLL_INTERVAL);
        }
        Self::open(root)
    }

    pub(super) fn from_pins(pins: PinRoot) -> Result<Self, BpfError> {
        // Releases before 0.8 have no `loopback_rx`.
        let is_optional = |name: &&str| {
            BRIDGE_PROGRAMS.contains(name) || *name == overlay_ebpf::abi::program::LOOPBACK_RX
        };
        let programs = PROGRAMS
            .into_iter()
            .filter(|name| !is_optional(name) || pins.program_path(name).exists())
            .map(|name| Ok((name, open_program(&pins, name)?)))
            .collect::<Result<_, BpfError>>()?;
        Ok(Self {
            maps: Maps::open(&pins)?,
            drops: DropCounters::open(&pins)?,
            programs,
            pins,
        })
    }

    /// Returns the pin directory.
    pub fn root(&self) -> &Path {
        self.pins.root()
    }

    pub fn maps(&self) -> &Maps {
        &self.maps
    }

    /// Reads a snapshot of the maps, excluding counters.
    pub fn observe_maps(&self) -> Result<ObservedMaps, BpfError> {
        self.maps.observe()
    }

    /// Returns the packets and bytes dropped since the data plane was loaded, by reason and
    /// direction.
    pub fn drops(&self) -> Result<BTreeMap<(DropReason, Direction), PacketCount>, BpfError> {
        self.drops.read()
    }

    /// Returns the frames and bytes exchanged with each peer since the peer was added.
    pub fn peer_stats(&self) -> Result<BTreeMap<PeerKey, PeerStats>, BpfError> {
        self.maps.peers.stats()
    }

    /// Deletes counters of backends. The counters do not affect forwarding, so the flow caches stay
    /// valid.
    pub fn delete_backend_stats(&mut self, keys: &[BackendStatsKey]) -> Result<(), BpfError> {
        let Some(maps) = &mut self.maps.service_maps else {
            return Ok(());
        };
        keys.iter()
            .try_for_each(|key| maps.stats.delete(key).map(drop))
    }

    /// Opens the stream of sampled drop events. Must be called within a tokio runtime.
    pub fn events(&self) -> Result<DropEvents, BpfError> {
        DropEvents::open_map(&self.pins, map::EVENTS)
    }

    /// Returns a program by its name in [`overlay_ebpf::abi::program`], for use with
    /// `BPF_PROG_TEST_RUN`.
    pub fn program_mut(&mut self, name: &str) -> Option<&mut AyaProgram> {
        self.programs
            .get_mut(name)
            .map(|loaded| &mut loaded.program)
    }

    /// Returns the kernel's ID for the program with this name.
    pub fn program_id(&self, name: &str) -> Option<u32> {
        self.programs.get(name).map(|loaded| loaded.id)
    }

    /// Returns the programs attached to devices of the current network namespace. Outdated versions
    /// of a program are not included.
    pub fn observe_attachments(&self) -> Result<BTreeSet<Attachment>, BpfError> {
        let mut netlink = self.netlink()?;
        let devices = netlink
            .devices()
            .map_err(BpfError::netlink("list the network devices"))?;
        let names = BTreeMap::from_iter(devices.iter().map(|it| (it.ifindex, &it.name)));
        let mut found = Vec::new();
        let xdp = self.id(program::UNDERLAY_RX_XDP)?;
        for device in &devices {
            for (mode, _) in device.xdp.iter().filter(|(_, id)| *id == xdp) {
                let program = match mode {
                    XdpMode::Native => Program::UnderlayRxXdpNative,
                    XdpMode::Generic => Program::UnderlayRxXdpGeneric,
                };
                found.push((program, device.ifindex));
            }
        }
        for link in self.links()? {
            if let Some(program) = hook::tc_program(link.program)
                && Some(link.info.program) == self.program_id(link.program)
                && names.contains_key(&link.info.ifindex)
                && is_in_chain(&link)?
            {
                found.push((program, link.info.ifindex));
            }
        }
        // The clsact filters have no links.
        for attached in clsact::list(&mut netlink)? {
            if Some(attached.filter.program) == self.program_id(hook::name(attached.program)) {
                found.push((attached.program, attached.ifindex));
            }
        }
        let attachment = |(program, ifindex)| {
            let device = names.get(&ifindex)?.to_string();
            Some(Attachment { program, device })
        };
        Ok(found.into_iter().filter_map(attachment).collect())
    }

    /// Returns other software's programs that run **before** the attachment's program in the same
    /// TCX chain. If such a program returns `TC_ACT_OK`, the chain ends and the overlay's program
    /// does not run.
    pub fn preceding_programs(
        &self,
        attachment: &Attachment,
        ifindex: u32,
    ) -> Result<Vec<ForeignProgram>, BpfError> {
        let hook = hook::for_program(attachment.program);
        let own_id = self.id(hook::name(attachment.program))?;
        if matches!(hook, Hook::Xdp(_)) {
            return Ok(Vec::new());
        }
        let name = hook::name(attachment.program);
        let link = open_link(self.pins.link_path(name, ifindex), name)?;
        let attach_type = link.map_or(sys::attach_type(hook), |link| link.info.attach_type);
        let chain = match sys::query_chain(ifindex, attach_type) {
            Ok(chain) => chain,
            // Kernels before 6.6 do not support TCX.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Vec::new(),
            Err(source) => {
                return Err(BpfError::Attach {
                    attempt: "query",
                    program: hook::name(attachment.program),
                    device: attachment.device.clone(),
                    ifindex,
                    hook: hook.name(),
                    source,
                    hint: None,
                });
            }
        };
        Ok(chain
            .into_iter()
            .take_while(|member| member.program != own_id)
            .map(|member| foreign_program(member.program))
            .collect())
    }

    /// Opens all pinned links, including those whose device was deleted.
    pub(super) fn links(&self) -> Result<Vec<PinnedLink>, BpfError> {
        let mut links = Vec::new();
        for path in pin_root::list_dir(&self.pins.links_dir())? {
            links.extend(open_link_at(path)?);
        }
        Ok(links)
    }

    pub(super) fn id(&self, name: &'static str) -> Result<u32, BpfError> {
        self.loaded(name).map(|loaded| loaded.id)
    }

    pub(super) fn fd(&self, name: &'static str) -> Result<BorrowedFd<'_>, BpfError> {
        fd(&self.loaded(name)?.program)
            .map(ProgramFd::as_fd)
            .map_err(BpfError::program("use", name))
    }

    fn loaded(&self, name: &'static str) -> Result<&LoadedProgram, BpfError> {
        self.programs
            .get(name)
            .ok_or(BpfError::missing_program(name))
    }

    pub(super) fn netlink(&self) -> Result<Netlink, BpfError> {
        Netlink::open().map_err(BpfError::netlink("open an rtnetlink socket"))
    }
}

/// Returns the file descriptor of a loaded TC or XDP program.
pub(super) fn fd(program: &AyaProgram) -> Result<&ProgramFd, ProgramError> {
    match program {
        AyaProgram::SchedClassifier(program) => program.fd(),
        AyaProgram::Xdp(program) => program.fd(),
        _ => Err(ProgramError::UnexpectedProgramType),
    }
}

pub(super) fn open_program(pins: &PinRoot, name: &'static str) -> Result<LoadedProgram, BpfError> {
    let path = pins.program_path(name);
    if !path.exists() {
        return Err(BpfError::NotPinned {
            kind: "program",
            name,
            path,
        });
    }
    let program = if name == program::UNDERLAY_RX_XDP {
        Xdp::from_pin(&path, XdpAttachType::Interface).map(AyaProgram::Xdp)
    } else {
        SchedClassifier::from_pin(&path).map(AyaProgram::SchedClassifier)
    };
    let failed = BpfError::program("open the pinned", name);
    let program = program.map_err(failed)?;
    let id = program.info().map_err(failed)?.id();
    Ok(LoadedProgram { program, id })
}

/// Opens the link pinned at `path`. Returns `None` if the pin is missing or its name does not match
/// one of the overlay's programs.
fn open_link_at(path: PathBuf) -> Result<Option<PinnedLink>, BpfError> {
    match parse_link_pin(&path) {
        Some((program, _)) => open_link(path, program),
        None => Ok(None),
    }
}

/// Parses a link's pin name, `PROGRAM-IFINDEX`, into the program name and the ifindex.
fn parse_link_pin(path: &Path) -> Option<(&'static str, u32)> {
    let (program, ifindex) = path.file_name()?.to_str()?.rsplit_once('-')?;
    let program = PROGRAMS.into_iter().find(|known| *known == program)?;
    Some((program, ifindex.parse().ok()?))
}

/// Opens a pinned link. Returns `None` if the pin does not exist.
pub(super) fn open_link(
    path: PathBuf,
    program: &'static str,
) -> Result<Option<PinnedLink>, BpfError> {
    let fd = match sys::object_get(&path) {
        Ok(fd) => fd,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(BpfError::pin("open the pinned BPF object", path)(error)),
    };
    let mut info = sys::link_info(fd.as_fd())
        .and_then(|info| info.ok_or(io::Error::other("not an XDP, TCX or netkit link")))
        .map_err(BpfError::pin("query the BPF link at", &path))?;
    if info.attach_type == sys::attach_type(Hook::Netkit) && info.ifindex != 0 {
        // For a netkit link, the kernel reports the ifindex of the container-side device, but
        // `BPF_PROG_QUERY` needs the ifindex of the host-side device.
        info.ifindex = parse_link_pin(&path).map_or(0, |(_, ifindex)| ifindex);
    }
    Ok(Some(PinnedLink {
        path,
        program,
        fd,
        info,
    }))
}

/// Returns whether the link is attached to a device in the current network namespace. The ifindex
/// alone is ambiguous, because another namespace can use the same number.
pub(super) fn is_in_chain(link: &PinnedLink) -> Result<bool, BpfError> {
    match sys::query_chain(link.info.ifindex, link.info.attach_type) {
        Ok(chain) => Ok(chain.iter().any(|member| member.link == link.info.id)),
        // This namespace has no device with the ifindex, or the device is of a different kind.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENXIO)) => Ok(false),
        Err(error) => Err(BpfError::pin(
            "check the attachment of the BPF link at",
            &link.path,
        )(error)),
    }
}

/// Looks up the name of the program with this ID.
pub(super) fn foreign_program(id: u32) -> ForeignProgram {
    let name = aya::programs::loaded_programs()
        .filter_map(Result::ok)
        .find(|info| info.id() == id)
        .map(|info| String::from_utf8_lossy(info.name()).into_owned())
        .unwrap_or_default();
    ForeignProgram { id, name }
}
