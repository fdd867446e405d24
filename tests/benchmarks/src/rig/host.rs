//! The topology of the bridge benchmark: one host with three containers, and an external host.
//!
//! The external host is on the link that would also carry the tunnel, as on a host with one NIC.
//! Its packets therefore pass the BPF programs of the underlay device.

use std::net::IpAddr;

use anyhow::{Result, ensure};

use super::{
    PUBLISHED_PORT, WIRE_MTU,
    docker_bridge::{self, CONTAINER_IPS},
    pair::{HOST_IPS, HostPair},
};
use crate::{Competitor, LoadPath, load::BACKEND_PORT};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{
        Netns, NodeSpec, Spec, eventually,
        traffic::{Backend, Session},
        unique_prefix,
    },
};

const NETWORK: &str = "net";
/// Only the last container has a published port.
const CONTAINERS: [&str; 3] = ["client", "server", "published"];

/// A packet path that crosses no tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostPath {
    /// From one container to another on the same host.
    SameHost,
    /// From a container to the external host, with masquerading.
    Egress,
    /// From the external host to a published port of a container.
    Published,
}

impl HostPath {
    pub const ALL: [Self; 3] = [Self::SameHost, Self::Egress, Self::Published];

    /// Returns the name that appears in the benchmark's output.
    pub fn name(self) -> &'static str {
        match self {
            Self::SameHost => "same-host",
            Self::Egress => "egress",
            Self::Published => "published",
        }
    }
}

/// A host whose network has egress and one published port, configured and ready for measurement.
#[derive(Debug)]
pub struct HostRig {
    setup: HostSetup,
    /// The addresses of the containers' host and of the external host.
    host_ips: [IpAddr; 2],
    container_ips: [IpAddr; 3],
}

#[derive(Debug)]
enum HostSetup {
    Ours(Box<Cluster>),
    Docker(Box<HostPair>),
}

impl HostRig {
    /// Builds this project's network with a real agent. The agent is then killed, so that its
    /// timers do not count as work of the data path.
    pub fn ours() -> Result<Self> {
        let [client, server, published] = CONTAINERS;
        let host = NodeSpec::new()
            .container(client, &[])
            .container(server, &[])
            .container(published, &[]);
        let spec = Spec::new().default_map_sizes().cabled().mtu(WIRE_MTU);
        // Node 2 is the external host, and runs no agent.
        let mut cluster = Cluster::new(spec.node(host).node(NodeSpec::new()))?;
        cluster.agent_mut(1)?.start()?;
        cluster.init(1, &[])?;
        cluster.create_network(NETWORK, &["--subnet=10.64.0.0/16", "--opt=egress"])?;
        cluster.attach(client, NETWORK, &[])?;
        cluster.attach(server, NETWORK, &[])?;
        let [tcp, udp] =
            ["tcp", "udp"].map(|it| format!("--publish={PUBLISHED_PORT}:{BACKEND_PORT}/{it}"));
        cluster.attach(published, NETWORK, &[&tcp, &udp])?;
        let mut rig = Self {
            host_ips: [cluster.address(1)?, cluster.address(2)?],
            container_ips: [
                cluster.lab.ip(client, NETWORK)?,
                cluster.lab.ip(server, NETWORK)?,
                cluster.lab.ip(published, NETWORK)?,
            ],
            setup: HostSetup::Ours(Box::new(cluster)),
        };
        rig.wait_for_connectivity()?;
        if let HostSetup::Ours(cluster) = &mut rig.setup {
            cluster.agent_mut(1)?.kill()?;
        }
        Ok(rig)
    }

    /// Builds a copy of Docker's bridge network.
    pub fn docker() -> Result<Self> {
        let pair = HostPair::new(&unique_prefix(), "b", WIRE_MTU)?;
        docker_bridge::install(&pair.hosts[0], docker_containers(&pair))?;
        let rig = Self {
            setup: HostSetup::Docker(Box::new(pair)),
            host_ips: [HOST_IPS[0].parse()?, HOST_IPS[1].parse()?],
            container_ips: [
                CONTAINER_IPS[0].parse()?,
                CONTAINER_IPS[1].parse()?,
                CONTAINER_IPS[2].parse()?,
            ],
        };
        rig.wait_for_connectivity()?;
        Ok(rig)
    }

    pub fn competitor(&self) -> Competitor {
        match self.setup {
            HostSetup::Ours(_) => Competitor::Ours,
            HostSetup::Docker(_) => Competitor::Docker,
        }
    }

    /// Returns the client and the server of `path`.
    pub fn load_path(&self, path: HostPath) -> Result<LoadPath<'_>> {
        let ([first, second, third], external) = self.namespaces()?;
        let ([host_ip, external_ip], [_, second_ip, third_ip]) =
            (self.host_ips, self.container_ips);
        let (client, server, address) = match path {
            HostPath::SameHost => (first, second, second_ip),
            HostPath::Egress => (first, external, external_ip),
            HostPath::Published => (external, third, third_ip),
        };
        Ok(LoadPath {
            client,
            server,
            address,
            service: (path == HostPath::Published).then_some((host_ip, PUBLISHED_PORT).into()),
        })
    }

    /// Returns the namespaces of the containers and of the external host.
    fn namespaces(&self) -> Result<([&Netns; 3], &Netns)> {
        Ok(match &self.setup {
            HostSetup::Ours(cluster) => {
                let [first, second, third] = CONTAINERS.map(|it| cluster.lab.netns(it));
                ([first?, second?, third?], &cluster.lab.node(2)?.netns)
            }
            HostSetup::Docker(pair) => (docker_containers(pair), &pair.hosts[1]),
        })
    }

    /// Waits until each path carries a connection, and checks the source address that its server
    /// sees.
    fn wait_for_connectivity(&self) -> Result<()> {
        let sources = [self.container_ips[0], self.host_ips[0], self.host_ips[1]];
        for (path, source) in HostPath::ALL.into_iter().zip(sources) {
            let ends = self.load_path(path)?;
            let _server = Backend::start(ends.server, path.name())?;
            let to = ends.service.unwrap_or((ends.address, BACKEND_PORT).into());
            let session = eventually(SETTLE_TIMEOUT, || {
                ends.client.enter(|| Session::open(to))?
            })?;
            ensure!(session.greeting.client == source, "{:?}", session.greeting);
        }
        Ok(())
    }
}

/// A bridge network has no sandbox, so that namespace serves as the third container.
fn docker_containers(pair: &HostPair) -> [&Netns; 3] {
    [&pair.containers[0], &pair.containers[1], &pair.sandboxes[0]]
}
