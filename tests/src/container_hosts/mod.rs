//! Docker engines on the nodes of a cluster, as on as many machines.
//!
//! ```no_run
//! # use overlay_tests::{cluster::{Cluster, nodes}, engines::{Engines, Release}};
//! # fn main() -> anyhow::Result<()> {
//! let mut cluster = Cluster::up(nodes(&["a", "b"]))?;
//! let engines = Engines::up(&mut cluster, Release::Debian12)?;
//! engines.docker(1, &["network", "create", "-d", "ovl", "green"])?;
//! engines.docker(1, &["run", "-d", "--name", "one", "--network", "green", "box"])?;
//! println!("{}", engines.docker(1, &["exec", "one", "ip", "addr"])?);
//! # Ok(())
//! # }
//! ```
//!
//! Each node becomes a host with mounts, a name and control groups beside its network namespace; its agent runs there
//! from then on. `cargo xtask test` brings the packages of the engines. Everything that runs on the hosts ends when
//! [`DockerHosts`] is dropped, also in a panic; what a killed test left is removed by the next lab. Agents and their
//! commands cannot be started after that: let the engines go just before the cluster.

pub(crate) mod cgroups;
mod dockerd;
pub(crate) mod host;
pub mod power;
mod rootfs;
mod runtimes;

use std::{fs, iter, path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

pub use self::runtimes::CriRuntime;
use self::{dockerd::Dockerd, host::Host};
use crate::{
    cluster::{self, Cluster},
    lab::command::Output,
};

/// An engine that tests run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockerRelease {
    /// The oldest one that is supported.
    Debian12,
    /// The newest that Debian has.
    Newest,
}

impl DockerRelease {
    /// Its root directory.
    fn root_dir(self) -> Result<PathBuf> {
        let variable = match self {
            Self::Debian12 => "OVERLAY_ENGINE_DEBIAN12",
            Self::Newest => "OVERLAY_ENGINE_NEWEST",
        };
        std::env::var_os(variable)
            .map(PathBuf::from)
            .with_context(|| {
                format!("{variable} names no Docker engine: `cargo xtask test docker_` gets them")
            })
    }
}

/// The hosts and their engines.
#[derive(Debug)]
pub struct DockerHosts(Vec<DockerHost>);

/// A host with an engine.
#[derive(Debug)]
struct DockerHost {
    node: u32,
    release: DockerRelease,
    // Reaped before the host ends all that is left.
    daemon: Dockerd,
    host: Host,
}

impl DockerHosts {
    /// Runs engines of one release on all nodes.
    pub fn up(cluster: &mut Cluster, release: DockerRelease) -> Result<Self> {
        let mut hosts = Self::new(cluster, &[release])?;
        for node in &cluster.lab.nodes {
            hosts.start(node.index, &[])?;
        }
        Ok(hosts)
    }

    /// Makes the hosts; no engine runs. The nodes have these releases in turn, all further ones the last.
    ///
    /// Agents that run are started anew on their hosts.
    pub fn new(cluster: &mut Cluster, releases: &[DockerRelease]) -> Result<Self> {
        for node in &cluster.lab.nodes {
            // Of other engines that were there.
            let _none = fs::remove_dir_all(data_dir(cluster, node.index));
        }
        let last = releases.last().context("no release")?;
        let releases = releases.iter().chain(iter::repeat(last));
        let nodes: Vec<u32> = cluster.lab.nodes.iter().map(|node| node.index).collect();
        let machines = nodes.into_iter().zip(releases);
        machines
            .map(|(node, release)| DockerHost::boot(cluster, node, *release))
            .collect::<Result<_>>()
            .map(Self)
    }

    fn host(&self, node: u32) -> Result<&DockerHost> {
        let mut all = self.0.iter();
        all.find(|machine| machine.node == node)
            .with_context(|| format!("node {node} has no engine"))
    }

    fn host_mut(&mut self, node: u32) -> Result<&mut DockerHost> {
        let mut all = self.0.iter_mut();
        all.find(|machine| machine.node == node)
            .with_context(|| format!("node {node} has no engine"))
    }

    /// Starts the engine of a node, with options of `dockerd`; returns when it answers.
    pub fn start(&mut self, node: u32, options: &[&str]) -> Result<()> {
        let DockerHost { daemon, host, .. } = self.host_mut(node)?;
        daemon
            .start(host, options)
            .with_context(|| format!("start the engine of node {node}"))
    }

    /// Ends it as systemd would, and its containers with it.
    pub fn stop(&mut self, node: u32) -> Result<()> {
        self.host_mut(node)?.daemon.stop()
    }

    /// Kills it alone: containerd and the containers run on.
    pub fn crash(&mut self, node: u32) -> Result<()> {
        self.host_mut(node)?.daemon.crash()
    }

    /// Takes the power from a host for a moment: nothing runs there afterwards, and all that is kept is on disk. The
    /// test starts the agent and the engine, in the order that it wants.
    pub fn power_cycle(&mut self, cluster: &mut Cluster, node: u32) -> Result<()> {
        let at = self.0.iter().position(|machine| machine.node == node);
        let at = at.with_context(|| format!("node {node} has no engine"))?;
        let release = self.0[at].release;
        let agent = cluster.agent_mut(node)?;
        if agent.is_running() {
            agent.kill()?;
        }
        drop(self.0.remove(at));
        power::clear_volatile_state(cluster, node)?;
        self.0.push(DockerHost::boot(cluster, node, release)?);
        Ok(())
    }

    /// Runs `docker` on a node; its standard output without the last line's end. An error unless it succeeds.
    pub fn docker(&self, node: u32, arguments: &[&str]) -> Result<String> {
        let Output {
            status,
            stdout,
            stderr,
        } = self.docker_output(node, arguments)?;
        ensure!(
            status.success(),
            "`docker {}` on node {node} ended with {status}: {stderr}",
            arguments.join(" ")
        );
        Ok(stdout.trim_end().to_owned())
    }

    /// Runs it, and expects it to fail: exit status and what it says on standard error.
    pub fn docker_expect_failure(&self, node: u32, arguments: &[&str]) -> Result<(i32, String)> {
        let output = self.docker_output(node, arguments)?;
        ensure!(
            !output.status.success(),
            "`docker {}` on node {node} succeeded: {}",
            arguments.join(" "),
            output.stdout
        );
        Ok((output.status.code().unwrap_or(-1), output.stderr))
    }

    /// Runs it; what it said, whatever its status.
    pub fn docker_output(&self, node: u32, arguments: &[&str]) -> Result<Output> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        daemon.docker(host, arguments)
    }

    /// Asks the API of an engine. An error if it answers with one; `null` if it answers nothing.
    pub fn api(&self, node: u32, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        let body = body.map(Value::to_string);
        let response = daemon.request(host, method, path, body.as_deref())?;
        ensure!(
            response.status < 400,
            "node {node} answers {} to {method} {path}: {}",
            response.status,
            response.body
        );
        if response.body.trim().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(&response.body)
            .with_context(|| format!("read the answer to {method} {path}: {}", response.body))
    }

    /// The last lines that an engine and its containerd have said.
    pub fn log_tail(&self, node: u32) -> Result<String> {
        let tail = self.host(node)?.daemon.log_tail();
        Ok(format!("log of the engine of node {node}:\n{tail}\n"))
    }

    /// A file of a host, such as a socket in its `/run`, as the test finds it until the host loses power.
    pub fn path(&self, node: u32, path: &str) -> Result<PathBuf> {
        Ok(self.host(node)?.host.path(path))
    }

    /// A program of this machine, to be run on a host.
    pub fn command(&self, node: u32, program: &str) -> Result<Command> {
        Ok(self.host(node)?.host.command(None, program))
    }
}

impl DockerHost {
    fn boot(cluster: &mut Cluster, node: u32, release: DockerRelease) -> Result<Self> {
        let netns = &cluster.lab.node(node)?.netns;
        let host = Host::new(netns.name(), &cluster::node_name(node), netns)?;
        let daemon = Dockerd::new(&host, &release.root_dir()?, &data_dir(cluster, node))?;
        let agent = cluster.agent_mut(node)?;
        agent.set_host(host.pid());
        if agent.is_running() {
            agent.stop()?;
            agent.start()?;
        }
        Ok(Self {
            node,
            release,
            daemon,
            host,
        })
    }
}

/// Where an engine keeps what survives a reboot.
fn data_dir(cluster: &Cluster, node: u32) -> PathBuf {
    cluster.lab.directory().join(format!("engine{node}"))
}
