//! Tests the flowtable on `lo`, which replaces the one on `ovl-in` on older kernels.
//! `encrypted_no_cleartext` tests that it leaks no cleartext.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::{abi::map, packet::flow::lane_port};
use overlay_firewall::FlowTableError;
use overlay_kernel::{bpf, probes::features};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    hostile::{faults, maps},
    lab::{
        Family, Lab, Netns, NetworkSpec, NodeSpec, Spec,
        checks::{self, MARKER, netfilter::nft},
        eventually, set_option,
        traffic::{Stream, UdpEcho},
    },
};

use crate::{encrypted_flows::assert_flows_cached, plain_harm};

const NETWORK: &str = "blue";
const SETTING: &str = "loopback_flowtable";
/// A firewall that forwards nothing, as on a Docker host, and that tracks no loopback packet.
const FIREWALL: &str = "table inet admin {
    chain forward { type filter hook forward priority 0; policy drop; }
    chain output { type filter hook output priority -300; oif lo notrack; }
    chain input { type filter hook input priority 0; iif lo ct state != untracked drop; }
}";
const NAT: &str = "table ip engine { chain out { type nat hook postrouting priority 100; }; }";
const BLOCK_LOOPBACK: &str = "table inet strict {
    chain prerouting { type filter hook prerouting priority 0; iif lo udp dport 4789 drop; }
}";
/// Another program's filter, at the priority that the agent uses on kernels without TCX.
const FOREIGN_FILTER: &str = "qdisc add dev lo clsact
    filter add dev lo ingress priority 1 handle 1 bpf bytecode '1,6 0 0 0'";

fn is_skipped(netns: &Netns) -> Result<bool> {
    let error = netns.block_on(async || Ok(features::flow_table_error().await))?;
    if error.is_none() {
        eprintln!("SKIPPED: this kernel has the flowtable on ovl-in");
    }
    ensure!(
        matches!(error, None | Some(FlowTableError::NeedsDevice)),
        "{error:?}"
    );
    Ok(error.is_none())
}

/// Returns everything that the flowtable on `lo` changes on a host.
fn describe_host(host: &Netns) -> Result<BTreeSet<String>> {
    let texts = [
        host.run("nft", "--stateless list ruleset")?,
        host.run("sysctl", "-a -r ^net\\.ipv[46]\\.conf\\.lo\\.")?,
        host.run("bpftool", "net show dev lo")?,
        host.run("tc", "qdisc show dev lo")?,
        host.run("tc", "filter show dev lo ingress")?,
    ];
    // The agent never deletes this qdisc, because other software may have started to use it.
    let is_compared = |line: &&str| !line.starts_with("qdisc clsact");
    Ok(texts
        .concat()
        .lines()
        .filter(is_compared)
        .map(str::to_owned)
        .collect())
}

fn set_mode(lab: &mut Lab, mode: &str) -> Result<()> {
    let settings = &mut lab.node_mut(1)?.desired.settings;
    settings.insert(SETTING.into(), mode.into());
    lab.node(1)?.apply(&lab.keyring).map(drop)
}

#[test]
fn flowtable_on_lo_loses_no_packet_and_leaves_no_trace() -> Result<()> {
    check_flowtable(Family::V4)
}

#[test]
fn flowtable_on_lo_works_over_ipv6() -> Result<()> {
    check_flowtable(Family::V6)
}

fn check_flowtable(family: Family) -> Result<()> {
    let node = |name| NodeSpec::new().family(family).container(name, &[NETWORK]);
    let spec = Spec::new().network(NetworkSpec::encrypted(NETWORK, 4096));
    let mut lab = Lab::new(spec.node(node("a")).node(node("b")))?;
    if is_skipped(&lab.node(1)?.netns)? {
        return Ok(());
    }
    let host = &lab.node(1)?.netns;
    nft(host, FIREWALL)?;
    host.batch("tc", FOREIGN_FILTER)?;
    // The overlay must restore this setting in one run, and keep the administrator's value in the other.
    if family == Family::V6 {
        host.set_sysctl("net/ipv4/conf/lo/accept_local", "1")?;
    }
    lab.apply()?;
    lab.wait_for_ping("a", "b", NETWORK)?;
    let before = describe_host(&lab.node(1)?.netns)?;
    ensure!(!before.iter().any(|it| it.contains("flowtable")));
    check_life_cycle(&mut lab)?;
    let after = describe_host(&lab.node(1)?.netns)?;
    let changed = Vec::from_iter(before.symmetric_difference(&after));
    ensure!(changed.is_empty(), "{changed:#?}");
    Ok(())
}

fn check_life_cycle(lab: &mut Lab) -> Result<()> {
    check_fallback(lab).context("with a rule that blocks lo")?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", NETWORK)?, 7)?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
    let host = &lab.node(1)?.netns;
    let local_echo = UdpEcho::start(host, Ipv4Addr::LOCALHOST.into(), 7)?;
    let local_stream = Stream::start(host, local_echo.address, 50, 300, MARKER)?;
    let pause = || thread::sleep(Duration::from_millis(100));
    for fault in [faults::flush_conntrack, faults::delete_flow_table] {
        set_mode(lab, "on")?;
        pause();
        fault(lab.node(1)?)?;
        pause();
    }
    set_mode(lab, "on")?;
    let slot = lab.slot() + 1;
    lab.stage(slot.into(), slot)?;
    lab.activate(slot.into(), slot)?;
    maps::expire_flow_lease(lab.node(1)?)?;
    pause();
    set_mode(lab, "off")?;
    set_mode(lab, "on")?;
    (stream.stop()?.expect_no_loss()).with_context(|| checks::drop_summary(lab))?;
    (local_stream.stop()?.expect_no_loss()).context("the host's own loopback traffic")?;
    assert_flows_cached(lab)?;
    check_own_packets(lab)?;
    check_fallback_without_lo(lab).context("while lo is down")?;
    // The containers have none of the overlay's devices, like a host that boots.
    let saved = lab.node(1)?.netns.run("nft", "list ruleset")?;
    nft(lab.netns("b")?, &saved).context("load the saved ruleset")?;
    lab.netns("b")?.run("nft", "flush ruleset")?;
    set_mode(lab, "off")
}

/// No agent runs, so the BPF programs must notice that the packets disappear.
fn check_fallback(lab: &mut Lab) -> Result<()> {
    nft(&lab.node(1)?.netns, BLOCK_LOOPBACK)?;
    set_mode(lab, "on")?;
    let ping = lab.ping("a", "b", NETWORK)?.count(30);
    let ping = ping.interval(Duration::from_millis(5)).run()?;
    let node = lab.node(1)?;
    let stats = bpf::loopback_stats(node.pins())?;
    let failures: u64 = stats.iter().map(|it| it.failures).sum();
    let packets: u64 = stats.iter().map(|it| it.small_packets).sum();
    ensure!(failures == 1 && packets >= 30, "{stats:?}");
    ensure!(ping.received >= 20, "{}", ping.output);
    node.netns.run("nft", "delete table inet strict").map(drop)
}

/// The packets do not even reach `loopback_rx`.
fn check_fallback_without_lo(lab: &Lab) -> Result<()> {
    let (host, to) = (&lab.node(1)?.netns, lab.ip("b", NETWORK)?);
    host.ip("link set lo down")?;
    let socket =
        (lab.netns("a")?).enter(|| UdpSocket::bind((Family::from_ip(to).unspecified(), 0)))??;
    let cpus = bpf::loopback_stats(lab.node(1)?.pins())?.len();
    for _ in 0..1100 * cpus {
        socket.send_to(MARKER, (to, 9))?;
    }
    lab.ping("a", "b", NETWORK)?.count(1).expect_no_loss()?;
    host.ip("link set lo up").map(drop)
}

/// The host's packets from a lane's port stay untracked and arrive, but cannot reach a peer.
fn check_own_packets(lab: &Lab) -> Result<()> {
    let node = lab.node(1)?;
    let (own, peer) = (node.desired.vteps[0], node.desired.peers[0].vtep);
    let port = lane_port(u16::from(lab.slot()) << 4);
    let socket = node.netns.enter(|| UdpSocket::bind((own, port)))??;
    socket.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    socket.send_to(MARKER, (own, port))?;
    socket
        .recv(&mut [0; 64])
        .context("the host lost a packet")?;
    if own.is_ipv6() {
        // The kernel finds no IPv6 route to a peer through `lo`.
        return Ok(());
    }
    node.netns.run("nft", "flush chain inet overlay output")?;
    set_option(&socket, libc::SOL_SOCKET, libc::SO_BINDTOIFINDEX, 1)?;
    let before = node.drops("LocalInjection")?;
    socket.send_to(MARKER, (peer, 4789))?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(node.drops("LocalInjection")? == before + 1);
        Ok(())
    })
}

#[test]
fn agent_uses_lo_only_while_it_is_busy_and_allowed_to() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    if is_skipped(&cluster.lab.node(1)?.netns)? {
        return Ok(());
    }
    nft(&cluster.lab.node(1)?.netns, NAT)?;
    cluster.create_connected_network(NETWORK, &["--encrypted"], &["a", "b"])?;
    let (node, agent) = (cluster.lab.node(1)?, cluster.agent(1)?);
    let before = describe_host(&node.netns)?;
    let wait_for_event = |text: &str| {
        eventually(SETTLE_TIMEOUT, || {
            ensure!(agent.log_text().contains(text), "no event with `{text}`");
            Ok(())
        })
    };
    ensure!(!before.iter().any(|it| it.contains("flowtable")));
    let (_echo, stream) = cluster.start_stream("a", "b", NETWORK)?;
    // A busy test machine cannot send the real rate, so the test raises the counter.
    let path = node.map_path(map::LOOPBACK_STATS);
    let value = format!("0 0 0 16{}", " 0".repeat(20));
    let update = format!(
        "map update pinned {} key 0 0 0 0 value {value}",
        path.display()
    );
    overlay_tests::lab::command::capture(
        std::process::Command::new("bpftool").args(update.split(' ')),
        SETTLE_TIMEOUT,
    )?;
    wait_for_event("packets use a flowtable on lo")?;
    eventually(SETTLE_TIMEOUT, || assert_flows_cached(&cluster.lab))?;
    agent.configure_data_plane(SETTING, "\"off\"")?;
    wait_for_event("packets use no flowtable on lo")?;
    stream.stop()?.expect_no_loss()?;
    ensure!(describe_host(&node.netns)? == before);
    ensure!(!agent.log_text().contains("alarm"), "{}", agent.log_tail());

    nft(&node.netns, BLOCK_LOOPBACK)?;
    agent.configure_data_plane(SETTING, "\"on\"")?;
    eventually(SETTLE_TIMEOUT, || {
        let ping = cluster.lab.ping("a", "b", NETWORK)?.count(300);
        ping.interval(Duration::from_millis(2)).run()?;
        ensure!(agent.log_text().contains("did not reach the underlay"));
        Ok(())
    })?;
    cluster.lab.ping("a", "b", NETWORK)?.expect_no_loss()?;
    cluster.wait_until_healthy()
}

#[test]
#[ignore = "boots systemd in a guest: run with --long"]
fn flowtable_on_lo_harms_no_other_software() -> Result<()> {
    plain_harm::check(&plain_harm::LIFE_CYCLE, &["--encrypted"])
}
