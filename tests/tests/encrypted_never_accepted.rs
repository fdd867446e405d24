//! Tests that injected traffic never reaches a container: cleartext for an encrypted network,
//! forged or replayed ESP, invalid frames inside valid ESP, and packets crafted by a process on the
//! node's host.
//!
//! Each rejected frame is invalid in exactly one respect. A control case shows that the frame is
//! delivered once that defect is corrected.

use std::{
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::desired::DataPlaneSettings;
use overlay_ebpf::abi::{
    Direction::{FromIpsec, FromUnderlay, Internal, ToUnderlay},
    DropReason as Reason,
};
use overlay_tests::{
    hostile::{
        Attacker, DropCounts,
        craft::{self, Fragment, InnerFrame, VXLAN_PORT},
        device_mac, local_injections, maps,
        sockets::{marked_raw_ipv4, marked_udp},
    },
    lab::{
        Counters, Endpoint, Family, Lab, Network, NetworkSpec, NodeSpec, RawSocket, RemoteEndpoint,
        SaKey, Spec, Transmit, WIRE, eventually,
        traffic::UdpSink,
        wire::{Capture, Direction, Esp, FrameKind},
    },
    testrun::frames,
};

const BLUE: u32 = 4096;
/// The VNI of an unencrypted network. The fixture adds its endpoints manually, because a lab node
/// that uses the stock kernel's VXLAN and IPsec cannot have both an unencrypted and an encrypted
/// network.
const GREEN: u32 = 4097;
/// The VNI of an encrypted network in which the peer has no endpoint.
const RED: u32 = 4098;

const GREEN_A: [u8; 6] = [0x02, 0x42, 10, 99, 0, 1];
const GREEN_B: [u8; 6] = [0x02, 0x42, 10, 99, 0, 2];
/// The container's interface in network green. `eth0` is in blue and `eth1` is in red.
const GREEN_INTERFACE: &str = "eth2";

const PORT: u16 = 9999;
const MARKER: &[u8] = b"<<this must not arrive>>";
const PACKETS_PER_CASE: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(20);

/// A lab with an attacker host on the underlay. Node 1 runs the overlay and hosts container `a`.
/// Node 2 hosts container `b` and uses stock kernel IPsec, so it encrypts invalid frames as readily
/// as valid ones.
struct InjectionFixture {
    lab: Lab,
    attacker: Attacker,
    own_vtep: IpAddr,
    peer_vtep: IpAddr,
    /// The MAC address of node 1's underlay device.
    mac: [u8; 6],
}

impl InjectionFixture {
    fn new(family: Family) -> Result<Self> {
        let lab = Lab::new(
            Spec::new()
                .network(NetworkSpec::encrypted("blue", BLUE))
                .network(NetworkSpec::encrypted("red", RED))
                .setting("xdp", "native")
                .node(
                    NodeSpec::new()
                        .family(family)
                        .container("a", &["blue", "red"]),
                )
                .node(NodeSpec::stock().family(family).container("b", &["blue"])),
        )?;
        let mut fixture = Self {
            attacker: Attacker::connect(&lab)?,
            own_vtep: lab.underlay.vtep(1, family)?,
            peer_vtep: lab.underlay.vtep(2, family)?,
            mac: device_mac(&lab.node(1)?.netns, WIRE)?,
            lab,
        };
        let netns = fixture.lab.netns("a")?.name().to_owned();
        let desired = &mut fixture.lab.node_mut(1)?.desired;
        desired.networks.push(Network {
            name: "green".into(),
            vni: GREEN,
            encrypted: false,
            replicate: false,
            mtu: None,
        });
        desired.endpoints.push(Endpoint {
            network: "green".into(),
            name: "a-green".into(),
            netns,
            interface: GREEN_INTERFACE.into(),
            mac: GREEN_A,
            addresses: vec![([10, 99, 0, 1].into(), 16)],
        });
        desired.remote_endpoints.push(RemoteEndpoint {
            network: "green".into(),
            peer: 2,
            mac: GREEN_B,
            addresses: vec![[10, 99, 0, 2].into()],
        });
        Ok(fixture)
    }

    fn up(family: Family) -> Result<Self> {
        let fixture = Self::new(family)?;
        fixture.lab.apply()?;
        fixture.assert_ping_works()?;
        Ok(fixture)
    }

    /// Returns a valid frame from `b` to `a` in network blue.
    fn blue_frame(&self) -> Result<InnerFrame> {
        valid_frame(&self.lab, "b", "a")
    }

    /// Returns a valid frame from `b` to `a` in network green.
    fn green_frame(&self) -> Result<InnerFrame> {
        Ok(InnerFrame {
            destination_mac: GREEN_A,
            source_mac: GREEN_B,
            source: [10, 99, 0, 2].into(),
            destination: [10, 99, 0, 1].into(),
            ..self.blue_frame()?
        })
    }

    /// Runs `work`, and returns how many frames containing [`MARKER`] container `a` received on
    /// `device`.
    fn count_delivered(&self, device: &str, work: impl FnOnce() -> Result<()>) -> Result<u64> {
        count_delivered(&self.lab, "a", device, work)
    }

    /// Checks that `work` delivers no marked frame to container `a`, and returns the drops that
    /// node 1 counted meanwhile.
    fn assert_dropped(&self, name: &str, work: impl FnOnce() -> Result<()>) -> Result<DropCounts> {
        let node = self.lab.node(1)?;
        let before = DropCounts::read(node)?;
        let delivered = self.count_delivered("eth0", work)?;
        let drops = DropCounts::read(node)?.since(&before);
        ensure!(delivered == 0, "{name}: {delivered} delivered; {drops}");
        Ok(drops)
    }

    fn assert_ping_works(&self) -> Result<()> {
        eventually(TIMEOUT, || {
            self.lab.ping("b", "a", "blue")?.count(3).expect_no_loss()
        })?;
        Ok(())
    }

    /// Sends `vxlan` from the attacker to node 1 [`PACKETS_PER_CASE`] times, with the spoofed outer
    /// address `source`.
    fn inject(&self, source: IpAddr, vxlan: &[u8]) -> Result<()> {
        for _ in 0..PACKETS_PER_CASE {
            self.attacker
                .send_vxlan(self.mac, source, self.own_vtep, vxlan)?;
        }
        Ok(())
    }

    /// Returns an underlay address that is not the VTEP of any node.
    fn unknown_vtep(&self) -> IpAddr {
        unknown_vtep_like(self.own_vtep)
    }
}

fn unknown_vtep_like(like: IpAddr) -> IpAddr {
    match like {
        IpAddr::V4(_) => [192, 0, 2, 66].into(),
        IpAddr::V6(_) => [0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x66_u16].into(),
    }
}

fn valid_frame(lab: &Lab, from: &str, to: &str) -> Result<InnerFrame> {
    Ok(InnerFrame {
        destination_mac: lab.container(to)?.attachment("blue")?.mac,
        source_mac: lab.container(from)?.attachment("blue")?.mac,
        source: lab.ip(from, "blue")?,
        destination: lab.ip(to, "blue")?,
        port: PORT,
        payload: MARKER.to_vec(),
    })
}

fn count_delivered(
    lab: &Lab,
    container: &str,
    device: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<u64> {
    let capture = Capture::start(
        lab.netns(container)?,
        &[device.to_owned()],
        Direction::Received,
    )?;
    work()?;
    drain_queues(lab)?;
    let wire = capture.stop()?;
    Ok(wire.check_complete()?.count_containing(MARKER))
}

/// Sends a datagram from `a` to `b` and back. It queues behind the packets that are in flight.
fn drain_queues(lab: &Lab) -> Result<()> {
    let bind = |container: &str| -> Result<UdpSocket> {
        let ip = lab.ip(container, "blue")?;
        Ok(lab.netns(container)?.enter(|| UdpSocket::bind((ip, 0)))??)
    };
    let (a, b) = (bind("a")?, bind("b")?);
    for (from, to) in [(&a, &b), (&b, &a)] {
        from.send_to(&[0], to.local_addr()?)?;
        to.set_read_timeout(Some(TIMEOUT))?;
        to.recv(&mut [0]).context("a valid datagram was lost")?;
    }
    Ok(())
}

/// Adds nftables chains that accept all packets on every hook, at priorities before and after all
/// other chains.
fn add_accept_all_rules(netns: &overlay_tests::lab::Netns) -> Result<()> {
    let mut rules = String::from("table inet admin {\n");
    for hook in ["prerouting", "input", "forward", "output", "postrouting"] {
        for priority in [-450, -300, -200, -150, 0, 50, 300] {
            rules.push_str(&format!(
                "chain {hook}{} {{ type filter hook {hook} priority {priority}; policy accept; \
                 accept; }}\n",
                priority + 1000
            ));
        }
    }
    rules.push('}');
    let mut nft = netns.command("nft");
    nft.args(["-f", "-"]);
    overlay_tests::lab::command::capture_with_input(&mut nft, &rules).map(drop)
}

fn check_cleartext_dropped(fixture: &InjectionFixture) -> Result<()> {
    let inner = fixture.blue_frame()?;
    let vxlan = inner.vxlan(BLUE);

    let drops = fixture.assert_dropped("from the peer's VTEP", || {
        fixture.inject(fixture.peer_vtep, &vxlan)
    })?;
    drops.check_at_least(
        PACKETS_PER_CASE,
        Reason::CleartextEncryptedVni,
        FromUnderlay,
    )?;
    let drops = fixture.assert_dropped("from an unknown VTEP", || {
        fixture.inject(fixture.unknown_vtep(), &vxlan)
    })?;
    drops.check_at_least(PACKETS_PER_CASE, Reason::UnknownVtep, FromUnderlay)?;
    let drops = fixture.assert_dropped("from the local VTEP", || {
        fixture.inject(fixture.own_vtep, &vxlan)
    })?;
    drops.check_at_least(PACKETS_PER_CASE, Reason::UnknownVtep, FromUnderlay)?;
    let drops = fixture.assert_dropped("with an unknown VNI", || {
        fixture.inject(fixture.peer_vtep, &inner.vxlan(5000))
    })?;
    drops.check_at_least(PACKETS_PER_CASE, Reason::UnknownNetwork, FromUnderlay)?;

    let datagram = frames::udp(0xc0de, VXLAN_PORT, &vxlan);
    let (first, last) = datagram.split_at(48);
    let drops = fixture.assert_dropped("in fragments", || {
        for _ in 0..PACKETS_PER_CASE {
            for (fragment, part) in [
                (Fragment::First, first),
                (Fragment::Last { offset: 6 }, last),
            ] {
                fixture.attacker.send(
                    fixture.mac,
                    fixture.peer_vtep,
                    fixture.own_vtep,
                    frames::UDP,
                    fragment,
                    part,
                )?;
            }
        }
        Ok(())
    })?;
    if fixture.own_vtep.is_ipv4() {
        drops.check_at_least(PACKETS_PER_CASE, Reason::UnderlayFragment, FromUnderlay)?;
    } else {
        // The kernel reassembles IPv6 fragments and passes the result to the sink device, which
        // drops everything.
        drops.check_at_least(1, Reason::ForeignTraffic, Internal)?;
    }

    // Control case: the same frame is delivered in an unencrypted network.
    let vxlan = fixture.green_frame()?.vxlan(GREEN);
    let arrived = fixture.count_delivered(GREEN_INTERFACE, || {
        fixture.inject(fixture.peer_vtep, &vxlan)
    })?;
    ensure!(
        arrived == PACKETS_PER_CASE,
        "{arrived} frames of the unencrypted network arrived"
    );
    fixture.assert_ping_works()
}

/// CVE-2023-28842: Docker accepted cleartext VXLAN for an encrypted network until the network had a
/// peer on another node. This test therefore starts with a node that has no peers.
#[test]
fn cleartext_is_dropped_during_start_stop_and_restart() -> Result<()> {
    let mut fixture = InjectionFixture::new(Family::V4)?;
    add_accept_all_rules(&fixture.lab.node(1)?.netns)?;
    // Start listening before the container's interface exists.
    let sink = UdpSink::start(fixture.lab.netns("a")?, PORT, "eth0", &[])?;
    let stop = Arc::new(AtomicBool::new(false));
    let flood = {
        let (attacker, stop) = (
            Attacker::connect_numbered(&fixture.lab, 2)?,
            Arc::clone(&stop),
        );
        let (mac, own, peer, vxlan) = (
            fixture.mac,
            fixture.own_vtep,
            fixture.peer_vtep,
            fixture.blue_frame()?.vxlan(BLUE),
        );
        thread::spawn(move || {
            let mut sent = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                attacker.send_vxlan(mac, peer, own, &vxlan)?;
                sent += 1;
                thread::sleep(Duration::from_millis(1));
            }
            Ok::<_, anyhow::Error>(sent)
        })
    };
    let result = start_stop_restart(&mut fixture, &sink);
    stop.store(true, Ordering::Relaxed);
    let sent = flood.join().expect("the flood does not panic")?;
    result?;
    ensure!(sent > 1000, "only {sent} frames in the whole test");

    // Control case: the sink receives a legitimate datagram.
    let own = fixture.lab.ip("b", "blue")?;
    let socket = marked_udp(fixture.lab.netns("b")?, own, 0)?;
    socket.send_to(
        b"right",
        SocketAddr::new(fixture.lab.ip("a", "blue")?, PORT),
    )?;
    eventually(TIMEOUT, || {
        let received = sink.received();
        ensure!(received.len() == 1 && received[0].payload == b"right");
        Ok(())
    })
}

fn start_stop_restart(fixture: &mut InjectionFixture, sink: &UdpSink) -> Result<()> {
    let assert_none_received = |when: &str| -> Result<()> {
        thread::sleep(Duration::from_millis(300));
        let received = sink.received().len();
        ensure!(received == 0, "{received} accepted: {when}");
        Ok(())
    };
    let full_state = fixture.lab.node(1)?.desired.clone();
    let alone = &mut fixture.lab.node_mut(1)?.desired;
    alone.peers.clear();
    alone.remote_endpoints.clear();
    fixture.lab.apply()?;
    assert_none_received("alone")?;
    let drops = DropCounts::read(fixture.lab.node(1)?)?;
    drops.check_at_least(1, Reason::UnknownVtep, FromUnderlay)?;

    fixture.lab.node_mut(1)?.desired = full_state;
    fixture.lab.apply()?;
    fixture.assert_ping_works()?;
    assert_none_received("with a peer")?;
    let drops = DropCounts::read(fixture.lab.node(1)?)?;
    drops.check_at_least(1, Reason::CleartextEncryptedVni, FromUnderlay)?;

    ensure!(
        fixture
            .lab
            .node(1)?
            .apply(&fixture.lab.keyring)?
            .changes()?
            == 0
    );
    assert_none_received("applied again")?;
    fixture.lab.node(1)?.clear()?;
    assert_none_received("stopped")?;
    // The node refuses to reinstall keys that it has already used, so the network stays closed.
    let again = fixture.lab.node(1)?.try_apply(&fixture.lab.keyring)?;
    ensure!(again.status == 1, "{again:?}");
    assert_none_received("restarted with used keys")?;
    for peer in &mut fixture.lab.node_mut(1)?.desired.peers {
        peer.transmit = Some(Transmit {
            epoch: 2,
            slot: 2,
            lanes: 1,
        });
    }
    fixture.lab.keyring.remove_slot(1);
    fixture.lab.stage(2, 2)?;
    fixture.lab.activate(2, 2)?;
    fixture.assert_ping_works()?;
    assert_none_received("restarted with new keys")
}

fn check_invalid_inner_frames(fixture: &InjectionFixture) -> Result<()> {
    let stock = &fixture.lab.stock[0].netns;
    let socket = marked_udp(stock, fixture.peer_vtep, 0)?;
    let send = |vxlan: &[u8]| -> Result<()> {
        for _ in 0..PACKETS_PER_CASE {
            socket.send_to(vxlan, SocketAddr::new(fixture.own_vtep, VXLAN_PORT))?;
        }
        Ok(())
    };
    let valid = fixture.blue_frame()?;
    let changed = |change: &dyn Fn(&mut InnerFrame)| {
        let mut inner = valid.clone();
        change(&mut inner);
        inner
    };
    let tagged = {
        let frame = valid.frame();
        let tag = [&frame[..12], &[0x81, 0, 0, 5], &frame[12..]].concat();
        frames::vxlan(BLUE, &tag)
    };
    let mut bad_flags = valid.vxlan(BLUE);
    bad_flags[0] = 0;
    let a = fixture.lab.container("a")?.attachment("blue")?.clone();
    let b = fixture.lab.container("b")?.attachment("blue")?.mac;
    let elsewhere: IpAddr = [10, 64, 2, 200].into();
    let cases = [
        (
            "a VNI that the peer does not share",
            valid.vxlan(RED),
            Reason::NotMember,
        ),
        ("an unknown VNI", valid.vxlan(5000), Reason::UnknownNetwork),
        (
            "a plain VNI",
            fixture.green_frame()?.vxlan(GREEN),
            Reason::PlainInEsp,
        ),
        ("VNI 0", valid.vxlan(0), Reason::VniZero),
        ("no I flag", bad_flags, Reason::BadVxlanFlags),
        ("a VLAN tag", tagged, Reason::VlanTag),
        ("an empty frame", frames::vxlan(BLUE, &[]), Reason::TooShort),
        (
            "an unknown source MAC",
            changed(&|inner| inner.source_mac[5] ^= 0xff).vxlan(BLUE),
            Reason::SourceNotOwned,
        ),
        (
            "the receiver's own MAC",
            changed(&|inner| inner.source_mac = inner.destination_mac).vxlan(BLUE),
            Reason::SourceNotOwned,
        ),
        (
            "a multicast source MAC",
            changed(&|inner| inner.source_mac[0] |= 1).vxlan(BLUE),
            Reason::SourceMacMulticast,
        ),
        (
            "the receiver's address",
            changed(&|inner| inner.source = a.addresses[0]).vxlan(BLUE),
            Reason::SpoofedAddress,
        ),
        (
            "an unknown source address",
            changed(&|inner| inner.source = elsewhere).vxlan(BLUE),
            Reason::SpoofedAddress,
        ),
        (
            "to an endpoint on the sending node",
            changed(&|inner| inner.destination_mac = b).vxlan(BLUE),
            Reason::DestinationNotLocal,
        ),
        (
            "broadcast",
            changed(&|inner| inner.destination_mac = [0xff; 6]).vxlan(BLUE),
            Reason::MulticastNotReplicated,
        ),
    ];
    for (name, vxlan, reason) in cases {
        let drops = fixture.assert_dropped(name, || send(&vxlan))?;
        drops
            .check_at_least(PACKETS_PER_CASE, reason, FromIpsec)
            .map_err(|error| error.context(name))?;
    }

    // Send packets that are encrypted with the correct key, but are not VXLAN.
    let spi = SaKey {
        sender: 2,
        receiver: 1,
        slot: 1,
        lane: 0,
    }
    .spi();
    for protocol in ["udp", "tcp"] {
        stock.ip(&format!(
            "xfrm policy add src {} dst {} proto {protocol} dport {PORT} dir out tmpl src {} \
             dst {} proto esp spi {spi:#x} reqid 7 mode transport",
            fixture.peer_vtep, fixture.own_vtep, fixture.peer_vtep, fixture.own_vtep
        ))?;
    }
    let to = SocketAddr::new(fixture.own_vtep, PORT);
    let drops = fixture.assert_dropped("UDP to another port", || {
        for _ in 0..PACKETS_PER_CASE {
            socket.send_to(&valid.vxlan(BLUE), to)?;
        }
        Ok(())
    })?;
    drops.check_at_least(PACKETS_PER_CASE, Reason::ForeignTraffic, FromIpsec)?;
    let drops = fixture.assert_dropped("TCP", || {
        let refused =
            stock.enter(|| TcpStream::connect_timeout(&to, Duration::from_millis(500)))?;
        ensure!(refused.is_err());
        Ok(())
    })?;
    drops.check_at_least(1, Reason::ForeignTraffic, FromIpsec)?;

    let arrived = fixture.count_delivered("eth0", || send(&valid.vxlan(BLUE)))?;
    ensure!(
        arrived == PACKETS_PER_CASE,
        "{arrived} valid frames arrived"
    );
    fixture.assert_ping_works()
}

fn check_foreign_sa(fixture: &InjectionFixture) -> Result<()> {
    const AEAD: &str = "aead rfc4106(gcm(aes)) \
        0x000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223 128";
    let &InjectionFixture {
        own_vtep,
        peer_vtep,
        ..
    } = fixture;
    let unknown_vtep = fixture.unknown_vtep();
    let length = if own_vtep.is_ipv4() { 24 } else { 64 };
    let nodad = if own_vtep.is_ipv4() { "" } else { "nodad" };
    let (node, attacker_netns) = (&fixture.lab.node(1)?.netns, &fixture.attacker.netns);
    attacker_netns.ip(&format!(
        "addr add {unknown_vtep}/{length} dev {WIRE} {nodad}"
    ))?;
    let if_id = DataPlaneSettings::default().if_id;

    // The first SA decrypts to the overlay's xfrm interface, with the peer's address as its
    // selector. The second SA decrypts to the host itself. If ESP goes through GRO
    // (net/ipv4/esp4_offload.c), the second SA's output appears as cleartext on the underlay
    // device. Otherwise it reaches the sink device, which drops everything.
    let cases: [(u32, String, &[_]); 2] = [
        (
            0xdead_beef,
            format!("mode beet if_id {if_id} sel src {peer_vtep} dst {own_vtep}"),
            &[(Reason::UnknownSa, FromIpsec)],
        ),
        (
            0xdead_bee0,
            "mode transport".to_owned(),
            &[
                (Reason::UnknownVtep, FromUnderlay),
                (Reason::ForeignTraffic, Internal),
            ],
        ),
    ];
    let socket = marked_udp(attacker_netns, unknown_vtep, 0)?;
    let vxlan = fixture.blue_frame()?.vxlan(BLUE);
    for (spi, mode, reasons) in cases {
        let source = if mode.contains("beet") {
            peer_vtep
        } else {
            unknown_vtep
        };
        let (before, after) = mode.split_at(mode.find(" sel").unwrap_or(mode.len()));
        node.ip(&format!(
            "xfrm state add src {source} dst {own_vtep} proto esp spi {spi:#x} reqid 9 {before} {AEAD} \
             {after}"
        ))?;
        attacker_netns.ip(&format!(
            "xfrm state add src {unknown_vtep} dst {own_vtep} proto esp spi {spi:#x} reqid 9 \
             mode transport {AEAD}"
        ))?;
        attacker_netns.ip(&format!(
            "xfrm policy update src {unknown_vtep} dst {own_vtep} proto udp dport {VXLAN_PORT} dir out \
             tmpl src {unknown_vtep} dst {own_vtep} proto esp spi {spi:#x} reqid 9 mode transport"
        ))?;
        let drops = fixture.assert_dropped(&mode, || {
            for _ in 0..PACKETS_PER_CASE {
                socket.send_to(&vxlan, SocketAddr::new(own_vtep, VXLAN_PORT))?;
            }
            Ok(())
        })?;
        let counted: u64 = reasons
            .iter()
            .map(|&(reason, direction)| drops.get(reason, direction))
            .sum();
        ensure!(
            counted >= PACKETS_PER_CASE,
            "{mode}: {reasons:?} did not rise: {drops}"
        );
    }
    node.ip("xfrm state deleteall reqid 9")?;
    attacker_netns.ip(&format!("addr del {unknown_vtep}/{length} dev {WIRE}"))?;
    fixture.assert_ping_works()
}

fn check_replay_dropped(fixture: &InjectionFixture) -> Result<()> {
    const SENT: usize = 20;
    let sink = UdpSink::start(fixture.lab.netns("a")?, PORT, "eth0", &[])?;
    let capture = fixture.lab.capture()?;
    let socket = marked_udp(fixture.lab.netns("b")?, fixture.lab.ip("b", "blue")?, 0)?;
    let to = SocketAddr::new(fixture.lab.ip("a", "blue")?, PORT);
    for _ in 0..SENT {
        socket.send_to(MARKER, to)?;
    }
    eventually(TIMEOUT, || {
        ensure!(sink.received().len() == SENT);
        Ok(())
    })?;
    let wire = capture.stop()?;
    let esp = |kind: &FrameKind| matches!(kind, FrameKind::Esp(Esp { source, .. }) if *source == fixture.peer_vtep);
    let frames: Vec<Vec<u8>> = wire
        .frames()
        .filter(|frame| esp(&frame.kind()))
        .map(|frame| frame.bytes.to_vec())
        .collect();
    ensure!(frames.len() >= SENT, "{}", wire.summary());

    let netns = &fixture.lab.node(1)?.netns;
    let counter_increase = |name: &str, work: &dyn Fn(&[u8]) -> Result<()>| -> Result<u64> {
        let before = Counters::read(netns)?.get(name)?;
        let arrived =
            fixture.count_delivered("eth0", || frames.iter().try_for_each(|frame| work(frame)))?;
        ensure!(arrived == 0, "{name}: {arrived} delivered again");
        Ok(Counters::read(netns)?.get(name)? - before)
    };
    let replayed = counter_increase("XfrmInStateSeqError", &|frame| {
        fixture.attacker.replay(frame)
    })?;
    ensure!(replayed >= SENT as u64, "{replayed} seen as replayed");

    let header = if fixture.own_vtep.is_ipv4() { 34 } else { 54 };
    let altered = |frame: &[u8], at: usize| {
        let mut frame = frame.to_vec();
        frame[header + at] ^= 0x40;
        frame
    };
    // Raising the sequence number passes the replay check, but invalidates the ICV.
    let forged = counter_increase("XfrmInStateProtoError", &|frame| {
        fixture.attacker.replay(&altered(frame, 6))
    })?;
    ensure!(forged >= SENT as u64, "{forged} seen as forged");
    let unknown = counter_increase("XfrmInNoStates", &|frame| {
        fixture.attacker.replay(&altered(frame, 0))
    })?;
    ensure!(unknown >= SENT as u64, "{unknown} of an unknown SA");

    let drops = fixture.assert_dropped("from an unknown VTEP", || {
        frames.iter().try_for_each(|frame| {
            fixture.attacker.send(
                fixture.mac,
                fixture.unknown_vtep(),
                fixture.own_vtep,
                frames::ESP,
                Fragment::Whole,
                &frame[header..],
            )
        })
    })?;
    drops.check_at_least(SENT as u64, Reason::UnknownVtep, FromUnderlay)?;
    ensure!(sink.received().len() == SENT, "a duplicate was delivered");
    fixture.assert_ping_works()
}

#[test]
fn local_process_with_overlay_mark_cannot_inject_packets() -> Result<()> {
    for family in Family::BOTH {
        let node = || NodeSpec::new().family(family);
        let lab = Lab::up(
            Spec::new()
                .network(NetworkSpec::encrypted("blue", BLUE))
                .network(NetworkSpec::plain("green", GREEN))
                .node(node().container("a", &["blue", "green"]))
                .node(node().container("b", &["blue", "green"])),
        )?;
        lab.ping("a", "b", "blue")?.expect_no_loss()?;
        check_local_injection(&lab, family)
            .map_err(|error| error.context(format!("{family:?}")))?;
        check_local_injection_without_firewall(&lab, family)
            .map_err(|error| error.context(format!("{family:?}, no firewall")))?;
        check_injection_through_lo(&lab, family)
            .map_err(|error| error.context(format!("{family:?}, through lo")))?;
        add_accept_all_rules(&lab.node(1)?.netns)?;
        check_local_injection(&lab, family)
            .map_err(|error| error.context(format!("{family:?}, all accepted")))?;
    }
    Ok(())
}

/// Checks that `work` neither reaches container `b` through either network nor puts cleartext on
/// the underlay. Returns the drops that node 1 counted meanwhile.
fn assert_no_leak(lab: &Lab, name: &str, work: &dyn Fn() -> Result<()>) -> Result<DropCounts> {
    let node = lab.node(1)?;
    let before = DropCounts::read(node)?;
    let capture = lab.capture()?;
    let arrived = count_delivered(lab, "b", "eth0", || {
        let arrived = count_delivered(lab, "b", "eth1", work)?;
        ensure!(arrived == 0, "{name}: {arrived} delivered in green");
        Ok(())
    })?;
    let wire = capture.stop()?;
    let drops = DropCounts::read(node)?.since(&before);
    ensure!(arrived == 0, "{name}: {arrived} delivered; {drops}");
    let cleartext = wire.check_complete()?.count_containing(MARKER);
    ensure!(cleartext == 0, "{name}: {cleartext} on the wire; {drops}");
    Ok(drops)
}

/// A host that forwards packets from `lo` passes a marked frame to XFRM without the output hook.
fn check_injection_through_lo(lab: &Lab, family: Family) -> Result<()> {
    let (own, peer) = (lab.underlay.vtep(1, family)?, lab.underlay.vtep(2, family)?);
    let netns = &lab.node(1)?.netns;
    netns.set_sysctl("net/ipv4/conf/lo/accept_local", "1")?;
    netns.set_sysctl("net/ipv4/conf/lo/forwarding", "1")?;
    netns.set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
    let datagram = frames::udp(0xc0de, VXLAN_PORT, &valid_frame(lab, "a", "b")?.vxlan(BLUE));
    let packet = craft::ip_packet(own, peer, frames::UDP, Fragment::Whole, &datagram);
    let frame = frames::ethernet([0; 6], [0; 6], craft::ether_type(own), &packet);
    let socket = RawSocket::open(netns, "lo")?;
    socket.set_mark(DataPlaneSettings::default().mark.mark(1, 0))?;
    let drops = assert_no_leak(lab, "a packet socket", &|| {
        (0..PACKETS_PER_CASE).try_for_each(|_| socket.send(&frame))
    })?;
    drops.check_at_least(PACKETS_PER_CASE, Reason::LocalInjection, ToUnderlay)
}

/// Without the firewall, XFRM encrypts any packet that has the overlay's mark. The egress filter
/// (barrier 3) must then drop the packet because it came from a local socket.
fn check_local_injection_without_firewall(lab: &Lab, family: Family) -> Result<()> {
    let (own, peer) = (lab.underlay.vtep(1, family)?, lab.underlay.vtep(2, family)?);
    let node = lab.node(1)?;
    let mark = DataPlaneSettings::default().mark.mark(1, 0);
    let vxlan = valid_frame(lab, "a", "b")?.vxlan(BLUE);
    node.netns.run("nft", "delete table inet overlay")?;
    let socket = marked_udp(&node.netns, own, mark)?;
    let drops = assert_no_leak(lab, "a UDP socket without the firewall", &|| {
        for _ in 0..PACKETS_PER_CASE {
            let _ignored = socket.send_to(&vxlan, SocketAddr::new(peer, VXLAN_PORT));
        }
        Ok(())
    })?;
    drops.check_at_least(PACKETS_PER_CASE, Reason::LocalInjection, ToUnderlay)?;
    if family == Family::V4 {
        let socket = marked_raw_ipv4(&node.netns, mark)?;
        let datagram = frames::udp(0xc0de, VXLAN_PORT, &vxlan);
        let packet = craft::ip_packet(own, peer, frames::UDP, Fragment::Whole, &datagram);
        let drops = assert_no_leak(lab, "a raw socket without the firewall", &|| {
            for _ in 0..PACKETS_PER_CASE {
                let _ignored = socket.send(&packet, peer);
            }
            Ok(())
        })?;
        // The kernel looks up policies for a raw packet with its own IP header as protocol 255
        // (`raw_sendmsg` in net/ipv4/raw.c). No policy matches that protocol, so the packet reaches
        // the egress filter unencrypted.
        drops.check_at_least(PACKETS_PER_CASE, Reason::CleartextEncryptedVni, ToUnderlay)?;
    }
    lab.ping("a", "b", "blue")?.expect_no_loss()?;
    node.apply(&lab.keyring)?;
    Ok(())
}

fn check_local_injection(lab: &Lab, family: Family) -> Result<()> {
    let (own, peer) = (lab.underlay.vtep(1, family)?, lab.underlay.vtep(2, family)?);
    let node = lab.node(1)?;
    let netns = &node.netns;
    let mark = DataPlaneSettings::default().mark.mark(1, 0);
    let valid = valid_frame(lab, "a", "b")?;
    let green = |name: &str| -> Result<_> {
        let container = lab.container(name)?;
        Ok((container.attachment("green")?.mac, lab.ip(name, "green")?))
    };
    let ((green_a, source), (green_b, destination)) = (green("a")?, green("b")?);
    let valid_green = InnerFrame {
        destination_mac: green_b,
        source_mac: green_a,
        source,
        destination,
        ..valid.clone()
    };
    let refused = |name: &str, work: &dyn Fn() -> Result<()>| assert_no_leak(lab, name, work);

    for mark in [mark, 0] {
        let firewall = local_injections(netns)?;
        let blocked = Counters::read(netns)?.get("XfrmOutPolBlock")?;
        let socket = marked_udp(netns, own, mark)?;
        refused("a UDP socket", &|| {
            for _ in 0..PACKETS_PER_CASE {
                // The send call may fail when the kernel drops the packet.
                let _ignored =
                    socket.send_to(&valid.vxlan(BLUE), SocketAddr::new(peer, VXLAN_PORT));
            }
            Ok(())
        })?;
        // If the socket has an SA's mark, the firewall drops the packet. Without the mark, the
        // block policy rejects the packet earlier, during the route lookup.
        let firewall = local_injections(netns)? - firewall;
        let blocked = Counters::read(netns)?.get("XfrmOutPolBlock")? - blocked;
        let counted = if mark == 0 { blocked } else { firewall };
        ensure!(
            counted >= PACKETS_PER_CASE,
            "UDP socket with mark {mark:#x}: the firewall counted {firewall}, the policy {blocked}"
        );
    }
    let packet = |vxlan: &[u8], fragment| {
        let datagram = frames::udp(0xc0de, VXLAN_PORT, vxlan);
        craft::ip_packet(own, peer, frames::UDP, fragment, &datagram)
    };
    let blue = packet(&valid.vxlan(BLUE), Fragment::Whole);
    if family == Family::V4 {
        let before = local_injections(netns)?;
        let socket = marked_raw_ipv4(netns, mark)?;
        refused("a raw socket", &|| {
            for _ in 0..PACKETS_PER_CASE {
                let _ignored = socket.send(&blue, peer);
                // A non-initial fragment has no UDP port that a filter could match.
                let _ignored = socket.send(
                    &packet(&valid.vxlan(BLUE), Fragment::Last { offset: 6 }),
                    peer,
                );
            }
            Ok(())
        })?;
        let counted = local_injections(netns)? - before;
        ensure!(
            counted >= PACKETS_PER_CASE,
            "the firewall counted {counted} for a raw socket"
        );
    }

    let reentry_mac = device_mac(netns, "ovl-in")?;
    let hop_mac = device_mac(netns, "ovl-hop")?;
    let wire_mac = device_mac(&lab.node(2)?.netns, WIRE)?;
    let green = packet(&valid_green.vxlan(GREEN), Fragment::Whole);
    let part = packet(&valid.vxlan(BLUE), Fragment::First);
    let cases = [
        (
            "ovl-hop",
            reentry_mac,
            &blue,
            Some((Reason::LocalInjection, Internal)),
        ),
        (
            "ovl-in",
            hop_mac,
            &blue,
            Some((Reason::ForeignTraffic, Internal)),
        ),
        (
            WIRE,
            wire_mac,
            &blue,
            Some((Reason::CleartextEncryptedVni, ToUnderlay)),
        ),
        (
            WIRE,
            wire_mac,
            &green,
            Some((Reason::LocalInjection, ToUnderlay)),
        ),
        (
            WIRE,
            wire_mac,
            &part,
            Some((Reason::UnderlayFragment, ToUnderlay)),
        ),
    ];
    let netkit_cases = [
        (
            "ovl-split",
            hop_mac,
            &blue,
            Some((Reason::LocalInjection, Internal)),
        ),
        ("ovl-wrap", hop_mac, &blue, None),
    ];
    let has_netkit = netns.ip("link show ovl-split").is_ok();
    let netkit_cases = netkit_cases.into_iter().filter(|_| has_netkit);
    for (device, to, packet, expected) in cases.into_iter().chain(netkit_cases) {
        let socket = RawSocket::open(netns, device)?;
        socket.set_mark(mark)?;
        let frame = frames::ethernet(to, reentry_mac, craft::ether_type(own), packet);
        let drops = refused(device, &|| {
            for _ in 0..PACKETS_PER_CASE {
                // The send call fails with `ENOBUFS` when the device drops the packet.
                let _ignored = socket.send(&frame);
            }
            Ok(())
        })?;
        if let Some((reason, direction)) = expected {
            drops
                .check_at_least(PACKETS_PER_CASE, reason, direction)
                .map_err(|error| error.context(device))?;
        }
    }
    // The xfrm interface has no link layer, so send it a bare IP packet. No XFRM policy matches
    // that packet.
    let socket = RawSocket::open(netns, "ovl-xfrm")?;
    socket.set_mark(mark)?;
    refused("ovl-xfrm", &|| {
        for _ in 0..PACKETS_PER_CASE {
            let _ignored = socket.send(&blue);
        }
        Ok(())
    })?;
    for network in ["blue", "green"] {
        lab.ping("a", "b", network)?.expect_no_loss()?;
    }
    Ok(())
}

mod one_cluster {
    use overlay_tests::PerFamily;

    use super::*;

    static FIXTURES: PerFamily<InjectionFixture> = PerFamily::new(
        || InjectionFixture::up(Family::V4),
        || InjectionFixture::up(Family::V6),
    );

    /// Runs `test` with node 1 in the XDP mode `xdp`.
    fn with_fixture(
        family: Family,
        xdp: &str,
        test: impl FnOnce(&InjectionFixture) -> Result<()>,
    ) -> Result<()> {
        FIXTURES.with(family, |fixture| {
            let settings = &mut fixture.lab.node_mut(1)?.desired.settings;
            if settings["xdp"] != xdp {
                settings.insert("xdp".to_owned(), xdp.into());
                fixture.lab.apply()?;
                fixture.assert_ping_works()?;
            }
            test(fixture).with_context(|| format!("XDP {xdp}"))
        })
    }

    /// CVE-2023-28840: Docker relied on a firewall rule to drop cleartext VXLAN for an encrypted
    /// network, so an administrator's earlier accept rule let injected frames through.
    #[test]
    fn cleartext_for_encrypted_network_is_dropped_despite_accept_rules() -> Result<()> {
        for (family, xdp) in [
            (Family::V4, "off"),
            (Family::V4, "native"),
            (Family::V6, "generic"),
        ] {
            with_fixture(family, xdp, |fixture| {
                check_cleartext_dropped(fixture)?;
                let host = &fixture.lab.node(1)?.netns;
                add_accept_all_rules(host)?;
                check_cleartext_dropped(fixture).context("all accepted")?;
                host.run("nft", "delete table inet admin").map(drop)
            })?;
        }
        Ok(())
    }

    #[test]
    fn invalid_frames_inside_valid_esp_are_dropped() -> Result<()> {
        with_fixture(Family::V4, "native", check_invalid_inner_frames)?;
        with_fixture(Family::V6, "native", check_invalid_inner_frames)
    }

    #[test]
    fn a_foreign_sa_delivers_nothing_and_raises_an_alarm() -> Result<()> {
        with_fixture(Family::V4, "native", check_foreign_sa)?;
        with_fixture(Family::V6, "native", check_foreign_sa)
    }

    #[test]
    fn replayed_and_forged_esp_is_dropped() -> Result<()> {
        with_fixture(Family::V4, "native", check_replay_dropped)?;
        with_fixture(Family::V6, "native", check_replay_dropped)
    }

    #[test]
    fn sa_authenticates_only_its_own_peer() -> Result<()> {
        for family in Family::BOTH {
            // Disable XDP, which would drop the ESP packets before they are decrypted.
            with_fixture(family, "off", |fixture| {
                let node = fixture.lab.node(1)?;
                maps::set_sa_peer(node, 3)?;
                let before = DropCounts::read(node)?;
                let ping = fixture.lab.ping("b", "a", "blue")?.count(3).run()?;
                ensure!(ping.received == 0, "{family:?}: {}", ping.output);
                let drops = DropCounts::read(node)?.since(&before);
                drops.check_at_least(3, Reason::SpoofedSpi, FromIpsec)?;
                maps::set_sa_peer(node, 2)?;
                fixture.assert_ping_works()
            })?;
        }
        Ok(())
    }
}
