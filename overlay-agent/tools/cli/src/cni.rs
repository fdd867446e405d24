//! `overlay cni install`: installs the `ovl` plugin and a network configuration for Podman and
//! containerd.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::anyhow;
use clap::Subcommand;
use overlay_api::SOCKET_NAME;
use overlay_cluster::names::NetworkName;
use overlay_cni_host::plugin::{
    self,
    runtime_file::{self, Claim, FileKind},
};
use overlay_storage::DEFAULT_RUN_DIR;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{CliError, Context, Outcome};

/// Where container runtimes search for the plugin: the conventional CNI directory, Debian's CNI
/// directory, and netavark's directory.
const PLUGIN_PATHS: [&str; 3] = ["opt/cni/bin/ovl", "usr/lib/cni/ovl", "usr/lib/netavark/ovl"];
/// The CNI configuration that the package ships for the network `ovl`.
const CONFLIST_TEMPLATE: &str = include_str!("../../../packaging/cni/99-ovl.conflist");
const PODMAN_NETWORK_TEMPLATE: &str = include_str!("../../../packaging/cni/ovl.json");

#[derive(Debug, Subcommand)]
pub enum CniCommand {
    /// Install the `ovl` plugin and configure a network for podman and containerd
    Install(InstallArguments),
}

#[derive(Debug, clap::Args)]
pub struct InstallArguments {
    /// Overlay network to configure. The generated CNI and Podman networks get the same name
    #[arg(default_value = "ovl")]
    network: String,
    /// Root directory under which the plugin and its configuration are installed
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
    /// Overwrite existing configuration files for this network if their content differs, and another
    /// program's plugin named `ovl`
    #[arg(short, long)]
    force: bool,
}

pub fn run(
    mut context: Context,
    socket: &Path,
    CniCommand::Install(arguments): CniCommand,
) -> Result<Outcome, CliError> {
    let InstallArguments {
        network,
        root,
        force,
    } = arguments;
    let network = NetworkName::new(network).map_err(CliError::input)?;
    let program = plugin::read_binary()?;
    let mut files: Vec<_> = PLUGIN_PATHS
        .iter()
        .map(|path| (root.join(path), FileKind::Plugin, program.clone()))
        .collect();
    for (path, kind, desired) in build_configs(&network, &std::path::absolute(socket)?)? {
        let path = root.join(path);
        let text = match fs::read(&path) {
            Ok(text)
                if serde_json::from_slice::<Value>(&text).is_ok_and(|found| found == desired) =>
            {
                text
            }
            Ok(_) if !force => {
                return Err(anyhow!(
                    "{} already exists with different content: keep it, or overwrite it with \
                     `--force`",
                    path.display()
                )
                .into());
            }
            _ => format!("{desired:#}\n").into_bytes(),
        };
        files.push((path, kind, text));
    }
    let claim = if force { Claim::Forced } else { Claim::None };
    for (path, kind, content) in files {
        runtime_file::write(&path, kind, &content, claim).map_err(|error| {
            let remedy = match error.kind() {
                io::ErrorKind::PermissionDenied => ": run the command as root",
                io::ErrorKind::AlreadyExists => ", or overwrite it with `--force`",
                _ => "",
            };
            anyhow!("cannot write {}: {error}{remedy}", path.display())
        })?;
        context.terminal.print_line(path.display().to_string())?;
    }
    Ok(Outcome::Success)
}

fn build_configs(
    network: &NetworkName,
    socket: &Path,
) -> anyhow::Result<[(String, FileKind, Value); 2]> {
    let mut list: Value = serde_json::from_str(CONFLIST_TEMPLATE)?;
    let mut podman: Value = serde_json::from_str(PODMAN_NETWORK_TEMPLATE)?;
    list["name"] = json!(network);
    podman["name"] = json!(network);
    let id = Sha256::digest(network.as_str())
        .into_iter()
        .map(|byte| format!("{byte:02x}"));
    podman["id"] = id.collect::<String>().into();
    if socket != Path::new(DEFAULT_RUN_DIR).join(SOCKET_NAME) {
        list["plugins"][0]["socket"] = serde_json::to_value(socket)?;
        podman["options"]["socket"] = serde_json::to_value(socket)?;
    }
    Ok([
        (
            format!("etc/cni/net.d/99-{network}.conflist"),
            FileKind::List,
            list,
        ),
        (
            format!("etc/containers/networks/{network}.json"),
            FileKind::PodmanNetwork,
            podman,
        ),
    ])
}
