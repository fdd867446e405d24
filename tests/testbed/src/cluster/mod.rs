//! A cluster of real agents in the namespaces of a lab, set up with the commands that a user would
//! type.
//!
//! ```no_run
//! # use overlay_testbed::{cluster::Cluster, lab::{NodeSpec, Spec}};
//! # fn main() -> anyhow::Result<()> {
//! let mut cluster = Cluster::up(
//!     Spec::new()
//!         .node(NodeSpec::new().container("a", &[]))
//!         .node(NodeSpec::new().container("b", &[])),
//! )?;
//! cluster.create_network("blue", &["--opt", "encrypted"])?;
//! cluster.attach("a", "blue", &[])?;
//! cluster.attach("b", "blue", &[])?;
//! cluster.lab.ping("a", "b", "blue")?.expect_no_loss()?;
//! # Ok(())
//! # }
//! ```

mod agent;
mod data_path;
mod problems;
mod reset;
mod resources;
mod routes;
mod scrape;

use std::{
    net::IpAddr,
    ops::RangeBounds,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

pub use self::{
    agent::Agent, problems::check_problem_text, resources::KernelObjects, routes::Route,
    scrape::METRICS_ADDRESS,
};
use crate::lab::{
    Attachment, Family, Lab, NodeSpec, Spec, WIRE, command, eventually, overlay_binary,
    traffic::{Stream, UdpEcho},
};

/// Time limit for one command, long enough for a busy emulated machine.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// Time limit for the cluster to converge, for example for agents to discover each other and
/// install SAs.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Commands whose JSON output is an unmodified API response, each with its API path. Calling the
/// API directly saves starting a process, which takes about 100 ms in user-mode Linux.
pub const API_SHORTCUTS: [(&[&str], &str); 5] = [
    (&["status"], "/v1/status"),
    (&["node", "ls"], "/v1/nodes"),
    (&["network", "ls"], "/v1/networks"),
    (&["endpoint", "ls", "--all"], "/v1/endpoints?all=true"),
    (&["keys", "status"], "/v1/keys"),
];

/// A lab with an agent on each node.
#[derive(Debug)]
pub struct Cluster {
    // Declared first, so that the agents are killed before the lab's namespaces are removed.
    pub agents: Vec<Agent>,
    pub lab: Lab,
}

impl Cluster {
    /// Creates the lab's namespaces and links without starting any agent.
    pub fn new(spec: Spec) -> Result<Self> {
        let lab = Lab::new(spec)?;
        let agents = lab
            .nodes
            .iter()
            .map(|node| Agent::new(&lab, node))
            .collect::<Result<_>>()?;
        Ok(Self { agents, lab })
    }

    /// Starts a cluster in which node 1 is the only manager and all other nodes are workers.
    pub fn up(spec: Spec) -> Result<Self> {
        Self::with_managers(spec, 1)
    }

    /// Starts a cluster in which the first `managers` nodes are managers.
    pub fn with_managers(spec: Spec, managers: u32) -> Result<Self> {
        Self::with_release(spec, managers, &overlay_binary()?)
    }

    /// Like [`Self::with_managers`], but runs the release whose `overlay` binary is given.
    pub fn with_release(spec: Spec, managers: u32, overlay: &Path) -> Result<Self> {
        let mut cluster = Self::new(spec)?;
        for agent in &mut cluster.agents {
            agent.set_release(overlay.to_owned());
        }
        cluster.form(managers, &[])?;
        Ok(cluster)
    }

    /// Starts all agents, creates a cluster on node 1 and joins the other nodes. The first
    /// `managers` nodes are managers. Returns the output of `overlay init`.
    pub fn form(&mut self, managers: u32, init_args: &[&str]) -> Result<String> {
        let all = u32::try_from(self.agents.len())?;
        self.agent_mut(1)?.start()?;
        let output = self.init(1, init_args)?;
        for node in 2..=all {
            self.agent_mut(node)?.start()?;
            let role = if node <= managers {
                "manager"
            } else {
                "worker"
            };
            self.join(node, 1, role)?;
        }
        if managers > 1 {
            self.wait_for_voters(1, managers)?;
        }
        Ok(output)
    }

    /// Returns the agent of a node. Nodes are numbered from 1.
    pub fn agent(&self, node: u32) -> Result<&Agent> {
        self.agents
            .iter()
            .find(|agent| agent.node == node)
            .with_context(|| format!("there is no node {node}"))
    }

    pub fn agent_mut(&mut self, node: u32) -> Result<&mut Agent> {
        self.agents
            .iter_mut()
            .find(|agent| agent.node == node)
            .with_context(|| format!("there is no node {node}"))
    }

    /// Returns an `overlay` command with `arguments` that runs on `node`.
    pub fn command(&self, node: u32, arguments: &[&str]) -> Result<Command> {
        self.agent(node)?.command(arguments)
    }

    /// Runs `overlay` on a node and returns its standard output. Fails unless the command succeeds.
    pub fn overlay(&self, node: u32, arguments: &[&str]) -> Result<String> {
        command::capture(&mut self.command(node, arguments)?, COMMAND_TIMEOUT)
    }

    /// Like [`Self::overlay`], but also accepts exit status 1, with which a command reports
    /// problems.
    pub fn overlay_allowing_problems(&self, node: u32, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(node, arguments)?;
        let output = command::run(&mut command, COMMAND_TIMEOUT)?;
        ensure!(
            matches!(output.status.code(), Some(0 | 1)) && !output.stdout.is_empty(),
            "`{}` exited with {}: {}",
            command::display(&command),
            output.status,
            output.stderr
        );
        Ok(output.stdout)
    }

    /// Returns the JSON output of an `overlay` command. Commands in [`API_SHORTCUTS`] go directly
    /// to the agent's API, because tests poll them hundreds of times.
    pub fn json(&self, node: u32, arguments: &[&str]) -> Result<Value> {
        let Some((_, path)) = API_SHORTCUTS.iter().find(|(same, _)| *same == arguments) else {
            return self.cli_json(node, arguments);
        };
        let text = self.agent(node)?.get_ok(path)?;
        serde_json::from_str(&text)
            .with_context(|| format!("parse the response from {path}: {text}"))
    }

    /// Runs `overlay` with `--format json` and parses the output. Accepts exit status 1, with which
    /// a command reports problems.
    pub fn cli_json(&self, node: u32, arguments: &[&str]) -> Result<Value> {
        let arguments = [arguments, &["--format", "json"]].concat();
        let text = self.overlay_allowing_problems(node, &arguments)?;
        serde_json::from_str(&text)
            .with_context(|| format!("parse the output of {arguments:?}: {text}"))
    }

    /// Runs an `overlay` command that must fail, and returns its exit status and standard error.
    pub fn expect_failure(&self, node: u32, arguments: &[&str]) -> Result<(i32, String)> {
        let output = command::run(&mut self.command(node, arguments)?, COMMAND_TIMEOUT)?;
        ensure!(
            !output.status.success(),
            "{arguments:?} on node {node} succeeded: {}",
            output.stdout
        );
        Ok((output.status.code().unwrap_or(-1), output.stderr))
    }

    /// Returns a node's first underlay address.
    pub fn address(&self, node: u32) -> Result<IpAddr> {
        let spec = &self.lab.spec.nodes[usize::try_from(node)? - 1];
        let family = spec.families().next().unwrap_or(Family::V4);
        self.lab.underlay.vtep(node, family)
    }

    /// Like [`Self::address`], but returns the public address of `node` if NAT separates it from
    /// `observer`.
    pub fn address_seen_by(&self, observer: u32, node: u32) -> Result<IpAddr> {
        let family = Family::from_ip(self.address(node)?);
        self.lab.underlay.address_seen_by(observer, node, family)
    }

    /// Returns a node's underlay addresses as the value of `--advertise`.
    pub fn advertise_addresses(&self, node: u32) -> Result<String> {
        let spec = &self.lab.spec.nodes[usize::try_from(node)? - 1];
        let all = spec
            .families()
            .map(|family| Ok(self.lab.underlay.vtep(node, family)?.to_string()))
            .collect::<Result<Vec<_>>>()?;
        Ok(all.join(","))
    }

    /// Runs `overlay init` on a node to create a new cluster.
    pub fn init(&self, node: u32, extra_args: &[&str]) -> Result<String> {
        let (addresses, name) = (self.advertise_addresses(node)?, node_name(node));
        let mut arguments = vec!["init", "--advertise", &addresses, "--name", &name];
        arguments.extend(extra_args);
        self.overlay(node, &arguments)
    }

    /// Fetches the join token for `role` from a manager.
    pub fn token(&self, manager: u32, role: &str) -> Result<String> {
        let text = self.overlay(manager, &["token", "show", role, "-q"])?;
        Ok(text.trim().to_owned())
    }

    /// Joins `node` to the cluster through `manager`, passing the token for `role` on standard
    /// input.
    pub fn join(&self, node: u32, manager: u32, role: &str) -> Result<String> {
        let token = self.token(manager, role)?;
        self.join_with_token(node, manager, &token)
    }

    /// Like [`Self::join`], but with the given token.
    pub fn join_with_token(&self, node: u32, manager: u32, token: &str) -> Result<String> {
        let address = self.address_seen_by(node, manager)?;
        self.join_at(node, &address.to_string(), token)
    }

    /// Like [`Self::join_with_token`], but contacts the address `at`.
    pub fn join_at(&self, node: u32, at: &str, token: &str) -> Result<String> {
        // A node behind NAT must be able to join without any option.
        if self.lab.spec.nodes[usize::try_from(node)? - 1]
            .site
            .is_some()
        {
            return self.join_with_options(node, at, token, &[]);
        }
        let addresses = self.advertise_addresses(node)?;
        self.join_with_options(node, at, token, &["--advertise", &addresses])
    }

    /// Like [`Self::join_at`], but `options` determine the node's addresses.
    pub fn join_with_options(
        &self,
        node: u32,
        at: &str,
        token: &str,
        options: &[&str],
    ) -> Result<String> {
        let name = node_name(node);
        let arguments = [
            &["join", "--token-file", "-", "--name", &name],
            options,
            &[at],
        ]
        .concat();
        let mut command = self.command(node, &arguments)?;
        let output = command::run_with_input(&mut command, Some(token), COMMAND_TIMEOUT)?;
        ensure!(
            output.status.success(),
            "node {node} failed to join: {}",
            output.stderr
        );
        Ok(output.stdout)
    }

    /// Creates a network through node 1.
    pub fn create_network(&self, network: &str, extra_args: &[&str]) -> Result<String> {
        let mut arguments = vec!["network", "create", "--driver", "overlay"];
        arguments.extend(extra_args);
        arguments.push(network);
        self.overlay(1, &arguments)
    }

    /// Creates a network through `node`, retrying until the managers have a quorum. Also succeeds
    /// if an attempt created the network but its response was lost.
    pub fn create_network_with_retry(
        &self,
        node: u32,
        network: &str,
        extra_args: &[&str],
    ) -> Result<()> {
        let arguments = [&["network", "create"], extra_args, &[network]].concat();
        eventually(SETTLE_TIMEOUT, || match self.overlay(node, &arguments) {
            Ok(_) => Ok(()),
            Err(error) => self.check_network_listed(node, network).map_err(|_| error),
        })
    }

    /// Attaches a container to a network, and records the endpoint's addresses in the lab.
    pub fn attach(&mut self, container: &str, network: &str, extra_args: &[&str]) -> Result<Value> {
        let netns = self.lab.netns(container)?.name().to_owned();
        let node = self.lab.container(container)?.node;
        let number = self.lab.container(container)?.attachments().count();
        let interface = format!("eth{number}");
        // The network may have just been created on another node, so the code below waits until
        // this node knows it before running the command.
        let mut arguments = vec![
            "endpoint",
            "attach",
            network,
            "--netns",
            &netns,
            "--name",
            container,
            "--interface",
            &interface,
        ];
        arguments.extend(extra_args);
        self.wait_for_network(node, network)?;
        let response = self.json(node, &arguments)?;
        let attachment = parse_attachment(&response, interface.clone())
            .with_context(|| format!("parse the attach response: {response}"))?;
        self.lab.set_attachment(container, network, attachment)?;
        Ok(response)
    }

    /// Checks that attaching a container fails with an error that contains `message`, and leaves no
    /// endpoint or interface behind.
    pub fn expect_attach_failure(
        &mut self,
        container: &str,
        network: &str,
        extra_args: &[&str],
        message: &str,
    ) -> Result<()> {
        let node = self.lab.container(container)?.node;
        // Gossip can deliver remote endpoints at any time.
        let is_local = |endpoint: &Value| endpoint["local"] == true;
        let before = self.matching_endpoint_names(node, is_local)?;
        let error = self
            .attach(container, network, extra_args)
            .err()
            .with_context(|| format!("{extra_args:?} was accepted"))?;
        ensure!(
            format!("{error:#}").contains(message),
            "{extra_args:?}: {error:#}"
        );
        ensure!(
            self.matching_endpoint_names(node, is_local)? == before,
            "{extra_args:?} leaves an endpoint"
        );
        ensure!(
            !self.lab.netns(container)?.ip("link")?.contains("eth0"),
            "{extra_args:?} leaves an interface"
        );
        Ok(())
    }

    /// Returns the names of a node's endpoints, in the order in which the API lists them.
    pub fn endpoint_names(&self, node: u32) -> Result<Vec<String>> {
        self.matching_endpoint_names(node, |_| true)
    }

    fn matching_endpoint_names(&self, node: u32, keep: fn(&Value) -> bool) -> Result<Vec<String>> {
        let all: Vec<Value> = serde_json::from_str(&self.agent(node)?.get_ok("/v1/endpoints")?)?;
        Ok(all
            .iter()
            .filter(|it| keep(it))
            .filter_map(|it| it["name"].as_str().map(str::to_owned))
            .collect())
    }

    /// Waits until a node has exactly the endpoints in `names`.
    pub fn wait_for_endpoints(&self, node: u32, names: &[&str]) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let found = self.endpoint_names(node)?;
            ensure!(found == names, "node {node} has {found:?}");
            Ok(())
        })
    }

    /// Records in the lab all endpoints that `node` lists. Each endpoint must be named after its
    /// container.
    pub fn import_endpoints(&mut self, node: u32) -> Result<()> {
        let listed = self.json(node, &["endpoint", "ls", "--all"])?;
        let all = listed.as_array().into_iter().flatten();
        // The endpoints of an agent that has not announced them yet have no name.
        for endpoint in all.filter(|it| it["gateway"] != true && it["name"] != "") {
            let text = |field: &str| endpoint[field].as_str().unwrap_or_default();
            let attachment = parse_attachment(endpoint, text("interface").to_owned())?;
            self.lab
                .set_attachment(text("name"), text("network"), attachment)?;
        }
        Ok(())
    }

    /// Creates a network, attaches `containers` to it, and waits until each container can ping the
    /// next.
    pub fn create_connected_network(
        &mut self,
        network: &str,
        options: &[&str],
        containers: &[&str],
    ) -> Result<()> {
        self.create_network(network, options)?;
        for container in containers {
            self.attach(container, network, &[])?;
        }
        for pair in containers.windows(2) {
            self.wait_for_ping(pair[0], pair[1], network)?;
        }
        Ok(())
    }

    /// Waits until `via_node` reports `count` voting managers.
    pub fn wait_for_voters(&self, via_node: u32, count: u32) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let status = self.status(via_node)?;
            ensure!(status["managers"]["voters"] == count, "{status}");
            Ok(())
        })
    }

    /// Waits until a node lists the network.
    pub fn wait_for_network(&self, node: u32, network: &str) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || self.check_network_listed(node, network))
    }

    fn check_network_listed(&self, node: u32, network: &str) -> Result<()> {
        let networks = self.json(node, &["network", "ls"])?;
        let mut all = networks.as_array().into_iter().flatten();
        ensure!(
            all.any(|one| one["name"] == network),
            "node {node} does not know network {network}: {networks}"
        );
        Ok(())
    }

    /// Waits until every running node passes [`Self::check_healthy`].
    pub fn wait_until_healthy(&self) -> Result<()> {
        for agent in &self.agents {
            if agent.is_running() {
                eventually(SETTLE_TIMEOUT, || self.check_healthy(agent.node))?;
            }
        }
        Ok(())
    }

    /// Fails unless the node is a cluster member, reports no problems, and has no network or peer
    /// that is closed to traffic.
    pub fn check_healthy(&self, node: u32) -> Result<()> {
        let status = self.status(node)?;
        let closed = &status["encryption"]["closed"];
        ensure!(
            closed.as_array().is_some_and(Vec::is_empty)
                && status["problems"].as_array().is_some_and(Vec::is_empty)
                && status["state"] == "member",
            "node {node} is not healthy: {status}"
        );
        Ok(())
    }

    /// Returns the JSON output of `overlay status` on a node.
    pub fn status(&self, node: u32) -> Result<Value> {
        self.json(node, &["status"])
    }

    /// Fails unless the node's epoch is in `epochs` and no rotation is in progress.
    pub fn check_stable_epoch(&self, node: u32, epochs: impl RangeBounds<u64>) -> Result<()> {
        let status = self.status(node)?;
        let epoch = &status["epoch"];
        let number = epoch["number"].as_u64();
        ensure!(
            number.is_some_and(|number| epochs.contains(&number)) && epoch["phase"] == "stable",
            "node {node}: {epoch}"
        );
        Ok(())
    }

    /// Returns the number of a node's current epoch.
    pub fn epoch(&self, node: u32) -> Result<u64> {
        let status = self.status(node)?;
        status["epoch"]["number"]
            .as_u64()
            .with_context(|| format!("node {node} has no epoch: {status}"))
    }

    /// Waits until container `from` can ping container `to`, which shows that gossip has announced
    /// both endpoints.
    pub fn wait_for_ping(&self, from: &str, to: &str, network: &str) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let ping = self.lab.ping(from, to, network)?.count(1);
            ping.expect_replies_within(1)
                .with_context(|| format!("{from} does not reach {to} in {network}"))
        })
        .with_context(|| self.diagnostics())
    }

    /// Starts an echo server in container `to`, and a stream of 50 numbered datagrams per second
    /// from container `from`.
    pub fn start_stream(&self, from: &str, to: &str, network: &str) -> Result<(UdpEcho, Stream)> {
        let echo = UdpEcho::start(self.lab.netns(to)?, self.lab.ip(to, network)?, 7)?;
        let stream = Stream::start(self.lab.netns(from)?, echo.address, 50, 200, b"numbered")?;
        Ok((echo, stream))
    }

    /// Returns the status and log tail of every agent and the kernel's loss counters, for failure
    /// messages.
    pub fn diagnostics(&self) -> String {
        let mut text = String::new();
        for agent in &self.agents {
            text += &format!("--- node {}: ", agent.node);
            match self.overlay(agent.node, &["status"]) {
                Ok(status) => text += &status,
                Err(error) => text += &format!("{error:#}\n"),
            }
            text += &agent.log_tail();
        }
        match self.lab.counters() {
            Ok(counters) => {
                text += "kernel loss counters:\n";
                for (name, counters) in counters {
                    text += &format!("{name}: {}\n", counters.nonzero().losses());
                }
            }
            Err(error) => text += &format!("{error:#}\n"),
        }
        text
    }

    /// Returns the software version of `node`, as `via_node` lists it.
    pub fn release_of(&self, node: u32, via_node: u32) -> Result<String> {
        let nodes = self.json(via_node, &["node", "ls"])?;
        let target_name = node_name(node);
        let mut all = nodes.as_array().into_iter().flatten();
        let release = all
            .find(|one| one["name"] == target_name.as_str())
            .and_then(|one| one["software"].as_str());
        release
            .map(str::to_owned)
            .with_context(|| format!("node {via_node} knows no release of {target_name}: {nodes}"))
    }

    /// Replaces the IPv4 underlay addresses of the given hosts. Flushes the neighbour tables of all
    /// nodes, which has the effect of a gratuitous ARP.
    pub fn readdress(&self, hosts: &[(u32, &str)]) -> Result<()> {
        for (node, _) in hosts {
            let netns = &self.lab.node(*node)?.netns;
            netns.ip(&format!("-4 addr flush dev {WIRE}"))?;
        }
        for (node, address) in hosts {
            let netns = &self.lab.node(*node)?.netns;
            netns.ip(&format!("addr add {address}/24 dev {WIRE}"))?;
        }
        for node in &self.lab.nodes {
            node.netns.ip(&format!("neigh flush dev {WIRE}"))?;
        }
        Ok(())
    }

    /// Returns the first VTEP address of the node called `name`, as `via_node` lists it.
    pub fn vtep_of(&self, name: &str, via_node: u32) -> Result<String> {
        let nodes = self.json(via_node, &["node", "ls"])?;
        let mut all = nodes.as_array().into_iter().flatten();
        let found = all.find(|one| one["name"] == name);
        let address = found.and_then(|one| one["vteps"][0].as_str());
        let address = address.with_context(|| format!("{name} has no address: {nodes}"))?;
        Ok(address.to_owned())
    }

    /// Returns the lab node number of the Raft leader, according to `overlay node ls` on
    /// `via_node`.
    pub fn leader(&self, via_node: u32) -> Result<u32> {
        let nodes = self.json(via_node, &["node", "ls"])?;
        let is_leader = |node: &&Value| node["manager_status"] == "leader";
        let all = nodes.as_array().map_or(&[][..], Vec::as_slice);
        let Some(leader) = all.iter().find(is_leader) else {
            bail!("there is no leader: {nodes}");
        };
        let name = leader["name"].as_str().unwrap_or_default();
        name.strip_prefix("node-")
            .and_then(|number| number.parse().ok())
            .with_context(|| format!("the leader is not a lab node: {leader}"))
    }
}

/// Returns the path of the previous release's `overlay` binary, if `cargo xtask test` has built it.
pub fn previous_release() -> Option<PathBuf> {
    std::env::var_os("OVERLAY_PREVIOUS_BIN").map(PathBuf::from)
}

/// Returns a lab spec with one node for each of the named containers.
pub fn spec_with_containers(containers: &[&str]) -> Spec {
    containers.iter().fold(Spec::new(), |spec, container| {
        spec.node(NodeSpec::new().container(container, &[]))
    })
}

/// Returns the name under which a lab node joins the cluster.
pub fn node_name(node: u32) -> String {
    format!("node-{node}")
}

fn parse_attachment(response: &Value, interface: String) -> Result<Attachment> {
    let mac = response["mac"].as_str().context("no MAC address")?;
    let bytes = mac
        .split(':')
        .map(|byte| Ok(u8::from_str_radix(byte, 16)?))
        .collect::<Result<Vec<_>>>()?;
    let addresses = response["addresses"].as_array().context("no addresses")?;
    Ok(Attachment {
        interface,
        mac: bytes.try_into().ok().context("a MAC address of 6 bytes")?,
        addresses: addresses
            .iter()
            .map(|address| Ok(address.as_str().context("no address")?.parse()?))
            .collect::<Result<_>>()?,
    })
}

/// Queries the DNS resolver inside a container's namespace, and returns the IPv4 addresses of
/// `name`.
pub fn resolve(netns: &crate::lab::Netns, name: &str) -> Result<Vec<IpAddr>> {
    use hickory_proto::rr::RData;

    Ok(query_dns(netns, name)?
        .answers
        .iter()
        .filter_map(|record| match record.data {
            RData::A(address) => Some(IpAddr::V4(address.0)),
            _ => None,
        })
        .collect())
}

/// Sends an A query for `name` to the DNS resolver inside a container's namespace, and returns the
/// response.
pub fn query_dns(netns: &crate::lab::Netns, name: &str) -> Result<hickory_proto::op::Message> {
    use std::net::UdpSocket;

    use hickory_proto::{
        op::{Message, MessageType, OpCode, Query},
        rr::{Name, RecordType},
    };

    let mut query = Message::new(7, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
    let query = query.to_vec()?;
    let response = netns.enter(|| -> Result<Vec<u8>> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.set_read_timeout(Some(Duration::from_secs(10)))?;
        // A connected socket fails at once if the resolver is not listening yet.
        socket.connect("127.0.0.11:53")?;
        socket.send(&query)?;
        let mut response = vec![0; 2048];
        let len = socket
            .recv(&mut response)
            .context("no response from the resolver")?;
        response.truncate(len);
        Ok(response)
    })??;
    Ok(Message::from_vec(&response)?)
}
