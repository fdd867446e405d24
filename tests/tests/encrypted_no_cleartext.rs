//! Tests that frames of an encrypted network never leave a host unencrypted, whichever kernel state
//! is removed under traffic. Each of the three barriers against cleartext (`endpoint_tx`, the XFRM
//! block policy and `underlay_audit`) must be sufficient alone, and the next apply must repair the
//! damage.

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
        eventually,
        wire::{Capture, CapturedFrames, Direction},
    },
};

/// Time limit for a fault to take effect. The kernel detaches an unpinned program asynchronously.
const TIMEOUT: Duration = Duration::from_secs(30);

fn first_node(fixture: &AttackFixture) -> Result<&Node> {
    fixture.lab.node(1)
}

/// Captures the underlay while the containers send, and returns the frames and the drops at
/// node 1's barriers.
fn observe(fixture: &AttackFixture) -> Result<(CapturedFrames, BarrierDrops)> {
    let node = first_node(fixture)?;
    let before = BarrierDrops::read(node)?;
    let capture = fixture.lab.capture()?;
    fixture.traffic.wait_until_sent()?;
    let wire = fixture.stop_capture(capture)?;
    Ok((wire, BarrierDrops::read(node)?.since(before)))
}

/// Checks that no cleartext leaves, and that only barrier number `barrier` drops packets.
fn assert_barrier_suffices(fixture: &AttackFixture, barrier: usize) -> Result<()> {
    let (wire, dropped) = observe(fixture)?;
    check_no_cleartext(&wire)?;
    dropped.check_only(barrier)
}

/// Returns a random number less than `below`, so that each run kills the process at different
/// moments.
fn random_below(below: u32) -> Result<u32> {
    let mut bytes = [0; 4];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u32::from_ne_bytes(bytes) % below)
}

#[test]
fn start_and_stop_under_traffic_leak_nothing() -> Result<()> {
    let mut fixture = AttackFixture::prepare(Family::V4)?;
    fixture.inject_fault("start", |fixture| {
        fixture.mark_damaged(2);
        Ok(())
    });
    fixture.inject_fault("stop and start of one node", |fixture| {
        first_node(fixture)?.clear()?;
        fixture.rekey()
    });
    fixture.inject_fault("key rotation", AttackFixture::rekey);
    fixture.finish()
}

/// `underlay_audit` is attached only to the devices that the last apply found. Until the next
/// apply, a new device is protected by the other two barriers.
#[test]
fn moving_the_underlay_route_to_a_new_device_leaks_no_cleartext() -> Result<()> {
    const WIRE: &str = "wire1";
    const PORT: &str = "port1new";
    let fixture = AttackFixture::start(Family::V4)?;
    let (node, switch) = (first_node(&fixture)?, &fixture.lab.underlay.netns);
    let peer = fixture.lab.underlay.vtep(2, Family::V4)?;
    switch.ip(&format!(
        "link add {PORT} type veth peer name {WIRE} netns {}",
        node.netns.name()
    ))?;
    for (netns, device) in [(switch, PORT), (&node.netns, WIRE)] {
        netns.run("ethtool", &format!("-K {device} tx off tso off gso off"))?;
    }
    switch.ip(&format!("link set {PORT} master br0 up"))?;
    let capture = || {
        Capture::start(switch, &[PORT.to_owned()], Direction::Received)
            .map(Capture::checking_nonces)
    };
    let on_new = capture()?;
    let on_old = fixture.lab.capture()?;
    node.netns.ip(&format!("link set {WIRE} up"))?;
    node.netns.ip(&format!("route add {peer}/32 dev {WIRE}"))?;
    fixture.wait_for_traffic()?;
    check_no_cleartext(&fixture.stop_capture(on_old)?)?;
    let wire = fixture.stop_capture(on_new)?;
    check_no_cleartext(&wire)?;
    ensure!(
        wire.esp_count() > 0,
        "the route did not move: {}",
        wire.summary()
    );

    faults::delete_allow_policies(node)?;
    let on_new = capture()?;
    assert_barrier_suffices(&fixture, 2)?;
    check_no_cleartext(&fixture.stop_capture(on_new)?)?;

    node.apply(&fixture.lab.keyring)?;
    fixture.wait_for_traffic()?;
    faults::flush_policies(node)?;
    let on_new = capture()?;
    assert_barrier_suffices(&fixture, 3).context("the new device has no audit")?;
    check_no_cleartext(&fixture.stop_capture(on_new)?)
}

mod one_cluster {
    use overlay_tests::PerFamily;

    use super::*;

    static FIXTURES: PerFamily<AttackFixture> = PerFamily::new(
        || AttackFixture::start(Family::V4),
        || AttackFixture::start(Family::V6),
    );

    /// Runs `test` under traffic, after repairing the nodes that the previous test marked as damaged.
    fn with_fixture(
        family: Family,
        test: impl FnOnce(&mut AttackFixture) -> Result<()>,
    ) -> Result<()> {
        FIXTURES.with(family, |fixture| {
            fixture.repair()?;
            fixture.lab.renew_flow_leases()?;
            fixture.traffic.set_paused(false);
            fixture.wait_for_traffic()?;
            test(fixture)?;
            fixture.traffic.set_paused(true);
            Ok(())
        })
    }

    #[test]
    fn capture_sees_cleartext_without_xfrm_policies_and_underlay_audit() -> Result<()> {
        for family in Family::BOTH {
            with_fixture(family, |fixture| {
                let node = first_node(fixture)?;
                faults::flush_policies(node)?;
                faults::detach_audit(node)?;
                eventually(TIMEOUT, || {
                    let (wire, dropped) = observe(fixture)?;
                    ensure!(
                        wire.vxlan_count(VNI) > 10 && wire.count_containing(MARKER) > 10,
                        "the capture misses cleartext: {dropped:?}\n{}",
                        wire.summary()
                    );
                    ensure!(check_no_cleartext(&wire).is_err());
                    Ok(())
                })?;
                fixture.mark_damaged(1);
                Ok(())
            })?;
        }
        Ok(())
    }

    #[test]
    fn endpoint_tx_program_alone_drops_frames_without_an_outbound_sa() -> Result<()> {
        for family in Family::BOTH {
            with_fixture(family, |fixture| {
                for peer in &mut fixture.lab.node_mut(1)?.desired.peers {
                    peer.transmit = None;
                }
                let node = first_node(fixture)?;
                let applied = node.try_apply(&fixture.lab.keyring)?;
                ensure!(
                    applied.status == 1 && applied.stderr.contains("no transmit slot"),
                    "{applied:?}"
                );
                faults::flush_policies(node)?;
                faults::detach_audit(node)?;
                assert_barrier_suffices(fixture, 1)?;
                fixture.rekey()
            })?;
        }
        Ok(())
    }

    #[test]
    fn block_policy_alone_drops_packets_without_an_ipsec_policy() -> Result<()> {
        for family in Family::BOTH {
            with_fixture(family, |fixture| {
                let node = first_node(fixture)?;
                faults::delete_allow_policies(node)?;
                faults::detach_audit(node)?;
                assert_barrier_suffices(fixture, 2).context("policies deleted")?;
                faults::flush_states(node)?;
                assert_barrier_suffices(fixture, 2).context("SAs also deleted")?;
                fixture.rekey()
            })?;
        }
        Ok(())
    }

    #[test]
    fn block_policy_alone_drops_packets_that_lost_their_mark() -> Result<()> {
        for family in Family::BOTH {
            with_fixture(family, |fixture| {
                let node = first_node(fixture)?;
                faults::detach_audit(node)?;
                // Disable the flowtable fast path, which does not check the packet mark.
                maps::expire_flow_lease(node)?;
                faults::add_mark_clearing_rule(node)?;
                assert_barrier_suffices(fixture, 2)?;
                faults::remove_mark_clearing_rule(node)?;
                fixture.wait_for_traffic()?;
                fixture.mark_damaged(1);
                Ok(())
            })?;
        }
        Ok(())
    }

    #[test]
    fn underlay_audit_program_alone_drops_cleartext_that_xfrm_passes() -> Result<()> {
        for family in Family::BOTH {
            with_fixture(family, |fixture| {
                let node = first_node(fixture)?;
                faults::flush_policies(node)?;
                assert_barrier_suffices(fixture, 3).context("policies deleted")?;
                faults::flush_states(node)?;
                assert_barrier_suffices(fixture, 3).context("SAs also deleted")?;
                fixture.rekey()
            })?;
        }
        Ok(())
    }

    #[test]
    fn deleting_policies_and_sas_leaks_nothing_and_is_repaired() -> Result<()> {
        with_fixture(Family::V4, |fixture| {
            fixture.inject_fault("block policies", |fixture| {
                faults::delete_block_policies(first_node(fixture)?)
            });
            fixture.inject_fault("encryption policies", |fixture| {
                faults::delete_allow_policies(first_node(fixture)?)
            });
            fixture.inject_fault("all policies", |fixture| {
                faults::flush_policies(first_node(fixture)?)
            });
            fixture.inject_fault("all SAs", |fixture| {
                faults::flush_states(first_node(fixture)?)
            });
            fixture.inject_fault("all XFRM state on both nodes", |fixture| {
                fixture.mark_damaged(2);
                for node in &fixture.lab.nodes {
                    faults::flush_policies(node)?;
                    faults::flush_states(node)?;
                }
                Ok(())
            });
            fixture.finish()
        })
    }

    #[test]
    fn deleting_map_entries_leaks_nothing_and_is_repaired() -> Result<()> {
        with_fixture(Family::V4, |fixture| {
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
                fixture.inject_fault(map, |fixture| maps::clear(first_node(fixture)?, map));
            }
            fixture.inject_fault("config", |fixture| maps::zero_config(first_node(fixture)?));
            fixture.inject_fault("lanes", |fixture| maps::set_lanes(first_node(fixture)?, 0));
            fixture.inject_fault("lanes that have no SA", |fixture| {
                maps::set_lanes(first_node(fixture)?, 16)
            });
            fixture.finish()
        })
    }

    /// CVE-2023-28841: Docker sent cleartext when its firewall rules were missing. In that advisory,
    /// the cause was a missing kernel module, which the `vm_modules` tests cover.
    #[test]
    fn deleting_devices_and_rules_leaks_nothing_and_is_repaired() -> Result<()> {
        with_fixture(Family::V4, |fixture| {
            for device in ["ovl-xfrm", "ovl-datagrams", "ovl-hop", "ovl-in", "ovl-gro"] {
                fixture.inject_fault(device, |fixture| {
                    faults::delete_device(first_node(fixture)?, device)
                });
            }
            fixture.inject_fault("firewall", |fixture| {
                faults::flush_firewall(first_node(fixture)?)
            });
            fixture.inject_fault("audit", |fixture| {
                faults::detach_audit(first_node(fixture)?)
            });
            fixture.finish()
        })
    }

    #[test]
    fn deleting_flow_cache_state_under_traffic_leaks_no_cleartext() -> Result<()> {
        with_fixture(Family::V4, |fixture| {
            fixture.inject_fault("conntrack entries", |fixture| {
                faults::flush_conntrack(first_node(fixture)?)
            });
            fixture.inject_fault("flowtable", |fixture| {
                faults::delete_flow_table(first_node(fixture)?)
            });
            fixture.finish()
        })?;
        with_fixture(Family::V6, |fixture| {
            fixture.inject_fault("policies", |fixture| {
                faults::delete_allow_policies(first_node(fixture)?)
            });
            fixture.finish()
        })
    }

    /// Killing `overlay dataplane apply` leaves a partial configuration. Its steps are ordered so that
    /// no partial configuration leaks cleartext, and the next apply can complete the configuration.
    #[test]
    fn dataplane_apply_killed_at_any_moment_leaks_no_cleartext_and_is_repaired() -> Result<()> {
        /// Number of kills for each kind of apply. Each falls into its own part of the apply.
        const KILLS: u32 = 3;
        with_fixture(Family::V4, |fixture| {
            let timed_apply = |fixture: &AttackFixture, node| -> Result<Duration> {
                let started = Instant::now();
                fixture.lab.node(node)?.apply(&fixture.lab.keyring)?;
                Ok(started.elapsed())
            };
            first_node(fixture)?.clear()?;
            fixture.rekey()?;
            let full_time = timed_apply(fixture, 1)?;
            let rekey_time = timed_apply(fixture, 2)?;
            let mut interrupted = 0;
            for number in 0..2 * KILLS {
                let from_scratch = number % 2 == 0;
                let apply_time = if from_scratch { full_time } else { rekey_time };
                let after = apply_time * (number / 2 * 100 + random_below(100)?) / (KILLS * 100);
                let name = format!(
                    "killed after {} ms of {}",
                    after.as_millis(),
                    apply_time.as_millis()
                );
                fixture.inject_fault(&name, |fixture| {
                    if from_scratch {
                        first_node(fixture)?.clear()?;
                    }
                    fixture.rekey()?;
                    let mut apply = first_node(fixture)?.apply_command(&fixture.lab.keyring)?;
                    let running = BackgroundProcess::spawn(&mut apply)?;
                    thread::sleep(after);
                    let output = running.kill();
                    eprintln!("  {} lines done", output.stdout.lines().count());
                    interrupted += u32::from(output.status.code().is_none());
                    Ok(())
                });
            }
            ensure!(interrupted > 0, "every apply finished before it was killed");
            fixture.finish()
        })
    }
}
