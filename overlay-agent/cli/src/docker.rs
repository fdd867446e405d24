//! `overlay docker`: installs and runs the Docker managed plugin that relays Swarm's requests to
//! this host's agent.
//!
//! The plugin is needed because Swarm does not accept a network driver that only listens on a
//! socket.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use clap::Subcommand;
use overlay_docker_client::DockerClient;
use overlay_kernel::host::Directories;
use overlay_program::config;
use overlay_protocols::docker::{DRIVER, SWARM_SOCKET};
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};

use super::{CliError, Context, Outcome};

/// Where the directory of the agent's socket is mounted inside the plugin's container.
const AGENT_MOUNT_DIR: &str = "/agent";
/// The directory inside the plugin's container in which the Docker daemon expects the plugin's
/// socket.
const PLUGIN_SOCKET_DIR: &str = "/run/docker/plugins";
/// Path of the `overlay` binary inside the plugin's container. The file name must be `overlay`,
/// because the packaged binary is the agent under any other name.
const PLUGIN_BINARY: &str = "/overlay";

#[derive(Debug, Subcommand)]
pub enum DockerCommand {
    /// Allow Docker Swarm services on this host to use overlay networks
    ///
    /// Creates the managed plugin `ovl` from this binary and enables it. Run this command on every
    /// host of the swarm, then create a network with `docker network create --driver ovl:latest`.
    EnableSwarm(DockerSocketArguments),
    /// Remove the plugin that `enable-swarm` created
    DisableSwarm(DockerSocketArguments),
    /// Forward requests from the Docker daemon to the agent (run by the managed plugin)
    #[command(hide = true)]
    Relay,
}

#[derive(Debug, clap::Args)]
pub struct DockerSocketArguments {
    /// Socket of the Docker daemon
    #[arg(long, value_name = "FILE", default_value_os_t = config::Docker::default().engine.to_path_buf())]
    engine: PathBuf,
}

pub async fn run(
    mut context: Context,
    directories: &Directories,
    command: DockerCommand,
) -> Result<Outcome, CliError> {
    match command {
        DockerCommand::EnableSwarm(DockerSocketArguments { engine: docker }) => {
            let socket = directories.run.join(SWARM_SOCKET);
            let sockets = socket.parent().unwrap_or(Path::new("/"));
            if !socket.exists() {
                return Err(CliError::Runtime(anyhow!(
                    "the agent's Docker Swarm socket was not found in {}: make sure that Docker \
                     is running on this host, and start the agent with `docker.enabled` set in \
                     its configuration",
                    sockets.display()
                )));
            }
            let docker = DockerClient::new(docker);
            let files = build_plugin_archive(sockets).map_err(CliError::Runtime)?;
            match docker.create_plugin(DRIVER, files).await {
                Err(error) if error.is_conflict() => {}
                result => result.map_err(runtime_error)?,
            }
            if let Err(error) = docker.enable_plugin(DRIVER).await {
                // Remove the plugin, because a leftover would block the next attempt.
                let _removed = docker.remove_plugin(DRIVER).await;
                return Err(runtime_error(error));
            }
            context.terminal.print_line(format!("{DRIVER}:latest"))?;
        }
        DockerCommand::DisableSwarm(DockerSocketArguments { engine: docker }) => {
            let docker = DockerClient::new(docker);
            check_plugin_unused(&docker)
                .await
                .map_err(CliError::Runtime)?;
            docker.remove_plugin(DRIVER).await.map_err(runtime_error)?;
        }
        DockerCommand::Relay => relay().await.map_err(CliError::Runtime)?,
    }
    Ok(Outcome::Success)
}

/// Fails if a container on this host is connected through the managed plugin.
///
/// Docker's own check cannot be used. It also counts the networks with the driver `ovl`, which do
/// not need the plugin, and which the agent recreates when they are removed.
async fn check_plugin_unused(docker: &DockerClient) -> anyhow::Result<()> {
    let plugin = format!("{DRIVER}:latest");
    let networks = docker.networks().await?;
    for listed in networks.iter().filter(|it| it.driver == plugin) {
        match docker.network(&listed.id).await {
            Err(error) if error.is_not_found() => {}
            result => ensure!(
                result?.containers.is_empty(),
                "containers on this host use the plugin in network {}: remove their services, or \
                 drain this host with `docker node update --availability drain`",
                listed.name
            ),
        }
    }
    Ok(())
}

fn runtime_error(error: impl Into<anyhow::Error>) -> CliError {
    CliError::Runtime(error.into())
}

/// Builds the tar archive from which the Docker daemon creates the plugin: `config.json`, and a
/// root file system with this binary and its shared libraries.
fn build_plugin_archive(sockets: &Path) -> anyhow::Result<Vec<u8>> {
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
            "name": "agent", "description": "", "type": "bind", "source": sockets, "destination": AGENT_MOUNT_DIR,
            "options": ["rbind"], "settable": [],
        }],
    });
    let description = description.to_string();
    add(
        "config.json",
        0o600,
        tar::EntryType::Regular,
        description.as_bytes(),
    )?;
    for folder in [AGENT_MOUNT_DIR, PLUGIN_SOCKET_DIR] {
        add(
            &format!("rootfs{folder}/"),
            0o755,
            tar::EntryType::Directory,
            &[],
        )?;
    }
    let binary = fs::read("/proc/self/exe").context("failed to read the `overlay` binary")?;
    add(
        &format!("rootfs{PLUGIN_BINARY}"),
        0o755,
        tar::EntryType::Regular,
        &binary,
    )?;
    for library in
        loaded_libraries().context("failed to list the shared libraries of the `overlay` binary")?
    {
        let content =
            fs::read(&library).with_context(|| format!("failed to read {}", library.display()))?;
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
    files
        .into_inner()
        .context("failed to write the plugin archive")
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

async fn relay() -> anyhow::Result<()> {
    let path = Path::new(PLUGIN_SOCKET_DIR).join(format!("{DRIVER}.sock"));
    // Remove the stale socket of a previous run.
    let _absent = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)
        .context("failed to listen for connections from the Docker daemon")?;
    let agent = Path::new(SWARM_SOCKET).file_name().unwrap_or_default();
    loop {
        let (mut docker, _) = listener
            .accept()
            .await
            .context("failed to accept a connection from the Docker daemon")?;
        tokio::spawn(async move {
            match UnixStream::connect(Path::new(AGENT_MOUNT_DIR).join(agent)).await {
                Ok(mut agent) => {
                    // Ignore errors: either side may close the connection at any time.
                    let _result = tokio::io::copy_bidirectional(&mut docker, &mut agent).await;
                }
                Err(error) => eprintln!("overlay: cannot connect to the agent: {error}"),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_archive_has_binary_libc_and_one_mount() {
        let files = build_plugin_archive(Path::new("/run/overlay/docker")).unwrap();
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
        assert_eq!(description["mounts"][0]["source"], "/run/overlay/docker");
        assert_eq!(description["mounts"].as_array().unwrap().len(), 1);
    }
}
