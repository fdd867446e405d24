//! Builds, installs and inspects the managed plugin, which relays Swarm's requests to the agent.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;
use serde_json::json;

use super::{DockerClient, DockerClientError, JSON, Result, TAR};
use crate::protocol::{DRIVER, or_default};

/// Docker's plugin directory on the host, and the directory in which Docker expects the socket
/// inside a plugin's container.
///
/// It is the source of the plugin's only mount. The Docker daemon panics at its start if such a
/// source is missing, and this is a directory that the daemon has just created itself.
pub const PLUGIN_DIR: &str = "/run/docker/plugins";
/// Where the host's [`PLUGIN_DIR`] is mounted inside the plugin's container.
pub const AGENT_MOUNT_DIR: &str = "/agent";
/// Path of the `overlay` binary inside the plugin's container. The file name must be `overlay`,
/// because the packaged binary is the agent under any other name.
const PLUGIN_BINARY: &str = "/overlay";

/// The plugin as Docker has it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InstalledPlugin {
    pub enabled: bool,
    settings: Settings,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    #[serde(default, deserialize_with = "or_default")]
    mounts: Vec<Mount>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    source: Option<String>,
    destination: String,
}

impl InstalledPlugin {
    /// Whether the plugin mounts a directory of the agent, as that of releases up to 0.6 does.
    pub fn is_outdated(&self) -> bool {
        let mut mounts = self.settings.mounts.iter();
        mounts
            .any(|it| it.destination == AGENT_MOUNT_DIR && it.source.as_deref() != Some(PLUGIN_DIR))
    }
}

impl DockerClient {
    /// Returns `None` if the plugin is not installed.
    pub async fn plugin(&self) -> Result<Option<InstalledPlugin>> {
        let path = format!("/plugins/{DRIVER}/json");
        match self.inspect(&path).await {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }

    /// Creates the plugin from the running binary, unless a current one exists, and enables it.
    pub async fn install_plugin(&self) -> Result<()> {
        let installed = self.plugin().await?;
        match &installed {
            Some(plugin) if !plugin.is_outdated() && plugin.enabled => return Ok(()),
            Some(plugin) if !plugin.is_outdated() => {}
            _ => {
                let built = tokio::task::spawn_blocking(build_archive).await;
                let archive = built.map_err(io::Error::other).flatten();
                let archive = archive.map_err(DockerClientError::PluginArchive)?;
                // Docker can change neither the name nor the mount of an existing plugin.
                if installed.is_some() {
                    self.remove_plugin().await?;
                }
                let path = format!("/plugins/create?name={DRIVER}");
                let content = (TAR, Bytes::from(archive));
                match self
                    .request_without_timeout(Method::POST, &path, content)
                    .await
                {
                    Err(error) if error.is_conflict() => {}
                    result => result?,
                }
            }
        }
        let path = format!("/plugins/{DRIVER}/enable?timeout=30");
        self.request_without_timeout(Method::POST, &path, (JSON, Bytes::new()))
            .await
    }

    /// Like [`Self::install_plugin`], but removes a plugin that fails to start. A disabled plugin
    /// would hide the driver `ovl` from Docker.
    pub async fn install_plugin_or_remove(&self) -> Result<()> {
        let result = self.install_plugin().await;
        if result.is_err()
            && let Ok(Some(InstalledPlugin { enabled: false, .. })) = self.plugin().await
        {
            let _removed = self.remove_plugin().await;
        }
        result
    }

    /// Stops and removes the plugin, even if it is in use.
    pub async fn remove_plugin(&self) -> Result<()> {
        let path = format!("/plugins/{DRIVER}?force=1");
        self.request_without_timeout(Method::DELETE, &path, (JSON, Bytes::new()))
            .await
    }
}

/// Builds the tar archive from which the Docker daemon creates the plugin: `config.json`, and a
/// root file system with this binary and its shared libraries.
fn build_archive() -> io::Result<Vec<u8>> {
    let mut files = tar::Builder::new(Vec::new());
    let mut add = |path: &str, mode: u32, kind: tar::EntryType, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(content.len() as u64);
        header.set_mode(mode);
        files.append_data(&mut header, path.trim_start_matches('/'), content)
    };
    let description = json!({
        "description": "Forwards Docker network requests to overlay-agent",
        "documentation": "",
        "entrypoint": [PLUGIN_BINARY, "docker", "relay"],
        "workdir": "/",
        "interface": {"types": ["docker.networkdriver/1.0", "docker.ipamdriver/1.0"], "socket": format!("{DRIVER}.sock")},
        "network": {"type": "host"},
        "linux": {"capabilities": [], "devices": null, "allowAllDevices": false},
        "env": null,
        "args": {"name": "", "description": "", "settable": null, "value": null},
        "mounts": [{
            "name": "agent", "description": "", "type": "bind", "source": PLUGIN_DIR, "destination": AGENT_MOUNT_DIR,
            "options": ["rbind", "ro"], "settable": [],
        }],
    });
    let description = description.to_string();
    add(
        "config.json",
        0o600,
        tar::EntryType::Regular,
        description.as_bytes(),
    )?;
    for folder in [AGENT_MOUNT_DIR, PLUGIN_DIR] {
        add(
            &format!("rootfs{folder}/"),
            0o755,
            tar::EntryType::Directory,
            &[],
        )?;
    }
    let binary = read(Path::new("/proc/self/exe"))?;
    add(
        &format!("rootfs{PLUGIN_BINARY}"),
        0o755,
        tar::EntryType::Regular,
        &binary,
    )?;
    for library in loaded_libraries()? {
        let content = read(&library)?;
        let path = library.display().to_string();
        add(
            &format!("rootfs{path}"),
            0o755,
            tar::EntryType::Regular,
            &content,
        )?;
        // An ELF binary expects its dynamic loader in `/lib64` or `/lib`, so copy the loader to
        // both.
        let name = library.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("ld-") {
            for folder in ["/lib64", "/lib"] {
                add(
                    &format!("rootfs{folder}/{name}"),
                    0o755,
                    tar::EntryType::Regular,
                    &content,
                )?;
            }
        }
    }
    files.into_inner()
}

/// Returns the paths of the shared libraries that are mapped into this process.
fn loaded_libraries() -> io::Result<BTreeSet<PathBuf>> {
    let maps = fs::read_to_string("/proc/self/maps")?;
    let files = maps.lines().filter_map(|line| line.split_once('/'));
    Ok(files
        .map(|(_, path)| Path::new("/").join(path))
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.contains(".so")
        })
        .collect())
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let describe = |error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
    fs::read(path).map_err(describe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_archive_has_binary_libc_and_one_mount() {
        let files = build_archive().unwrap();
        let mut archive = tar::Archive::new(&files[..]);
        let mut names = BTreeSet::new();
        let mut description = String::new();
        for entry in archive.entries().unwrap() {
            let mut entry = entry.unwrap();
            let name = entry.path().unwrap().display().to_string();
            if name == "config.json" {
                io::Read::read_to_string(&mut entry, &mut description).unwrap();
            }
            names.insert(name);
        }
        assert!(names.contains("rootfs/overlay"), "{names:?}");
        assert!(
            names.iter().any(|name| name.contains("libc.so")),
            "{names:?}"
        );
        let description: serde_json::Value = serde_json::from_str(&description).unwrap();
        assert_eq!(description["mounts"][0]["source"], "/run/docker/plugins");
        assert_eq!(description["mounts"].as_array().unwrap().len(), 1);
    }
}
