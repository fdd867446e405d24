//! The configuration file of the daemon: what each host sets for itself. What the cluster agreed on is
//! in the managers' log.
//!
//! Everything has a default. `docs/overlay-agent.toml` shows each setting with it.

pub mod pod_network;
mod reload;
mod values;

use std::{
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
};

use ipnet::IpNet;
use overlay_core::{
    address::family::nets_overlap,
    cluster::names::NodeName,
    dataplane::{
        desired,
        file::{self, MapSizes, XdpMode},
    },
    node::plan::HostSettings,
    text::{parse_error, subnet},
};
use serde::{Deserialize, Serialize};
use toml::Value;

pub use self::{
    reload::{RELOADABLE, ReloadResult, reload_remedy},
    values::{AbsolutePath, ConfigValueError, GroupName, LogLevel, MetricsAddress, Port, Upstream},
};
pub use overlay_core::cluster::DEFAULT_PORT;

/// The pin directory of a node's data plane. Tests and demos with several nodes on one host give
/// each its own.
pub const DEFAULT_PIN_ROOT: &str = "/sys/fs/bpf/overlay";
/// The directory of the files that are kept across reboots.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/overlay";
/// The directory of the files that end with a reboot, as the kernel's objects do.
pub const DEFAULT_RUN_DIR: &str = "/run/overlay";

/// Length of the longest file.
pub const MAX_CONFIG_BYTES: usize = 1 << 20;
/// The most entries of a hash map in the kernel, whose buckets take 16 bytes of at most 4 GiB.
const MAX_MAP_ENTRIES: i64 = 1 << 28;

/// Why a text is no configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}, line {line}{}: {message}", path.display(), setting_suffix(setting))]
    Syntax {
        path: PathBuf,
        line: usize,
        /// Left of the `=` in that line.
        setting: Option<String>,
        message: String,
    },
    #[error("{}: {message}", path.display())]
    Contradiction { path: PathBuf, message: String },
    #[error(
        "the host name {0:?} is not a valid node name (1 to 63 characters from `a` to `z`, `0` \
         to `9` and `-`): set `name` in the configuration"
    )]
    HostName(String),
}

fn setting_suffix(setting: &Option<String>) -> String {
    setting
        .as_ref()
        .map(|setting| format!(", `{setting}`"))
        .unwrap_or_default()
}

/// The configuration of one daemon.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Name of this node in the cluster; without it, the first label of the host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    pub control: Control,
    pub directories: DirectoryPaths,
    pub api: Api,
    pub log: Log,
    pub data_plane: DataPlane,
    pub dns: Dns,
    pub docker: Docker,
    pub kubernetes: Kubernetes,
    pub metrics: Metrics,
}

/// Where other nodes reach this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Control {
    /// `::` stands for the first address that the node advertises.
    pub listen: IpAddr,
    /// TCP for control connections, UDP for gossip.
    pub port: Port,
}

impl Default for Control {
    fn default() -> Self {
        Self {
            listen: Ipv6Addr::UNSPECIFIED.into(),
            port: Port::DEFAULT,
        }
    }
}

/// Where the agent keeps its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DirectoryPaths {
    /// Survives a reboot: the node's identity, used keys, a manager's log.
    pub state: AbsolutePath,
    /// Ends with a reboot.
    pub run: AbsolutePath,
    /// On a BPF file system.
    pub pins: AbsolutePath,
}

impl Default for DirectoryPaths {
    fn default() -> Self {
        Self {
            state: AbsolutePath::from_static(DEFAULT_STATE_DIR),
            run: AbsolutePath::from_static(DEFAULT_RUN_DIR),
            pins: AbsolutePath::from_static(DEFAULT_PIN_ROOT),
        }
    }
}

/// Where the commands of this host reach the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Api {
    pub socket: AbsolutePath,
    /// Who may use the socket beside root.
    pub group: GroupName,
}

impl Default for Api {
    fn default() -> Self {
        Self {
            socket: AbsolutePath::from_static("/run/overlay/agent.sock"),
            group: GroupName::default(),
        }
    }
}

/// What the agent says, and how.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    pub format: LogFormat,
    pub level: LogLevel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// The journal if systemd started the agent with it, else text on a terminal, else JSON.
    #[default]
    Auto,
    Journal,
    /// One object a line on standard error.
    Json,
    /// For people, on standard error.
    Text,
}

/// What this host sets of the data plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DataPlane {
    pub xdp: XdpMode,
    /// One drop in this many is reported to `overlay dataplane events`; 0 reports none.
    pub event_sample: u32,
    pub map_sizes: MapSizes,
}

impl Default for DataPlane {
    fn default() -> Self {
        let defaults = file::SettingsSection::default();
        Self {
            xdp: defaults.xdp,
            event_sample: defaults.event_sample,
            map_sizes: defaults.map_sizes,
        }
    }
}

/// The resolver inside the containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Dns {
    pub enabled: bool,
    /// Who is asked for names that are not of a network, in this order; none are those of
    /// /etc/resolv.conf, which is read again when it changes.
    pub upstream: Vec<Upstream>,
    /// Whether an endpoint `db` hides `db.corp.example`, where `corp.example` is a search domain of this
    /// host.
    pub endpoints_first: bool,
}

impl Default for Dns {
    fn default() -> Self {
        Self {
            enabled: true,
            upstream: Vec::new(),
            endpoints_first: true,
        }
    }
}

/// The network driver for the Docker engine of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Docker {
    /// Whether there is one where an engine is found.
    pub enabled: bool,
    /// The engine's socket.
    pub engine: AbsolutePath,
    /// Where the engine looks for sockets of drivers.
    pub plugins: AbsolutePath,
}

impl Default for Docker {
    fn default() -> Self {
        Self {
            enabled: true,
            engine: AbsolutePath::from_static("/run/docker.sock"),
            plugins: AbsolutePath::from_static("/run/docker/plugins"),
        }
    }
}

/// The pod network of Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Kubernetes {
    pub enabled: bool,
    pub encrypted: bool,
    /// Of the pods.
    #[serde(deserialize_with = "subnet::deserialize_list")]
    pub subnets: Vec<IpNet>,
    /// Of ClusterIPs, beside those that the API server tells.
    #[serde(deserialize_with = "subnet::deserialize_list")]
    pub service_subnets: Vec<IpNet>,
    /// Of the pod network that the cluster moves away from.
    #[serde(deserialize_with = "subnet::deserialize_list")]
    pub former_subnets: Vec<IpNet>,
    /// Names of members that are not Kubernetes Nodes. Any other member without a Node is evicted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub external_members: Vec<NodeName>,
}

impl Default for Kubernetes {
    fn default() -> Self {
        Self {
            enabled: false,
            encrypted: true,
            subnets: Vec::new(),
            service_subnets: Vec::new(),
            former_subnets: Vec::new(),
            external_members: Vec::new(),
        }
    }
}

/// The metrics for Prometheus.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Metrics {
    /// Without it they are not served.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<MetricsAddress>,
}

impl Dns {
    pub const MAX_UPSTREAM: usize = 8;
}

impl Config {
    /// `path` is for errors.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let config: Self =
            toml::from_str(text).map_err(|error| syntax_error(path, text, &error))?;
        config.find_conflict().map_or(Ok(config), |message| {
            Err(ConfigError::Contradiction {
                path: path.to_owned(),
                message,
            })
        })
    }

    /// What no single setting can tell.
    fn find_conflict(&self) -> Option<String> {
        let DirectoryPaths { state, run, pins } = &self.directories;
        for (a, first, b, second) in [
            ("state", state, "run", run),
            ("state", state, "pins", pins),
            ("run", run, "pins", pins),
        ] {
            if first == second {
                return Some(format!(
                    "`directories.{a}` and `directories.{b}` are both {}: use a different \
                     directory for each",
                    first.display()
                ));
            }
        }
        let Kubernetes {
            subnets,
            former_subnets,
            ..
        } = &self.kubernetes;
        let is_used =
            |former| subnets.is_empty() || subnets.iter().any(|it| nets_overlap(it, former));
        if former_subnets.iter().any(is_used) {
            return Some(
                "`kubernetes.former_subnets` requires new pod subnets: set `kubernetes.subnets` \
                 to subnets that do not overlap the former ones"
                    .into(),
            );
        }
        let upstream = self.dns.upstream.len();
        (upstream > Dns::MAX_UPSTREAM).then(|| {
            format!(
                "`dns.upstream` lists {upstream} resolvers, but the limit is {}: remove some",
                Dns::MAX_UPSTREAM
            )
        })
    }

    /// Settings that make sense and cannot work on any host.
    pub fn unusable_settings(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let vxlan = desired::DataPlaneSettings::default().port;
        if self.control.port.get() == vxlan {
            problems.push(format!(
                "`control.port` is {vxlan}, which is the VXLAN port: choose another port"
            ));
        }
        let is_map_size = |(name, _): &(String, Value)| name.starts_with("data_plane.map_sizes");
        for (name, size) in self.settings().into_iter().filter(is_map_size) {
            if size.as_integer().is_some_and(|size| size > MAX_MAP_ENTRIES) {
                problems.push(format!(
                    "`{name}` is {size}, but the kernel limits a BPF map to {MAX_MAP_ENTRIES} entries"
                ));
            }
        }
        problems
    }

    /// The settings that differ from their defaults and count when a node joins or makes a cluster, and
    /// how a node gets them that is in one.
    pub fn join_only_settings(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let port = self.control.port != Port::DEFAULT;
        let both = [("name", self.name.is_some()), ("control.port", port)];
        let set = both.into_iter().filter(|(_, is_set)| *is_set);
        set.map(|(name, _)| (name, reload_remedy(name)))
    }

    /// The name set, else the first label of the host name.
    pub fn node_name(&self, host: &str) -> Result<NodeName, ConfigError> {
        match &self.name {
            Some(name) => Ok(name.clone()),
            None => node_name_from_hostname(host),
        }
    }

    pub fn host_settings(&self) -> HostSettings {
        let DataPlane {
            xdp,
            event_sample,
            map_sizes,
        } = self.data_plane;
        let settings = desired::DataPlaneSettings::from(file::SettingsSection {
            xdp,
            event_sample,
            map_sizes,
            ..file::SettingsSection::default()
        });
        HostSettings {
            xdp: settings.xdp,
            event_sample: settings.event_sample,
            map_sizes: settings.map_sizes,
        }
    }
}

fn node_name_from_hostname(host: &str) -> Result<NodeName, ConfigError> {
    let label = host.split('.').next().unwrap_or(host);
    NodeName::new(label.to_ascii_lowercase()).map_err(|_| ConfigError::HostName(host.to_owned()))
}

fn syntax_error(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let at = error.span().map_or(0, |span| span.start.min(text.len()));
    let before = &text.as_bytes()[..at];
    let number = before.iter().filter(|&&byte| byte == b'\n').count();
    let line = text.lines().nth(number).unwrap_or_default();
    let setting = line.split_once('=').map(|(key, _)| key.trim().to_owned());
    ConfigError::Syntax {
        path: path.to_owned(),
        line: number + 1,
        setting: setting.filter(|key| !key.is_empty() && !key.starts_with('#')),
        message: parse_error::explain_toml(error, text),
    }
}

#[cfg(test)]
mod tests;
