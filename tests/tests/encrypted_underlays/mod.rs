//! Tests traffic, a key rotation, cleartext and nonces over each kind of underlay.
//!
//! One pair of nodes moves from underlay to underlay, so the BPF programs are loaded only once.
//! Node 1 sends ESP in UDP and node 2 sends native ESP, so each exchange tests both transports.

pub mod kind;

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, UdpSocket},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant,
    hostile::maps,
    lab::{
        CONTROL_PORT, Counters, Family, Lab, NetworkSpec, NodeSpec, Spec,
        checks::{self, Load, MARKER},
        traffic::{Stream, UdpEcho, transfer},
        wire::{Capture, Direction},
    },
};

use self::kind::{Kind, Tag, UPLINK, hosts, vteps};

/// The underlays that every test kernel supports. `encrypted_underlay_drivers` tests the others.
const UNDERLAYS: [Kind; 9] = [
    Kind::Qdisc("pfifo limit 10000"),
    Kind::Qdisc("fq_codel"),
    Kind::Qdisc("fq flow_limit 1000"),
    Kind::PriorityTag(Tag::InFrame),
    Kind::PriorityTag(Tag::InMetadata),
    Kind::Vlan(Tag::InFrame),
    Kind::Vlan(Tag::InMetadata),
    Kind::Bridge,
    Kind::Tun,
];

const BLUE: u32 = 4096;
/// An MTU that fits ESP in UDP over IPv6 in the tunnels.
const MTU: u32 = 1300;
const TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn guarantees_hold_on_every_underlay_over_ipv4() -> Result<()> {
    check_underlays(Family::V4, &UNDERLAYS)
}

#[test]
fn guarantees_hold_on_every_underlay_over_ipv6() -> Result<()> {
    check_underlays(Family::V6, &UNDERLAYS)
}

/// Tunnels must come last in `kinds`, because the unencrypted network is removed for them.
pub fn check_underlays(family: Family, kinds: &[Kind]) -> Result<()> {
    let node = |name| {
        NodeSpec::new()
            .family(family)
            .container(name, &["blue", "green"])
    };
    let mut lab = Lab::new(
        Spec::new()
            .network(NetworkSpec::encrypted("blue", BLUE).mtu(MTU))
            .network(NetworkSpec::plain("green", BLUE + 1))
            .node(node("a"))
            .node(node("b")),
    )?;
    for node in &mut lab.nodes {
        node.desired.udp_port = Some(CONTROL_PORT);
    }
    let peer = &mut lab.node_mut(1)?.desired.peers[0];
    peer.udp_address = Some(SocketAddr::new(peer.vtep, CONTROL_PORT));

    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let has_all_drivers = release.starts_with("6.12.") && release.contains("-uml");
    let mut slot = 1;
    generate_keys(&mut lab, slot + 1)?;
    let mut is_applied_to_wire = false;
    for &kind in kinds {
        if let Err(error) = kind.load_driver() {
            ensure!(!has_all_drivers, "{kind:?}: {error:#}");
            println!("SKIPPED: the kernel has no driver for {kind:?}");
            continue;
        }
        let started = Instant::now();
        let _descriptors = kind
            .build(&lab)
            .with_context(|| format!("build {kind:?}"))?;
        let has_new_device = kind.has_uplink() || !is_applied_to_wire;
        is_applied_to_wire = !kind.has_uplink();
        check_underlay(&mut lab, kind, slot, has_new_device)
            .with_context(|| format!("{kind:?}\n{}", checks::drop_summary(&lab)))?;
        kind.remove(&lab)?;
        println!("{kind:?}: passed in {:.1?}", started.elapsed());
        slot += 1;
    }
    Ok(())
}

fn generate_keys(lab: &mut Lab, slot: u8) -> Result<()> {
    lab.keyring
        .generate(&[1, 2], slot.into(), slot, lab.spec.lanes)
}

/// Checks one underlay, and rotates the keys from slot `old` to the next slot.
fn check_underlay(lab: &mut Lab, kind: Kind, old: u8, has_new_device: bool) -> Result<()> {
    let new = old + 1;
    let captures = if kind.is_tunnel() {
        remove_network(lab, "green");
        // Capture inside the tunnel, because WireGuard would hide cleartext.
        let start = |host| Capture::start(host, &[UPLINK.to_owned()], Direction::Both);
        let [one, other] = hosts(lab).map(start);
        vec![one?.checking_nonces(), other?.checking_nonces()]
    } else {
        vec![lab.capture()?]
    };
    if has_new_device {
        lab.apply()?;
    }
    lab.wait_for_ping("a", "b", "blue")?;

    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", "blue")?, 7000 + u16::from(new))?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
    // `activate` also stages these keys for the next underlay.
    generate_keys(lab, new + 1)?;
    lab.activate(new.into(), new)?;
    // The next underlay's first apply removes the old SAs, which saves two applies.
    lab.keyring.remove_slot(old);
    stream.stop()?.expect_no_loss().context("the rotation")?;

    exchange(lab, "blue", MARKER).context("the encrypted network")?;
    if !kind.is_tunnel() {
        exchange(lab, "green", b"unencrypted").context("the unencrypted network")?;
    }
    check_host_fragments(lab).context("the hosts' fragmented UDP")?;
    lab.ping("a", "b", "blue")?
        .packet_size(MTU)
        .count(1)
        .expect_no_loss()?;
    if matches!(kind, Kind::Bridge | Kind::Tun | Kind::WireGuard) {
        check_detour(lab).context("the detour")?;
    }

    let mut seen = BTreeSet::new();
    for capture in captures {
        let wire = capture.stop()?;
        wire.check_complete()?;
        ensure_invariant!(
            wire.vxlan_count(BLUE) == 0 && wire.count_containing(MARKER) == 0,
            "cleartext on the wire: {}",
            wire.summary()
        );
        seen.extend(wire.esp_headers().map(|esp| {
            (
                esp.spi >> 12,
                (esp.spi >> 4) as u8,
                esp.udp_source_port.is_some(),
            )
        }));
    }
    let expected = [
        (1, old, true),
        (1, new, true),
        (2, old, false),
        (2, new, false),
    ];
    ensure!(
        seen == BTreeSet::from(expected),
        "senders, slots and use of UDP: {seen:?}"
    );
    Ok(())
}

/// Sends bulk TCP in both directions, each with another inner address family.
fn exchange(lab: &Lab, network: &str, payload: &[u8]) -> Result<()> {
    lab.wait_for_ping("a", "b", network)?;
    for (from, to, family) in [("a", "b", Family::V6), ("b", "a", Family::V4)] {
        let ip = lab.ip_for_family(to, network, family)?;
        let size = Load::LIGHT.transfer / 2;
        transfer(lab.netns(from)?, lab.netns(to)?, ip, size, payload)
            .with_context(|| format!("TCP from {from} to {ip}"))?;
    }
    Ok(())
}

/// Checks both transports on a device that could skip encryption. The next apply restores the map.
fn check_detour(lab: &Lab) -> Result<()> {
    lab.nodes.iter().try_for_each(maps::clear_queued_devices)?;
    let count = |node| Counters::read(&lab.node(node)?.netns)?.detour_packets();
    let before = [count(1)?, count(2)?];
    lab.ping("a", "b", "blue")?.count(3).expect_no_loss()?;
    let taken = [count(1)? - before[0], count(2)? - before[1]];
    // Without the offload module, the kernel encrypts before TC egress.
    let module = match vteps(lab)[0].is_ipv4() {
        true => "/sys/module/esp4_offload",
        false => "/sys/module/esp6_offload",
    };
    ensure!(
        !Path::new(module).exists() || taken.iter().all(|it| *it >= 3),
        "packets on the detour, by node: {taken:?}"
    );
    exchange(lab, "blue", MARKER)
}

/// Checks that a datagram of several fragments passes from one VTEP address to the other.
fn check_host_fragments(lab: &Lab) -> Result<()> {
    let (hosts, vteps) = (hosts(lab), vteps(lab));
    let bind = |side: usize| hosts[side].enter(|| UdpSocket::bind((vteps[side], 5060)));
    let (sender, receiver) = (bind(0)??, bind(1)??);
    let mut datagram = [0x5a; 4000];
    sender.send_to(&datagram, receiver.local_addr()?)?;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    let length = receiver.recv(&mut datagram)?;
    ensure!(length == datagram.len(), "{length} bytes arrived");
    Ok(())
}

fn remove_network(lab: &mut Lab, name: &str) {
    for node in &mut lab.nodes {
        let desired = &mut node.desired;
        desired.networks.retain(|it| it.name != name);
        desired.endpoints.retain(|it| it.network != name);
        desired.remote_endpoints.retain(|it| it.network != name);
    }
}
