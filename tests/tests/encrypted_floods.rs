//! Floods a node from a host on the lab's underlay with unknown ESP, cleartext VXLAN and invalid
//! gossip.

use std::{
    net::{IpAddr, Ipv4Addr},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use etherparse::{SlicedPacket, TransportSlice};
use overlay_gossip::envelope::EnvelopeHeader;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    hostile::{
        Attacker,
        craft::{Fragment, InnerFrame},
        device_mac,
    },
    lab::{WIRE, eventually, traffic::UdpSink},
    testrun::frames,
};

/// The node that is flooded. [`PEER`] is the only other node.
const TARGET: u32 = 1;
const PEER: u32 = 2;
const GOSSIP_PORT: u16 = 7790;
/// The port in the target's container to which the cleartext frames are addressed.
const SINK_PORT: u16 = 9999;
/// Maximum growth of the target agent's memory in bytes, regardless of the flood's duration.
const MEMORY_TOLERANCE: u64 = 4 << 20;
/// Number of datagrams sent to a suspended agent. They are more than its socket's receive buffer
/// can hold.
const BURST: u64 = 8000;

#[test]
fn floods_are_counted_and_cause_no_memory_growth_or_false_failure() -> Result<()> {
    // The default is twice the time that gossip needs to declare an unresponsive node down.
    let seconds = match std::env::var("OVERLAY_FLOOD_SECONDS") {
        Ok(seconds) => seconds.parse().context("parse OVERLAY_FLOOD_SECONDS")?,
        Err(_) => 8,
    };
    let cluster = cluster()?;
    let flooder = Flooder::new(&cluster)?;
    let sink = UdpSink::start(cluster.lab.netns("a")?, SINK_PORT, "eth0", &[])?;
    let (_echo, stream) = cluster.start_stream("b", "a", "blue")?;

    // Scrape the flooded node's metrics before the peer's here, and after the peer's at the end.
    // Its counters then cover every datagram that the peer counts as sent.
    let before = Metrics::scrape(&cluster, TARGET)?;
    let peer_before = Metrics::scrape(&cluster, PEER)?;
    let memory_before = cluster.agent(TARGET)?.anon_rss_bytes()?;
    // Scrapes are expensive in a VM, and can make a node miss probes before the flood starts.
    eventually(SETTLE_TIMEOUT, || assert_both_ready(&cluster))?;
    let sent = thread::scope(|scope| {
        let flood = scope.spawn(|| flooder.flood(Duration::from_secs(seconds)));
        while !flood.is_finished() {
            assert_both_ready(&cluster)?;
            thread::sleep(Duration::from_millis(500));
        }
        flood.join().map_err(|_| anyhow!("the flood panicked"))?
    })?;
    let memory_after = cluster.agent(TARGET)?.anon_rss_bytes()?;
    let peer_sent = Metrics::scrape(&cluster, PEER)?.gossip_sent - peer_before.gossip_sent;
    let accepted = Metrics::scrape(&cluster, TARGET)?.gossip_received - before.gossip_received;
    println!(
        "sent {sent:?}; memory {memory_before} then {memory_after} bytes; \
         {accepted} of {peer_sent} genuine datagrams accepted"
    );
    // Up to two datagrams may still be queued in the socket.
    ensure!(
        accepted + 2 >= peer_sent,
        "the flood displaced the peer's gossip: {accepted} of {peer_sent} datagrams were accepted"
    );
    ensure!(
        memory_after <= memory_before + MEMORY_TOLERANCE,
        "the agent grew from {memory_before} to {memory_after} bytes"
    );
    wait_until_counted(&cluster, &before, &peer_before, sent)?;
    ensure_invariant!(sink.received().is_empty(), "cleartext was delivered");
    stream.stop()?.expect_no_loss()?;

    // Send a burst while the agent is suspended. The kernel drops most of it, and those drops must
    // be counted too.
    let before = Metrics::scrape(&cluster, TARGET)?;
    let peer_before = Metrics::scrape(&cluster, PEER)?;
    cluster.agent(TARGET)?.set_paused(true)?;
    let burst = (0..BURST).try_for_each(|_| flooder.send_gossip(flooder.peer, &flooder.forged));
    cluster.agent(TARGET)?.set_paused(false)?;
    burst?;
    let sent = Packets {
        gossip: BURST,
        ..Packets::default()
    };
    wait_until_counted(&cluster, &before, &peer_before, sent)?;
    let status = cluster.overlay_allowing_problems(TARGET, &["status"])?;
    for reason in [
        "XfrmInNoStates",
        "CleartextEncryptedVni",
        "UnknownVtep",
        "Forged",
        "Overflow",
    ] {
        ensure!(status.contains(reason), "no {reason} in: {status}");
    }
    Ok(())
}

/// Starts two nodes that serve metrics, with containers `a` and `b` in the encrypted network
/// `blue`.
fn cluster() -> Result<Cluster> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    for node in [TARGET, PEER] {
        cluster.agent(node)?.enable_metrics()?;
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(TARGET, &[])?;
    cluster.join(PEER, TARGET, "worker")?;
    let options = ["--opt=encrypted", "--subnet=10.0.9.0/24"];
    cluster.create_connected_network("blue", &options, &["a", "b"])?;
    cluster.wait_until_healthy()?;
    // Disable reverse path filtering. The target has no route to the spoofed sources, so the filter
    // would drop their packets before the overlay sees them.
    let target = &cluster.lab.node(TARGET)?.netns;
    for device in ["all", WIRE] {
        target.set_sysctl(&format!("net/ipv4/conf/{device}/rp_filter"), "0")?;
    }
    Ok(cluster)
}

fn assert_both_ready(cluster: &Cluster) -> Result<()> {
    for node in [TARGET, PEER] {
        let listed = cluster.json(node, &["node", "ls"])?;
        ensure!(
            listed[0]["status"] == "ready" && listed[1]["status"] == "ready",
            "node {node} declares a healthy node down: {listed}"
        );
    }
    Ok(())
}

/// Waits until the target's metrics account for every packet that was sent since `before`.
fn wait_until_counted(
    cluster: &Cluster,
    before: &Metrics,
    peer_before: &Metrics,
    sent: Packets,
) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let now = Metrics::scrape(cluster, TARGET)?.dropped;
        let counted = Packets {
            esp: now.esp - before.dropped.esp,
            vxlan: now.vxlan - before.dropped.vxlan,
            gossip: now.gossip - before.dropped.gossip,
        };
        // A full socket buffer also drops the peer's genuine datagrams.
        let genuine = Metrics::scrape(cluster, PEER)?.gossip_sent - peer_before.gossip_sent;
        ensure!(
            (counted.esp, counted.vxlan) == (sent.esp, sent.vxlan)
                && (sent.gossip..=sent.gossip + genuine).contains(&counted.gossip),
            "sent {sent:?}, but counted {counted:?}"
        );
        println!("counted {counted:?}");
        Ok(())
    })
}

#[derive(Debug, Clone, Copy, Default)]
struct Packets {
    esp: u64,
    vxlan: u64,
    gossip: u64,
}

/// The drop and gossip counters from one scrape of a node's metrics.
struct Metrics {
    dropped: Packets,
    gossip_sent: u64,
    gossip_received: u64,
}

impl Metrics {
    fn scrape(cluster: &Cluster, node: u32) -> Result<Self> {
        let text = cluster.scrape(node)?;
        let sum = |name: &str, label: &str| -> Result<u64> {
            let lines = text.lines();
            let lines = lines.filter(|line| line.starts_with(name) && line.contains(label));
            lines
                .map(|line| {
                    let value = line.rsplit(' ').next().unwrap_or_default();
                    value.parse::<u64>().with_context(|| line.to_owned())
                })
                .sum()
        };
        let dropped = |reason| sum("overlay_dropped_packets_total", reason);
        Ok(Self {
            dropped: Packets {
                esp: dropped("XfrmInNoStates")?,
                vxlan: dropped("CleartextEncryptedVni")? + dropped("UnknownVtep")?,
                gossip: sum("overlay_gossip_refused_messages_total", "")?,
            },
            gossip_sent: sum("overlay_gossip_sent_messages_total", "")?,
            gossip_received: sum("overlay_gossip_received_messages_total", "")?,
        })
    }
}

/// A lab host that has no keys. It has captured one gossip datagram, and can spoof any source
/// address.
struct Flooder {
    host: Attacker,
    target_mac: [u8; 6],
    target: IpAddr,
    peer: IpAddr,
    /// A frame from container `b` to container `a`, in unencrypted VXLAN.
    vxlan: Vec<u8>,
    /// A datagram that the peer has sent to the target.
    replayed: Vec<u8>,
    /// A gossip datagram with the peer's header and an unused counter, so that only its
    /// authentication tag is wrong.
    forged: Vec<u8>,
}

impl Flooder {
    fn new(cluster: &Cluster) -> Result<Self> {
        let lab = &cluster.lab;
        let vni = cluster.json(TARGET, &["network", "ls"])?[0]["vni"].as_u64();
        let inner = InnerFrame {
            destination_mac: lab.container("a")?.attachment("blue")?.mac,
            source_mac: lab.container("b")?.attachment("blue")?.mac,
            source: lab.ip("b", "blue")?,
            destination: lab.ip("a", "blue")?,
            port: SINK_PORT,
            payload: vec![7; 1000],
        };
        let replayed = eventually(SETTLE_TIMEOUT, || capture_gossip(cluster))?;
        let header = EnvelopeHeader {
            counter: 1 << 40,
            ..EnvelopeHeader::split(&replayed)?.0
        };
        Ok(Self {
            host: Attacker::connect(lab)?,
            target_mac: device_mac(&lab.node(TARGET)?.netns, WIRE)?,
            target: cluster.address(TARGET)?,
            peer: cluster.address(PEER)?,
            vxlan: inner.vxlan(u32::try_from(vni.context("the network has no VNI")?)?),
            forged: [&header.encode()[..], &[7; 1100]].concat(),
            replayed,
        })
    }

    /// Sends each kind of packet from the peer's address and from constantly changing spoofed
    /// addresses, at up to 8,000 packets per second.
    fn flood(&self, duration: Duration) -> Result<Packets> {
        let started = Instant::now();
        let mut sent = Packets::default();
        let mut round = 0_u32;
        while started.elapsed() < duration {
            let round_started = Instant::now();
            // 198.18.0.0/15 is reserved for tests (RFC 2544).
            let spoofed = Ipv4Addr::from_bits(0xc612_0000 + round % (1 << 17));
            // The upper 20 bits of an overlay SPI are the sender's node index. No node has this
            // index.
            let spi = 0xdead_0000 + round % (1 << 16);
            let esp = [&spi.to_be_bytes()[..], &round.to_be_bytes(), &[7; 1000]].concat();
            for source in [self.peer, spoofed.into()] {
                self.send(source, frames::ESP, &esp)?;
                self.host
                    .send_vxlan(self.target_mac, source, self.target, &self.vxlan)?;
                self.send_gossip(source, &self.forged)?;
                match round % 2 {
                    0 => self.send_gossip(source, &self.replayed)?,
                    _ => self.send_gossip(source, &esp[..round as usize % esp.len()])?,
                }
                sent.esp += 1;
                sent.vxlan += 1;
                sent.gossip += 2;
            }
            round += 1;
            // The VM has one CPU for the flood and both agents, so limit the flood to a fifth of
            // the CPU time.
            thread::sleep((4 * round_started.elapsed()).max(Duration::from_millis(1)));
        }
        Ok(sent)
    }

    fn send_gossip(&self, source: IpAddr, payload: &[u8]) -> Result<()> {
        let datagram = frames::udp(GOSSIP_PORT, GOSSIP_PORT, payload);
        self.send(source, frames::UDP, &datagram)
    }

    fn send(&self, source: IpAddr, protocol: u8, payload: &[u8]) -> Result<()> {
        let (mac, target) = (self.target_mac, self.target);
        self.host
            .send(mac, source, target, protocol, Fragment::Whole, payload)
    }
}

/// Captures one gossip datagram that the peer sends.
fn capture_gossip(cluster: &Cluster) -> Result<Vec<u8>> {
    let capture = cluster.lab.capture()?;
    thread::sleep(Duration::from_secs(1));
    let wire = capture.stop()?;
    let port = format!("port{PEER}");
    let mut frames = wire.frames().filter(|frame| frame.device == port);
    let datagram =
        frames.find_map(
            |frame| match SlicedPacket::from_ethernet(frame.bytes).ok()?.transport? {
                // Route probes share the port. Gossip starts with its protocol version.
                TransportSlice::Udp(udp)
                    if udp.destination_port() == GOSSIP_PORT && udp.payload().starts_with(&[1]) =>
                {
                    Some(udp.payload().to_vec())
                }
                _ => None,
            },
        );
    datagram.context("the peer sent no gossip")
}
