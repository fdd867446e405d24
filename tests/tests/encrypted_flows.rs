//! Tests the flowtable fast path, in which the kernel caches the route of encrypted packets per key
//! slot and SA lane. Removing any state that the cache depends on must not cause packet loss.
//! `encrypted_no_cleartext` tests that it leaks no cleartext.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    hostile::{faults, maps},
    lab::{
        Counters, Family, Lab, Netns, NetworkSpec, NodeSpec, Spec,
        checks::{self, MARKER},
        command,
        traffic::{Stream, UdpEcho},
    },
};

const NETWORK: &str = "blue";
const PINGS: u32 = 30;
/// Maximum number of packets that may take the slow path while the cache fills, including after a
/// key rotation.
const MAX_WARMUP_PACKETS: u64 = 3;

fn pair(family: Family) -> Result<Lab> {
    let node = || NodeSpec::new().family(family);
    Lab::up(
        Spec::new()
            .network(NetworkSpec::encrypted(NETWORK, 4096))
            .node(node().container("a", &[NETWORK]))
            .node(node().container("b", &[NETWORK])),
    )
}

/// Sends [`PINGS`] pings, and returns how many packets node 1 forwarded on the slow path.
fn count_slow_path_packets(lab: &Lab) -> Result<u64> {
    let forwarded = || {
        let counters = Counters::read(&lab.node(1)?.netns)?;
        anyhow::Ok(counters.get("Ip ForwDatagrams")? + counters.get("Ip6OutForwDatagrams")?)
    };
    let before = forwarded()?;
    let ping = lab.ping("a", "b", NETWORK)?.count(PINGS);
    ping.interval(Duration::from_millis(10)).expect_no_loss()?;
    Ok(forwarded()? - before)
}

pub(crate) fn assert_flows_cached(lab: &Lab) -> Result<()> {
    let slow_path = count_slow_path_packets(lab)?;
    ensure!(
        slow_path <= MAX_WARMUP_PACKETS,
        "{slow_path} of {PINGS} packets took the slow path"
    );
    Ok(())
}

/// Returns whether the agent uses a flowtable on this kernel.
fn has_flow_table(lab: &Lab) -> Result<bool> {
    let tables = lab.node(1)?.netns.run("nft", "list tables")?;
    Ok(tables.contains("overlay_flows"))
}

fn is_skipped(lab: &Lab) -> Result<bool> {
    let is_skipped = !has_flow_table(lab)?;
    if is_skipped {
        eprintln!("SKIPPED: the agent uses no flowtable on this kernel");
    }
    Ok(is_skipped)
}

#[test]
fn flowtable_is_kept_only_if_a_saved_ruleset_loads_at_boot() -> Result<()> {
    const FLOWS: &str = include_str!("../fixtures/nftables/flows.nft");
    let lab = pair(Family::V4)?;
    let load = |netns: &Netns, ruleset: &str| {
        command::capture_with_input(netns.command("nft").args(["-f", "-"]), ruleset)
    };
    // Release 0.6 installed the flowtable on every kernel.
    let node = lab.node(1)?;
    faults::delete_flow_table(node)?;
    load(&node.netns, FLOWS)?;
    lab.apply()?;
    lab.wait_for_ping("a", "b", NETWORK)?;
    // The containers have none of the overlay's devices.
    load(lab.netns("a")?, &node.netns.run("nft", "list ruleset")?)?;
    let loads_without_device = load(lab.netns("b")?, FLOWS).is_ok();
    ensure!(has_flow_table(&lab)? == loads_without_device);
    Ok(())
}

#[test]
fn flows_are_cached_over_an_ipv6_underlay() -> Result<()> {
    let mut lab = pair(Family::V6)?;
    if is_skipped(&lab)? {
        return Ok(());
    }
    lab.wait_for_ping("a", "b", NETWORK)?;
    assert_flows_cached(&lab)?;
    let slot = lab.slot() + 1;
    lab.stage(slot.into(), slot)?;
    lab.activate(slot.into(), slot)?;
    assert_flows_cached(&lab).context("after a change of keys")?;
    maps::expire_flow_lease(lab.node(1)?)?;
    let slow_path = count_slow_path_packets(&lab)?;
    ensure!(
        slow_path >= u64::from(PINGS),
        "{slow_path} on the slow path"
    );
    Ok(())
}

mod one_cluster {
    use overlay_tests::SharedFixture;

    use super::*;

    fn with_lab(test: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
        static LAB: SharedFixture<Lab> = SharedFixture::new(|| pair(Family::V4));
        LAB.with(|lab| {
            if is_skipped(lab)? {
                return Ok(());
            }
            lab.renew_flow_leases()?;
            test(lab)
        })
    }

    #[test]
    fn slow_path_is_taken_once_per_key_slot_and_sa_lane() -> Result<()> {
        with_lab(|lab| {
            assert_flows_cached(lab)?;
            let slot = lab.slot() + 1;
            lab.stage(slot.into(), slot)?;
            lab.activate(slot.into(), slot)?;
            lab.retire(slot - 1)?;
            assert_flows_cached(lab).context("after a change of keys")?;
            // Expire the lease that enables the flowtable fast path, as happens when no agent has renewed
            // the lease for a minute.
            maps::expire_flow_lease(lab.node(1)?)?;
            let slow_path = count_slow_path_packets(lab)?;
            ensure!(
                slow_path >= u64::from(PINGS),
                "{slow_path} of {PINGS} packets took the slow path"
            );
            lab.apply()?;
            assert_flows_cached(lab).context("after another apply")
        })
    }

    #[test]
    fn losing_the_flow_cache_loses_no_packets() -> Result<()> {
        with_lab(|lab| {
            let node = lab.node(1)?;
            assert_flows_cached(lab)?;
            let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", NETWORK)?, 7)?;
            let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
            let pause = || std::thread::sleep(Duration::from_millis(300));
            let removed = (|| {
                faults::flush_conntrack(node)?;
                pause();
                faults::delete_flow_table(node)?;
                pause();
                node.apply(&lab.keyring)?;
                pause();
                maps::expire_flow_lease(node)
            })();
            pause();
            let result = stream.stop()?;
            removed?;
            result
                .expect_no_loss()
                .with_context(|| checks::drop_summary(lab))?;
            node.apply(&lab.keyring).map(drop)
        })
    }

    #[test]
    fn full_conntrack_table_drops_no_packets() -> Result<()> {
        // This limit applies to the whole machine. Changing it is safe because the test runs in a VM.
        const CONNTRACK_MAX: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
        with_lab(|lab| {
            assert_flows_cached(lab)?;
            let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", NETWORK)?, 7)?;
            let before = fs::read_to_string(CONNTRACK_MAX).context(CONNTRACK_MAX)?;
            fs::write(CONNTRACK_MAX, "1").context(CONNTRACK_MAX)?;
            let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
            let slot = lab.slot() + 1;
            let rotated = lab
                .stage(slot.into(), slot)
                .and_then(|()| lab.activate(slot.into(), slot));
            std::thread::sleep(Duration::from_millis(300));
            let result = stream.stop()?;
            let slow_path = count_slow_path_packets(lab);
            fs::write(CONNTRACK_MAX, before.trim()).context(CONNTRACK_MAX)?;
            rotated?;
            result
                .expect_no_loss()
                .with_context(|| checks::drop_summary(lab))?;
            let slow_path = slow_path?;
            ensure!(
                slow_path >= u64::from(PINGS),
                "the table was not full: {slow_path} of {PINGS} packets took the slow path"
            );
            lab.retire(slot - 1)
        })
    }

    #[test]
    fn host_snat_rule_does_not_affect_overlay_packets() -> Result<()> {
        with_lab(|lab| {
            for node in &lab.nodes {
                node.netns.run("nft", "add table ip host")?;
                let chain = "add chain ip host out { type nat hook postrouting priority 100 ; }";
                node.netns.run("nft", chain)?;
                let rule = "add rule ip host out udp dport 4789 snat to 198.51.100.9";
                node.netns.run("nft", rule)?;
                faults::flush_conntrack(node)?;
            }
            assert_flows_cached(lab).context("with conntrack entries created by traffic")?;
            lab.apply()?;
            assert_flows_cached(lab)?;
            for node in &lab.nodes {
                node.netns.run("nft", "delete table ip host")?;
            }
            Ok(())
        })
    }
}
