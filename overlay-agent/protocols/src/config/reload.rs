//! What SIGHUP changes, and what waits for a restart.

use std::collections::BTreeMap;

use toml::Value;

use super::Config;

/// Settings that a running daemon takes over. Each other is kept as it was at the start, and named.
pub const RELOADABLE: [&str; 4] = [
    "data_plane.event_sample",
    "data_plane.xdp",
    "dns.upstream",
    "log.level",
];

/// What became of a configuration that was read again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReloadResult {
    /// In force from now on.
    pub config: Config,
    /// Settings that changed and are taken over.
    pub applied: Vec<String>,
    /// Settings that changed and stay as they were.
    pub ignored: Vec<String>,
}

/// How a changed setting that a running daemon keeps comes into force.
pub fn reload_remedy(setting: &str) -> &'static str {
    match setting {
        "name" => {
            "this setting applies only when a node joins; rename this node with `overlay node \
             update --name`"
        }
        "control.port" => {
            "this setting applies only when a node joins; this node keeps its port, even after a \
             restart, until it leaves the cluster and joins again"
        }
        _ if setting.starts_with("data_plane.map_sizes") => {
            "stop the agent, remove the BPF maps with `overlay dataplane clear`, and start the \
             agent again"
        }
        _ => "restart the agent",
    }
}

impl Config {
    /// This configuration with those settings of `next` that a running daemon takes over.
    pub fn reload(&self, next: &Self) -> ReloadResult {
        let (old, new) = (self.settings(), next.settings());
        let names = old
            .keys()
            .chain(new.keys().filter(|name| !old.contains_key(*name)));
        let changed = names
            .filter(|name| old.get(*name) != new.get(*name))
            .cloned();
        let (applied, ignored) = changed.partition(|name| RELOADABLE.contains(&name.as_str()));
        let mut config = self.clone();
        config.data_plane.event_sample = next.data_plane.event_sample;
        config.data_plane.xdp = next.data_plane.xdp;
        config.dns.upstream.clone_from(&next.dns.upstream);
        config.log.level = next.log.level.clone();
        ReloadResult {
            config,
            applied,
            ignored,
        }
    }

    /// Every setting that has a value, by its full name.
    pub(super) fn settings(&self) -> BTreeMap<String, Value> {
        let mut settings = BTreeMap::new();
        // Paths that are no UTF-8 cannot come from a file, which is.
        if let Ok(Value::Table(table)) = Value::try_from(self) {
            flatten(String::new(), table, &mut settings);
        }
        settings
    }
}

fn flatten(section: String, table: toml::Table, settings: &mut BTreeMap<String, Value>) {
    for (key, value) in table {
        let name = format!("{section}{key}");
        match value {
            Value::Table(inner) => flatten(format!("{name}."), inner, settings),
            value => {
                settings.insert(name, value);
            }
        }
    }
}
