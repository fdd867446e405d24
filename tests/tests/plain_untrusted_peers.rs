//! Tests the control plane against untrusted peers. A host outside the cluster must not be able to
//! read or change anything. A malicious member must be able to change only its own records.

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_cluster::{
    id::{Generation, NodeId},
    identity::{csr::CertificateRequest, node_key::NodeKey},
    names::NodeName,
    replicated::command::Command,
};
use overlay_control::{
    member::{CommandProposalError, MemberRequest, MemberRequestError, MemberResponse},
    renew::RenewRequest,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::{
    anti_entropy::MAX_MESSAGE_LEN,
    record::{
        EndpointRecord, NodeRecord, Record, RecordBody, RecordContent, RecordKey, RecordVersion,
    },
    store::MAX_RECORDS_PER_OWNER,
};
use overlay_storage::membership::MembershipFiles;
use overlay_tests::{
    cluster::{Agent, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    hostile::{
        malicious_member::{MaliciousMember, MemberClaim, encode_gossip},
        unauthenticated_peer::{encode_frame, request},
    },
    lab::{Family, Netns, eventually},
};
use overlay_transport::tls::{AlpnService, TlsIdentity};
use serde_json::Value;

/// The TCP and UDP port of every node's control plane.
const CONTROL_PORT: u16 = 7790;
/// Maximum growth of an agent's memory during an attack, in bytes.
const MAX_MEMORY_GROWTH: u64 = 32 << 20;
/// Interval between non-blocking reads of a connection.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Each node's view of the cluster and the endpoints in its kernel, keyed by node number. A
/// snapshot omits counters, and can omit the entries of one node.
#[derive(Debug, PartialEq)]
struct StateSnapshot(BTreeMap<u32, [Vec<String>; 5]>);

impl StateSnapshot {
    fn collect(cluster: &Cluster, queried: &[u32], excluded: Option<u32>) -> Result<Self> {
        let elsewhere = format!("peer {}", excluded.unwrap_or(0));
        let excluded = excluded.map(overlay_tests::cluster::node_name);
        let list = |node: u32, arguments: &[&str], fields: &[&str]| -> Result<Vec<String>> {
            let all = cluster.json(node, arguments)?;
            Ok(format_entries(&all, fields, excluded.as_deref()))
        };
        queried
            .iter()
            .map(|&node| {
                let nodes = list(
                    node,
                    &["node", "ls"],
                    &["id", "name", "index", "role", "vteps"],
                )?;
                let networks = list(node, &["network", "ls"], &["name", "vni", "subnets"])?;
                let fields = ["network", "name", "node", "mac", "addresses"];
                let endpoints = list(node, &["endpoint", "ls", "--all"], &fields)?;
                let peers = list(
                    node,
                    &["peers"],
                    &["index", "name", "vtep", "device", "path_mtu"],
                )?;
                let shown = cluster.json(node, &["dataplane", "show"])?;
                let fields = ["vni", "mac", "addresses", "location", "altered"];
                let mut in_kernel = format_entries(&shown["endpoints"], &fields, None);
                in_kernel.retain(|line| !line.contains(&elsewhere));
                Ok((node, [nodes, networks, endpoints, peers, in_kernel]))
            })
            .collect::<Result<_>>()
            .map(Self)
    }

    /// Fails if any list is empty, because comparing empty snapshots would prove nothing.
    fn assert_populated(&self) -> Result<()> {
        let mut lists = self.0.values().flatten();
        ensure!(lists.all(|list| !list.is_empty()), "{self:?}");
        Ok(())
    }
}

/// Formats `fields` of each entry as one line, and sorts the lines. Entries that belong to the node
/// `excluded` are skipped.
fn format_entries(all: &Value, fields: &[&str], excluded: Option<&str>) -> Vec<String> {
    let entries = all.as_array().into_iter().flatten();
    let mut lines: Vec<String> = entries
        .filter(|one| {
            excluded.is_none_or(|excluded| one["name"] != excluded && one["node"] != excluded)
        })
        .map(|one| {
            let text = fields
                .iter()
                .map(|field| format!("{field}={} ", one[field]));
            text.collect()
        })
        .collect();
    lines.sort();
    lines
}

/// Loads an agent's private key and TLS identity from its state directory.
fn load_identity(agent: &Agent) -> Result<(NodeKey, Arc<TlsIdentity>)> {
    let stored = MembershipFiles::new(&agent.state_dir()).load()?;
    let stored = stored.context("the agent is not a cluster member")?;
    let own = TlsIdentity::new(stored.key.clone(), &stored.certificate)?;
    Ok((stored.key, Arc::new(own)))
}

fn agent_memory(cluster: &Cluster, nodes: &[u32]) -> Result<Vec<u64>> {
    nodes
        .iter()
        .map(|node| cluster.agent(*node)?.anon_rss_bytes())
        .collect()
}

fn assert_memory_bounded(cluster: &Cluster, nodes: &[u32], before: &[u64]) -> Result<()> {
    let after = agent_memory(cluster, nodes)?;
    println!("agents held {before:?} bytes, and hold {after:?}");
    for ((node, before), after) in nodes.iter().zip(before).zip(after) {
        ensure!(
            after < before + MAX_MEMORY_GROWTH,
            "agent {node} had {before} bytes and has {after}"
        );
    }
    Ok(())
}

/// A pseudo-random generator that produces the same bytes in every run.
struct XorShift(u64);

impl XorShift {
    fn next_u64(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.next_u64() as u8).collect()
    }
}

/// Returns byte streams that are not TLS, or that start like TLS and then violate the protocol.
fn invalid_tls_inputs() -> Vec<Vec<u8>> {
    let mut rng = XorShift(7);
    let record = |kind: u8, length: u16| [&[kind, 3, 3], &length.to_be_bytes()[..]].concat();
    vec![
        Vec::new(),
        vec![0; 4096],
        vec![0xff; 4096],
        rng.bytes(65536),
        b"GET / HTTP/1.1\r\nHost: node\r\n\r\n".to_vec(),
        // The header of a maximum-length handshake record without its body, and the header of an
        // oversized record.
        record(22, 1 << 14),
        record(22, u16::MAX),
        // Application data and an alert, each sent before any handshake.
        [record(23, 512), rng.bytes(512)].concat(),
        [record(21, 2), vec![2, 40]].concat(),
        // A ClientHello that claims a length of 16 MiB.
        [record(22, 64), vec![1, 0xff, 0xff, 0xff], rng.bytes(60)].concat(),
    ]
}

/// Sends `bytes` and waits until the server closes the connection. Returns whether the server sent
/// a response other than a TLS alert.
fn send_raw(address: SocketAddr, bytes: &[u8]) -> Result<bool> {
    let mut stream = TcpStream::connect_timeout(&address, SETTLE_TIMEOUT)?;
    stream.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    // The server may close the connection before all bytes are written.
    let _partly = stream.write_all(bytes);
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
        Err(error) => return Err(error).context("wait for the connection to close"),
    }
    // A TLS alert (record type 21) does not count as a response.
    Ok(response.iter().any(|byte| *byte != 0) && response.first() != Some(&21))
}

/// Sends `count` random datagrams of varying length to the control port, half of them with a header
/// that claims to be from a member. Returns the number sent.
fn flood(from: &Netns, to: IpAddr, members: &[NodeId], count: usize) -> Result<usize> {
    from.enter(|| {
        let socket = UdpSocket::bind((Family::from_ip(to).unspecified(), 0))?;
        let random = XorShift(11).bytes(count + 1473);
        let mut sent = 0;
        for number in 0..count {
            let mut bytes = random[number..][..number % 1473].to_vec();
            if let (Some(header), true) = (bytes.get_mut(..25), number % 2 == 0) {
                header[0] = 1;
                header[1..9].copy_from_slice(&[0, 0, 0, 0, 0, 0, 0, 1 + (number % 8) as u8]);
                header[9..].copy_from_slice(members[number / 2 % members.len()].as_bytes());
            }
            // Do not count datagrams that the local kernel fails to send.
            sent += usize::from(socket.send_to(&bytes, (to, CONTROL_PORT)).is_ok());
            // The agent cannot count the datagrams that overflow its socket buffer.
            if number % 50 == 0 {
                thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(sent)
    })?
}

#[test]
fn unauthenticated_peers_get_no_response_and_cannot_block_members() -> Result<()> {
    const VICTIMS: [u32; 2] = [1, 2];
    const INTRUDER: u32 = 3;
    const LATE: u32 = 4;
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c", "d"]))?;
    for node in 1..=4 {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    cluster.join(2, 1, "worker")?;
    cluster.init(INTRUDER, &[])?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b"])?;
    let before = StateSnapshot::collect(&cluster, &VICTIMS, None)?;
    before.assert_populated()?;
    let memory_before = agent_memory(&cluster, &VICTIMS)?;
    let (_echo, stream) = cluster.start_stream("a", "b", "green")?;
    let wire = &cluster.lab.node(INTRUDER)?.netns;
    let addresses: Vec<_> = VICTIMS
        .iter()
        .map(|node| Ok(SocketAddr::new(cluster.address(*node)?, CONTROL_PORT)))
        .collect::<Result<_>>()?;

    // Control case: a member gets a response, so the requests below fail only because of the
    // client's identity.
    let view = encode_frame(&MemberRequest::PullView { have: None })?;
    let (member, member_identity) = load_identity(cluster.agent(2)?)?;
    let (foreign, foreign_identity) = load_identity(cluster.agent(INTRUDER)?)?;
    let manager = addresses[0];
    let response = wire.enter(|| {
        request(
            manager,
            AlpnService::Member.alpn(),
            Some(member_identity),
            &view,
        )
    })??;
    ensure!(!response.is_empty(), "a member got no response");
    let renew = |key: &NodeKey| -> Result<Vec<u8>> {
        let request = CertificateRequest::sign(key)?;
        encode_frame(&RenewRequest::Renew { request })
    };
    for service in AlpnService::ALL {
        for identity in [None, Some(foreign_identity.clone())] {
            let said = match service {
                AlpnService::Member => view.clone(),
                AlpnService::Renew if identity.is_none() => renew(&member)?,
                AlpnService::Renew => renew(&foreign)?,
                AlpnService::Join | AlpnService::Raft => XorShift(3).bytes(200),
            };
            let with = if identity.is_some() {
                "a foreign"
            } else {
                "no"
            };
            let response = wire.enter(|| request(manager, service.alpn(), identity, &said))?;
            ensure!(
                response.as_ref().map_or(true, Vec::is_empty),
                "{service:?} responded to a client with {with} certificate: {response:?}"
            );
        }
    }

    // Open more idle connections than one address is allowed. Other hosts must still be able to
    // connect.
    let silent: Vec<_> = wire.enter(|| {
        addresses
            .iter()
            .flat_map(|address| {
                (0..100).map(|_| TcpStream::connect_timeout(address, SETTLE_TIMEOUT))
            })
            .collect::<Result<_, _>>()
    })??;
    cluster.join(LATE, 1, "worker")?;
    cluster.create_network("red", &["--subnet", "10.8.0.0/24"])?;
    cluster.wait_for_network(2, "red")?;
    drop(silent);
    wire.enter(|| {
        thread::scope(|scope| {
            let senders: Vec<_> = addresses
                .iter()
                .flat_map(|address| {
                    invalid_tls_inputs()
                        .into_iter()
                        .map(|bytes| (*address, bytes))
                })
                .map(|(address, bytes)| scope.spawn(move || send_raw(address, &bytes)))
                .collect();
            for responded in senders {
                let responded = responded.join().map_err(|_| anyhow::anyhow!("a panic"))??;
                ensure!(!responded, "invalid TLS input got a response");
            }
            Ok(())
        })
    })??;

    let members: Vec<NodeId> = [&member, &load_identity(cluster.agent(1)?)?.0]
        .iter()
        .map(|key| key.node_id())
        .collect();
    for address in &addresses {
        let sent = flood(wire, address.ip(), &members, 20_000)?;
        ensure!(sent > 10_000, "the flood has only {sent} datagrams");
    }
    for node in VICTIMS {
        eventually(SETTLE_TIMEOUT, || {
            cluster.check_healthy(node)?;
            let status = cluster.status(node)?;
            ensure!(status["nodes"]["ready"] == 3, "{status}");
            let drops = status["drops"].as_array().into_iter().flatten();
            let refused: u64 = drops
                .filter(|drop| drop["layer"] == "gossip")
                .filter_map(|drop| drop["packets"].as_u64())
                .sum();
            ensure!(refused > 1000, "the status hides the flood: {status}");
            Ok(())
        })?;
    }
    assert_memory_bounded(&cluster, &VICTIMS, &memory_before)?;
    // Apart from the late node and the network `red`, the cluster state must be unchanged.
    cluster.overlay(1, &["network", "rm", "--yes", "red"])?;
    eventually(SETTLE_TIMEOUT, || {
        let after = StateSnapshot::collect(&cluster, &VICTIMS, Some(LATE))?;
        ensure!(after == before, "{before:?} has become {after:?}");
        Ok(())
    })?;
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;

    let log = cluster.agent(1)?.log_text();
    let from = format!("from={}", cluster.address(INTRUDER)?);
    for reason in [
        "a control connection ended with an error",
        "rejected a control connection",
        "the TLS handshake failed",
        "the TLS handshake did not complete",
    ] {
        let named = log
            .lines()
            .any(|line| line.contains(&from) && line.contains(reason));
        ensure!(named, "no log line about the intruder contains: {reason}");
    }
    Ok(())
}

/// The bytes that the client (index 0) and the server (index 1) sent on a connection.
type RecordedStreams = Arc<Mutex<[Vec<u8>; 2]>>;

/// Starts a TCP proxy at `at` that forwards one connection to `to` and records both directions.
fn start_recording_proxy(on: &Netns, at: SocketAddr, to: SocketAddr) -> Result<RecordedStreams> {
    let recorded = RecordedStreams::default();
    let (client_log, server_log) = (Arc::clone(&recorded), Arc::clone(&recorded));
    let listener = on.enter(|| TcpListener::bind(at))?.context("listen")?;
    let _running = on.spawn(move || -> Result<()> {
        let (client, _) = listener.accept()?;
        let server = TcpStream::connect(to)?;
        let (answers, back) = (server.try_clone()?, client.try_clone()?);
        let answering = thread::spawn(move || relay(answers, back, &server_log, 1));
        relay(client, server, &client_log, 0)?;
        answering.join().map_err(|_| anyhow::anyhow!("a panic"))?
    })?;
    Ok(recorded)
}

fn relay(
    mut from: TcpStream,
    mut to: TcpStream,
    recorded: &RecordedStreams,
    direction: usize,
) -> Result<()> {
    let mut buffer = [0; 16384];
    loop {
        let length = from.read(&mut buffer)?;
        let bytes = &buffer[..length];
        recorded.lock().unwrap_or_else(PoisonError::into_inner)[direction].extend(bytes);
        to.write_all(bytes)?;
        if length == 0 {
            return Ok(to.shutdown(std::net::Shutdown::Write)?);
        }
    }
}

/// Sends `parts` on a new connection, waiting up to 500 ms for a response after each part. Returns
/// all bytes that the server sent.
fn replay(address: SocketAddr, parts: &[&[u8]]) -> Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&address, SETTLE_TIMEOUT)?;
    stream.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    let mut response = Vec::new();
    for part in parts {
        if stream.write_all(part).is_err() {
            break;
        }
        let before = response.len();
        let deadline = std::time::Instant::now() + Duration::from_millis(500);
        stream.set_nonblocking(true)?;
        while response.len() == before && std::time::Instant::now() < deadline {
            let mut buffer = [0; 16384];
            match stream.read(&mut buffer) {
                Ok(0) => break,
                Ok(length) => response.extend(&buffer[..length]),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    thread::sleep(POLL_INTERVAL)
                }
                Err(_) => break,
            }
        }
        stream.set_nonblocking(false)?;
    }
    let _ended = stream.shutdown(std::net::Shutdown::Write);
    let _ended = stream.read_to_end(&mut response);
    Ok(response)
}

/// Splits a byte stream into TLS records.
fn split_tls_records(mut bytes: &[u8]) -> Result<Vec<&[u8]>> {
    let mut records = Vec::new();
    while let [_, _, _, high, low, ..] = bytes {
        let length = 5 + usize::from(u16::from_be_bytes([*high, *low]));
        ensure!(length <= bytes.len(), "a record is cut short");
        let (record, rest) = bytes.split_at(length);
        records.push(record);
        bytes = rest;
    }
    ensure!(
        bytes.is_empty(),
        "{} trailing bytes are not a TLS record",
        bytes.len()
    );
    Ok(records)
}

#[test]
fn replayed_join_is_rejected() -> Result<()> {
    const JOINER: u32 = 2;
    const EAVESDROPPER: u32 = 3;
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c"]))?;
    for node in [1, JOINER] {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    let manager = SocketAddr::new(cluster.address(1)?, CONTROL_PORT);
    let proxy_address = SocketAddr::new(cluster.address(EAVESDROPPER)?, CONTROL_PORT);
    let wire = &cluster.lab.node(EAVESDROPPER)?.netns;
    let recorded = start_recording_proxy(wire, proxy_address, manager)?;
    let token = cluster.token(1, "worker")?;
    // Join through the proxy. This works because a token identifies the CA root, not a manager's
    // address.
    cluster.join_with_token(JOINER, EAVESDROPPER, &token)?;
    eventually(SETTLE_TIMEOUT, || cluster.check_healthy(JOINER))?;
    let [recorded, server_bytes] = recorded
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    let readable = String::from_utf8_lossy(&recorded);
    ensure!(!readable.contains(&token), "the token is on the wire");
    let parts = split_tls_records(&recorded)?;
    ensure!(parts.len() >= 3, "a join has {} records", parts.len());

    let replay_all = || -> Result<()> {
        wire.enter(|| {
            for parts in [&[&recorded[..]][..], &parts[..], &parts[..1], &parts[1..]] {
                let response = replay(manager, parts)?;
                // The server responds to any ClientHello, but the rest of the exchange needs the
                // session keys. A replay therefore gets a much shorter response.
                ensure!(
                    response.len() < server_bytes.len() / 2,
                    "a replay in {} parts got {} bytes, and the real join got {}",
                    parts.len(),
                    response.len(),
                    server_bytes.len()
                );
            }
            Ok(())
        })?
    };
    let before = StateSnapshot::collect(&cluster, &[1, JOINER], None)?;
    replay_all()?;
    let after = StateSnapshot::collect(&cluster, &[1, JOINER], None)?;
    ensure!(after == before, "{before:?} has become {after:?}");
    let log = cluster.agent(1)?.log_text();
    let from = format!("from={}", cluster.address(EAVESDROPPER)?);
    ensure!(
        log.lines()
            .any(|line| line.contains(&from) && line.contains("ended")),
        "the manager did not log the rejection: {log}"
    );

    // A replay must not restore a node that has left, either.
    cluster.overlay(JOINER, &["leave", "--yes"])?;
    let before = StateSnapshot::collect(&cluster, &[1], None)?;
    replay_all()?;
    let after = StateSnapshot::collect(&cluster, &[1], None)?;
    ensure!(after == before, "{before:?} has become {after:?}");
    let nodes = cluster.json(1, &["node", "ls"])?;
    let is_left = |node: &Value| node["name"] == "node-2" && node["status"] == "left";
    ensure!(
        nodes
            .as_array()
            .is_some_and(|all| all.len() == 2 && all.iter().any(is_left)),
        "{nodes}"
    );
    ensure!(token == cluster.token(1, "worker")?);
    cluster.check_healthy(1)
}

fn endpoint_record(vni: Vni, mac: MacAddr, ips: &[IpAddr], name: &str) -> RecordContent {
    RecordContent::Live(RecordBody::Endpoint(EndpointRecord {
        vni,
        mac,
        ips: ips.into(),
        name: name.into(),
    }))
}

/// Returns the MAC and IP addresses of a container in network `green`.
fn container_addresses(cluster: &Cluster, container: &str) -> Result<(MacAddr, Vec<IpAddr>)> {
    let attachment = cluster.lab.container(container)?.attachment("green")?;
    Ok((MacAddr(attachment.mac), attachment.addresses.clone()))
}

#[test]
fn malicious_member_can_change_only_its_own_records() -> Result<()> {
    const VICTIMS: [u32; 2] = [1, 2];
    const MALICIOUS_NODE: u32 = 3;
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b", "c"])?;
    let green = cluster.json(1, &["network", "ls"])?;
    let vni = green[0]["vni"].as_u64().context("a VNI")?;
    let vni = Vni::new(u32::try_from(vni)?).context("a VNI")?;
    let (mac_b, ips_b) = container_addresses(&cluster, "b")?;
    let (mac_c, ips_c) = container_addresses(&cluster, "c")?;

    cluster.agent_mut(MALICIOUS_NODE)?.kill()?;
    let attacker = MaliciousMember::from_state_dir(&cluster.agent(MALICIOUS_NODE)?.state_dir())?;
    let wire = &cluster.lab.node(MALICIOUS_NODE)?.netns;
    let me = attacker.id();
    let (manager, _) = attacker.member("node-1")?;
    let (victim, victim_at) = attacker.member("node-2")?;
    let before = StateSnapshot::collect(&cluster, &VICTIMS, Some(MALICIOUS_NODE))?;
    before.assert_populated()?;
    let memory_before = agent_memory(&cluster, &VICTIMS)?;
    let (_echo, stream) = cluster.start_stream("a", "b", "green")?;

    // Control case: a valid record for the attacker's own endpoint is accepted, so the records
    // below fail only because of their content.
    let true_record =
        attacker.sign_own_record(0, endpoint_record(vni, mac_c, &ips_c, "renamed"))?;
    attacker.push_records(wire, "node-1", &[true_record])?;
    for node in VICTIMS {
        eventually(SETTLE_TIMEOUT, || {
            let all = cluster
                .json(node, &["endpoint", "ls", "--all"])?
                .to_string();
            ensure!(all.contains("\"renamed\""), "{all}");
            Ok(())
        })?;
    }

    // Forge records for other members and for an unknown node, and records with out-of-range
    // versions.
    let unknown_key = NodeKey::generate(&mut rand::rng());
    let high = RecordVersion {
        generation: Generation(RecordVersion::LIMIT),
        counter: RecordVersion::LIMIT,
    };
    let absurd = RecordVersion {
        generation: Generation(u64::MAX),
        counter: u64::MAX,
    };
    let moved = || endpoint_record(vni, mac_b, &ips_c, "moved");
    let node_at = |control: SocketAddr| {
        RecordContent::Live(RecordBody::Node(NodeRecord {
            vteps: vec![control.ip()],
            control,
            software: "9.9.9".to_owned(),
            boot: attacker.boot(),
        }))
    };
    let of = |owner: NodeId, version: RecordVersion, content: RecordContent| Record {
        owner,
        version,
        content,
    };
    let b = RecordKey::Endpoint { vni, mac: mac_b };
    let attacker_address = SocketAddr::new(cluster.address(MALICIOUS_NODE)?, CONTROL_PORT);
    let forged: Vec<Vec<u8>> = [
        of(victim, high, moved()),
        of(victim, high, RecordContent::Deleted(b)),
        of(victim, high, RecordContent::Deleted(RecordKey::Node)),
        of(victim, high, RecordContent::Floor(high)),
        of(victim, high, node_at(attacker_address)),
        of(manager, high, node_at(attacker_address)),
        of(victim, absurd, moved()),
        of(me, absurd, endpoint_record(vni, mac_c, &ips_c, "absurd")),
        of(
            me,
            absurd,
            RecordContent::Deleted(RecordKey::Endpoint { vni, mac: mac_c }),
        ),
    ]
    .iter()
    .map(|record| attacker.sign(attacker.key(), record))
    .collect::<Result<_>>()?;
    let unknown_signer: Vec<Vec<u8>> = [
        of(unknown_key.node_id(), high, moved()),
        of(unknown_key.node_id(), high, node_at(attacker_address)),
        of(
            me,
            high,
            endpoint_record(vni, mac_c, &ips_c, "signed-by-another"),
        ),
    ]
    .iter()
    .map(|record| attacker.sign(&unknown_key, record))
    .collect::<Result<_>>()?;
    let forgeries = [forged, unknown_signer].concat();
    for target in ["node-1", "node-2"] {
        attacker.push_records(wire, target, &forgeries)?;
    }
    // Send correctly signed records that claim other nodes' addresses and MACs, and exceed the
    // per-node record limit.
    let own_mac = |n: u16| MacAddr([2, 0, 0, 9, (n >> 8) as u8, n as u8]);
    let mut own = vec![
        attacker.sign_own_record(1, endpoint_record(vni, mac_b, &ips_c, "their-mac"))?,
        attacker.sign_own_record(2, endpoint_record(vni, own_mac(0), &ips_b, "their-address"))?,
        attacker.sign_own_record(3, node_at(victim_at))?,
    ];
    for n in 1..=u16::try_from(MAX_RECORDS_PER_OWNER + 500)? {
        let ips = [IpAddr::from([10, 7, 200 + (n >> 8) as u8 % 50, n as u8])];
        own.push(attacker.sign_own_record(
            3 + u64::from(n),
            endpoint_record(vni, own_mac(n), &ips, "many"),
        )?);
    }
    for target in ["node-1", "node-2"] {
        attacker.push_records(wire, target, &own)?;
    }
    // Send malformed and oversized sync messages.
    let malformed = [vec![], vec![1], vec![9; 1000], vec![1; MAX_MESSAGE_LEN]];
    let requests: Vec<_> = malformed.into_iter().map(MemberRequest::Sync).collect();
    for response in attacker.request(wire, "node-1", &requests)? {
        let MemberResponse::Rejected(refused) = &response else {
            bail!("a malformed message got the response {response:?}");
        };
        ensure!(
            matches!(**refused, MemberRequestError::Sync(_)),
            "{refused}"
        );
    }
    let too_long = [&[0, 8, 0, 0, 1, 5][..], &vec![7; 1 << 19]].concat();
    let identity = attacker.tls_identity()?;
    let (_, at) = attacker.member("node-1")?;
    let response =
        wire.enter(|| request(at, AlpnService::Member.alpn(), Some(identity), &too_long))?;
    ensure!(
        response.as_ref().map_or(true, Vec::is_empty),
        "an oversized message got a response: {response:?}"
    );
    // A worker may not propose commands that affect other nodes, or rename itself.
    for command in [
        Command::Leave { node: victim },
        Command::Remove {
            node: victim,
            down: true,
        },
        Command::Rename {
            node: me,
            name: NodeName::new("node-9")?,
        },
    ] {
        let request = MemberRequest::Propose {
            command: Box::new(command.clone()),
            forwarded: true,
        };
        let response = attacker.request(wire, "node-1", &[request])?.pop();
        let Some(MemberResponse::Rejected(refused)) = &response else {
            bail!("{command:?} got the response {response:?}");
        };
        ensure!(
            matches!(
                **refused,
                MemberRequestError::Proposal(CommandProposalError::Denied(_))
            ),
            "{refused}"
        );
    }

    // Spoof gossip datagrams from the other nodes. Every member has the gossip key, so this
    // succeeds, but it can only affect which nodes appear to be up.
    let secrets = attacker.pull_secrets(wire, "node-1")?;
    let starts = attacker.pull_records(wire, "node-1", |store| {
        [manager, victim].map(|node| {
            let (version, of) = store.node_record(node)?;
            Some((version.generation, of.boot))
        })
    })?;
    let [Some(manager_start), Some(victim_start)] = starts else {
        bail!("node 1 does not know of {starts:?}");
    };
    let spoofed = [
        (victim, victim_start, manager, manager_start, "node-1"),
        (manager, manager_start, victim, victim_start, "node-2"),
    ];
    for (source, (generation, boot), to, (of, _), target) in spoofed {
        let mut sealer = attacker.sealer(source, boot, &secrets);
        let down = |node, generation| MemberClaim {
            node,
            generation,
            up: false,
        };
        let claims = [
            down(source, generation),
            down(to, of),
            down(to, Generation(u64::MAX)),
        ];
        let payload = encode_gossip((source, generation), (to, of), &claims, &forgeries[..2]);
        // Advance the counter far beyond the real member's, so that the member's own datagrams are
        // rejected as replays.
        for _ in 0..20_000 {
            sealer.seal(&[0])?;
        }
        let datagram = sealer.seal(&payload)?;
        let (_, at) = attacker.member(target)?;
        wire.enter(|| -> Result<()> {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.send_to(&datagram, at)?;
            Ok(())
        })??;
    }

    // Each victim then considers the other to be down, but no other state may change.
    for node in VICTIMS {
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(node)?;
            ensure!(status["nodes"]["ready"] == 1, "{status}");
            Ok(())
        })?;
    }
    let unchanged = || -> Result<()> {
        let after = StateSnapshot::collect(&cluster, &VICTIMS, Some(MALICIOUS_NODE))?;
        ensure!(after == before, "{before:?} has become {after:?}");
        Ok(())
    };
    for node in VICTIMS {
        // Wait for the rejections. They are delayed because a valid record can arrive before the
        // address lease that authorizes it.
        eventually(SETTLE_TIMEOUT, || {
            let log = cluster.agent(node)?.log_text();
            for mac in [mac_b.to_string(), own_mac(0).to_string()] {
                ensure!(
                    log.contains(&format!("announced endpoint {mac}")),
                    "node {node} did not log the invalid record for {mac}"
                );
            }
            Ok(())
        })?;
        for (origin, name) in [("forged", "moved"), ("out-of-range", "absurd")] {
            let all = cluster
                .json(node, &["endpoint", "ls", "--all"])?
                .to_string();
            ensure!(
                !all.contains(name),
                "node {node} accepted the {origin} record: {all}"
            );
        }
    }
    unchanged()?;
    assert_memory_bounded(&cluster, &VICTIMS, &memory_before)?;

    // A restarted member uses a new key for its datagrams, so the other node accepts them again.
    let mut agents = cluster.agents.iter_mut();
    let restarted = agents.find(|agent| agent.node == 2).context("node 2")?;
    restarted.stop()?;
    restarted.start()?;
    for node in VICTIMS {
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(node)?;
            ensure!(status["nodes"]["ready"] == 2, "{status}");
            Ok(())
        })
        .with_context(|| cluster.diagnostics())?;
    }
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    cluster.overlay(2, &["endpoint", "detach", "green", "b"])?;
    eventually(SETTLE_TIMEOUT, || {
        let all = cluster.json(1, &["endpoint", "ls", "--all"])?;
        let has_b = format_entries(&all, &["name"], None)
            .iter()
            .any(|line| line.contains("\"b\""));
        ensure!(!has_b, "node 1 has not learned that b was detached: {all}");
        Ok(())
    })?;

    // After the attacker is evicted, its records are removed and its requests are rejected.
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-3"])?;
    for node in VICTIMS {
        eventually(SETTLE_TIMEOUT, || {
            let all = cluster
                .json(node, &["endpoint", "ls", "--all"])?
                .to_string();
            let status = cluster.status(node)?;
            ensure!(
                !all.contains("node-3") && status["problems"].as_array().is_some_and(Vec::is_empty),
                "{all} {status}"
            );
            Ok(())
        })?;
    }
    let request = MemberRequest::PullView { have: None };
    ensure!(
        attacker.request(wire, "node-1", &[request]).is_err(),
        "the evicted node still gets responses"
    );
    Ok(())
}

#[test]
fn incompatible_protocol_version_is_reported_on_both_sides() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    for node in [1, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    // Connect to a manager with the protocol version of a future release.
    let wire = &cluster.lab.node(2)?.netns;
    let manager = SocketAddr::new(cluster.address(1)?, CONTROL_PORT);
    let response = wire.enter(|| request(manager, b"overlay-member/9", None, b"hello"))?;
    let refused = response.map_or_else(
        |error| format!("{error:#}"),
        |message| format!("{message:?}"),
    );
    ensure!(refused.contains("NoApplicationProtocol"), "{refused}");
    eventually(SETTLE_TIMEOUT, || {
        let log = cluster.agent(1)?.log_text();
        let expected = "uses protocol overlay-member/9 and this node uses overlay-member/1";
        ensure!(
            log.contains(expected),
            "the manager did not log the reason: {log}"
        );
        Ok(())
    })?;

    // Join a fake manager of a future release, which responds to the ClientHello with an alert.
    let token = cluster.token(1, "worker")?;
    let elsewhere = SocketAddr::new(cluster.address(2)?, 9000);
    let listener = wire.enter(|| TcpListener::bind(elsewhere))??;
    let message = thread::scope(|scope| -> Result<String> {
        let manager = scope.spawn(move || -> Result<()> {
            // An overloaded manager closes a connection at once. The node must try again.
            drop(listener.accept()?);
            let (mut stream, _) = listener.accept()?;
            let mut header = [0; 5];
            stream.read_exact(&mut header)?;
            let mut hello = vec![0; usize::from(u16::from_be_bytes([header[3], header[4]]))];
            stream.read_exact(&mut hello)?;
            // A fatal `no_application_protocol` alert (RFC 8446 section 6).
            stream.write_all(&[21, 3, 3, 0, 2, 2, 120])?;
            Ok(())
        });
        let refused = cluster.join_at(2, &elsewhere.to_string(), &token);
        manager
            .join()
            .map_err(|_| anyhow::anyhow!("the manager panicked"))??;
        match refused {
            Ok(message) => bail!("the node has joined: {message}"),
            Err(error) => Ok(format!("{error:#}")),
        }
    })?;
    ensure!(
        message.contains("more than one release apart") && message.contains(&elsewhere.to_string()),
        "{message}"
    );
    Ok(())
}
