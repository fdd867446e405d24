//! A swarm that a cluster follows, with the operations of its administrator and a model of the result.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease, use_stripped_binaries},
    lab::eventually,
    manual::{Page, Step},
};
use serde_json::{Value, json};

use crate::docker_driver::{
    container_ip,
    one_cluster_swarm::{SERVER, docker, get},
    wait_for_ping,
};

/// The start of every page that the stack serves.
pub const PAYLOAD: &str = "launch-code-0451";
/// Several Docker daemons can share one CPU, and need minutes to start a task on a busy host.
pub const SWARM_TIMEOUT: Duration = SETTLE_TIMEOUT.saturating_mul(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Manager,
    Worker,
}

#[derive(Debug, Clone, Copy)]
pub enum Operation {
    Join(u32, Role),
    SetRole(u32, Role),
    /// Removes a worker, or a destroyed host, from the swarm.
    Remove(u32),
    /// Switches a host off permanently.
    Destroy(u32),
    /// Makes a host the only manager, after the others were destroyed.
    ForceNewCluster(u32),
    /// Installs a host again, and restores only its backup of the swarm.
    Reinstall(u32),
    RestartAgent(u32),
    RotateSwarmToken,
    /// Removes all configs, as a clean-up job does.
    RemoveConfigs,
    /// Returns to manual membership on this manager, and lets the swarm adopt the cluster again.
    Readopt(u32),
    /// Dissolves the swarm, and creates another one on this host.
    Recreate(u32),
}

pub struct World {
    /// The hosts come first, because they must be dropped before the cluster.
    pub hosts: DockerHosts,
    pub cluster: Cluster,
    /// The running hosts of the swarm.
    pub roles: BTreeMap<u32, Role>,
    /// The destroyed hosts that the swarm still lists.
    pub destroyed: BTreeSet<u32>,
    /// The host that last forced a new cluster, and the length of its Docker log at that time.
    forced: Option<(u32, usize)>,
}

impl World {
    /// Starts an agent and a Docker daemon on `count` hosts.
    pub fn new(count: usize, releases: &[DockerRelease]) -> Result<Self> {
        Self::start(count, releases, true)
    }

    /// Like [`Self::new`], but starts only the Docker daemons.
    pub fn without_agents(count: usize, releases: &[DockerRelease]) -> Result<Self> {
        Self::start(count, releases, false)
    }

    fn start(count: usize, releases: &[DockerRelease], has_agents: bool) -> Result<Self> {
        let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c", "d"][..count]))?;
        use_stripped_binaries(&mut cluster)?;
        let mut hosts = DockerHosts::new(&mut cluster, releases)?;
        for node in (1..).take(count) {
            if has_agents {
                cluster.agent_mut(node)?.start()?;
            }
            hosts.start(node, &[])?;
        }
        Ok(Self {
            hosts,
            cluster,
            roles: BTreeMap::new(),
            destroyed: BTreeSet::new(),
            forced: None,
        })
    }

    pub fn create_swarm(&mut self, node: u32) -> Result<()> {
        self.roles = [(node, Role::Manager)].into();
        self.hosts.form_swarm(&self.cluster, &[node])
    }

    /// Creates a swarm of all `nodes`, and a cluster that follows it and runs the stack.
    pub fn set_up(&mut self, nodes: &[u32]) -> Result<()> {
        self.create_swarm(nodes[0])?;
        for &node in &nodes[1..] {
            self.apply(Operation::Join(node, Role::Worker))?;
        }
        self.cluster.overlay(nodes[0], &["init", "--swarm"])?;
        self.deploy("{default: {driver: 'ovl:latest'}}")?;
        self.check()
    }

    /// Deploys a web server on every host, with the given value of `networks`.
    pub fn deploy(&self, networks: &str) -> Result<()> {
        let web = json!({
            "image": "box",
            "stop_signal": "KILL",
            "command": ["sh", "-c", SERVER.replace('$', "$$")],
            "environment": {"V": PAYLOAD},
            "ports": ["8000:80"],
            "deploy": {"mode": "global"},
        });
        let file = format!("version: '3.8'\nservices: {{web: {web}}}\nnetworks: {networks}");
        // On a busy machine, `overlay init --swarm` returns before Docker has built the plugin.
        self.manage("plugin inspect ovl")
            .with_context(|| self.cluster.diagnostics())?;
        eventually(SETTLE_TIMEOUT, || {
            self.hosts.deploy(self.manager()?, "shop", &file)
        })
    }

    pub fn managers(&self) -> impl Iterator<Item = u32> {
        let managers = self.roles.iter().filter(|(_, it)| **it == Role::Manager);
        managers.map(|(node, _)| *node)
    }

    pub fn manager(&self) -> Result<u32> {
        self.managers().next().context("the swarm has no manager")
    }

    /// Runs a `docker` command on a manager, and repeats it while the swarm elects a leader.
    pub fn manage(&self, line: &str) -> Result<String> {
        eventually(SWARM_TIMEOUT, || {
            docker(&self.hosts, self.manager()?, line, &[])
        })
    }

    /// Runs a command of the manual once, and checks its output.
    pub fn run(&self, step: &Step) -> Result<()> {
        step.check(&step.execute(&self.cluster, Some(&self.hosts))?)
    }

    /// Returns the manual's commands that make `survivor` the only manager, and that remove `lost`.
    pub fn recovery_steps(&self, survivor: u32, lost: u32) -> Result<[Step; 2]> {
        let mut page = Page::read("swarm.md");
        page.replace("192.0.2.2", &self.cluster.address(survivor)?.to_string())?;
        page.replace("node-1", &node_name(lost))?;
        page.replace("node-2#", &format!("{}#", node_name(survivor)))?;
        let steps = page.steps("Recover the swarm")?.try_into();
        steps.ok().context("the recovery has other commands")
    }

    pub fn apply(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Join(node, role) => {
                let token = self.manage(&format!("swarm join-token -q {}", role.name()))?;
                let address = self.cluster.address(self.manager()?)?.to_string();
                self.hosts.join_swarm(node, &token, &address)?;
                self.roles.insert(node, role);
            }
            Operation::SetRole(node, role) => {
                self.manage(&format!(
                    "node update --role {} {}",
                    role.name(),
                    node_name(node)
                ))?;
                self.roles.insert(node, role);
            }
            Operation::Remove(node) => {
                let name = node_name(node);
                let is_running = self.roles.remove(&node).is_some();
                if self.destroyed.remove(&node) {
                    // After `--force-new-cluster`, Docker can only remove a lost manager.
                    if self.manage(&format!("node inspect -f {{{{.ManagerStatus}}}} {name}"))?
                        != "<nil>"
                    {
                        self.manage(&format!("node demote {name}"))?;
                    }
                }
                self.manage(&format!("node rm --force {name}"))?;
                if is_running {
                    // The eviction must not depend on the node's cooperation.
                    eventually(SWARM_TIMEOUT, || self.check_members())?;
                    docker(&self.hosts, node, "swarm leave --force", &[])?;
                }
            }
            Operation::Destroy(node) => {
                self.hosts.power_cycle(&mut self.cluster, node)?;
                self.roles.remove(&node);
                self.destroyed.insert(node);
            }
            Operation::ForceNewCluster(node) => {
                let [force, _] = self.recovery_steps(node, node)?;
                self.run(&force)?;
                self.forced = Some((node, self.hosts.log_text(node)?.len()));
            }
            Operation::Reinstall(node) => {
                self.hosts.power_cycle(&mut self.cluster, node)?;
                self.hosts.keep_only_swarm_state(&self.cluster, node)?;
                let agent = self.cluster.agent_mut(node)?;
                fs::remove_dir_all(agent.state_dir())?;
                agent.start()?;
                self.hosts.start(node, &[])?;
            }
            Operation::RestartAgent(node) => {
                let agent = self.cluster.agent_mut(node)?;
                agent.kill()?;
                agent.start()?;
            }
            Operation::RotateSwarmToken => {
                let before = self.manage("config ls -q")?;
                self.manage("swarm join-token --rotate -q manager")?;
                eventually(SWARM_TIMEOUT, || {
                    let after = self
                        .manage("config ls -q --filter name=ovl-state --filter name=ovl-cluster")?;
                    ensure!(after.lines().all(|it| !before.contains(it)), "{after}");
                    Ok(())
                })?;
            }
            Operation::RemoveConfigs => {
                // The agent may replace a config between the two commands.
                eventually(SWARM_TIMEOUT, || {
                    let configs = self.manage("config ls -q")?;
                    docker(
                        &self.hosts,
                        self.manager()?,
                        "config rm",
                        &Vec::from_iter(configs.lines()),
                    )
                })?;
                eventually(SWARM_TIMEOUT, || {
                    let names = self.manage("config ls")?;
                    ensure!(
                        names.contains("ovl-state-") && names.contains("ovl-cluster-"),
                        "{names}"
                    );
                    Ok(())
                })?;
            }
            Operation::Readopt(node) => {
                self.cluster.overlay(node, &["leave", "--swarm"])?;
                self.cluster.overlay(node, &["init", "--swarm"])?;
            }
            Operation::Recreate(first) => {
                let mut nodes = Vec::from_iter(self.roles.keys().copied());
                for &node in &nodes {
                    docker(&self.hosts, node, "swarm leave --force", &[])?;
                }
                nodes.sort_by_key(|it| *it != first);
                self.set_up(&nodes)?;
            }
        }
        Ok(())
    }

    /// Applies `operations` without a pause, and then checks the result.
    pub fn step(&mut self, operations: &[Operation]) -> Result<()> {
        let applied = operations.iter().try_for_each(|it| self.apply(*it));
        applied
            .and_then(|()| self.check())
            .with_context(|| format!("{operations:?}"))
    }

    /// Waits until the cluster matches the model, and every host's port reaches every host's task.
    pub fn check(&mut self) -> Result<()> {
        let settled = eventually(SWARM_TIMEOUT, || {
            self.restart_stuck_docker()?;
            self.check_members()?;
            self.roles
                .keys()
                .try_for_each(|node| self.check_host(*node))
        });
        settled.with_context(|| {
            let tasks = self
                .manager()
                .and_then(|it| docker(&self.hosts, it, "stack ps --no-trunc shop", &[]));
            format!(
                "{}\n{}",
                tasks.unwrap_or_default(),
                self.cluster.diagnostics()
            )
        })
    }

    /// After `--force-new-cluster`, Docker can reject all new tasks on that host with the error of
    /// moby/moby#34864. Docker does not recover by itself.
    fn restart_stuck_docker(&mut self) -> Result<()> {
        let Some((node, seen)) = self.forced.filter(|(it, _)| self.roles.contains_key(it)) else {
            return Ok(());
        };
        let log = self.hosts.log_text(node)?;
        if log
            .get(seen..)
            .is_some_and(|it| it.contains("when swarm is not active"))
        {
            self.forced = None;
            self.hosts.stop(node)?;
            self.hosts.start(node, &[])?;
        }
        Ok(())
    }

    pub fn check_members(&self) -> Result<()> {
        let listed = self.cluster.json(self.manager()?, &["node", "ls"])?;
        let listed = listed.as_array().context("no list of nodes")?;
        let running = listed.iter().filter(|it| it["status"] == "ready");
        let running =
            BTreeSet::from_iter(running.map(|it| json!([it["name"], it["role"]]).to_string()));
        let expected = self
            .roles
            .iter()
            .map(|(node, it)| json!([node_name(*node), it.name()]).to_string());
        ensure!(
            running == expected.collect() && listed.len() == running.len() + self.destroyed.len(),
            "the members do not match {:?}: {listed:?}",
            self.roles
        );
        Ok(())
    }

    /// Every host is its own client, so the underlay carries only the hops between the hosts.
    fn check_host(&self, node: u32) -> Result<()> {
        if self.destroyed.is_empty() {
            let status = self.cluster.status(node)?;
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let is_expected =
                |it: &Value| it["code"] == "two_managers" && it["severity"] == "warning";
            ensure!(
                problems.all(is_expected),
                "node {node}: {}",
                status["problems"]
            );
        }
        let pages = (0..20).map(|_| get(&self.cluster, (node, node), "/"));
        let pages = pages.collect::<Result<BTreeSet<_>>>()?;
        let is_complete =
            pages.len() == self.roles.len() && pages.iter().all(|it| it.starts_with(PAYLOAD));
        ensure!(is_complete, "node {node}: {pages:?}");
        Ok(())
    }
}

impl Role {
    const fn name(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }
}

/// Ten pings per second between two tasks of a service, which run on different hosts.
pub struct Load(u32, String);

impl Load {
    pub fn start(
        hosts: &DockerHosts,
        (service, network): (&str, &str),
        from: u32,
        to: u32,
    ) -> Result<Self> {
        let (client, server) = (
            hosts.wait_for_task(from, service)?,
            hosts.wait_for_task(to, service)?,
        );
        let address = container_ip(hosts, to, &server, network)?;
        wait_for_ping(hosts, from, &client, &address)?;
        let ping = format!("exec ping -q -i 0.1 -c 20000 {address} >/load");
        hosts.docker(from, &["exec", "-d", &client, "sh", "-c", &ping])?;
        Ok(Self(from, client))
    }

    /// Fails if more than the last ping has no response.
    pub fn finish(self, hosts: &DockerHosts) -> Result<()> {
        hosts.docker(self.0, &["exec", &self.1, "killall", "-INT", "ping"])?;
        let (sent, received) = eventually(SETTLE_TIMEOUT, || {
            let text = hosts.exec(self.0, &self.1, &["grep", "transmitted", "/load"])?;
            let mut numbers = text.split(' ').filter_map(|it| it.parse::<u32>().ok());
            numbers
                .next()
                .zip(numbers.next())
                .context("ping has no result")
        })?;
        ensure!(
            sent > 20 && received + 1 >= sent,
            "{received} of {sent} pings returned"
        );
        Ok(())
    }
}
