//! Runs one round of a connectivity test's checks from this node's temporary endpoint.

use std::{
    cell::Cell,
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use overlay_api::{
    ApiError,
    connectivity::{CheckKind, EgressServer},
    status::Peer,
};
use overlay_cluster::identity::Role;
use overlay_diagnostics::{
    connectivity::{
        CheckOutcome, CheckResult, MAX_PEERS, TestPeer, TestPlan,
        wire::{Marker, WirePacket, classify},
    },
    lookup::Lookup,
};
use overlay_dns as dns;
use overlay_kernel::namespaces::netns::Netns;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_syscalls::wire_tap::WireTap;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery};
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    time::{Instant, sleep_until, timeout},
};

use super::{
    probes,
    test_endpoints::TEST_PORT,
    test_run::SERVICE_NAME,
    trace_steps::{find_mtu_problem, inspect_tunnel},
};
use crate::agent::{
    cluster::lookup::find_network, dns::resolvers::Resolvers, status::StatusReporter,
};

/// How long a round repeats a check, while the nodes learn of each other's endpoints.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(200);
/// The length of the datagrams that carry the marker. Few other packets have a similar length.
const MARKED_LEN: u32 = 704;
/// An upper bound on the length of all headers around a datagram.
const MAX_OVERHEAD: u32 = 200;
const IPV4_UDP_HEADERS_LEN: usize = 28;
const ANY_IPV4: [IpAddr; 1] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED)];

pub struct TestChecks<'a> {
    runtime: &'a Arc<NodeRuntime>,
    status: &'a StatusReporter,
    netns: Arc<Netns>,
    is_encrypted: bool,
    has_dns: bool,
}

/// The results of the exchanges with one peer. An error is a description.
struct PeerResults {
    connection: Result<(), String>,
    /// `None` if the connection failed.
    large_packets: Option<Result<(), String>>,
}

impl<'a> TestChecks<'a> {
    pub fn new(
        runtime: &'a Arc<NodeRuntime>,
        status: &'a StatusReporter,
        resolvers: &Resolvers,
        network: &str,
        netns: Arc<Netns>,
    ) -> Result<Self, ApiError> {
        let network = find_network(runtime, network)?;
        Ok(Self {
            runtime,
            status,
            netns,
            is_encrypted: network.encrypted,
            has_dns: resolvers.is_dns_enabled(network.vni),
        })
    }

    pub async fn run(&self, mut plan: TestPlan) -> Result<Vec<CheckResult>, ApiError> {
        plan.peers.truncate(MAX_PEERS);
        plan.egress = plan.egress.or_else(|| self.default_egress());
        let (copy, has_dns) = (plan.clone(), self.has_dns);
        let (exchanges, names, service, egress) = self
            .enter(async move || {
                let peers = join_all(copy.peers.iter().map(check_peer));
                tokio::join!(
                    peers,
                    check_names(&copy, has_dns),
                    check_service(copy.service),
                    check_egress(copy.egress.as_ref())
                )
            })
            .await?;
        let single = |check, outcome| CheckResult {
            check,
            peer: None,
            outcome,
        };
        let mut results = vec![
            single(CheckKind::Names, names),
            single(CheckKind::Egress, egress),
        ];
        let connected = plan
            .peers
            .iter()
            .zip(&exchanges)
            .filter(|(_, it)| it.connection.is_ok());
        let connected = Vec::from_iter(connected.map(|(peer, _)| peer.clone()));
        // The service's backends are the same endpoints, so a broken path would be reported twice.
        results.push(match service {
            CheckOutcome::Failed { .. } if connected.len() < plan.peers.len() => {
                single(CheckKind::Service, CheckOutcome::Skipped(String::new()))
            }
            outcome => single(CheckKind::Service, outcome),
        });
        if self.is_encrypted && !connected.is_empty() {
            results.extend(self.check_encryption(connected).await?);
        }
        let described = plan
            .peers
            .iter()
            .zip(exchanges)
            .map(|(peer, it)| self.describe(peer, it));
        results.extend(join_all(described).await.into_iter().flatten());
        Ok(results)
    }

    async fn enter<T: Send + 'static, F: Future<Output = T>>(
        &self,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> Result<T, ApiError> {
        self.netns
            .run(work)
            .await
            .map_err(|error| errors::internal(&error))
    }

    /// Returns the control port of another node that accepts TCP connections over IPv4.
    fn default_egress(&self) -> Option<EgressServer> {
        let (view, live) = (self.runtime.view(), self.runtime.live_nodes());
        let others = view
            .peers
            .iter()
            .filter(|(id, _)| **id != view.node && live.contains(id));
        let reachable = others.filter_map(|(id, peer)| {
            let route = self
                .runtime
                .read(|it| it.reachability().peer_route(id))
                .and_then(|it| it.address);
            let is_direct = !peer.contact.is_placeholder(id)
                && route.is_none_or(|it| it == peer.contact.control);
            let address = match (peer.role, route) {
                (Role::Manager, Some(address)) => address,
                _ if is_direct => peer.contact.control,
                _ => return None,
            };
            address
                .is_ipv4()
                .then_some((peer.role != Role::Manager, address))
        });
        let (_, address) = reachable.min()?;
        Some(EgressServer {
            host: address.ip().to_string(),
            port: address.port(),
        })
    }

    /// Turns the exchanges with `peer` into results, and finds the cause of a failed connection.
    async fn describe(&self, peer: &TestPeer, results: PeerResults) -> [CheckResult; 2] {
        let (own, other) = (self.runtime.view().own_name(), &peer.node);
        let connection = match results.connection {
            Ok(()) => CheckOutcome::Passed,
            Err(error) => {
                let tunnel =
                    inspect_tunnel(self.runtime, self.status, other.clone(), self.is_encrypted)
                        .await;
                let text = format!("the endpoint on {own} cannot connect to the one on {other}");
                match tunnel.ok().and_then(|it| it.ping?.problem) {
                    Some(cause) => {
                        CheckOutcome::failed(format!("{text}: {}", cause.message), cause.remedy)
                    }
                    None => CheckOutcome::failed(
                        format!("{text}: {error}"),
                        "run `overlay status` on both nodes",
                    ),
                }
            }
        };
        let large_packets = match results.large_packets {
            None => CheckOutcome::Skipped(String::new()),
            // The overlay may have measured a narrow path already, and lowered the sender's MTU.
            Some(Ok(())) => match find_mtu_problem(self.runtime, other) {
                Some(it) => CheckOutcome::failed(format!("on {own}: {}", it.message), it.remedy),
                None => CheckOutcome::Passed,
            },
            Some(Err(error)) => CheckOutcome::failed(
                format!("between {own} and {other}, {error}"),
                "give all devices on the path the same MTU, or lower the MTU of your networks with `overlay network update --opt mtu=BYTES`",
            ),
        };
        [
            (CheckKind::Connection, connection),
            (CheckKind::LargePackets, large_packets),
        ]
        .map(|(check, outcome)| CheckResult {
            check,
            peer: Some(other.clone()),
            outcome,
        })
    }

    /// Sends a marker to each peer, and captures what leaves the underlay devices meanwhile.
    async fn check_encryption(&self, peers: Vec<TestPeer>) -> Result<Vec<CheckResult>, ApiError> {
        let mut tunnels = self.status.peers()?;
        tunnels.retain(|it| peers.iter().any(|peer| peer.node == it.name));
        let devices = BTreeSet::from_iter(tunnels.iter().filter_map(|it| it.device.as_deref()));
        let open = |device| WireTap::open(device, MARKED_LEN..=MARKED_LEN + MAX_OVERHEAD);
        let taps: io::Result<Vec<_>> = devices.into_iter().map(open).collect();

        let marker: Marker = rand::random();
        let addresses = Vec::from_iter(peers.iter().map(|it| it.address));
        let send = async move || {
            let payload = marker.repeat(MARKED_LEN as usize / marker.len());
            join_all(addresses.iter().map(|it| retry(|| echo(*it, &payload)))).await
        };
        let echoed = self.enter(send).await?;
        let capture = taps.and_then(|taps| {
            let (mut packets, mut is_complete) = (Vec::new(), true);
            for tap in taps {
                is_complete &= tap.finish(|bytes| packets.push(classify(bytes, &marker)))?;
            }
            Ok((packets, is_complete))
        });
        let own = self.runtime.view().own_name();
        let results = peers.into_iter().zip(echoed).map(|(peer, echoed)| {
            let tunnel = tunnels.iter().find(|it| it.name == peer.node);
            let outcome = match &capture {
                Ok((packets, is_complete)) => {
                    judge_capture(&own, tunnel, packets, *is_complete && echoed.is_ok())
                }
                Err(error) => CheckOutcome::failed(
                    format!("{own} cannot capture packets: {error}"),
                    "check that its kernel has packet sockets, and that the agent has CAP_NET_RAW",
                ),
            };
            CheckResult {
                check: CheckKind::Encryption,
                peer: Some(peer.node),
                outcome,
            }
        });
        Ok(results.collect())
    }
}

/// The check passes only with positive evidence: the marker arrived, and ESP left for the peer.
fn judge_capture(
    own: &str,
    tunnel: Option<&Peer>,
    packets: &[WirePacket],
    is_complete: bool,
) -> CheckOutcome {
    if packets.contains(&WirePacket::Cleartext) {
        return CheckOutcome::failed(
            format!("traffic of an encrypted network left {own} UNENCRYPTED"),
            "stop sensitive traffic on that node, and report this with `overlay support-bundle`",
        );
    }
    let is_esp = |tunnel: &Peer| {
        let over_udp = tunnel
            .route
            .as_ref()
            .and_then(|it| it.address)
            .map(WirePacket::Udp);
        packets.contains(&WirePacket::Esp(tunnel.vtep))
            || over_udp.is_some_and(|it| packets.contains(&it))
    };
    match is_complete && tunnel.is_some_and(is_esp) {
        true => CheckOutcome::Passed,
        false => CheckOutcome::failed(
            format!(
                "the capture on {own} is inconclusive: it shows no cleartext, but it has missed packets"
            ),
            "repeat the test when the node carries less traffic",
        ),
    }
}

/// Repeats `attempt` until it succeeds or [`CHECK_TIMEOUT`] has passed. Returns the last error.
async fn retry<T, F: Future<Output = io::Result<T>>>(attempt: impl Fn() -> F) -> io::Result<T> {
    let deadline = Instant::now() + CHECK_TIMEOUT;
    loop {
        let next = Instant::now() + ATTEMPT_INTERVAL;
        let error = match timeout(ATTEMPT_TIMEOUT, attempt()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(ErrorKind::TimedOut, "no response"),
        };
        if Instant::now() >= deadline {
            return Err(error);
        }
        sleep_until(next).await;
    }
}

/// Returns the code under which the manager merges the failures that `error` causes.
fn failure_code(error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        ErrorKind::TimedOut => Some("no_response"),
        ErrorKind::ConnectionRefused => Some("refused"),
        ErrorKind::NotFound => Some("unknown_name"),
        ErrorKind::InvalidData => Some("wrong_response"),
        _ => None,
    }
}

/// Connects to a temporary endpoint, and returns the name of its node.
async fn fetch_name(address: Ipv4Addr) -> io::Result<String> {
    const MAX_LEN: u64 = 256;
    let mut name = String::new();
    let stream = TcpStream::connect((address, TEST_PORT)).await?;
    stream.take(MAX_LEN).read_to_string(&mut name).await?;
    Ok(name)
}

/// Sends `payload` in one unfragmented packet, and waits for the same reply.
async fn echo(address: Ipv4Addr, payload: &[u8]) -> io::Result<()> {
    let socket = probes::connect_udp((address, TEST_PORT).into()).await?;
    sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DO)?;
    socket.send(payload).await?;
    let mut reply = vec![0; payload.len() + 1];
    let len = probes::receive(&socket, &mut reply).await?;
    (reply[..len] == *payload)
        .then_some(())
        .ok_or_else(|| io::Error::other("the reply was altered"))
}

async fn check_peer(peer: &TestPeer) -> PeerResults {
    let connect = || async {
        let is_peer = fetch_name(peer.address).await? == peer.node;
        is_peer
            .then_some(())
            .ok_or_else(|| io::Error::other("another endpoint responded"))
    };
    let connection = retry(connect).await.map_err(|it| it.to_string());
    let large_packets = match connection {
        Ok(()) => Some(check_large_packets(peer.address).await),
        Err(_) => None,
    };
    PeerResults {
        connection,
        large_packets,
    }
}

/// Sends the largest packet that the sender believes to fit. A path may be narrower than the network,
/// as with ESP in UDP, provided that an ICMP error informs the sender.
async fn check_large_packets(peer: Ipv4Addr) -> Result<(), String> {
    let mtu = Cell::new(0);
    let send = || async {
        mtu.set(sockopt::ip_mtu(
            probes::connect_udp((peer, TEST_PORT).into()).await?,
        )?);
        echo(
            peer,
            &vec![0x5a; (mtu.get() as usize).saturating_sub(IPV4_UDP_HEADERS_LEN)],
        )
        .await
    };
    let echoed = retry(send).await;
    echoed.map_err(|error| format!("packets of {} bytes do not pass ({error})", mtu.get()))
}

async fn resolve(name: &str) -> io::Result<Vec<IpAddr>> {
    let (kind, reason) = match probes::resolve(dns::ADDRESS.into(), name, &ANY_IPV4).await {
        Lookup::Found(addresses) => return Ok(addresses),
        Lookup::NotFound => (ErrorKind::NotFound, "the name does not exist".to_owned()),
        Lookup::Failed(code) => (ErrorKind::Other, code),
        // `TimedOut` would merge a silent resolver with a silent egress server.
        Lookup::NoResponse => (ErrorKind::Other, "no response".to_owned()),
    };
    Err(io::Error::new(
        kind,
        format!("cannot resolve {name}: {reason}"),
    ))
}

async fn check_names(plan: &TestPlan, has_dns: bool) -> CheckOutcome {
    if !has_dns {
        return CheckOutcome::Skipped(
            "names are not checked on nodes whose DNS resolver is turned off".into(),
        );
    }
    let peer = plan
        .peers
        .first()
        .map(|it| (it.endpoint.as_str(), it.address));
    for (name, address) in [(SERVICE_NAME, plan.service)].into_iter().chain(peer) {
        let check = || async {
            let is_right = resolve(name).await? == [IpAddr::V4(address)];
            is_right.then_some(()).ok_or_else(|| {
                io::Error::new(
                    ErrorKind::InvalidData,
                    format!("{name} has a wrong address"),
                )
            })
        };
        if let Err(error) = retry(check).await {
            return CheckOutcome::failed_with_code(
                failure_code(&error),
                error.to_string(),
                "run `overlay status` on that node, and check that UDP passes on the control port",
            );
        }
    }
    CheckOutcome::Passed
}

async fn check_service(address: Ipv4Addr) -> CheckOutcome {
    match retry(|| fetch_name(address)).await {
        Ok(_) => CheckOutcome::Passed,
        Err(error) => CheckOutcome::failed_with_code(
            failure_code(&error),
            format!("cannot connect to the service: {error}"),
            "run `overlay status` on that node",
        ),
    }
}

async fn check_egress(server: Option<&EgressServer>) -> CheckOutcome {
    let Some(EgressServer { host, port }) = server else {
        let reason = "egress is not checked on nodes that reach no other node over TCP and IPv4: use --egress";
        return CheckOutcome::Skipped(reason.into());
    };
    let connect = || async {
        let address = match host.parse() {
            Ok(address) => address,
            Err(_) => resolve(host).await?[0],
        };
        TcpStream::connect(SocketAddr::new(address, *port)).await
    };
    match retry(connect).await {
        Ok(_) => CheckOutcome::Passed,
        Err(error) => CheckOutcome::failed_with_code(
            failure_code(&error),
            format!("a container cannot connect to {host}:{port}, outside the overlay: {error}"),
            "check that the host itself reaches the server; `overlay status` reports rules that block egress",
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn encryption_passes_only_with_esp_to_the_peer_and_without_cleartext() {
        let route = json!({"address": "192.0.2.2:7790", "transport": "udp", "reason": "nat", "explanation": "", "spreads_lanes": false});
        let peer: Peer = from_value(json!({
            "index": 2, "name": "n2", "status": "ready", "vtep": "192.0.2.2", "route": route,
            "tx_packets": 0, "tx_bytes": 0, "rx_packets": 0, "rx_bytes": 0,
        }))
        .unwrap();
        let (esp, udp) = (WirePacket::Esp(peer.vtep), |port| {
            WirePacket::Udp((peer.vtep, port).into())
        });
        for (packets, is_complete, expected) in [
            (vec![esp], true, "Passed"),
            (vec![udp(7790)], true, "Passed"),
            (vec![esp, WirePacket::Cleartext], true, "UNENCRYPTED"),
            (vec![esp], false, "inconclusive"),
            (
                vec![udp(4789), WirePacket::Esp([192, 0, 2, 3].into())],
                true,
                "inconclusive",
            ),
            (vec![], true, "inconclusive"),
        ] {
            let outcome = format!(
                "{:?}",
                judge_capture("n1", Some(&peer), &packets, is_complete)
            );
            assert!(outcome.contains(expected), "{packets:?}: {outcome}");
        }
    }
}
