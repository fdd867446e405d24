//! Builds, installs and inspects the managed plugin, which relays Swarm's requests to the agent.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use hyper::Method;
use overlay_primitives::ownership::{Owned, Ownership as _};
use serde::Deserialize;
use serde_json::json;

use super::{DockerClient, DockerClientError, JSON, Result, TAR};
use crate::protocol::{DRIVER, DockerId, PLUGIN, or_default};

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
/// The plugin's command, which is the same in all releases.
pub const ENTRYPOINT: [&str; 3] = [PLUGIN_BINARY, "docker", "relay"];
/// Name of the temporary plugin with which a replacement is tested.
pub const CANDIDATE: &str = "ovl-candidate:latest";

/// The plugin as Docker has it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InstalledPlugin {
    id: DockerId,
    pub name: String,
    #[serde(default)]
    pub enabled: bool,
    #[serde(default)]
    pub config: PluginConfig,
    #[serde(default)]
    settings: Settings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PluginConfig {
    #[serde(deserialize_with = "or_default")]
    pub entrypoint: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    #[serde(default, deserialize_with = "or_default")]
    mounts: Vec<Mount>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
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
    /// Returns `None` if the plugin is not installed. Fails if another plugin has its name.
    pub async fn plugin(&self) -> Result<Option<Owned<InstalledPlugin>>> {
        self.plugin_named(PLUGIN).await
    }

    async fn plugin_named(&self, name: &'static str) -> Result<Option<Owned<InstalledPlugin>>> {
        let found: InstalledPlugin = match self.inspect(&format!("/plugins/{name}/json")).await {
            Err(error) if error.is_not_found() => return Ok(None),
            result => result?,
        };
        let checked = Owned::check(found, ()).map(Some);
        checked.map_err(|_| DockerClientError::ForeignPlugin(name))
    }

    /// Returns whether the plugin is installed, even if it is disabled.
    pub async fn has_plugin(&self) -> Result<bool> {
        let all: Vec<InstalledPlugin> = self.list_or_null("/plugins").await?;
        Ok(all.iter().any(|it| it.name == PLUGIN && it.is_ours(())))
    }

    /// Creates the plugin from the running binary, unless a current one exists, and enables it.
    pub async fn install_plugin(&self) -> Result<()> {
        let plugin = match self.plugin().await? {
            Some(plugin) if !plugin.is_outdated() => plugin,
            Some(outdated) => {
                // Docker can change neither the name nor the mount of an existing plugin.
                self.test_candidate().await?;
                self.remove_plugin(&outdated).await?;
                self.create_plugin(PLUGIN).await?
            }
            None => self.create_plugin(PLUGIN).await?,
        };
        self.enable_plugin(&plugin).await
    }

    /// Like [`Self::install_plugin`], but removes a plugin that fails to start. A disabled plugin
    /// would hide the driver `ovl` from Docker.
    pub async fn install_plugin_or_remove(&self) -> Result<()> {
        let result = self.install_plugin().await;
        if result.is_err()
            && let Ok(Some(plugin)) = self.plugin().await
            && !plugin.enabled
        {
            let _removed = self.remove_plugin(&plugin).await;
        }
        result
    }

    /// Fails unless Docker can create and start a plugin from the running binary.
    async fn test_candidate(&self) -> Result<()> {
        self.remove_candidate().await?;
        let candidate = self.create_plugin(CANDIDATE).await?;
        let enabled = self.enable_plugin(&candidate).await;
        let removed = self.remove_plugin(&candidate).await;
        enabled.and(removed)
    }

    /// Removes the candidate that an interrupted replacement has left.
    pub async fn remove_candidate(&self) -> Result<()> {
        match self.plugin_named(CANDIDATE).await {
            Ok(Some(candidate)) => self.remove_plugin(&candidate).await,
            Ok(None) | Err(DockerClientError::ForeignPlugin(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn create_plugin(&self, name: &'static str) -> Result<Owned<InstalledPlugin>> {
        let built = tokio::task::spawn_blocking(move || build_archive(name)).await;
        let archive = built.map_err(io::Error::other).flatten();
        let archive = archive.map_err(DockerClientError::PluginArchive)?;
        let path = format!("/plugins/create?name={name}");
        let content = (TAR, Bytes::from(archive));
        match self
            .request_without_timeout(Method::POST, &path, content)
            .await
        {
            // The agent and the CLI can install the plugin at the same time.
            Err(error) if error.is_conflict() => {}
            result => result?,
        }
        let created = self.plugin_named(name).await?;
        created.ok_or_else(|| DockerClientError::Api {
            status: 404,
            message: format!("the new plugin {name} was not found"),
        })
    }

    async fn enable_plugin(&self, plugin: &Owned<InstalledPlugin>) -> Result<()> {
        if plugin.enabled {
            return Ok(());
        }
        let path = format!("/plugins/{}/enable?timeout=30", plugin.id.as_str());
        self.request_without_timeout(Method::POST, &path, (JSON, Bytes::new()))
            .await
    }

    /// Stops and removes the plugin, even if it is in use.
    pub async fn remove_plugin(&self, plugin: &Owned<InstalledPlugin>) -> Result<()> {
        let path = format!("/plugins/{}?force=1", plugin.id.as_str());
        self.request_without_timeout(Method::DELETE, &path, (JSON, Bytes::new()))
            .await
    }
}

/// Builds the tar archive from which the Docker daemon creates the plugin: `config.json`, and a
/// root file system with this binary and its shared libraries.
fn build_archive(name: &str) -> io::Result<Vec<u8>> {
    // Docker must not use the candidate as a driver.
    let types: &[&str] = match name {
        CANDIDATE => &["overlay.candidate/1.0"],
        _ => &["docker.networkdriver/1.0", "docker.ipamdriver/1.0"],
    };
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
        "entrypoint": ENTRYPOINT,
        "workdir": "/",
        "interface": {"types": types, "socket": format!("{DRIVER}.sock")},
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
    // Docker rejects a root file system that equals the one of another plugin.
    add(
        "rootfs/name",
        0o644,
        tar::EntryType::Regular,
        name.as_bytes(),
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
        let files = build_archive(PLUGIN).unwrap();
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
