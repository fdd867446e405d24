//! Registers a gateway's DNS server and names with systemd-resolved.

use std::{
    collections::BTreeSet, fs, net::SocketAddr, os::unix::fs::MetadataExt as _, process::Command,
    time::Duration,
};

use overlay_process::Limits;

/// systemd-resolved creates this socket whenever it starts.
const SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";
const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(10),
    stdout_bytes: 4096,
};
/// The number of domains that systemd-resolved accepts for one link before release 256.
pub(super) const MAX_NAMES: usize = 256;

/// Identifies the running systemd-resolved process. Returns `None` if the host does not use it.
pub(super) fn instance() -> Option<(u64, i64)> {
    fs::metadata(SOCKET).ok().map(|it| (it.ino(), it.ctime()))
}

/// The DNS settings of one gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Registration {
    /// The gateway's ifindex. systemd-resolved discards the settings together with the device.
    pub ifindex: u32,
    pub server: SocketAddr,
    /// Each name is a routing domain of its own. The network's name may be a top-level domain, whose
    /// other names must neither reach the agent nor depend on it.
    pub names: BTreeSet<String>,
}

impl Registration {
    /// `installed` is the earlier registration of the same link. Blocks the thread.
    pub fn install(&self, installed: Option<&Self>) -> Result<(), String> {
        let is_new =
            installed.is_none_or(|it| (it.ifindex, it.server) != (self.ifindex, self.server));
        if is_new {
            // This comes first, because a link with a server and no domain would get all queries.
            for setting in ["default-route", "dnssec", "dnsovertls"] {
                self.set(setting, ["no".to_owned()])?;
            }
        }
        // An empty argument clears the list.
        let domains = self.names.iter().map(|name| format!("~{name}"));
        self.set(
            "domain",
            domains.chain(self.names.is_empty().then(String::new)),
        )?;
        match is_new {
            true => self.set("dns", [self.server.to_string()]),
            false => Ok(()),
        }
    }

    /// Blocks the thread.
    pub fn remove(&self) -> Result<(), String> {
        self.set("revert", [])
    }

    fn set(&self, setting: &str, values: impl IntoIterator<Item = String>) -> Result<(), String> {
        let mut command = Command::new("resolvectl");
        command
            .args([setting, &self.ifindex.to_string()])
            .args(values);
        let reason = match overlay_process::run(&mut command, &[], LIMITS) {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => output.failure_reason(),
            Err(error) => error.to_string(),
        };
        Err(format!("`resolvectl {setting}` failed: {reason}"))
    }
}
