//! Loads and pins the BPF programs and maps, or takes over a data plane that is already pinned.

use std::{
    collections::BTreeSet,
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    time::Duration,
};

use aya::{
    Ebpf, EbpfLoader,
    maps::{MapInfo, MapType},
    programs::ProgramInfo,
};
use aya_obj::Object;
use overlay_dataplane::desired::MapSizes;
use overlay_ebpf::abi::{CONNECTIONS_LENGTH, EXTERNAL_LENGTH, POLICY_BUCKETS, map};
use sha2::{Digest as _, Sha256};

use super::{
    Bpf,
    attach::TcHook,
    bridge, context_tags, device_flags,
    error::BpfError,
    generation::GenerationMap,
    hook::BASE_PROGRAMS,
    lock::PinLock,
    map_spec::{self, MapSpec},
    pin_root::{self, PinRoot},
    pinned::{self, PinnedBpf},
    probe, sys, verify,
};

/// Name of aya-log's ring buffer. The map is outside the overlay's ABI and is not pinned: the
/// programs that use it keep it alive, and readers find it through them.
const LOG_MAP: &str = "AYA_LOGS";

/// Loaded and verified BPF programs with newly created maps. Nothing is pinned, so dropping this
/// value unloads them.
#[derive(Debug)]
pub struct PreloadedPrograms {
    ebpf: Ebpf,
    object: &'static [u8],
    sizes: MapSizes,
}

impl PreloadedPrograms {
    /// Loads and verifies the BPF object embedded in this binary.
    pub fn new(sizes: MapSizes) -> Result<Self, BpfError> {
        let bytes = crate::bpf_object::BPF_OBJECT;
        let specs = map_spec::specs(&parse(bytes)?, &sizes)?;
        let ebpf = load_and_verify(bytes, &specs, EbpfLoader::new(), BASE_PROGRAMS)?;
        Ok(Self {
            ebpf,
            object: bytes,
            sizes,
        })
    }
}

/// Builder for loading a data plane.
#[derive(Debug)]
pub struct Loader<'a> {
    root: PathBuf,
    sizes: MapSizes,
    object: &'a [u8],
    tc: TcHook,
    lock_timeout: Duration,
    preloaded: Option<PreloadedPrograms>,
}

impl<'a> Loader<'a> {
    /// Creates a loader that pins the embedded BPF object under `root`.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.to_path_buf(),
            sizes: MapSizes::default(),
            object: crate::bpf_object::BPF_OBJECT,
            tc: TcHook::Auto,
            lock_timeout: Duration::from_secs(5),
            preloaded: None,
        }
    }

    /// Sets the capacities of the maps.
    pub fn sizes(mut self, sizes: MapSizes) -> Self {
        self.sizes = sizes;
        self
    }

    /// Loads `object` instead of the embedded BPF object. `object` must be aligned to four bytes.
    pub fn object(mut self, object: &'a [u8]) -> Self {
        self.object = object;
        self
    }

    /// Selects the mechanism for attaching TC programs.
    pub fn tc_hook(mut self, tc: TcHook) -> Self {
        self.tc = tc;
        self
    }

    /// Sets how long to wait for another process that holds the data plane's lock.
    pub fn lock_timeout(mut self, timeout: Duration) -> Self {
        self.lock_timeout = timeout;
        self
    }

    /// Supplies programs that are already loaded. They are used only if no maps are pinned yet, and
    /// if they were loaded from the same object with the same map sizes.
    pub fn preloaded(mut self, preloaded: Option<PreloadedPrograms>) -> Self {
        self.preloaded = preloaded;
        self
    }

    /// Loads and pins the data plane.
    ///
    /// An existing data plane is taken over: its maps are reused, and its attached programs are
    /// replaced without packet loss. If the existing data plane is incompatible, it is left
    /// unchanged. An earlier load that was interrupted is completed.
    pub fn load(self) -> Result<Bpf, BpfError> {
        let bytes = self.object;
        let specs = map_spec::specs(&parse(bytes)?, &self.sizes)?;
        let tcx = match self.tc {
            TcHook::Auto => probe::supports_tcx()?,
            TcHook::Tcx => true,
            TcHook::Clsact => false,
        };

        let pins = PinRoot::new(&self.root);
        let lock = PinLock::acquire(&self.root, self.lock_timeout)?;
        lock.set_loading(true)?;
        pins.ensure_mounted()?;
        pins.check_owner()?;
        pins.check_version()?;
        invalidate_flow_caches(&pins)?;
        let pinned = check_pinned_maps(&pins, &specs)?;
        let name = object_digest(bytes);
        let programs = bridge::needed_programs(&pins);
        let is_complete = pinned.len() == specs.len()
            && programs
                .iter()
                .all(|program| pins.program_path(program).exists());
        // Skip the load if the programs of this BPF object are already pinned. Running the verifier
        // on them again would use most of the time available for repairing drift.
        if !(is_complete && pins.has_object(&name)) {
            let preloaded = self.preloaded.filter(|preloaded| {
                pinned.is_empty()
                    && programs == BASE_PROGRAMS
                    && std::ptr::eq(preloaded.object, bytes)
                    && preloaded.sizes == self.sizes
            });
            let mut ebpf = match preloaded {
                Some(preloaded) => preloaded.ebpf,
                None => load_with_pinned_maps(bytes, &specs, &pins, &pinned, programs)?,
            };
            // This precedes the pinning, so the next load repeats it after an interruption.
            device_flags::mark_inherited_clients(&mut ebpf, &pins)?;
            pin_all(&ebpf, &pins, &pinned, programs)?;
            pins.set_object(Some(&name))?;
        }
        lock.set_loading(false)?;

        let mut bpf = Bpf {
            generation: GenerationMap::open(&pins)?,
            pinned: PinnedBpf::from_pins(pins)?,
            tcx,
            may_run_old_programs: false,
            lock,
        };
        // New maps need their first revision before a program uses them. In existing maps, the last
        // process may have changed the policies and exited before it advanced the revision.
        bpf.policy_maps_mut()?.advance_revision()?;
        bpf.update_attachments()?;
        // Invalidate the flow caches. Programs of another version may have run until this point,
        // and the forwarding decisions that they cached may follow different rules.
        bpf.generation.advance()?;
        Ok(bpf)
    }
}

/// Invalidates the BPF programs' flow caches. The last process that changed the maps may have
/// exited before it advanced the generation.
fn invalidate_flow_caches(pins: &PinRoot) -> Result<(), BpfError> {
    if pins.has_map(map::GENERATION) {
        return GenerationMap::open(pins)?.advance();
    }
    // A new generation map counts from 0 again and would eventually match stale cache entries, so
    // discard the caches.
    for name in [map::SENT_FLOWS, map::RECEIVED_FLOWS] {
        pin_root::unpin(&pins.map_path(name))?;
    }
    Ok(())
}

pub(super) fn parse(object: &[u8]) -> Result<Object, BpfError> {
    Object::parse(object).map_err(|error| BpfError::Object(error.to_string()))
}

/// Loads `programs`, reusing the pinned maps named in `pinned`.
pub(super) fn load_with_pinned_maps(
    bytes: &[u8],
    specs: &[MapSpec],
    pins: &PinRoot,
    pinned: &[&str],
    programs: &[&'static str],
) -> Result<Ebpf, BpfError> {
    let mut loader = EbpfLoader::new();
    let mut specs = specs.to_vec();
    for spec in specs.iter_mut().filter(|it| pinned.contains(&it.name)) {
        let path = pins.map_path(spec.name);
        // A pinned map may have grown, and aya reuses only a map that has the requested size.
        let info = MapInfo::from_pin(&path).map_err(BpfError::map("open the pinned", spec.name))?;
        spec.max_entries = info.max_entries();
        loader.map_pin_path(spec.name, path);
    }
    load_and_verify(bytes, &specs, loader, programs)
}

/// Loads the object and `programs` without pinning them, so a verifier rejection leaves the
/// pins unchanged.
fn load_and_verify<'a>(
    bytes: &[u8],
    specs: &'a [MapSpec],
    mut loader: EbpfLoader<'a>,
    programs: &[&'static str],
) -> Result<Ebpf, BpfError> {
    for spec in specs {
        loader.map_max_entries(spec.name, spec.max_entries);
        if spec.name == map::CONNECTIONS {
            loader.override_global(CONNECTIONS_LENGTH, &spec.max_entries, true);
        } else if spec.name == map::EXTERNAL_CONNS {
            loader.override_global(EXTERNAL_LENGTH, &spec.max_entries, false);
        } else if spec.name == map::POLICY_CONNS {
            loader.override_global(POLICY_BUCKETS, &spec.max_entries, true);
        }
    }
    let bytes = context_tags::for_running_kernel(bytes)?;
    let mut ebpf = loader.load(&bytes).map_err(BpfError::Load)?;
    verify::load_programs(&mut ebpf, programs)?;
    Ok(ebpf)
}

fn pin_all(
    ebpf: &Ebpf,
    pins: &PinRoot,
    pinned: &[&'static str],
    programs: &[&'static str],
) -> Result<(), BpfError> {
    pins.create()?;
    pins.set_object(None)?;
    pin_maps(ebpf, pins, pinned)?;
    pin_programs(ebpf, pins, programs)
}

/// Returns the object's SHA-256 in hexadecimal, which identifies the object in the pin directory.
pub(super) fn object_digest(object: &[u8]) -> String {
    Sha256::digest(object)
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Checks the pinned maps against `specs` and returns their names. aya reuses a pinned map without
/// validating it.
fn check_pinned_maps(pins: &PinRoot, specs: &[MapSpec]) -> Result<Vec<&'static str>, BpfError> {
    let mut pinned = Vec::new();
    for spec in specs {
        let path = pins.map_path(spec.name);
        if path.exists() {
            let info =
                MapInfo::from_pin(&path).map_err(BpfError::map("open the pinned", spec.name))?;
            spec.check(&info)?;
            pinned.push(spec.name);
        }
    }
    Ok(pinned)
}

fn pin_maps(ebpf: &Ebpf, pins: &PinRoot, pinned: &[&str]) -> Result<(), BpfError> {
    for name in map::ALL {
        if pinned.contains(&name) {
            continue;
        }
        let path = pins.map_path(name);
        ebpf.map(name)
            .ok_or(BpfError::missing_map(name))?
            .pin(&path)
            .map_err(|error| {
                BpfError::pin("pin a BPF map at", &path)(std::io::Error::other(error.to_string()))
            })?;
    }
    Ok(())
}

/// Pins the programs, atomically replacing each older pin. If all pinned programs are identical to
/// the new ones, the old pins are kept, so that taking over the data plane has no visible effect.
pub(super) fn pin_programs(
    ebpf: &Ebpf,
    pins: &PinRoot,
    names: &[&'static str],
) -> Result<(), BpfError> {
    let mut programs = Vec::new();
    let mut same = true;
    for &name in names {
        let program = ebpf.program(name).ok_or(BpfError::missing_program(name))?;
        let failed = BpfError::program("query", name);
        let info = program.info().map_err(failed)?;
        same &= ProgramInfo::from_pin(pins.program_path(name))
            .is_ok_and(|old| is_same_program(&old, &info));
        programs.push((name, pinned::fd(program).map_err(failed)?));
    }
    if same {
        return Ok(());
    }
    for (name, fd) in programs {
        let path = pins.program_path(name);
        let new = pins.program_path(&format!("{name}_new"));
        // An interrupted load may have left this temporary pin behind.
        pin_root::unpin(&new)?;
        sys::object_pin(fd.as_fd(), &new).map_err(BpfError::pin("pin a BPF program at", &new))?;
        std::fs::rename(&new, &path).map_err(BpfError::pin("pin a BPF program at", &path))?;
    }
    Ok(())
}

/// Whether two programs have the same instructions, the same maps and the same constants.
fn is_same_program(old: &ProgramInfo, new: &ProgramInfo) -> bool {
    old.tag() == new.tag()
        && map_ids(old)
            .zip(map_ids(new))
            .and_then(|(old, new)| has_same_constants(&old, &new))
            .unwrap_or(false)
}

fn map_ids(program: &ProgramInfo) -> Option<BTreeSet<u32>> {
    Some(program.map_ids().ok().flatten()?.into_iter().collect())
}

/// Compares the maps that only one of two programs uses, given each program's map IDs. Returns
/// whether their contents are equal, or `None` if a map cannot be compared. Such maps exist because
/// every load creates its own maps for constants (`.rodata`) and for the log buffer.
fn has_same_constants(old: &BTreeSet<u32>, new: &BTreeSet<u32>) -> Option<bool> {
    let read = |ids: &BTreeSet<u32>, others: &BTreeSet<u32>| {
        let mut sections = ids
            .difference(others)
            .map(|&id| {
                let info = MapInfo::from_id(id).ok()?;
                if info.name() == LOG_MAP.as_bytes() {
                    // Ignore the log buffer's contents, which are only log lines that have not been
                    // read yet. A log reader keeps using the existing buffer.
                    return Some((info.name().to_vec(), Vec::new()));
                }
                let mut data = vec![0; info.value_size() as usize];
                if info.max_entries() != 1 || !matches!(info.map_type(), Ok(MapType::Array)) {
                    return None;
                }
                sys::array_read(info.fd().ok()?.as_fd(), 0, &mut data).ok()?;
                Some((info.name().to_vec(), data))
            })
            .collect::<Option<Vec<_>>>()?;
        sections.sort();
        Some(sections)
    };
    Some(read(old, new)? == read(new, old)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// x86 never reorders loads, so only the instructions show that arm64 cannot either.
    #[test]
    fn connection_fields_are_read_after_the_timestamp() {
        use crate::instruction::{LOAD_U64, MOV_REGISTER};
        const AND: u8 = 0x57;
        let object = parse(crate::bpf_object::BPF_OBJECT).unwrap();
        for name in [
            "match_connection",
            "fast_path_to_backend",
            "fast_path_from_backend",
            "fast_path_from_ingress",
            "fast_path_to_ingress",
            "fast_path_to_published",
            "fast_path_from_published",
            "find_last_flow",
            "prepare_related_flow",
        ] {
            let function = object.functions.values().find(|it| it.name == name);
            let has_dependency = function.unwrap().instructions.windows(3).any(|it| {
                [it[0].code, it[1].code, it[2].code] == [LOAD_U64, MOV_REGISTER, AND]
                    && it[2].imm == 0
            });
            assert!(has_dependency, "{name} lacks the address dependency");
        }
    }
}
