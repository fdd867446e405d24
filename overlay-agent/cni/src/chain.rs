//! Finds out which standard plugins follow `ovl` in the configuration list.
//!
//! The agent must know them before it creates the container's interface, but a runtime passes each
//! plugin only its own entry of the list.

use std::{
    env,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use crate::{bandwidth, files};

/// The key under which the agent receives the result.
pub const AGENT_KEY: &str = "ovl/chain";
/// The conventional directory of configuration lists, and that of k3s.
const DEFAULT_CONFIG_DIRS: [&str; 2] =
    ["/etc/cni/net.d", "/var/lib/rancher/k3s/agent/etc/cni/net.d"];

/// The entries of the other plugins in the configuration list.
pub struct Chain {
    /// `None` if the list was not found, for example because Multus stores it in Kubernetes.
    entries: Option<Vec<Value>>,
}

impl Chain {
    /// Uses the `chainedPlugins` field of `configuration`, or else the list on disk.
    pub fn find(configuration: &Value) -> Self {
        let entries = match configuration["chainedPlugins"].as_array() {
            Some(types) => Some(types.iter().map(|it| json!({"type": it})).collect()),
            None => read_list(configuration),
        };
        Self { entries }
    }

    /// Returns the entry of a plugin that is known to be in the list.
    pub fn entry(&self, plugin: &str) -> Option<&Value> {
        self.entries
            .iter()
            .flatten()
            .find(|it| it["type"] == plugin)
    }

    /// Describes the chain for the agent. If the list is unknown, any plugin may follow, unless
    /// `ovl` has the capability that the plugin would serve.
    pub fn describe(&self, configuration: &Value) -> Value {
        let lacks = |capability: &str| configuration["capabilities"][capability] != true;
        let is_unknown = self.entries.is_none();
        let limits = [
            self.entry(bandwidth::PLUGIN),
            bandwidth::requested_limits(configuration),
        ];
        let is_limited = |direction: &str| {
            let mut limits = limits.iter().flatten();
            limits.any(|limits| bandwidth::rate(limits, direction) > 0)
        };
        // The runtime may pass limits to the chained plugin that `ovl` does not see.
        let may_be_limited = lacks(bandwidth::PLUGIN)
            && (limits[0].is_some() || (is_unknown && find_plugin(bandwidth::PLUGIN).is_some()));
        json!({
            "bandwidth": may_be_limited || is_limited("ingress") || is_limited("egress"),
            "egress_limit": is_limited("egress"),
            "portmap": self.entry("portmap").is_some() || (is_unknown && lacks("portMappings")),
            "tuning": self.entry("tuning").is_some() || is_unknown,
            "mac": self.entry("tuning").map(|it| &it["mac"]),
        })
    }
}

/// Returns the path of a plugin's executable in `CNI_PATH`.
pub fn find_plugin(name: &str) -> Option<PathBuf> {
    let directories = env::var_os("CNI_PATH")?;
    let mut paths = env::split_paths(&directories).map(|directory| directory.join(name));
    paths.find(|path| path.is_absolute() && path.is_file())
}

/// Returns the entries of every list on disk from which `configuration` could come.
fn read_list(configuration: &Value) -> Option<Vec<Value>> {
    let roots = match env::var_os("NETCONFPATH") {
        Some(root) => vec![PathBuf::from(root)],
        None => DEFAULT_CONFIG_DIRS.map(PathBuf::from).to_vec(),
    };
    let entries = || roots.iter().flat_map(|root| files::list(root));
    // nerdctl keeps the lists of each containerd namespace in a subdirectory.
    let nested = entries().flat_map(|path| files::list(&path));
    let paths = entries().chain(nested);
    let mut found: Option<Vec<Value>> = None;
    for path in paths.filter(|path| has_extension(path, "conflist")) {
        let Some(list) = read_json(&path).filter(|it| it["name"] == configuration["name"]) else {
            continue;
        };
        let mut entries = list["plugins"].as_array().cloned().unwrap_or_default();
        // Since CNI 1.1.0, a directory with the list's name can hold further entries.
        let directory = path.with_file_name(list["name"].as_str().unwrap_or_default());
        let separate = files::list(&directory).filter(|path| has_extension(path, "conf"));
        entries.extend(separate.filter_map(|path| read_json(&path)));
        if entries
            .iter()
            .any(|entry| is_source_of(entry, configuration))
        {
            found.get_or_insert_default().extend(entries);
        }
    }
    found
}

fn is_source_of(entry: &Value, configuration: &Value) -> bool {
    let keys = ["type", "network", "socket"];
    keys.into_iter().all(|key| entry[key] == configuration[key])
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|it| it == extension)
}

fn read_json(path: &Path) -> Option<Value> {
    serde_json::from_str(&files::read(path)?).ok()
}
