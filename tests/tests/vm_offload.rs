//! Tests that GSO packets reach ESP only on a kernel that encrypts them correctly.
//!
//! The user-mode 6.12 kernel has a switch that reverts commit 0aae2867aa60. Without that commit,
//! segments that wait in a transmit queue share one nonce.

use std::{collections::BTreeSet, fs, net::SocketAddr, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    hostile::{outbound_sas, sockets::segmenting_udp},
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec, WIRE, command, eventually, in_test_vm,
        traffic::transfer,
        wire::{Capture, Direction, FrameKind},
    },
};

use super::vm_modules::{BlockedModules, is_loaded, prepare_modules_in_unit};

const SWITCH: &str = "/sys/module/kernel/parameters/revert_0aae2867aa60";
const MODULE: &str = "esp4_offload";

/// A guard that gives the kernel the bug until it is dropped.
struct NonceBug;

impl NonceBug {
    /// Returns `false` on a kernel that is not meant to have the switch.
    fn is_available() -> Result<bool> {
        ensure!(in_test_vm()?, "run `cargo xtask test vm_offload`");
        let is_expected = fs::read_to_string("/proc/sys/kernel/osrelease")?.starts_with("6.12.")
            && fs::read_to_string("/proc/cpuinfo")?.contains("User Mode Linux");
        if !is_expected {
            eprintln!("SKIPPED: only the user-mode 6.12 kernel can revert the commit");
        }
        Ok(is_expected)
    }

    fn enable() -> Result<Self> {
        fs::write(SWITCH, "1").context(SWITCH)?;
        Ok(Self)
    }
}

impl Drop for NonceBug {
    fn drop(&mut self) {
        let _ignored = fs::write(SWITCH, "0");
    }
}

fn lab(spec: Spec, family: Family) -> Result<Lab> {
    let node = |name| NodeSpec::new().family(family).container(name, &["blue"]);
    let spec = spec.network(NetworkSpec::encrypted("blue", 4096));
    Lab::up(spec.node(node("a")).node(node("b")))
}

/// Sends large and small GSO packets through a backlogged queue, and counts the repeated nonces.
fn count_repeats(lab: &Lab) -> Result<usize> {
    let host = &lab.node(1)?.netns;
    let queue = format!("qdisc replace dev {WIRE} root tbf rate 8mbit burst 4k limit 4m");
    host.run("tc", &queue)?;
    let (a, b, to) = (lab.netns("a")?, lab.netns("b")?, lab.ip("b", "blue")?);
    eventually(SETTLE_TIMEOUT, || {
        lab.ping("a", "b", "blue")?.count(1).expect_no_loss()
    })?;
    let capture = Capture::start(host, &[WIRE.to_owned()], Direction::Both)?;
    for size in [1200, 10] {
        let socket = segmenting_udp(a, SocketAddr::new(to, 9), size)?;
        socket.send(&vec![7; usize::from(size) * 30])?;
    }
    transfer(a, b, to, 1 << 18, b"queued segments ")?;
    let wire = capture.stop()?;
    ensure!(
        wire.check_complete()?.esp_count() > 200,
        "{}",
        wire.summary()
    );
    Ok(wire.repeated_nonces().len())
}

fn check_no_repeats(lab: &Lab) -> Result<()> {
    let repeats = count_repeats(lab)?;
    ensure_invariant!(repeats == 0, "{repeats} nonces repeated");
    Ok(())
}

/// Sends GSO packets, and returns whether different packets on `devices` have the same nonce.
/// Identical copies are harmless.
fn has_reuse(lab: &Lab, devices: &[&str]) -> Result<bool> {
    lab.ping("a", "b", "blue")?.count(1).run()?;
    let capture = start_capture(lab, devices)?;
    let to = SocketAddr::new(lab.ip("b", "blue")?, 9);
    let socket = segmenting_udp(lab.netns("a")?, to, 100)?;
    for segments in (2..10).rev() {
        // The receiver has no socket, so a send can report an earlier ICMP error.
        let payload = vec![segments; 100 * usize::from(segments)];
        socket
            .send(&payload)
            .or_else(|_| socket.send(&payload))
            .ok();
    }
    lab.ping("a", "b", "blue")?.count(1).run()?;
    captured_reuse(capture)
}

fn start_capture(lab: &Lab, devices: &[&str]) -> Result<Capture> {
    let devices = Vec::from_iter(devices.iter().map(|it| it.to_string()));
    Capture::start(&lab.node(1)?.netns, &devices, Direction::Both)
}

fn captured_reuse(capture: Capture) -> Result<bool> {
    let wire = capture.stop()?;
    let esp = wire
        .frames()
        .filter(|it| matches!(it.kind(), FrameKind::Esp(_)));
    let packets: BTreeSet<_> = esp.map(|it| &it.bytes[34..]).collect();
    let nonces: BTreeSet<_> = wire.esp_headers().map(|it| (it.spi, it.iv)).collect();
    ensure!(packets.len() > 20, "{}", wire.summary());
    Ok(nonces.len() < packets.len())
}

/// Copies all packets that node 1 sends to the device `tap`.
fn add_dup_rule(lab: &Lab) -> Result<()> {
    let chain = format!("type filter hook egress device {WIRE} priority 0; dup to tap;");
    let table = format!("table netdev ids {{ chain out {{ {chain} }}; }}");
    lab.node(1)?.netns.run("nft", &table).map(drop)
}

/// Waits until the status has the verdict, and checks that `status` and `doctor` explain it.
fn check_reported(cluster: &Cluster, verdict: &str, text: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(1)?;
        ensure!(status["encryption"]["offload"] == verdict, "{status}");
        Ok(())
    })?;
    for command in ["status", "doctor"] {
        let output = cluster.overlay_allowing_problems(1, &[command])?;
        ensure!(output.contains(text), "{output}");
    }
    Ok(())
}

#[test]
fn apply_stops_repeated_nonces_without_replacing_sas_or_devices() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let lab = lab(Spec::new(), Family::V4)?;
    let node = lab.node(1)?;
    check_no_repeats(&lab)?;
    let sas = outbound_sas(&node.netns, node.desired.vteps[0])?;
    let has_gso = sas.values().any(|sa| sa.sequence > sa.packets);
    ensure!(has_gso, "a correct kernel does not use GSO: {sas:?}");

    // The data plane now has the state that release 0.5 leaves on an affected kernel.
    let _bug = NonceBug::enable()?;
    ensure!(count_repeats(&lab)? > 0, "the kernel does not have the bug");
    let applied = node.apply(&lab.keyring)?;
    ensure!(
        applied.changes()? == 2,
        "not only ovl-hop and config: {applied:?}"
    );
    check_no_repeats(&lab)?;
    ensure!(node.drops("GsoUnsafe")? == 0, "{}", node.drop_summary());

    // If other software enables the offload again, GSO packets are dropped until the next repair.
    node.netns
        .run("ethtool", "-K ovl-hop tx-udp_tnl-segmentation on")?;
    let to = SocketAddr::new(lab.ip("b", "blue")?, 9);
    segmenting_udp(lab.netns("a")?, to, 100)?.send(&[7; 1000])?;
    ensure!(node.drops("GsoUnsafe")? == 1, "{}", node.drop_summary());
    ensure!(
        node.apply(&lab.keyring)?.changes()? == 1,
        "ovl-hop was not repaired"
    );
    Ok(())
}

#[test]
fn no_nonce_repeats_while_tc_copies_packets() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let lab = lab(Spec::new(), Family::V4)?;
    let node = lab.node(1)?;
    node.netns.ip("link add tap up type dummy")?;
    let has_reuse = || has_reuse(&lab, &[WIRE]);
    let mirror = "matchall action mirred egress mirror dev tap";
    for (add, remove) in [
        (
            format!("filter add dev {WIRE} egress pref 99 {mirror}"),
            format!("filter del dev {WIRE} egress pref 99"),
        ),
        (
            format!("qdisc replace dev {WIRE} root netem duplicate 100%"),
            format!("qdisc del dev {WIRE} root"),
        ),
    ] {
        node.netns
            .run("tc", &format!("qdisc replace dev {WIRE} clsact"))?;
        node.netns.run("tc", &add)?;
        ensure!(has_reuse()?, "the kernel is safe with `{add}`");
        node.apply(&lab.keyring)?;
        ensure_invariant!(!has_reuse()?, "nonces repeated with `{add}`");
        node.netns.run("tc", &remove)?;
        node.apply(&lab.keyring)?;
    }
    Ok(())
}

#[test]
fn no_nonce_repeats_if_nftables_copies_packets_while_no_agent_runs() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let lab = lab(Spec::new(), Family::V4)?;
    let node = lab.node(1)?;
    let has_reuse = || has_reuse(&lab, &[WIRE, "tap"]);
    // The new device has no egress filter yet, so this shows the kernel's own behaviour.
    node.netns.ip("link add tap up type dummy")?;
    add_dup_rule(&lab)?;
    ensure!(has_reuse()?, "the kernel is safe with `dup`");
    node.netns.run("nft", "delete table netdev ids")?;
    node.apply(&lab.keyring)?;

    add_dup_rule(&lab)?;
    ensure_invariant!(!has_reuse()?, "nonces repeated before the rule was found");
    let dropped = node.drops("GsoCopied")?;
    ensure!(dropped > 0, "{}", node.drop_summary());

    node.apply(&lab.keyring)?;
    ensure_invariant!(!has_reuse()?, "nonces repeated after the rule was found");
    ensure!(node.drops("GsoCopied")? == dropped, "GSO is still on");
    Ok(())
}

#[test]
fn no_nonce_repeats_when_a_dup_rule_comes_and_goes_under_traffic() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster
        .lab
        .node(1)?
        .netns
        .ip("link add tap up type dummy")?;
    let options = ["--opt=encrypted", "--subnet=10.8.0.0/24"];
    cluster.create_connected_network("blue", &options, &["a", "b"])?;
    check_reported(&cluster, "enabled", "passed the offload test")?;

    let (lab, host) = (&cluster.lab, &cluster.lab.node(1)?.netns);
    let (a, b, to) = (lab.netns("a")?, lab.netns("b")?, lab.ip("b", "blue")?);
    let await_gso = |state: &str| {
        eventually(SETTLE_TIMEOUT, || {
            let features = host.run("ethtool", "-k ovl-hop")?;
            let expected = format!("tx-udp_tnl-segmentation: {state}");
            ensure!(features.contains(&expected), "{features}");
            Ok(())
        })
    };
    let change_rules = || -> Result<()> {
        add_dup_rule(lab)?;
        await_gso("off")?;
        check_reported(&cluster, "packets_copied", "may copy packets")?;
        let status = cluster.overlay_allowing_problems(1, &["status"])?;
        ensure!(status.contains("chain out of table netdev ids"), "{status}");
        host.run("nft", "delete table netdev ids")?;
        await_gso("on")
    };
    await_gso("on")?;
    let capture = start_capture(lab, &[WIRE, "tap"])?;
    let socket = segmenting_udp(a, SocketAddr::new(to, 9), 100)?;
    thread::scope(|scope| {
        let changes = scope.spawn(change_rules);
        while !changes.is_finished() {
            // The receiver has no socket, so a send can report an earlier ICMP error.
            socket.send(&[7; 400]).ok();
            thread::sleep(Duration::from_millis(2));
        }
        changes.join().expect("the thread does not panic")
    })?;
    transfer(a, b, to, 1 << 18, b"after the rule ")?;
    ensure_invariant!(!captured_reuse(capture)?, "nonces repeated");
    check_reported(&cluster, "enabled", "passed the offload test")
}

#[test]
fn no_nonce_repeats_over_ipv6_or_in_udp_on_an_affected_kernel() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let _bug = NonceBug::enable()?;
    command::run_args("modprobe", "-a esp4_offload esp6_offload")?;
    check_no_repeats(&lab(Spec::new(), Family::V6)?).context("IPv6")?;
    let in_udp = Spec::new().setting("esp_in_udp_port", 4500);
    check_no_repeats(&lab(in_udp, Family::V4)?).context("ESP in UDP")
}

#[test]
fn faulty_module_stays_loaded_only_if_other_software_loaded_it() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let _bug = NonceBug::enable()?;
    drop(BlockedModules::new(&[MODULE])?);
    let node = NodeSpec::new().container("a", &["blue"]);
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::encrypted("blue", 4096))
            .node(node),
    )?;
    ensure!(!is_loaded(MODULE), "the probe left {MODULE} loaded");
    prepare_modules_in_unit()?;
    ensure!(!is_loaded(MODULE), "systemd's {MODULE} is still loaded");
    command::run_args("modprobe", MODULE)?;
    lab.node(1)?.apply(&lab.keyring)?;
    ensure!(
        is_loaded(MODULE),
        "the administrator's {MODULE} was unloaded"
    );
    Ok(())
}

#[test]
fn agent_reports_its_path_and_stays_safe_when_the_module_is_loaded_later() -> Result<()> {
    if !NonceBug::is_available()? {
        return Ok(());
    }
    let bug = NonceBug::enable()?;
    let _blocked = BlockedModules::new(&[MODULE])?;
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    let options = ["--opt=encrypted", "--subnet=10.8.0.0/24"];
    cluster.create_connected_network("blue", &options, &["a", "b"])?;
    check_reported(&cluster, "unavailable", "segmented before encryption")?;

    // Only new SAs use the module.
    command::run_args("modprobe", "--ignore-install esp4_offload")?;
    let epoch = cluster.epoch(1)?;
    cluster.overlay(1, &["keys", "rotate"])?;
    eventually(SETTLE_TIMEOUT, || {
        let peers = &cluster.lab.node(1)?.show()?["peers"];
        ensure!(peers[0]["epoch"] == epoch + 1, "{peers}");
        Ok(())
    })?;
    check_no_repeats(&cluster.lab)?;
    check_reported(&cluster, "repeats_nonces", "repeats AES-GCM nonces")?;

    cluster.agent_mut(1)?.stop()?;
    check_no_repeats(&cluster.lab).context("without the agent")?;
    drop(bug);
    cluster.agent_mut(1)?.start()?;
    check_reported(&cluster, "enabled", "passed the offload test")
}
