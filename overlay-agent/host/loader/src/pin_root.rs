//! The layout of the pin directory. Objects are pinned under `ROOT/v{ABI}/{maps,progs,links}`, and
//! `ROOT/v{ABI}/object` records the SHA-256 of the BPF object that the programs were loaded from.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use aya::maps::MapData;
use overlay_ebpf::abi::ABI_VERSION;
use overlay_primitives::ownership::{Owned, Ownership};
use rustix::mount::MountFlags;

use super::error::BpfError;

/// The only path at which the agent mounts a BPF file system if none is mounted.
const MOUNT_POINT: &str = "/sys/fs/bpf";

/// A pin directory. Its methods return the paths for the current ABI version.
#[derive(Debug, Clone)]
pub(super) struct PinRoot {
    root: PathBuf,
}

impl PinRoot {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_path_buf(),
        }
    }

    /// Like [`Self::new`], but fails if the owner or the ABI version of existing pins is wrong.
    pub(super) fn checked(root: &Path) -> Result<Self, BpfError> {
        let pins = Self::new(root);
        pins.check_owner()?;
        pins.check_version()?;
        Ok(pins)
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    fn version_dir(&self) -> PathBuf {
        self.root.join(format!("v{ABI_VERSION}"))
    }

    pub(super) fn maps_dir(&self) -> PathBuf {
        self.version_dir().join("maps")
    }

    pub(super) fn programs_dir(&self) -> PathBuf {
        self.version_dir().join("progs")
    }

    pub(super) fn links_dir(&self) -> PathBuf {
        self.version_dir().join("links")
    }

    pub(super) fn map_path(&self, name: &str) -> PathBuf {
        self.maps_dir().join(name)
    }

    pub(super) fn has_map(&self, name: &str) -> bool {
        self.map_path(name).exists()
    }

    /// Opens a pinned map, or returns [`BpfError::NotPinned`] if the pin does not exist.
    pub(super) fn open_map(&self, name: &'static str) -> Result<MapData, BpfError> {
        let path = self.map_path(name);
        if !path.exists() {
            return Err(BpfError::NotPinned {
                kind: "map",
                name,
                path,
            });
        }
        MapData::from_pin(&path).map_err(BpfError::map("open the pinned", name))
    }

    pub(super) fn program_path(&self, name: &str) -> PathBuf {
        self.programs_dir().join(name)
    }

    /// Returns the path of a dangling symlink whose target is the digest of the loaded BPF object.
    /// A symlink is the only way to store text on a BPF file system.
    fn object_path(&self) -> PathBuf {
        self.version_dir().join("object")
    }

    /// Returns whether the pinned programs were loaded from the BPF object with the digest `name`.
    pub(super) fn has_object(&self, name: &str) -> bool {
        fs::read_link(self.object_path()).is_ok_and(|target| target == Path::new(name))
    }

    /// Records the digest of the BPF object that the pinned programs were loaded from. `None`
    /// clears the record, for example while the programs are being replaced.
    pub(super) fn set_object(&self, name: Option<&str>) -> Result<(), BpfError> {
        let path = self.object_path();
        unpin(&path)?;
        match name {
            Some(name) => {
                std::os::unix::fs::symlink(name, &path).map_err(BpfError::io("create", &path))
            }
            None => Ok(()),
        }
    }

    /// Returns the pin path of a link. The path uses the ifindex, because device names can change
    /// and may contain a dot, which bpffs rejects.
    pub(super) fn link_path(&self, program: &str, ifindex: u32) -> PathBuf {
        self.links_dir().join(format!("{program}-{ifindex}"))
    }

    /// Checks that the pin directory is on a BPF file system, and mounts one at [`MOUNT_POINT`] if
    /// necessary.
    pub(super) fn ensure_mounted(&self) -> Result<(), BpfError> {
        let mut existing = self.root.as_path();
        while !existing.exists() {
            existing = existing
                .parent()
                .ok_or_else(|| BpfError::NotBpffs(self.root.clone()))?;
        }
        if is_bpffs(existing)? {
            return Ok(());
        }
        let mount_point = Path::new(MOUNT_POINT);
        if !self.root.starts_with(mount_point) || is_bpffs(mount_point)? {
            return Err(BpfError::NotBpffs(self.root.clone()));
        }
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        rustix::mount::mount("bpf", mount_point, "bpf", flags, c"mode=0700")
            .map_err(|error| BpfError::io("mount a BPF file system on", mount_point)(error.into()))
    }

    /// Creates any missing pin directories with mode 0700.
    pub(super) fn create(&self) -> Result<(), BpfError> {
        for directory in [
            self.root.clone(),
            self.version_dir(),
            self.maps_dir(),
            self.programs_dir(),
            self.links_dir(),
        ] {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&directory)
                .map_err(BpfError::io("create", &directory))?;
        }
        Ok(())
    }

    /// Fails if the root is not a directory, belongs to another user, or is writable by other
    /// users.
    pub(super) fn check_owner(&self) -> Result<(), BpfError> {
        let metadata = match fs::symlink_metadata(&self.root) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(BpfError::io("read the metadata of", &self.root)(error)),
        };
        let mode = metadata.mode() & 0o7777;
        if !metadata.is_dir()
            || metadata.uid() != rustix::process::geteuid().as_raw()
            || mode & 0o022 != 0
        {
            return Err(BpfError::UnsafeOwner {
                path: self.root.clone(),
                uid: metadata.uid(),
                mode,
            });
        }
        Ok(())
    }

    /// Fails if the root contains a data plane with a different map ABI version.
    pub(super) fn check_version(&self) -> Result<(), BpfError> {
        let others: Vec<_> = version_dirs(&self.root)?
            .into_iter()
            .filter_map(|it| {
                Some(
                    it.path()
                        .file_name()?
                        .to_str()?
                        .strip_prefix('v')?
                        .to_owned(),
                )
            })
            .filter(|version| *version != ABI_VERSION.to_string())
            .collect();
        if others.is_empty() {
            return Ok(());
        }
        Err(BpfError::AbiMismatch {
            root: self.root.clone(),
            found: others.join(", "),
            expected: ABI_VERSION,
        })
    }
}

/// A directory `v{ABI}` in the pin directory, which an option can place among other programs' pins.
#[derive(Debug)]
pub(super) struct VersionDir(PathBuf);

impl VersionDir {
    const SUBDIRECTORIES: [&str; 3] = ["maps", "progs", "links"];

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Ownership for VersionDir {
    type Evidence<'a> = ();

    /// A finished load leaves the link `object`. An unfinished load has created all subdirectories
    /// before its first pin.
    fn is_ours(&self, (): ()) -> bool {
        let name = self.0.file_name().and_then(|it| it.to_str());
        let version = name.and_then(|it| it.strip_prefix('v'));
        let subdirectories = Self::SUBDIRECTORIES.map(|it| self.0.join(it));
        let is_empty = |it: &PathBuf| list_dir(it).is_ok_and(|pins| pins.is_empty());
        version.is_some_and(|it| it.parse::<u32>().is_ok())
            && (self.0.join("object").is_symlink()
                || subdirectories.iter().all(|it| it.is_dir())
                || list_dir(&self.0).is_ok_and(|entries| {
                    entries
                        .iter()
                        .all(|it| subdirectories.contains(it) && is_empty(it))
                }))
    }
}

/// Lists the overlay's directories under `root`, one per ABI version. To protect unrelated files
/// from removal, a `root` outside a BPF file system is an error.
pub(super) fn version_dirs(root: &Path) -> Result<Vec<Owned<VersionDir>>, BpfError> {
    if root.exists() && !is_bpffs(root)? {
        return Err(BpfError::NotBpffs(root.to_path_buf()));
    }
    let own = |path| Owned::check(VersionDir(path), ()).ok();
    Ok(list_dir(root)?.into_iter().filter_map(own).collect())
}

/// Removes the pins of one ABI version. Entries that the overlay never creates stay.
pub(super) fn remove_version(version: &Owned<VersionDir>) -> Result<(), BpfError> {
    let subdirectories = VersionDir::SUBDIRECTORIES.map(|it| version.0.join(it));
    // The subdirectories go last, so that an interrupted removal is still recognized.
    for directory in &subdirectories {
        list_dir(directory)?.iter().try_for_each(|pin| unpin(pin))?;
    }
    unpin(&version.0.join("object"))?;
    let mut directories = subdirectories.iter().chain([&version.0]);
    directories.try_for_each(|it| remove_if_empty(it))
}

/// Removes a directory, unless it has entries or is a mount point.
pub(super) fn remove_if_empty(directory: &Path) -> Result<(), BpfError> {
    use io::ErrorKind::{DirectoryNotEmpty, NotFound, ResourceBusy};
    match fs::remove_dir(directory) {
        Err(error) if !matches!(error.kind(), NotFound | DirectoryNotEmpty | ResourceBusy) => {
            Err(BpfError::io("remove", directory)(error))
        }
        _ => Ok(()),
    }
}

fn is_bpffs(path: &Path) -> Result<bool, BpfError> {
    /// `BPF_FS_MAGIC` of include/uapi/linux/magic.h.
    const MAGIC: u32 = 0xcafe_4a11;
    rustix::fs::statfs(path)
        .map(|stat| stat.f_type as u32 == MAGIC)
        .map_err(|error| BpfError::io("determine the file system type of", path)(error.into()))
}

/// Returns a directory's entries in sorted order, or an empty list if the directory does not exist.
pub(super) fn list_dir(directory: &Path) -> Result<Vec<PathBuf>, BpfError> {
    let listing = match fs::read_dir(directory) {
        Ok(listing) => listing,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(BpfError::io("list", directory)(error)),
    };
    let mut paths = listing
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<Vec<_>, _>>()
        .map_err(BpfError::io("list", directory))?;
    paths.sort();
    Ok(paths)
}

/// Removes a pin. Succeeds if the pin does not exist.
pub(super) fn unpin(path: &Path) -> Result<(), BpfError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BpfError::pin("remove the pinned BPF object", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_check_rejects_bpf_pin_root_outside_bpffs() {
        let root = PinRoot::new(&std::env::temp_dir().join("overlay-no-bpffs"));
        assert!(matches!(root.ensure_mounted(), Err(BpfError::NotBpffs(_))));
    }

    #[test]
    fn version_listing_rejects_bpf_pin_root_outside_bpffs() {
        let root = std::env::temp_dir();
        assert!(matches!(version_dirs(&root), Err(BpfError::NotBpffs(_))));
    }

    #[test]
    fn version_directory_of_another_program_is_not_ours() {
        let root = std::env::temp_dir().join(format!("overlay-pins-{}", std::process::id()));
        for (entries, is_ours) in [
            (&["maps/drops", "progs", "links"][..], true),
            (&["maps"], true),
            (&["maps/drops"], false),
            (&["globals"], false),
        ] {
            let version = root.join("v2");
            for entry in entries {
                fs::create_dir_all(version.join(entry)).unwrap();
            }
            let found = VersionDir(version).is_ours(());
            fs::remove_dir_all(&root).unwrap();
            assert_eq!(found, is_ours, "{entries:?}");
        }
    }

    #[test]
    fn link_pin_is_named_by_program_and_ifindex() {
        let pin = PinRoot::new(Path::new("/sys/fs/bpf/overlay")).link_path("underlay_audit", 17);
        assert_eq!(
            pin,
            Path::new("/sys/fs/bpf/overlay/v1/links/underlay_audit-17")
        );
    }
}
