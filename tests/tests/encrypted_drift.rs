//! Tests that external changes to an encrypted network's kernel state are detected, reported and
//! repaired, and that no cleartext leaks in the meantime.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_tests::{
    hostile::faults,
    lab::{
        Family, Lab, NetworkSpec, Node, NodeSpec, Spec, Watcher, eventually,
        traffic::{Stream, UdpEcho},
    },
};

const VNI: u32 = 4098;
/// This timeout is generous because the machine may be emulated and busy. `plain_drift` checks the
/// design goal of one second on the host's kernel.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(240);
const MARKER: &[u8] = b"never-in-clear-on-the-wire";

struct DriftCase {
    name: &'static str,
    alarm: &'static [&'static str],
    repair: &'static str,
    /// Whether encrypted traffic must stop until the drift is repaired.
    stops_traffic: bool,
    /// The command that causes the drift. `SELF` and `PEER` are replaced with the VTEP addresses.
    command: &'static str,
}

const DRIFT_CASES: [DriftCase; 7] = [
    DriftCase {
        name: "outbound policy deleted",
        alarm: &["alarm: policy ", "was removed"],
        repair: "set policy",
        stops_traffic: true,
        command: "ip xfrm policy deleteall src SELF/32 dst PEER/32 dir out",
    },
    DriftCase {
        name: "block policy deleted",
        alarm: &["alarm: block policy ", "was removed"],
        repair: "set block policy",
        stops_traffic: true,
        command: "ip xfrm policy deleteall dir out action block",
    },
    DriftCase {
        name: "xfrm interface deleted",
        alarm: &["alarm: device ovl-xfrm was removed"],
        repair: "ovl-xfrm",
        stops_traffic: true,
        command: "ip link del ovl-xfrm",
    },
    DriftCase {
        name: "xfrm interface set down",
        alarm: &["alarm: device ovl-xfrm was changed"],
        repair: "ovl-xfrm",
        stops_traffic: true,
        command: "ip link set ovl-xfrm down",
    },
    DriftCase {
        name: "firewall table flushed",
        alarm: &["alarm: the firewall was changed"],
        repair: "set firewall",
        stops_traffic: true,
        command: "nft flush table inet overlay",
    },
    DriftCase {
        name: "sysctl changed",
        alarm: &["alarm: sysctl net/ipv4/conf/ovl-in/accept_local"],
        repair: "set sysctl net/ipv4/conf/ovl-in/accept_local",
        stops_traffic: false,
        command: "sysctl -w net.ipv4.conf.ovl-in.accept_local=0",
    },
    DriftCase {
        name: "new underlay device",
        alarm: &["underlay: ", "extra0 appeared"],
        repair: "attach underlay_audit to extra0",
        stops_traffic: false,
        command: "ip link add extra0 type veth peer name extra1",
    },
];

/// A command that adds an SA which the overlay does not own, but which uses the overlay's default
/// `if_id`.
const FOREIGN_SA: &str = "ip xfrm state add src 192.0.2.1 dst SELF proto esp spi 0xbad reqid 99 \
    if_id 0x6f766c mode transport aead rfc4106(gcm(aes)) \
    0x000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223 128";

fn inject_drift(lab: &Lab, node: &Node, command: &str) -> Result<()> {
    let vtep = |index| lab.underlay.vtep(index, Family::V4);
    let command = command
        .replace("SELF", &vtep(1)?.to_string())
        .replace("PEER", &vtep(2)?.to_string());
    let (program, arguments) = command.split_once(' ').unwrap_or((&command, ""));
    node.netns.run(program, arguments)?;
    Ok(())
}

fn wait_for_repair(watch: &Watcher, since: Instant, case: &DriftCase) -> Result<()> {
    let seen = watch.wait_for_line(since, case.alarm, REPAIR_TIMEOUT)?;
    let mut closed = String::new();
    if case.stops_traffic {
        let at = watch.wait_for_line(
            since,
            &["repaired: write peers", "no encrypted"],
            REPAIR_TIMEOUT,
        )?;
        watch.wait_for_line(
            since,
            &["repaired: write peers", "send in slot"],
            REPAIR_TIMEOUT,
        )?;
        closed = format!("closed after {} ms, ", at.as_millis());
    }
    let repaired = watch.wait_for_line(since, &["repaired: ", case.repair], REPAIR_TIMEOUT)?;
    println!(
        "{}: seen after {} ms, {closed}repaired after {} ms",
        case.name,
        seen.as_millis(),
        repaired.as_millis()
    );
    Ok(())
}

#[test]
fn drift_is_repaired_without_leaking_cleartext() -> Result<()> {
    let lab = Lab::new(
        Spec::new()
            .network(NetworkSpec::encrypted("red", VNI))
            .node(NodeSpec::new().container("a", &["red"]))
            .node(NodeSpec::new().container("b", &["red"])),
    )?;
    lab.nodes[1].apply(&lab.keyring)?;
    let node = &lab.nodes[0];
    let watch = node.watch(&lab.keyring)?;
    lab.ping("a", "b", "red")?.expect_no_loss()?;

    let capture = lab.capture()?;
    let (a, b) = (lab.netns("a")?, lab.netns("b")?);
    let echo = UdpEcho::start(b, lab.ip("b", "red")?, 7)?;
    let stream = Stream::start(a, echo.address, 50, 200, MARKER)?;

    let works = || {
        eventually(REPAIR_TIMEOUT, || {
            lab.ping("a", "b", "red")?.expect_no_loss()
        })
    };
    for case in &DRIFT_CASES {
        let since = Instant::now();
        inject_drift(&lab, node, case.command)?;
        wait_for_repair(&watch, since, case)?;
        works()?;
    }
    // A foreign SA raises an alarm, but the agent must not remove it.
    let since = Instant::now();
    inject_drift(&lab, node, FOREIGN_SA)?;
    watch.wait_for_line(since, &["alarm: state ", "reqid 99"], REPAIR_TIMEOUT)?;
    works()?;
    let states = node.netns.ip("xfrm state")?;
    ensure!(
        states.contains("reqid 99"),
        "the foreign SA was removed: {states}"
    );

    let since = Instant::now();
    faults::detach_audit_with_qdisc(node)?;
    let detached = DriftCase {
        name: "underlay_audit detached",
        alarm: &["alarm: underlay_audit on ", "was removed"],
        repair: "attach underlay_audit",
        stops_traffic: true,
        command: "",
    };
    wait_for_repair(&watch, since, &detached)?;
    works()?;

    // A deleted inbound SA must not be reinstalled with the same key, because its replay window is
    // lost.
    let since = Instant::now();
    inject_drift(&lab, node, "ip xfrm state deleteall src PEER dst SELF")?;
    watch.wait_for_line(
        since,
        &["alarm: inbound SA ", "was removed"],
        REPAIR_TIMEOUT,
    )?;
    watch.wait_for_line(
        since,
        &["could allow replayed packets", "closed"],
        REPAIR_TIMEOUT,
    )?;
    ensure!(lab.ping("a", "b", "red")?.run()?.received == 0);

    // A deleted outbound SA must not be reinstalled with the same key, because it would reuse
    // nonces. Traffic to the peer stays blocked, and the reason is reported.
    let since = Instant::now();
    inject_drift(&lab, node, "ip xfrm state deleteall src SELF dst PEER")?;
    watch.wait_for_line(
        since,
        &["alarm: outbound SA ", "was removed"],
        REPAIR_TIMEOUT,
    )?;
    watch.wait_for_line(since, &["would reuse nonces", "closed"], REPAIR_TIMEOUT)?;
    let shown = node.show()?;
    ensure!(shown["peers"][0]["lanes"] == 0, "{}", shown["peers"]);
    ensure!(lab.ping("a", "b", "red")?.run()?.received == 0);

    let lost = stream.stop()?.lost.len();
    let wire = capture.stop()?;
    println!("{lost} datagrams lost; on the wire:\n{}", wire.summary());
    wire.check_complete()?;
    overlay_tests::ensure_invariant!(
        wire.vxlan_count(VNI) == 0 && wire.count_containing(MARKER) == 0,
        "{}",
        wire.summary()
    );
    ensure!(wire.esp_count() > 0);
    overlay_tests::ensure_invariant!(wire.repeated_nonces().is_empty(), "a nonce is repeated");
    watch.stop()
}
