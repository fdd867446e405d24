//! Checks that a Docker container without egress gets no query to an upstream DNS server.

use std::{
    fs::{self, File},
    io,
    net::{SocketAddr, TcpStream, UdpSocket},
    os::fd::AsFd as _,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use hickory_proto::{
    op::{
        Message, MessageType, OpCode, Query,
        ResponseCode::{self, NoError, Refused},
    },
    rr::{Name, RecordType},
};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::DockerHosts,
    ensure_invariant,
    lab::eventually,
};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::{create_network, run_container};
use crate::plain_policies::{
    fixture::{apply, manifest},
    mock_dns::{MOCK_DNS_IP, MockDns, read_message, write_message},
};

const NO_EGRESS: &str = "
  podSelector:
    matchLabels: {app: jailed}
  policyTypes: [Egress]";

/// Time without a response after which a query counts as dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(500);
/// Time limit for a query that must get a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The response codes on port 53 over UDP and TCP, and then on the ports of Docker's server. `None`
/// stands for no response.
type Responses = [Option<ResponseCode>; 4];

const FORWARDED: Responses = [Some(NoError); 4];
const REFUSED: Responses = [Some(Refused), Some(Refused), None, None];

/// A container, and the server to which its Docker daemon forwards from the host's namespace.
struct Client {
    name: String,
    netns: File,
    /// The UDP port and the TCP port of Docker's embedded DNS server.
    docker_ports: [u16; 2],
    upstream: MockDns,
}

impl Client {
    fn start(cluster: &Cluster, hosts: &DockerHosts, node: u32) -> Result<Self> {
        let name = format!("jailed-{node}");
        let upstream = MockDns::start(&cluster.lab.node(node)?.netns)?;
        hosts.with_nameserver(node, MOCK_DNS_IP, || {
            run_container(
                hosts,
                node,
                &name,
                &["--network=blue", "--label=app=jailed"],
            )
        })?;
        let pid = hosts.inspect(node, &name)?["State"]["Pid"].to_string();
        Ok(Self {
            name,
            netns: File::open(format!("/proc/{pid}/ns/net"))?,
            docker_ports: [docker_port(&pid, "udp")?, docker_port(&pid, "tcp")?],
            upstream,
        })
    }

    /// Sends an A query to each port of [`Responses`] concurrently, and compares the results.
    fn expect(&self, name: &str, expected: Responses) -> Result<()> {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name)?, RecordType::A));
        let query = message.to_vec()?;
        let [udp, tcp] = self.docker_ports;
        let ports = [(53, false), (53, true), (udp, false), (tcp, true)];
        let ask = |index: usize| -> Result<Option<ResponseCode>> {
            move_into_link_name_space(self.netns.as_fd(), Some(LinkNameSpaceType::Network))?;
            let (port, is_tcp) = ports[index];
            let timeout = expected[index].map_or(DROP_TIMEOUT, |_| RESPONSE_TIMEOUT);
            match exchange(&query, port, is_tcp, timeout) {
                Ok(response) => Ok(Some(Message::from_vec(&response)?.metadata.response_code)),
                Err(_) => Ok(None),
            }
        };
        let found = thread::scope(|scope| {
            let threads = [0, 1, 2, 3].map(|index| scope.spawn(move || ask(index)));
            let results = threads.into_iter().map(|it| it.join().expect("no panic"));
            results.collect::<Result<Vec<_>>>()
        })?;
        ensure!(found == expected, "{} got {found:?} for {name}", self.name);
        Ok(())
    }

    fn wait_for(&self, name: &str, expected: Responses) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || self.expect(name, expected))
    }

    /// Checks that no query for a new external name reaches the upstream server.
    fn expect_no_leak(&self, expected: Responses) -> Result<()> {
        let result = self.expect("secret.test.", expected);
        let leaked = self.upstream.count("secret");
        ensure_invariant!(leaked == 0, "{leaked} queries left {}", self.name);
        result
    }
}

/// Returns the port of the socket that is bound to 127.0.0.11 in the namespace of a process.
fn docker_port(pid: &str, protocol: &str) -> Result<u16> {
    let table = fs::read_to_string(format!("/proc/{pid}/net/{protocol}"))?;
    let prefix = format!("{:08X}:", u32::from_ne_bytes([127, 0, 0, 11]));
    let mut locals = table.lines().filter_map(|it| it.split_whitespace().nth(1));
    let port = locals.find_map(|it| it.strip_prefix(prefix.as_str()));
    let port = port.with_context(|| format!("Docker has no {protocol} socket: {table}"))?;
    Ok(u16::from_str_radix(port, 16)?)
}

fn exchange(query: &[u8], port: u16, is_tcp: bool, timeout: Duration) -> io::Result<Vec<u8>> {
    let server = SocketAddr::from(([127, 0, 0, 11], port));
    if is_tcp {
        let mut stream = TcpStream::connect_timeout(&server, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        write_message(&mut stream, query)?;
        return read_message(&mut stream);
    }
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send_to(query, server)?;
    let mut response = [0; 512];
    let len = socket.recv(&mut response)?;
    Ok(response[..len].to_vec())
}

/// Runs the checks with both Docker releases.
pub fn check(cluster: &mut Cluster, hosts: &DockerHosts) -> Result<()> {
    create_network(hosts, &["--subnet=10.0.9.0/24"], "blue")?;
    let clients = [
        Client::start(cluster, hosts, 1)?,
        Client::start(cluster, hosts, 2)?,
    ];
    for client in &clients {
        client.wait_for("open.test.", FORWARDED)?;
        let count = client.upstream.count("open");
        ensure!(count >= 4, "only {count} queries were forwarded");
    }

    apply(cluster, 1, &manifest("jail", NO_EGRESS), &[])?;
    for client in &clients {
        client.wait_for("open.test.", REFUSED)?;
        client.expect_no_leak(REFUSED)?;
    }

    // Without the agent, Docker's server still resolves the local containers over UDP.
    let worker = &clients[1];
    let resolved = Some(NoError);
    worker.wait_for("jailed-2.", [resolved, resolved, resolved, None])?;
    cluster.agent_mut(2)?.kill()?;
    worker.wait_for("jailed-2.", [resolved, None, resolved, None])?;
    worker.expect_no_leak([None; 4])?;
    ensure!(
        worker.upstream.count("jailed") == 0,
        "Docker did not know the container's name"
    );
    cluster.agent_mut(2)?.start()?;
    worker.wait_for("secret.test.", REFUSED)?;
    worker.expect_no_leak(REFUSED)?;

    cluster.overlay(1, &["policy", "mode", "audit", "--host-paths"])?;
    for client in &clients {
        client.wait_for("open.test.", FORWARDED)?;
    }
    cluster.overlay(1, &["policy", "rm", "jail"])?;
    cluster.overlay(1, &["policy", "mode", "enforce", "--host-paths"])?;
    Ok(())
}
