//! A lab node whose data plane is managed by the `overlay dataplane` commands, without an agent.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_dataplane::{
    desired::DataPlane,
    file::{File, Format, keys},
};
use overlay_storage::Directories;
use serde_json::Value;

use super::{
    Desired, Endpoint, Family, Keyring, Lab, Netns, Network, Peer, RemoteEndpoint, SparePrograms,
    Transmit, Watcher, addressing::prefix_length, cleanup, command, small_map_sizes,
};

/// Time limit for the `overlay` command, long enough for a busy emulated machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);

/// The file in the node's directory that each apply rewrites.
const DATA_PLANE_FILE: &str = "node.json";

/// A network namespace with VTEP addresses that runs the overlay's data plane.
#[derive(Debug)]
pub struct Node {
    /// The node's index in the cluster, starting at 1.
    pub index: u32,
    pub netns: Netns,
    /// The data plane that the next [`Node::apply`] installs.
    pub desired: Desired,
    /// Path of the `overlay` binary that the node uses.
    pub release: PathBuf,
    directory: PathBuf,
    pins: PathBuf,
    pub(crate) spare_programs: Arc<SparePrograms>,
}

/// The exit status and output of `overlay dataplane apply`.
#[derive(Debug, Clone)]
pub struct ApplyOutput {
    /// The exit status: 0 on success, 1 if a network or peer stays closed, and 2 if the input is
    /// invalid.
    pub status: i32,
    pub stdout: String,
    pub stderr: String,
}

impl ApplyOutput {
    /// Returns the number of changes that the command reported.
    pub fn changes(&self) -> Result<usize> {
        self.stdout
            .lines()
            .rev()
            .find_map(|line| {
                let (number, word) = line.split_once(' ')?;
                word.starts_with("change").then(|| number.parse().ok())?
            })
            .with_context(|| format!("no number of changes in {self:?}"))
    }
}

impl Node {
    pub(super) fn new(lab: &Lab, prefix: &str, index: u32, netns: Netns) -> Result<Self> {
        let directory = lab.directory().join(format!("n{index}"));
        fs::create_dir(&directory).with_context(|| format!("create {}", directory.display()))?;
        let pins = Path::new(cleanup::PIN_ROOT).join(format!("{prefix}-n{index}"));
        Ok(Self {
            index,
            desired: desired_from_spec(lab, index)?,
            release: overlay_binary()?,
            netns,
            directory,
            spare_programs: Arc::new(SparePrograms::new(
                &pins,
                !lab.spec.without_spare_programs.contains(&index),
            )),
            pins,
        })
    }

    /// Returns the node's BPF pin directory.
    pub fn pins(&self) -> &Path {
        &self.pins
    }

    /// Returns the path at which the BPF map `name` is pinned.
    pub fn map_path(&self, name: &str) -> PathBuf {
        self.pins
            .join(format!("v{}", overlay_ebpf::abi::ABI_VERSION))
            .join("maps")
            .join(name)
    }

    /// Returns the pin, state and run directories that the node's `overlay` command uses.
    pub fn directories(&self) -> Directories {
        Directories {
            pins: self.pins.clone(),
            state: self.directory.join("state"),
            run: self.directory.join("run"),
        }
    }

    /// Converts the desired data plane and its keys into the form that a reconciler accepts.
    pub fn data_plane(&self, keyring: &Keyring) -> Result<DataPlane> {
        let path = self.directory.join("keys.toml");
        keyring.write(self.index, &path)?;
        let keys = keys::parse(&fs::read_to_string(path)?)?;
        let file = self.desired.to_json("keys.toml").to_string();
        Ok(File::parse(&file, Format::Json)?.to_data_plane(&keys)?)
    }

    /// Returns an `overlay` command for this node, to which the caller adds a subcommand.
    pub fn overlay(&self) -> Result<Command> {
        let mut command = self.netns.command(&self.release);
        command.arg("--pin-dir").arg(&self.pins);
        command.arg("--state-dir").arg(self.directory.join("state"));
        command.arg("--run-dir").arg(self.directory.join("run"));
        Ok(command)
    }

    /// Applies the desired data plane with `keys`. Fails unless the command exits with status 0.
    pub fn apply(&self, keys: &Keyring) -> Result<ApplyOutput> {
        let applied = self.try_apply(keys)?;
        ensure!(
            applied.status == 0,
            "node {}: apply exited with {}: {}{}",
            self.index,
            applied.status,
            applied.stderr,
            applied.stdout
        );
        Ok(applied)
    }

    /// Like [`Self::apply`], but returns the output whatever the exit status.
    pub fn try_apply(&self, keys: &Keyring) -> Result<ApplyOutput> {
        let output = command::run(&mut self.apply_command(keys)?, COMMAND_TIMEOUT)?;
        Ok(ApplyOutput {
            status: output.status.code().unwrap_or(-1),
            stdout: output.stdout,
            stderr: output.stderr,
        })
    }

    /// Writes the data-plane and keys files, and returns the command that applies them.
    pub fn apply_command(&self, keys: &Keyring) -> Result<Command> {
        self.file_command("apply", keys)
    }

    /// Writes the data-plane and keys files, and starts `overlay dataplane watch` on them in the
    /// background.
    pub fn watch(&self, keys: &Keyring) -> Result<Watcher> {
        Watcher::start(&mut self.file_command("watch", keys)?, "watching ")
    }

    fn file_command(&self, verb: &str, keys: &Keyring) -> Result<Command> {
        keys.write(self.index, &self.directory.join("keys.toml"))?;
        let file = self.directory.join(DATA_PLANE_FILE);
        fs::write(&file, format!("{:#}", self.desired.to_json("keys.toml")))
            .with_context(|| format!("write {}", file.display()))?;
        let has_small_maps = self.desired.settings.get("map_sizes") == Some(&small_map_sizes());
        (self.spare_programs).offer(has_small_maps && self.release == overlay_binary()?)?;
        let mut command = self.overlay()?;
        command.args(["dataplane", verb]).arg(file);
        Ok(command)
    }

    pub(super) fn time_since_apply(&self) -> Result<Duration> {
        let written = fs::metadata(self.directory.join(DATA_PLANE_FILE))?.modified()?;
        Ok(written.elapsed().unwrap_or_default())
    }

    /// Returns the JSON output of `overlay dataplane show`.
    pub fn show(&self) -> Result<Value> {
        let mut command = self.overlay()?;
        command.args(["dataplane", "show", "--format", "json"]);
        let output = command::run(&mut command, COMMAND_TIMEOUT)?;
        // Exit status 1 means that the command found differences, which its output lists.
        if !matches!(output.status.code(), Some(0 | 1)) {
            bail!("show exited with {}: {}", output.status, output.stderr);
        }
        serde_json::from_str(&output.stdout).with_context(|| {
            format!(
                "parse the output of show: {}{}",
                output.stdout, output.stderr
            )
        })
    }

    /// Returns the number of packets dropped for `reason`, summed over all directions.
    pub fn drops(&self, reason: &str) -> Result<u64> {
        let state = self.show()?;
        Ok(state["drops"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|drop| drop["reason"] == reason)
            .filter_map(|drop| drop["packets"].as_u64())
            .sum())
    }

    /// Returns the node's drop counters as text, for failure messages.
    pub fn drop_summary(&self) -> String {
        match self.show() {
            Ok(state) => format!("drops of node {}: {}", self.index, state["drops"]),
            Err(error) => format!("drops of node {}: {error:#}", self.index),
        }
    }

    /// Removes the data plane with `overlay dataplane clear`, and returns the command's output.
    pub fn clear(&self) -> Result<String> {
        let mut command = self.overlay()?;
        command.args(["dataplane", "clear", "--yes"]);
        command::capture(&mut command, COMMAND_TIMEOUT)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.spare_programs.release(&self.netns);
        cleanup::remove_directory(&self.pins);
        cleanup::remove_lock(&self.pins);
    }
}

/// Returns the path in `OVERLAY_BIN` if it is set, and otherwise the newest `overlay` binary in
/// Cargo's target directory.
pub fn overlay_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("OVERLAY_BIN") {
        return Ok(path.into());
    }
    let own = std::env::current_exe().context("find this program")?;
    let candidates = own.ancestors().flat_map(|directory| {
        ["overlay", "debug/overlay", "release/overlay"].map(|name| directory.join(name))
    });
    candidates
        .filter(|path| path.is_file())
        .max_by_key(|path| {
            path.metadata()
                .and_then(|metadata| metadata.modified())
                .unwrap_or(SystemTime::UNIX_EPOCH)
        })
        .context("there is no `overlay` program: run `cargo xtask build`, or set OVERLAY_BIN")
}

/// Derives a node's desired data plane from the lab's spec.
fn desired_from_spec(lab: &Lab, index: u32) -> Result<Desired> {
    let spec = &lab.spec;
    let vteps = |index: u32| -> Result<Vec<_>> {
        let node = &spec.nodes[index as usize - 1];
        node.families()
            .map(|family| lab.underlay.vtep(index, family))
            .collect()
    };
    let own = vteps(index)?;
    let mut peers = Vec::new();
    for other in (1..).take(spec.nodes.len()).filter(|&other| other != index) {
        // Use the first address family that both nodes have. Nodes without a common family cannot
        // be peers.
        let peer_vteps = vteps(other)?;
        let common = peer_vteps.into_iter().find(|vtep| {
            own.iter()
                .any(|o| Family::from_ip(*o) == Family::from_ip(*vtep))
        });
        if let Some(vtep) = common {
            peers.push(Peer {
                index: other,
                vtep,
                networks: Vec::new(),
                transmit: Some(Transmit {
                    epoch: 1,
                    slot: 1,
                    lanes: spec.lanes,
                }),
                udp_address: None,
                udp_spreads_lanes: false,
            });
        }
    }
    let (mut endpoints, mut remote_endpoints) = (Vec::new(), Vec::new());
    for (name, container) in lab.all_containers() {
        for (network, attachment) in container.attachments() {
            if container.node == index {
                endpoints.push(Endpoint {
                    network: network.to_owned(),
                    name: format!("{name}-{network}"),
                    netns: container.netns.name().to_owned(),
                    interface: attachment.interface.clone(),
                    mac: attachment.mac,
                    addresses: attachment
                        .addresses
                        .iter()
                        .map(|&ip| (ip, prefix_length(ip)))
                        .collect(),
                });
            } else if peers.iter().any(|peer| peer.index == container.node) {
                remote_endpoints.push(RemoteEndpoint {
                    network: network.to_owned(),
                    peer: container.node,
                    mac: attachment.mac,
                    addresses: attachment.addresses.clone(),
                });
            }
        }
    }
    Ok(Desired {
        index,
        name: format!("node-{index}"),
        vteps: own,
        udp_port: None,
        settings: spec.settings.clone(),
        networks: spec
            .networks
            .iter()
            .map(|network| Network {
                name: network.name.clone(),
                vni: network.vni,
                encrypted: network.encrypted,
                replicate: network.replicate,
                mtu: network.mtu,
            })
            .collect(),
        peers,
        endpoints,
        remote_endpoints,
    })
}
