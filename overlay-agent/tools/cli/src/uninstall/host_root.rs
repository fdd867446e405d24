//! Access to a host's files from a container in which the host's root directory is mounted.

use std::{
    fs::{self, File},
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use rustix::{
    fs::{Mode, OFlags, ResolveFlags, openat2},
    io::Errno,
};

/// The host's root directory.
pub struct HostRoot {
    path: PathBuf,
    directory: File,
}

impl HostRoot {
    pub fn open(path: &Path) -> Result<Self> {
        let open = || {
            let path = path.canonicalize()?;
            File::open(path.join(".")).map(|directory| Self { path, directory })
        };
        open().with_context(|| format!("cannot open the root directory {}", path.display()))
    }

    /// Translates a path of the host into a path that this process can open. Returns `None` if the
    /// file does not exist. Absolute links, as k3s has them, are resolved within the host's root.
    pub fn find(&self, path: impl AsRef<Path>) -> Result<Option<PathBuf>> {
        let path = std::path::absolute(path)?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolved = match openat2(
            &self.directory,
            &path,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        ) {
            Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
            Err(error) => Err(error.into()),
            Ok(file) => fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())),
        };
        resolved
            .map(Some)
            .with_context(|| format!("cannot open {}", path.display()))
    }

    /// Like [`Self::find`] for several paths. Omits missing files and duplicates.
    pub fn find_all(&self, paths: impl Iterator<Item = PathBuf>) -> Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for path in paths {
            let path = self.find(path)?.filter(|it| !found.contains(it));
            found.extend(path);
        }
        Ok(found)
    }

    /// Like [`Self::find`], but the file need not exist, and a link in the last component is not
    /// followed.
    pub fn locate(&self, path: &Path) -> Result<PathBuf> {
        let path = std::path::absolute(path)?;
        let parent = path.parent().map(|it| self.find(it)).transpose()?.flatten();
        Ok(match (parent, path.file_name()) {
            (Some(parent), Some(name)) => parent.join(name),
            _ => self.path.join(path.strip_prefix("/")?),
        })
    }

    /// Like [`Self::find`], but the directory need not exist.
    pub fn directory(&self, path: &Path) -> Result<PathBuf> {
        self.find(path)?.map_or_else(|| self.locate(path), Ok)
    }
}
