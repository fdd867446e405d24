//! Reads the addresses of this host's swarm node that Docker's API does not show.

use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use tokio::{net::UnixStream, task::spawn_blocking};

use super::{DockerClient, parse_or_none};

/// The file below Docker's data root (`nodeStartConfig` in moby's `daemon/cluster/noderunner.go`).
const STATE_FILE: &str = "swarm/docker-state.json";

/// The addresses with which Docker has created or joined the swarm.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct StoredAddresses {
    /// The value of `--data-path-addr`. Docker has resolved the name of an interface. The field is
    /// required, so that another format does not pass for a node without the option.
    #[serde(rename = "DataPathAddr", deserialize_with = "parse_or_none")]
    pub data_path: Option<IpAddr>,
    /// The value of `--listen-addr`, or the address that `docker swarm init` has chosen instead.
    #[serde(rename = "LocalAddr", default, deserialize_with = "parse_or_none")]
    pub local: Option<IpAddr>,
}

impl DockerClient {
    /// `data_root` is a path in the daemon's mount namespace, which can differ from the agent's. The
    /// error is a text that names the file.
    pub async fn stored_addresses(&self, data_root: &Path) -> Result<StoredAddresses, String> {
        let path = data_root.join(STATE_FILE);
        let of_daemon = self.daemon_pid().await.map(|pid| {
            let relative = path.strip_prefix("/").unwrap_or(&path);
            PathBuf::from(format!("/proc/{pid}/root")).join(relative)
        });
        let own = path.clone();
        let read = spawn_blocking(move || -> io::Result<StoredAddresses> {
            let content = of_daemon.and_then(|it| fs::read(it).ok());
            let content = content.map_or_else(|| fs::read(own), Ok)?;
            Ok(serde_json::from_slice(&content)?)
        });
        let read = read.await.map_err(io::Error::other).flatten();
        read.map_err(|error| format!("cannot read {} ({error})", path.display()))
    }

    /// Returns the process that has opened the API's socket. That can also be systemd or a proxy.
    async fn daemon_pid(&self) -> Option<i32> {
        let stream = UnixStream::connect(self.socket()).await.ok()?;
        stream.peer_cred().ok()?.pid()
    }
}
