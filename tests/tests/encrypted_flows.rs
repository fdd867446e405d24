//! The kernel remembers the way of encrypted packets by slot and lane. Whatever it rests on is taken away
//! under traffic: nothing leaves in clear, and nothing is lost that would not be lost without it.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    hostile::{AttackFixture, faults, maps},
    lab::{
        Counters, Family, Lab, NetworkSpec, Node, NodeSpec, Spec,
        checks::{self, MARKER},
        traffic::{Stream, UdpEcho},
    },
};

const NETWORK: &str = "blue";
const PINGS: u32 = 30;
/// Packets that make an entry, in both nodes and after a change of keys.
const FIRST: u64 = 3;

fn pair() -> Result<Lab> {
    let node = || NodeSpec::new().family(Family::V4);
    Lab::up(
        Spec::new()
            .network(NetworkSpec::encrypted(NETWORK, 4096))
            .node(node().container("a", &[NETWORK]))
            .node(node().container("b", &[NETWORK])),
    )
}

/// Packets that node 1 looks up one by one while pings pass.
fn looked_up(lab: &Lab) -> Result<u64> {
    let forwarded = || Counters::read(&lab.node(1)?.netns)?.get("Ip ForwDatagrams");
    let before = forwarded()?;
    let ping = lab.ping("a", "b", NETWORK)?.count(PINGS);
    ping.interval(Duration::from_millis(10)).expect_no_loss()?;
    Ok(forwarded()? - before)
}

fn are_remembered(lab: &Lab) -> Result<()> {
    let looked_up = looked_up(lab)?;
    ensure!(looked_up <= FIRST, "{looked_up} of {PINGS} were looked up");
    Ok(())
}

#[test]
fn packets_are_looked_up_once_for_each_slot_and_lane() -> Result<()> {
    let mut lab = pair()?;
    are_remembered(&lab)?;
    lab.stage(2, 2)?;
    lab.activate(2, 2)?;
    lab.retire(1)?;
    are_remembered(&lab).context("after a change of keys")?;
    // As when no agent has come for a minute.
    maps::expire_flow_lease(lab.node(1)?)?;
    let each = looked_up(&lab)?;
    ensure!(each >= u64::from(PINGS), "{each} of {PINGS} were looked up");
    lab.apply()?;
    are_remembered(&lab).context("after another apply")
}

#[test]
fn what_remembers_goes_under_traffic_and_opens_nothing() -> Result<()> {
    let mut siege = AttackFixture::start(Family::V4)?;
    siege.inject_fault("entries of connection tracking", |siege| {
        faults::flush_conntrack(siege.lab.node(1)?)
    });
    siege.inject_fault("the table", |siege| delete_flow_table(siege.lab.node(1)?));
    siege.inject_fault("policies", |siege| {
        faults::delete_allow_policies(siege.lab.node(1)?)
    });
    siege.inject_fault("SAs", |siege| faults::flush_states(siege.lab.node(1)?));
    siege.finish()?;
    let mut siege = AttackFixture::start(Family::V6)?;
    siege.inject_fault("policies over IPv6", |siege| {
        faults::delete_allow_policies(siege.lab.node(1)?)
    });
    siege.finish()
}

fn delete_flow_table(node: &Node) -> Result<()> {
    let delete = "delete table inet overlay_flows";
    node.netns.run("nft", delete).map(drop)
}

#[test]
fn losing_what_remembers_loses_no_packet() -> Result<()> {
    let lab = pair()?;
    let node = lab.node(1)?;
    are_remembered(&lab)?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", NETWORK)?, 7)?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
    let pause = || std::thread::sleep(Duration::from_millis(300));
    let taken = (|| {
        faults::flush_conntrack(node)?;
        pause();
        delete_flow_table(node)?;
        pause();
        node.apply(&lab.keyring)?;
        pause();
        maps::expire_flow_lease(node)
    })();
    pause();
    let result = stream.stop()?;
    taken?;
    result
        .expect_no_loss()
        .with_context(|| checks::drop_summary(&lab))?;
    Ok(())
}

#[test]
fn a_full_table_of_connections_drops_nothing() -> Result<()> {
    // Of the whole machine, which is a guest.
    const LIMIT: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
    let mut lab = pair()?;
    are_remembered(&lab)?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", NETWORK)?, 7)?;
    let before = fs::read_to_string(LIMIT).context(LIMIT)?;
    fs::write(LIMIT, "1").context(LIMIT)?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
    let rotated = lab.stage(2, 2).and_then(|()| lab.activate(2, 2));
    std::thread::sleep(Duration::from_millis(300));
    let result = stream.stop()?;
    let unknown = looked_up(&lab);
    fs::write(LIMIT, before.trim()).context(LIMIT)?;
    rotated?;
    result
        .expect_no_loss()
        .with_context(|| checks::drop_summary(&lab))?;
    let unknown = unknown?;
    ensure!(
        unknown >= u64::from(PINGS),
        "the table was not full: {unknown} of {PINGS} were looked up"
    );
    Ok(())
}

#[test]
fn a_host_that_masquerades_everything_leaves_the_packets_alone() -> Result<()> {
    let lab = pair()?;
    for node in &lab.nodes {
        node.netns.run("nft", "add table ip host")?;
        let chain = "add chain ip host out { type nat hook postrouting priority 100 ; }";
        node.netns.run("nft", chain)?;
        let rule = "add rule ip host out udp dport 4789 snat to 198.51.100.9";
        node.netns.run("nft", rule)?;
        faults::flush_conntrack(node)?;
    }
    are_remembered(&lab).context("with entries that packets have made")?;
    lab.apply()?;
    are_remembered(&lab)
}
