//! The host under test, which runs systemd, and the machines around it.

use anyhow::{Context as _, Result};
use overlay_tests::{
    ansible::{Machine, boot_debian},
    cluster::{Cluster, node_name},
    crate_directory,
    lab::{NodeSpec, Spec},
};

/// The lab node of the cluster's manager, which is only an agent.
pub const MANAGER: u32 = 1;
/// The lab node of the host under test.
pub const HOST: u32 = 2;

/// The network namespaces of the host's containers and of other machines. The scripts have each
/// name in a variable, and also those of `router` and `manager`.
const NAMESPACES: [&str; 5] = ["app", "db", "web", "guest", "nas"];
/// Where the host sees the neighbours' scripts.
const SCRIPTS_MOUNT: &str = "/srv/neighbours";

pub struct World {
    // Declared before `cluster`, so that the host stops before the lab is removed.
    host: Machine,
    pub cluster: Cluster,
    /// The version of the last package that was installed on the host.
    pub release: String,
    network_options: &'static [&'static str],
    /// The start of every script, which defines the variables and the common functions.
    preamble: String,
}

impl World {
    pub fn boot(network_options: &'static [&'static str]) -> Result<Self> {
        let add = |node: NodeSpec, name: &&str| node.container(name, &[]);
        let host = NAMESPACES.iter().fold(NodeSpec::new(), add);
        let spec = Spec::new().routed().node(NodeSpec::new()).node(host);
        let mut cluster = Cluster::new(spec)?;
        let lab = &cluster.lab;
        let containers = lab.all_containers().map(|(name, it)| (name, &it.netns));
        let machines = [
            ("router", &lab.underlay.netns),
            ("manager", &lab.node(MANAGER)?.netns),
        ];
        let mut preamble = String::new();
        let mut namespaces = Vec::new();
        for (variable, netns) in containers.chain(machines) {
            preamble += &format!("{variable}={}; ", netns.name());
            namespaces.push(netns.name());
        }
        preamble += &format!("cd {SCRIPTS_MOUNT}; . ./common.sh");
        let scripts = crate_directory().join("tests/plain_harm/neighbours");
        let shared = [(scripts.as_path(), SCRIPTS_MOUNT)];
        let host = boot_debian(&cluster, HOST, &node_name(HOST), &namespaces, &shared)?;
        cluster.agent_mut(HOST)?.set_installed(host.pid());
        let world = Self {
            host,
            cluster,
            release: String::new(),
            network_options,
            preamble,
        };
        world.call("power", "install")?;
        Ok(world)
    }

    fn shell(&self, script: &str) -> Result<String> {
        self.host.shell(&format!("{}; {script}", self.preamble))
    }

    /// Calls a function of a script in `neighbours/`, and returns its output.
    pub fn call(&self, script: &str, function: &str) -> Result<String> {
        self.shell(&format!(". ./{script}.sh; {function}"))
    }

    /// Runs shell commands on the host.
    pub fn on_host(&self, script: &str) -> Result<()> {
        self.shell(script).map(drop)
    }

    /// Runs `overlay` on the manager, with whitespace-separated arguments.
    pub fn on_manager(&self, arguments: &str) -> Result<()> {
        let arguments = Vec::from_iter(arguments.split_whitespace());
        self.cluster.overlay(MANAGER, &arguments).map(drop)
    }

    /// Creates a network, and waits until the host knows it.
    pub fn create_network(&self, name: &str, options: &str) -> Result<()> {
        let common = self.network_options.join(" ");
        self.on_manager(&format!("network create {common} {options} {name}"))?;
        self.cluster.wait_for_network(HOST, name)
    }

    /// Installs a package, which starts or restarts the agent.
    pub fn install(&mut self, package: &str) -> Result<()> {
        self.on_host(&format!("dpkg --install {package}"))?;
        let output = self.shell("overlay --version")?;
        let version = output.split_whitespace().nth(1);
        self.release = version.context("the CLI prints no version")?.to_owned();
        Ok(())
    }

    /// Waits until a running agent has applied the last step.
    pub fn settle(&self) -> Result<()> {
        let is_current = self.release == env!("CARGO_PKG_VERSION");
        self.on_host(&format!("settle {is_current}"))
    }

    /// Returns the status and the log of the host's agent, for failure messages.
    pub fn diagnostics(&self) -> String {
        let script = "overlay status 2>&1; journalctl --unit=overlay-agent --lines=40 --output=cat";
        self.host.shell(script).unwrap_or_default()
    }
}
