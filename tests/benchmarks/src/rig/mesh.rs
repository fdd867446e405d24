//! The topology of the routing mesh benchmark: an external client, an ingress host, and a backend
//! container on a second host.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Result, ensure};

use super::{
    PUBLISHED_PORT, WIRE_MTU,
    pair::{CONTAINER_IPS, HostPair},
    swarm,
};
use crate::{Cipher, LoadPath, cipher, load::BACKEND_PORT};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    hostile::maps,
    lab::{
        ExternalClient, NodeSpec, Spec, eventually,
        traffic::{Backend, Session, UdpClient},
        unique_prefix,
    },
};

const NETWORK: &str = "net";
const BACKEND: &str = "backend";
/// Time for the agents to report the backend as ready, before they are stopped.
const READINESS_DELAY: Duration = Duration::from_secs(3);

/// A routing mesh that publishes one service, configured and ready for measurement.
#[derive(Debug)]
pub struct MeshRig {
    client: ExternalClient,
    hosts: MeshHosts,
}

#[derive(Debug)]
enum MeshHosts {
    Ours(Box<Cluster>),
    Swarm(Box<HostPair>),
}

impl MeshRig {
    /// Builds this project's mesh with real agents and `overlay service create --publish`. The
    /// agents are then killed, so that their timers do not count as work of the data path.
    pub fn ours(cipher: Cipher) -> Result<Self> {
        ensure!(cipher != Cipher::Null, "agents cannot use the null cipher");
        cipher::load_modules();
        let backend_node = NodeSpec::new().container(BACKEND, &[]);
        let spec = Spec::new()
            .default_map_sizes()
            .cabled()
            .mtu(WIRE_MTU)
            .node(NodeSpec::new());
        let mut cluster = Cluster::up(spec.node(backend_node))?;
        for agent in &cluster.agents {
            // A running agent would choose this under the benchmark's loads.
            agent.configure_data_plane("loopback_flowtable", "\"on\"")?;
        }
        let client = ExternalClient::connect(&cluster.lab.node(1)?.netns)?;
        let mut options = vec!["--subnet=10.64.0.0/16"];
        options.extend(cipher.is_encrypted().then_some("--opt=encrypted"));
        cluster.create_network(NETWORK, &options)?;
        let create = format!(
            "service create web --network={NETWORK} --selector=app=web \
             --port=80:{BACKEND_PORT} --port=80:{BACKEND_PORT}/udp \
             --publish={PUBLISHED_PORT}:80 --publish={PUBLISHED_PORT}:80/udp"
        );
        cluster.overlay(1, &Vec::from_iter(create.split_whitespace()))?;
        let _server = Backend::start(cluster.lab.netns(BACKEND)?, BACKEND)?;
        cluster.attach(BACKEND, NETWORK, &["--label=app=web"])?;
        wait_for_backend(&client, ExternalClient::ADDRESSES[0])?;
        std::thread::sleep(READINESS_DELAY);
        for agent in &mut cluster.agents {
            agent.kill()?;
        }
        // No agent renews the lease that lets the BPF programs cache encrypted flows.
        for node in cluster.lab.nodes.iter().filter(|_| cipher.is_encrypted()) {
            maps::set_flow_lease(node, u64::MAX)?;
        }
        let hosts = MeshHosts::Ours(Box::new(cluster));
        Ok(Self { client, hosts })
    }

    /// Builds a copy of Docker Swarm's mesh.
    pub fn swarm(cipher: Cipher) -> Result<Self> {
        cipher::load_modules();
        let pair = HostPair::new(&unique_prefix(), "s", WIRE_MTU)?;
        let client = ExternalClient::connect(&pair.hosts[0])?;
        swarm::install(&pair, cipher)?;
        let _server = Backend::start(&pair.containers[1], BACKEND)?;
        // Swarm's backend sees the ingress sandbox instead of the client.
        wait_for_backend(&client, CONTAINER_IPS[0].parse()?)?;
        let hosts = MeshHosts::Swarm(Box::new(pair));
        Ok(Self { client, hosts })
    }

    /// Returns the path from the external client through the published port to the backend.
    pub fn load_path(&self) -> Result<LoadPath<'_>> {
        let (server, address) = match &self.hosts {
            MeshHosts::Ours(cluster) => (
                cluster.lab.netns(BACKEND)?,
                cluster.lab.ip(BACKEND, NETWORK)?,
            ),
            MeshHosts::Swarm(pair) => (&pair.containers[1], CONTAINER_IPS[1].parse()?),
        };
        Ok(LoadPath {
            client: &self.client.netns,
            server,
            address,
            service: Some(published_address()),
        })
    }
}

fn published_address() -> SocketAddr {
    (ExternalClient::HOST_ADDRESSES[0], PUBLISHED_PORT).into()
}

/// Waits until the backend responds over TCP and UDP, and sees `source` as the client's address.
fn wait_for_backend(client: &ExternalClient, source: IpAddr) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let udp = UdpClient::new(&client.netns, 0, published_address())?.request(b"ping")?;
        let tcp = client
            .netns
            .enter(|| Session::open(published_address()))??;
        for greeting in [udp, tcp.greeting] {
            ensure!(greeting.client == source, "{greeting:?}");
        }
        Ok(())
    })
}
