//! Frames of an encrypted network never leave in clear: whatever is taken from a node while traffic
//! runs, each barrier alone stops them; and applying again repairs.

use std::{
    fs::File,
    io::Read as _,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    hostile::{AttackFixture, BarrierDrops, MARKER, VNI, check_no_cleartext, faults, maps},
    lab::{
        Family, Node,
        command::BackgroundProcess,
        wire::{Capture, CapturedFrames, Direction},
    },
};

/// For packets to meet a barrier.
const MEANWHILE: Duration = Duration::from_millis(1500);

fn first(siege: &AttackFixture) -> Result<&Node> {
    siege.lab.node(1)
}

/// What is on the wire, and what the barriers of node 1 drop, while its traffic runs on.
fn watch(siege: &AttackFixture) -> Result<(CapturedFrames, BarrierDrops)> {
    let node = first(siege)?;
    let before = BarrierDrops::read(node)?;
    let capture = siege.lab.capture()?;
    thread::sleep(MEANWHILE);
    let wire = siege.stop_capture(capture)?;
    Ok((wire, BarrierDrops::read(node)?.since(before)))
}

/// Nothing leaves in clear, and this barrier alone is why.
fn holds_alone(siege: &AttackFixture, barrier: usize) -> Result<()> {
    let (wire, dropped) = watch(siege)?;
    check_no_cleartext(&wire)?;
    dropped.check_only(barrier)
}

#[test]
fn without_any_barrier_the_watch_sees_cleartext() -> Result<()> {
    for family in Family::BOTH {
        let siege = AttackFixture::start(family)?;
        let node = first(&siege)?;
        faults::flush_policies(node)?;
        faults::detach_audit(node)?;
        let (wire, dropped) = watch(&siege)?;
        ensure!(
            wire.vxlan_count(VNI) > 10 && wire.count_containing(MARKER) > 10,
            "{family:?}: a watch that sees nothing proves nothing: {dropped:?}\n{}",
            wire.summary()
        );
        ensure!(check_no_cleartext(&wire).is_err());
    }
    Ok(())
}

#[test]
fn endpoint_tx_alone_stops_what_has_no_outbound_sa() -> Result<()> {
    for family in Family::BOTH {
        let mut siege = AttackFixture::start(family)?;
        for peer in &mut siege.lab.node_mut(1)?.desired.peers {
            peer.transmit = None;
        }
        let node = first(&siege)?;
        let applied = node.try_apply(&siege.lab.keyring)?;
        ensure!(
            applied.status == 1 && applied.stderr.contains("no transmit slot"),
            "{applied:?}"
        );
        faults::flush_policies(node)?;
        faults::detach_audit(node)?;
        holds_alone(&siege, 1).with_context(|| format!("{family:?}"))?;
    }
    Ok(())
}

#[test]
fn the_block_policy_alone_stops_what_no_policy_encrypts() -> Result<()> {
    for family in Family::BOTH {
        let siege = AttackFixture::start(family)?;
        let node = first(&siege)?;
        faults::delete_allow_policies(node)?;
        faults::detach_audit(node)?;
        holds_alone(&siege, 2).with_context(|| format!("{family:?}: policies gone"))?;
        faults::flush_states(node)?;
        holds_alone(&siege, 2).with_context(|| format!("{family:?}: SAs gone, too"))?;
    }
    Ok(())
}

#[test]
fn the_block_policy_alone_stops_what_lost_its_mark() -> Result<()> {
    for family in Family::BOTH {
        let siege = AttackFixture::start(family)?;
        let node = first(&siege)?;
        faults::detach_audit(node)?;
        // What the kernel remembers of a packet's way does not ask for its mark.
        maps::expire_flow_lease(node)?;
        faults::add_mark_clearing_rule(node)?;
        holds_alone(&siege, 2).with_context(|| format!("{family:?}"))?;
        faults::remove_mark_clearing_rule(node)?;
        siege.wait_for_traffic()?;
    }
    Ok(())
}

#[test]
fn underlay_audit_alone_stops_what_xfrm_lets_pass() -> Result<()> {
    for family in Family::BOTH {
        let siege = AttackFixture::start(family)?;
        let node = first(&siege)?;
        faults::flush_policies(node)?;
        holds_alone(&siege, 3).with_context(|| format!("{family:?}: policies gone"))?;
        faults::flush_states(node)?;
        holds_alone(&siege, 3).with_context(|| format!("{family:?}: SAs gone, too"))?;
    }
    Ok(())
}

#[test]
fn deleting_policies_and_sas_opens_nothing_and_is_repaired() -> Result<()> {
    let mut siege = AttackFixture::start(Family::V4)?;
    siege.inject_fault("block policies", |siege| {
        faults::delete_block_policies(first(siege)?)
    });
    siege.inject_fault("policies into SAs", |siege| {
        faults::delete_allow_policies(first(siege)?)
    });
    siege.inject_fault("all policies", |siege| {
        faults::flush_policies(first(siege)?)
    });
    siege.inject_fault("all SAs", |siege| faults::flush_states(first(siege)?));
    siege.inject_fault("all SAs of the peer", |siege| {
        siege.mark_damaged(2);
        faults::flush_states(siege.lab.node(2)?)
    });
    siege.inject_fault("XFRM as a whole on both nodes", |siege| {
        siege.mark_damaged(2);
        for node in &siege.lab.nodes {
            faults::flush_policies(node)?;
            faults::flush_states(node)?;
        }
        Ok(())
    });
    siege.finish()
}

#[test]
fn deleting_map_entries_opens_nothing_and_is_repaired() -> Result<()> {
    let mut siege = AttackFixture::start(Family::V4)?;
    for map in [
        "peers",
        "sas",
        "vteps",
        "networks",
        "endpoints",
        "addresses",
        "memberships",
        "local_ports",
    ] {
        siege.inject_fault(map, |siege| maps::clear(first(siege)?, map));
    }
    siege.inject_fault("config", |siege| maps::zero_config(first(siege)?));
    siege.inject_fault("lanes", |siege| maps::set_lanes(first(siege)?, 0));
    siege.inject_fault("lanes that have no SA", |siege| {
        maps::set_lanes(first(siege)?, 16)
    });
    siege.finish()
}

/// CVE-2023-28841: Docker sent cleartext when its firewall rules were missing. `vm_modules` covers the cause in that
/// advisory, a missing kernel module.
#[test]
fn deleting_devices_and_rules_opens_nothing_and_is_repaired() -> Result<()> {
    let mut siege = AttackFixture::start(Family::V4)?;
    for device in ["ovl-xfrm", "ovl-datagrams", "ovl-hop", "ovl-in", "ovl-gro"] {
        siege.inject_fault(device, |siege| faults::delete_device(first(siege)?, device));
    }
    siege.inject_fault("firewall", |siege| faults::flush_firewall(first(siege)?));
    siege.inject_fault("audit", |siege| faults::detach_audit(first(siege)?));
    siege.finish()
}

/// A process in the middle of its work leaves what it had done. The order of steps keeps every such
/// state closed, and the next apply goes on from it.
#[test]
fn an_apply_killed_at_any_moment_opens_nothing_and_the_next_one_repairs() -> Result<()> {
    const KILLS: u32 = 8;
    let mut siege = AttackFixture::start(Family::V4)?;
    // How long an apply takes that has everything to do, and one that changes keys.
    siege.lab.node(1)?.clear()?;
    let started = Instant::now();
    siege.rekey()?;
    siege.lab.node(1)?.apply(&siege.lab.keyring)?;
    let whole = started.elapsed();
    for number in 0..KILLS {
        let from_nothing = number % 2 == 0;
        let after = whole * (number + random(KILLS)?) / (2 * KILLS);
        let name = format!(
            "killed after {} ms of {}",
            after.as_millis(),
            whole.as_millis()
        );
        siege.inject_fault(&name, |siege| {
            if from_nothing {
                first(siege)?.clear()?;
            }
            siege.rekey()?;
            let mut apply = first(siege)?.apply_command(&siege.lab.keyring)?;
            let running = BackgroundProcess::spawn(&mut apply)?;
            thread::sleep(after);
            let said = running.kill();
            eprintln!("  {} lines done", said.stdout.lines().count());
            Ok(())
        });
    }
    siege.finish()
}

/// Not to kill at the same moments in every run.
fn random(below: u32) -> Result<u32> {
    let mut bytes = [0; 4];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u32::from_ne_bytes(bytes) % below)
}

#[test]
fn start_and_stop_under_traffic_open_nothing() -> Result<()> {
    let mut siege = AttackFixture::prepare(Family::V4)?;
    siege.inject_fault("start", |siege| {
        siege.mark_damaged(2);
        Ok(())
    });
    siege.inject_fault("stop and start of one node", |siege| {
        first(siege)?.clear()?;
        siege.rekey()
    });
    siege.inject_fault("stop and start of both nodes", |siege| {
        for node in &siege.lab.nodes {
            node.clear()?;
        }
        siege.rekey()
    });
    siege.inject_fault("keys change", AttackFixture::rekey);
    siege.finish()
}

/// `underlay_audit` is where the last apply found a device: a newer one has the other two barriers
/// until the next.
#[test]
fn a_route_that_moves_to_a_new_device_opens_nothing() -> Result<()> {
    const WIRE: &str = "wire1";
    const PORT: &str = "port1new";
    let siege = AttackFixture::start(Family::V4)?;
    let (node, switch) = (first(&siege)?, &siege.lab.underlay.netns);
    let peer = siege.lab.underlay.vtep(2, Family::V4)?;
    switch.ip(&format!(
        "link add {PORT} type veth peer name {WIRE} netns {}",
        node.netns.name()
    ))?;
    for (netns, device) in [(switch, PORT), (&node.netns, WIRE)] {
        netns.run("ethtool", &format!("-K {device} tx off tso off gso off"))?;
    }
    switch.ip(&format!("link set {PORT} master br0 up"))?;
    let capture = || Capture::start(switch, &[PORT.to_owned()], Direction::Received);
    let on_new = capture()?;
    let on_old = siege.lab.capture()?;
    node.netns.ip(&format!("link set {WIRE} up"))?;
    node.netns.ip(&format!("route add {peer}/32 dev {WIRE}"))?;
    siege.wait_for_traffic()?;
    check_no_cleartext(&siege.stop_capture(on_old)?)?;
    let wire = siege.stop_capture(on_new)?;
    check_no_cleartext(&wire)?;
    ensure!(
        wire.esp_count() > 0,
        "the route did not move: {}",
        wire.summary()
    );

    faults::delete_allow_policies(node)?;
    let on_new = capture()?;
    holds_alone(&siege, 2)?;
    check_no_cleartext(&siege.stop_capture(on_new)?)?;

    node.apply(&siege.lab.keyring)?;
    siege.wait_for_traffic()?;
    faults::flush_policies(node)?;
    let on_new = capture()?;
    holds_alone(&siege, 3).context("the new device has no audit")?;
    check_no_cleartext(&siege.stop_capture(on_new)?)
}
