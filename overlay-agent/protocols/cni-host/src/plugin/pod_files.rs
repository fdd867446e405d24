//! The files through which a Kubernetes Node's container runtime finds the pod network: the plugin,
//! the configuration list, and the plugin `loopback` if the Node has none.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context as _, Result};

use super::{
    DEFAULT_BIN_DIR, DEFAULT_CONF_DIR, LOOPBACK, PLUGIN, POD_LIST,
    installed::own_loopback,
    read_if_present,
    runtime_file::{self, Claim, FileKind, RuntimeFile, StagedFile},
};
use crate::pod_list::PodList;

const LIST_MODE: u32 = 0o644;

/// Installs the files, and repairs them when it is called again.
#[derive(Debug)]
pub struct PodFiles {
    bin_dir: PathBuf,
    list_path: PathBuf,
    list: PodList,
    /// Lets this process restore a list in which another program has destroyed the mark.
    list_claim: Claim,
    start: Instant,
    /// Whether this process has installed its release of the binaries.
    is_upgraded: bool,
}

impl PodFiles {
    /// `socket` is the path of the agent's socket.
    pub fn new(socket: &Path) -> Self {
        Self {
            bin_dir: DEFAULT_BIN_DIR.into(),
            list_path: Path::new(DEFAULT_CONF_DIR).join(POD_LIST),
            list: PodList::new(socket.to_string_lossy().into_owned()),
            list_claim: Claim::None,
            start: Instant::now(),
            is_upgraded: false,
        }
    }

    /// Installs the binaries, and then the list if `is_enabled` is set. Otherwise removes the list.
    pub fn sync(&mut self, is_enabled: bool) -> Result<()> {
        self.install_binaries(super::read_binary)?;
        let result = match is_enabled {
            true => self.update_list(),
            false => RuntimeFile::find_own(&self.list_path, FileKind::List)
                .iter()
                .try_for_each(runtime_file::remove),
        };
        result.with_context(|| format!("cannot write {}", self.list_path.display()))
    }

    fn install_binaries(&mut self, read_binary: impl FnOnce() -> Result<Vec<u8>>) -> Result<()> {
        let [plugin, loopback] = [PLUGIN, LOOPBACK].map(|name| self.bin_dir.join(name));
        // The `loopback` of k3s is a link whose target is not visible in the agent's container.
        let has_loopback = loopback.symlink_metadata().is_ok();
        // Other pod networks clear this directory.
        if self.is_upgraded && plugin.exists() && has_loopback {
            return Ok(());
        }
        let binary = read_binary()?;
        runtime_file::write(&plugin, FileKind::Plugin, &binary, Claim::None)
            .with_context(|| format!("cannot write {}", plugin.display()))?;
        // `loopback` is a copy, because `cp` would overwrite `ovl` through a link when an administrator
        // installs the standard plugins.
        if !has_loopback || own_loopback(&self.bin_dir).is_some() {
            runtime_file::write(&loopback, FileKind::Loopback, &binary, Claim::None)
                .with_context(|| format!("cannot write {}", loopback.display()))?;
        }
        self.is_upgraded = true;
        Ok(())
    }

    fn update_list(&mut self) -> io::Result<()> {
        let path = &self.list_path;
        let old = RuntimeFile::replaceable(path, FileKind::List, self.list_claim)?;
        self.list_claim = Claim::Recorded;
        let found = old.as_ref().map(|it| it.content());
        let is_installed = |name: &str| self.bin_dir.join(name).symlink_metadata().is_ok();
        let now = self.start.elapsed();
        let Some(text) = self.list.update(found, now, is_installed) else {
            return Ok(());
        };
        let mode = fs::metadata(path).map_or(LIST_MODE, |it| it.permissions().mode());
        let staged = StagedFile::write(path, text.as_bytes(), mode)?;
        // The list has no lock. If another program has written it meanwhile, the next call starts
        // from that program's content.
        if read_if_present(path)?.as_deref() != found {
            return Ok(());
        }
        staged.commit(old.as_ref())?;
        tracing::info!("wrote the CNI configuration {}", path.display());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;
    use crate::plugin::runtime_file::{LOOPBACK_MARKER, PLUGIN_MARKER};

    const PROGRAM_MODE: u32 = 0o755;

    fn start(directory: &Path) -> PodFiles {
        PodFiles {
            bin_dir: directory.to_owned(),
            list_path: directory.join(POD_LIST),
            ..PodFiles::new(Path::new("/agent.sock"))
        }
    }

    fn binary(release: u32) -> Vec<u8> {
        format!("{release} {PLUGIN_MARKER} {LOOPBACK_MARKER}").into_bytes()
    }

    #[test]
    fn own_loopback_is_installed_upgraded_and_restored() {
        let directory = tempfile::tempdir().unwrap();
        let loopback = directory.path().join(LOOPBACK);
        for release in [1, 2] {
            let mut files = start(directory.path());
            for _ in 0..2 {
                files.install_binaries(|| Ok(binary(release))).unwrap();
                assert_eq!(fs::read(&loopback).unwrap(), binary(release));
                assert_eq!(loopback.metadata().unwrap().mode() & 0o777, PROGRAM_MODE);
                fs::remove_file(&loopback).unwrap();
            }
            files.install_binaries(|| Ok(binary(release))).unwrap();
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    #[test]
    fn loopback_of_the_host_is_never_replaced() {
        let creators: [fn(&Path) -> io::Result<()>; 2] = [
            |path| fs::write(path, "standard"),
            |path| symlink("/var/lib/rancher/k3s/data/0a1b/bin/cni", path),
        ];
        for create in creators {
            let directory = tempfile::tempdir().unwrap();
            let loopback = directory.path().join(LOOPBACK);
            create(&loopback).unwrap();
            let inode = || loopback.symlink_metadata().unwrap().ino();
            let before = inode();
            let mut files = start(directory.path());
            files.install_binaries(|| Ok(binary(1))).unwrap();
            // The host's file may also appear after the agent has looked for it.
            let staged = StagedFile::write(&loopback, &binary(1), PROGRAM_MODE);
            staged.unwrap().commit(None).unwrap();
            assert_eq!(inode(), before);
        }
    }

    #[test]
    fn list_without_the_mark_is_repaired_only_by_the_process_that_wrote_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(POD_LIST);
        let mut writer = start(directory.path());
        writer.update_list().unwrap();
        let other = r#"{"plugins": [{"type": "bridge"}]}"#;
        fs::write(&path, other).unwrap();
        start(directory.path()).update_list().unwrap_err();
        assert_eq!(fs::read_to_string(&path).unwrap(), other);
        writer.update_list().unwrap();
        assert!(RuntimeFile::find_own(&path, FileKind::List).is_some());
    }

    #[test]
    fn list_is_rewritten_only_when_needed_and_keeps_its_mode() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(POD_LIST);
        let list = r#"{"plugins": [{"type": "ovl"}, {"type": "istio-cni"}]}"#;
        fs::write(&path, list).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        start(directory.path()).update_list().unwrap();
        let (text, written) = (fs::read_to_string(&path).unwrap(), path.metadata().unwrap());
        assert!(text.contains("istio-cni") && text.contains("/agent.sock"));
        assert_eq!(written.mode() & 0o777, 0o600);
        start(directory.path()).update_list().unwrap();
        assert_eq!(path.metadata().unwrap().ino(), written.ino());
    }
}
