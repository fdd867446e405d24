//! Decides whether a file in a container runtime's directory is the overlay's, and replaces or
//! removes only such files.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use overlay_primitives::ownership::{Owned, Ownership};
use serde_json::Value;

use super::{PLUGIN, read_if_present};

/// A text in the plugin of every release.
pub(super) const PLUGIN_MARKER: &str = "`overlay cni install`";
/// A text that every release of `ovl` contains if it can act as the plugin `loopback`.
pub(super) const LOOPBACK_MARKER: &str = "CNI loopback plugin installed by the overlay network";
/// Container runtimes ignore this extension, and no other known installer uses it.
const STAGING_EXTENSION: &str = "ovl-new";

/// The purpose of a file, which determines its mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Plugin,
    /// A copy of the plugin that acts as the standard plugin `loopback`.
    Loopback,
    /// A CNI configuration list.
    List,
    PodmanNetwork,
    /// The content of another file, under a temporary name.
    Staged,
}

/// The proof that applies to a file in addition to its mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    None,
    /// This process has written or verified the file before.
    Recorded,
    /// The administrator has asked to overwrite the file.
    Forced,
}

/// An existing file, with the content that it had when it was read.
#[derive(Debug)]
pub struct RuntimeFile {
    path: PathBuf,
    kind: FileKind,
    is_link: bool,
    /// Empty for a link without a target.
    content: Vec<u8>,
}

impl Ownership for RuntimeFile {
    type Evidence<'a> = Claim;

    fn is_ours(&self, claim: Claim) -> bool {
        // A power failure during a write can leave an empty file, which is of no use to anyone.
        let is_empty = self.content.is_empty();
        let has_mark = match self.kind {
            FileKind::Plugin => is_empty || contains(&self.content, PLUGIN_MARKER),
            FileKind::Loopback => !self.is_link && contains(&self.content, LOOPBACK_MARKER),
            FileKind::List => {
                // The search also recognizes a list that another program has written only in part.
                let mut text = self.content.clone();
                text.retain(|it| !it.is_ascii_whitespace());
                is_empty || contains(&text, &format!(r#""type":"{PLUGIN}""#))
            }
            FileKind::PodmanNetwork => serde_json::from_slice::<Value>(&self.content)
                .is_ok_and(|network| network["driver"] == PLUGIN),
            FileKind::Staged => self.path.extension() == Some(STAGING_EXTENSION.as_ref()),
        };
        has_mark || claim != Claim::None
    }
}

fn contains(content: &[u8], text: &str) -> bool {
    let text = text.as_bytes();
    let mut windows = content.windows(text.len());
    windows.any(|it| it[0] == text[0] && it == text)
}

impl RuntimeFile {
    fn read(path: &Path, kind: FileKind) -> io::Result<Option<Self>> {
        let metadata = match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata?,
        };
        Ok(Some(Self {
            path: path.to_owned(),
            kind,
            is_link: metadata.is_symlink(),
            content: read_if_present(path)?.unwrap_or_default(),
        }))
    }

    /// Returns the file at `path` if it is readable and has the overlay's mark.
    pub fn find_own(path: &Path, kind: FileKind) -> Option<Owned<Self>> {
        Owned::check(Self::read(path, kind).ok()??, Claim::None).ok()
    }

    /// Returns the file that a write to `path` would replace. Fails with
    /// [`io::ErrorKind::AlreadyExists`] if that file is not ours.
    pub(super) fn replaceable(
        path: &Path,
        kind: FileKind,
        claim: Claim,
    ) -> io::Result<Option<Owned<Self>>> {
        let checked = Self::read(path, kind)?.map(|file| Owned::check(file, claim));
        checked.transpose().map_err(|_| {
            let reason = "the overlay did not write the existing file: remove or rename it";
            io::Error::new(io::ErrorKind::AlreadyExists, reason)
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn content(&self) -> &[u8] {
        &self.content
    }
}

/// Removes a file or a link. Succeeds if it has disappeared meanwhile.
pub fn remove(file: &Owned<RuntimeFile>) -> io::Result<()> {
    match fs::remove_file(&file.path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Writes a file through a rename, because a container runtime may read or execute it at any time.
/// Does nothing if the content is unchanged. Fails with [`io::ErrorKind::AlreadyExists`] if another
/// program's file is in the way.
pub fn write(path: &Path, kind: FileKind, content: &[u8], claim: Claim) -> io::Result<()> {
    let old = RuntimeFile::replaceable(path, kind, claim)?;
    if old.as_ref().is_some_and(|it| it.content == content) {
        return Ok(());
    }
    let mode = match kind {
        FileKind::Plugin | FileKind::Loopback => 0o755,
        _ => 0o644,
    };
    StagedFile::write(path, content, mode)?.commit(old.as_ref())
}

/// Returns the temporary file of an interrupted write to `path`.
pub(super) fn find_staged(path: &Path) -> Option<Owned<RuntimeFile>> {
    RuntimeFile::find_own(&path.with_extension(STAGING_EXTENSION), FileKind::Staged)
}

/// A complete file on disk that does not have its final name yet. It is deleted on drop.
pub(super) struct StagedFile<'a> {
    path: &'a Path,
    staging_path: PathBuf,
}

impl<'a> StagedFile<'a> {
    pub(super) fn write(path: &'a Path, content: &[u8], mode: u32) -> io::Result<Self> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        // After a crash in `commit`, the old file is a second link to the file that is in use.
        find_staged(path).iter().try_for_each(remove)?;
        let staging_path = path.with_extension(STAGING_EXTENSION);
        let mut file = File::create_new(&staging_path)?;
        let staged = Self { path, staging_path };
        file.write_all(content)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        // After a power failure, a truncated `loopback` would be taken for the host's own.
        file.sync_all()?;
        Ok(staged)
    }

    /// Replaces `old` with the file. Without `old`, gives the file its final name unless anything
    /// else has taken that name.
    pub(super) fn commit(self, old: Option<&Owned<RuntimeFile>>) -> io::Result<()> {
        match old {
            Some(old) => fs::rename(&self.staging_path, &old.path),
            None => match fs::hard_link(&self.staging_path, self.path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
                result => result,
            },
        }
    }
}

impl Drop for StagedFile<'_> {
    fn drop(&mut self) {
        let _absent = fs::remove_file(&self.staging_path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_marked_file_is_replaced_without_force() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(PLUGIN);
        let other_list = r#"{"name": "ovl", "plugins": [{"type": "ovl2"}]}"#;
        for (kind, content, is_ours) in [
            (FileKind::Plugin, PLUGIN_MARKER, true),
            (FileKind::Plugin, "", true),
            (FileKind::Plugin, "an overlay plugin", false),
            (FileKind::Loopback, LOOPBACK_MARKER, true),
            (FileKind::Loopback, "", false),
            (FileKind::List, "{\"plugins\": [{\n\"type\": \"ovl\",", true),
            (FileKind::List, other_list, false),
            (FileKind::List, "{", false),
            (FileKind::PodmanNetwork, r#"{"driver": "ovl"}"#, true),
            (FileKind::PodmanNetwork, r#"{"driver": null}"#, false),
            (FileKind::Staged, "", false),
        ] {
            fs::write(&path, content).unwrap();
            let found = RuntimeFile::find_own(&path, kind);
            assert_eq!(found.is_some(), is_ours, "{kind:?} {content}");
            assert_eq!(write(&path, kind, b"new", Claim::None).is_ok(), is_ours);
            let expected = if is_ours { "new" } else { content };
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
            write(&path, kind, b"forced", Claim::Forced).unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"forced");
        }
    }
}
