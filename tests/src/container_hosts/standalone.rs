//! Runs a Docker daemon that shares only the network namespace with a node's agent.

use anyhow::{Result, ensure};

use super::{DockerRelease, data_dir, dockerd::Dockerd, host::Host};
use crate::{cluster::Cluster, lab::Netns};

/// A Docker daemon without the overlay's driver. Dropping it kills the daemon and its containers.
#[derive(Debug)]
pub struct StandaloneDocker {
    // Declared before `host`, so that the daemon is reaped before the host kills the remaining
    // processes.
    daemon: Dockerd,
    host: Host,
    /// The start of the names of the containers' network namespaces.
    prefix: String,
}

impl StandaloneDocker {
    pub fn start(cluster: &Cluster, node: u32, release: DockerRelease) -> Result<Self> {
        let netns = &cluster.lab.node(node)?.netns;
        let prefix = format!("{}-docker", netns.name());
        let host = Host::new(&prefix, "docker", netns)?;
        let mut daemon = Dockerd::new(&host, &release.root_dir()?, &data_dir(cluster, node))?;
        daemon.start(&host, &[])?;
        Ok(Self {
            daemon,
            host,
            prefix,
        })
    }

    /// Starts a container on the default bridge, and returns its network namespace. `options` are
    /// those of `docker run`.
    pub fn run(&self, options: &[&str]) -> Result<Netns> {
        let id = self.docker(&[&["run", "--detach"], options, &["box"]].concat())?;
        let pid = self.docker(&["inspect", "--format={{.State.Pid}}", &id])?;
        Netns::of_process(&format!("{}{pid}", self.prefix), pid.parse()?)
    }

    fn docker(&self, arguments: &[&str]) -> Result<String> {
        let output = self.daemon.docker(&self.host, arguments)?;
        ensure!(output.status.success(), "docker {arguments:?}: {output:?}");
        Ok(output.stdout.trim_end().to_owned())
    }
}
