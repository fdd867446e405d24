//! Runs a Docker daemon on each node of a cluster, as if the nodes were separate machines.
//!
//! ```no_run
//! # use overlay_tests::cluster::{Cluster, spec_with_containers};
//! # use overlay_tests::container_hosts::{DockerHosts, DockerRelease};
//! # fn main() -> anyhow::Result<()> {
//! let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
//! let hosts = DockerHosts::up(&mut cluster, DockerRelease::Debian12)?;
//! hosts.docker(1, &["network", "create", "-d", "ovl", "green"])?;
//! hosts.docker(1, &["run", "-d", "--name", "one", "--network", "green", "box"])?;
//! println!("{}", hosts.exec(1, "one", &["ip", "addr"])?);
//! # Ok(())
//! # }
//! ```
//!
//! Each node becomes a simulated host with its own mounts, host name and cgroups, and its agent
//! runs on that host from then on. `cargo xtask test` provides the Docker packages.
//!
//! Dropping [`DockerHosts`] kills everything that runs on the hosts, also during a panic. The next
//! lab removes the leftovers of a killed test. Agents and their commands cannot be started after
//! the drop, so drop the hosts just before the cluster.

mod dockerd;
pub(crate) mod host;
mod nomad;
pub mod power;
mod rootfs;
mod runtimes;
mod standalone;
mod swarm;

use std::{fs, iter, path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use self::{dockerd::Dockerd, host::Host};
pub use self::{
    nomad::Nomad, runtimes::CriRuntime, standalone::StandaloneDocker, swarm::use_stripped_binaries,
};
use crate::{
    cluster::{self, COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    lab::{
        Spec,
        command::{self, Output},
        eventually,
    },
};

/// A Docker release that the tests can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DockerRelease {
    /// The release in Debian 12, which is the oldest supported one.
    Debian12,
    /// The newest release that Debian packages.
    Newest,
}

impl DockerRelease {
    /// Returns the directory in which xtask has unpacked this release's packages.
    pub fn root_dir(self) -> Result<PathBuf> {
        let variable = match self {
            Self::Debian12 => "OVERLAY_ENGINE_DEBIAN12",
            Self::Newest => "OVERLAY_ENGINE_NEWEST",
        };
        std::env::var_os(variable)
            .map(PathBuf::from)
            .with_context(|| format!("{variable} is not set: run `cargo xtask test docker_`"))
    }
}

/// The simulated hosts of a cluster, each with a Docker daemon.
#[derive(Debug)]
pub struct DockerHosts(Vec<DockerHost>);

/// One simulated host and its Docker daemon.
#[derive(Debug)]
struct DockerHost {
    node: u32,
    release: DockerRelease,
    // Declared before `host`, so that the daemon is reaped before the host kills the remaining
    // processes.
    daemon: Dockerd,
    host: Host,
}

impl DockerHosts {
    /// Creates the hosts and starts a Docker daemon of `release` on every node.
    pub fn up(cluster: &mut Cluster, release: DockerRelease) -> Result<Self> {
        let mut hosts = Self::new(cluster, &[release])?;
        for node in &cluster.lab.nodes {
            hosts.start(node.index, &[])?;
        }
        Ok(hosts)
    }

    /// Starts a cluster with one manager, and a Docker daemon on every node. Unlike [`Self::up`],
    /// this starts each agent only once. `releases` are assigned as in [`Self::new`].
    pub fn with_cluster(spec: Spec, releases: &[DockerRelease]) -> Result<(Cluster, Self)> {
        let mut cluster = Cluster::new(spec)?;
        let mut hosts = Self::new(&mut cluster, releases)?;
        cluster.form(1, &[])?;
        for node in &cluster.lab.nodes {
            hosts.start(node.index, &[])?;
        }
        wait_for_data_planes(&cluster)?;
        Ok((cluster, hosts))
    }

    /// Creates the hosts without starting any Docker daemon. `releases` are assigned to the nodes
    /// in order, and the last one is used for all remaining nodes.
    ///
    /// Running agents are restarted on their new hosts.
    pub fn new(cluster: &mut Cluster, releases: &[DockerRelease]) -> Result<Self> {
        for node in &cluster.lab.nodes {
            // Remove the data of any Docker daemon that ran on this node earlier.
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
            .with_context(|| format!("node {node} has no Docker host"))
    }

    fn host_mut(&mut self, node: u32) -> Result<&mut DockerHost> {
        let mut all = self.0.iter_mut();
        all.find(|machine| machine.node == node)
            .with_context(|| format!("node {node} has no Docker host"))
    }

    /// Starts a node's `dockerd` with `options`, and waits until its API responds.
    pub fn start(&mut self, node: u32, options: &[&str]) -> Result<()> {
        let DockerHost { daemon, host, .. } = self.host_mut(node)?;
        daemon
            .start(host, options)
            .with_context(|| format!("start dockerd on node {node}"))
    }

    /// Stops a node's Docker daemon with SIGTERM, as systemd would. This also stops its containers.
    pub fn stop(&mut self, node: u32) -> Result<()> {
        self.host_mut(node)?.daemon.stop()
    }

    /// Kills only a node's `dockerd`. containerd and the containers keep running.
    pub fn crash(&mut self, node: u32) -> Result<()> {
        self.host_mut(node)?.daemon.crash()
    }

    /// Simulates a power cycle: kills all processes of a host and keeps only its on-disk state. The
    /// test then starts the agent and the Docker daemon in the order that it needs.
    pub fn power_cycle(&mut self, cluster: &mut Cluster, node: u32) -> Result<()> {
        let at = self.0.iter().position(|machine| machine.node == node);
        let at = at.with_context(|| format!("node {node} has no Docker host"))?;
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

    /// Runs `docker` on a node and returns its standard output without trailing whitespace. Fails
    /// unless the command succeeds.
    pub fn docker(&self, node: u32, arguments: &[&str]) -> Result<String> {
        let mut output = self.docker_output(node, arguments)?;
        // Swarm rejects an update if it has changed the object since the CLI read it.
        for _ in 0..5 {
            if output.stderr.contains("update out of sequence") {
                output = self.docker_output(node, arguments)?;
            }
        }
        let Output {
            status,
            stdout,
            stderr,
        } = output;
        ensure!(
            status.success(),
            "`docker {}` on node {node} exited with {status}: {stderr}",
            arguments.join(" ")
        );
        Ok(stdout.trim_end().to_owned())
    }

    /// Runs a `docker` command that must fail, and returns its exit status and standard error.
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

    /// Runs `docker` on a node and returns its output, whatever its exit status.
    pub fn docker_output(&self, node: u32, arguments: &[&str]) -> Result<Output> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        daemon.docker(host, arguments)
    }

    /// Returns what `docker inspect` shows for a container.
    pub fn inspect(&self, node: u32, container: &str) -> Result<Value> {
        self.api(node, "GET", &format!("/containers/{container}/json"), None)
    }

    /// Runs a BusyBox command in a container, and returns its standard output without trailing
    /// whitespace. Fails unless the command succeeds.
    pub fn exec(&self, node: u32, container: &str, arguments: &[&str]) -> Result<String> {
        let output = self.exec_output(node, container, arguments)?;
        ensure!(
            output.status.success(),
            "{arguments:?} failed in {container}: {output:?}"
        );
        Ok(output.stdout.trim_end().to_owned())
    }

    /// Like [`Self::exec`], but returns the output whatever the exit status.
    pub fn exec_output(&self, node: u32, container: &str, arguments: &[&str]) -> Result<Output> {
        let pid = self.inspect(node, container)?["State"]["Pid"].as_u64();
        let pid = pid
            .filter(|pid| *pid != 0)
            .with_context(|| format!("{container} is not running"))?;
        command::run(
            host::busybox_in_container(pid).args(arguments),
            COMMAND_TIMEOUT,
        )
    }

    /// Returns the names of the networks that a node's Docker daemon has for the driver `ovl`.
    pub fn networks(&self, node: u32) -> Result<Vec<String>> {
        self.list_networks(node, "Name", |it| it["Driver"] == "ovl")
    }

    /// Returns `field` of each network of a node's Docker daemon that matches `filter`.
    fn list_networks(
        &self,
        node: u32,
        field: &str,
        filter: impl Fn(&Value) -> bool,
    ) -> Result<Vec<String>> {
        let all = self.api(node, "GET", "/networks", None)?;
        let matching = all.as_array().into_iter().flatten().filter(|it| filter(it));
        Ok(matching
            .filter_map(|it| Some(it[field].as_str()?.to_owned()))
            .collect())
    }

    /// Waits until [`Self::networks`] lists `name`.
    pub fn wait_for_network(&self, node: u32, name: &str) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let names = self.networks(node)?;
            ensure!(
                names.iter().any(|it| it == name),
                "Docker on node {node} lacks {name}: {names:?}"
            );
            Ok(())
        })
    }

    /// Checks that the Docker daemon on `node`, which manages a swarm, behaves like the fake one.
    pub fn check_swarm_contract(&self, node: u32) -> Result<()> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        crate::contracts::swarm::check(&|line, _, body| {
            let (method, path) = line.split_once(' ').context("no method")?;
            let body = (!body.is_null()).then(|| body.to_string());
            let response = daemon.request(host, method, path, body.as_deref())?;
            Ok((
                response.status,
                serde_json::from_str(&response.body).unwrap_or_default(),
            ))
        })
    }

    /// Calls the Docker API on a node. Fails on an HTTP error status, and returns `null` for an
    /// empty body.
    pub fn api(&self, node: u32, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        let body = body.map(Value::to_string);
        let response = daemon.request(host, method, path, body.as_deref())?;
        ensure!(
            response.status < 400,
            "node {node} returned {} for {method} {path}: {}",
            response.status,
            response.body
        );
        if response.body.trim().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(&response.body)
            .with_context(|| format!("read the response to {method} {path}: {}", response.body))
    }

    /// Runs `work` while the `/etc/resolv.conf` of a node's Docker daemon lists only `server`. A
    /// container that starts meanwhile keeps that server.
    pub fn with_nameserver(
        &self,
        node: u32,
        server: &str,
        work: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        let busybox = |line: &str| {
            let mut program = daemon.command(host, "busybox");
            command::capture(program.args(line.split(' ')), COMMAND_TIMEOUT)
        };
        fs::write(
            host.path("/run/resolv.conf"),
            format!("nameserver {server}\n"),
        )?;
        busybox("mount -o bind /run/resolv.conf /etc/resolv.conf")?;
        let result = work();
        busybox("umount /etc/resolv.conf")?;
        result
    }

    /// Returns the last lines of the combined log of a node's `dockerd` and containerd.
    pub fn log_tail(&self, node: u32) -> Result<String> {
        let tail = self.host(node)?.daemon.log_tail();
        Ok(format!("Docker log of node {node}:\n{tail}\n"))
    }

    /// Returns the whole log of a node's Docker daemon.
    pub fn log_text(&self, node: u32) -> Result<String> {
        Ok(self.host(node)?.daemon.log_text())
    }

    /// Translates a path on a host, such as a socket in `/run`, into a path that the test can open.
    /// The result is valid until the host's next power cycle.
    pub fn path(&self, node: u32, path: &str) -> Result<PathBuf> {
        Ok(self.host(node)?.host.path(path))
    }

    /// Returns a command that runs one of the test machine's programs in a host's namespaces.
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

/// Waits until every agent has loaded its BPF programs. On a busy machine, that can take longer than
/// the driver may take to attach the first container.
pub fn wait_for_data_planes(cluster: &Cluster) -> Result<()> {
    for node in &cluster.lab.nodes {
        let map = node.pins().join("v1/maps/peers");
        eventually(SETTLE_TIMEOUT, || Ok(fs::metadata(&map)?))
            .with_context(|| format!("node {} has not loaded its data plane", node.index))?;
    }
    Ok(())
}

/// Returns the directory for a node's Docker data, which survives a power cycle.
fn data_dir(cluster: &Cluster, node: u32) -> PathBuf {
    cluster.lab.directory().join(format!("engine{node}"))
}
