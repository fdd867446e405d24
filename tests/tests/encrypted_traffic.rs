//! Tests that traffic passes over encrypted networks, and appears on the underlay only as ESP.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::lab::{
    Family, Lab, NetworkSpec, NodeSpec, Spec,
    checks::{self, GROWING_TRANSFERS, Load, MARKER},
    traffic::{Stream, UdpEcho, transfer},
    wire::{Capture, CapturedFrames, Direction, Esp},
};

const BLUE: u32 = 4096;
const GREEN: u32 = 4097;

fn pair(family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    Spec::new()
        .lanes(2)
        .network(NetworkSpec::encrypted("blue", BLUE))
        .network(NetworkSpec::plain("green", GREEN))
        .node(node().container("a", &["blue", "green"]))
        .node(node().container("b", &["blue", "green"]))
}

/// Adds one overlay node and one node that uses only the stock kernel's VXLAN and IPsec.
fn pair_with_stock_node(spec: Spec, family: Family) -> Spec {
    spec.network(NetworkSpec::encrypted("blue", BLUE).mtu(1360))
        .node(NodeSpec::new().family(family).container("ours", &["blue"]))
        .node(
            NodeSpec::stock()
                .family(family)
                .container("theirs", &["blue"]),
        )
}

/// Checks that an oversized packet triggers an ICMP error, and that a second apply changes nothing.
fn check_pmtu_and_idempotent_apply(lab: &Lab) -> Result<()> {
    checks::oversized_packet_gets_icmp_error(lab, "a", "b", "blue")
        .with_context(|| checks::drop_summary(lab))?;
    for node in &lab.nodes {
        let again = node.apply(&lab.keyring)?;
        ensure!(again.changes()? == 0, "a second apply: {again:?}");
    }
    Ok(())
}

/// Checks that the encrypted network's traffic appears only as ESP, and that no overlay node
/// repeats a nonce.
fn assert_only_esp(lab: &Lab, wire: &CapturedFrames) -> Result<()> {
    wire.check_complete()?;
    ensure!(wire.esp_count() > 100, "{}", wire.summary());
    overlay_tests::ensure_invariant!(
        wire.vxlan_count(BLUE) == 0,
        "cleartext on the wire: {}",
        wire.summary()
    );
    // Exclude stock nodes, which repeat nonces over IPv6. `esp6_xmit` (net/ipv6/esp6_offload.c)
    // derives a GSO packet's IVs from the next sequence number, and so reuses the last IVs. See
    // docs/development/decisions.md.
    let is_from_overlay_node = |esp: &Esp| lab.nodes.iter().any(|node| node.index == esp.spi >> 12);
    let mut repeated = wire.repeated_nonces();
    repeated.retain(is_from_overlay_node);
    overlay_tests::ensure_invariant!(repeated.is_empty(), "nonces repeated: {repeated:?}");
    Ok(())
}

/// Checks that traffic passes as ESP in UDP, with one source port per SA lane. No agent is running,
/// because `overlay dataplane apply` has exited.
fn check_esp_in_udp(family: Family, xdp: &str) -> Result<()> {
    const PORT: u16 = 4500;
    let spec = pair(family)
        .setting("esp_in_udp_port", PORT)
        .setting("xdp", xdp);
    let lab = Lab::up(spec)?;
    let capture = lab.capture()?;
    checks::traffic(&lab, "a", "b", "blue", Load::LIGHT)?;
    let wire = capture.stop()?;
    assert_only_esp(&lab, &wire)?;
    ensure!(
        wire.count_containing(MARKER) == 0,
        "the plaintext is on the wire"
    );
    let plain_esp = wire
        .esp_headers()
        .filter(|esp| esp.udp_source_port.is_none());
    ensure!(plain_esp.count() == 0, "{}", wire.summary());
    let flows: BTreeSet<(IpAddr, u32, Option<u16>)> = wire
        .esp_headers()
        .map(|esp| (esp.source, esp.spi, esp.udp_source_port))
        .collect();
    let ports: BTreeSet<_> = flows
        .iter()
        .map(|(source, _, port)| (source, port))
        .collect();
    ensure!(
        flows.len() == 4 && ports.len() == 4,
        "two nodes with two lanes each: {flows:x?}"
    );

    check_pmtu_and_idempotent_apply(&lab)
}

#[test]
fn esp_in_udp_over_ipv4_has_a_source_port_per_sa_lane() -> Result<()> {
    check_esp_in_udp(Family::V4, "off")
}

#[test]
fn esp_in_udp_over_ipv6_has_a_source_port_per_sa_lane() -> Result<()> {
    check_esp_in_udp(Family::V6, "off")
}

#[test]
fn esp_in_udp_passes_generic_xdp() -> Result<()> {
    check_esp_in_udp(Family::V4, "generic")
}

#[test]
fn interoperates_with_stock_kernel_esp_in_udp() -> Result<()> {
    for family in Family::BOTH {
        let lab = Lab::up(pair_with_stock_node(
            Spec::new().setting("esp_in_udp_port", 4500),
            family,
        ))?;
        let capture = lab.capture()?;
        checks::traffic(&lab, "ours", "theirs", "blue", Load::LIGHT)
            .with_context(|| format!("{family:?} underlay"))?;
        let wire = capture.stop()?;
        assert_only_esp(&lab, &wire)?;
        ensure!(wire.count_containing(MARKER) == 0);
        let plain_esp = wire
            .esp_headers()
            .filter(|esp| esp.udp_source_port.is_none());
        ensure!(plain_esp.count() == 0, "{}", wire.summary());
    }
    Ok(())
}

#[test]
fn interoperates_with_stock_kernel_transport_mode() -> Result<()> {
    for family in Family::BOTH {
        let lab = Lab::up(pair_with_stock_node(Spec::new().lanes(2), family))?;
        let capture = lab.capture()?;
        checks::traffic(&lab, "ours", "theirs", "blue", Load::LIGHT)
            .with_context(|| format!("{family:?} underlay"))?;
        checks::traffic(&lab, "theirs", "ours", "blue", Load::LIGHT)
            .with_context(|| format!("{family:?} underlay"))?;
        let wire = capture.stop()?;
        assert_only_esp(&lab, &wire)?;
        ensure!(wire.count_containing(MARKER) == 0);
    }
    Ok(())
}

mod one_cluster {
    use overlay_tests::PerFamily;

    use super::*;

    static LABS: PerFamily<Lab> =
        PerFamily::new(|| Lab::up(pair(Family::V4)), || Lab::up(pair(Family::V6)));

    fn check_all_traffic(family: Family) -> Result<()> {
        LABS.with_fast_path(family, |lab| {
            let capture = lab.capture()?;
            let load = Load {
                transfer: 512 << 10,
                flows: 50,
            };
            checks::traffic(lab, "a", "b", "blue", load)?;
            let wire = capture.stop()?;
            assert_only_esp(lab, &wire)?;
            ensure!(
                wire.count_containing(MARKER) == 0,
                "the plaintext is on the wire"
            );

            // Control case: the search finds the marker when the same traffic is unencrypted.
            let capture = lab.capture()?;
            checks::traffic(lab, "a", "b", "green", Load::LIGHT)?;
            let wire = capture.stop()?;
            ensure!(wire.vxlan_count(GREEN) > 100, "{}", wire.summary());
            ensure!(wire.esp_count() == 0, "{}", wire.summary());
            ensure!(
                wire.count_containing(MARKER) > 100,
                "the search finds nothing"
            );

            check_pmtu_and_idempotent_apply(lab)
        })
    }

    #[test]
    fn all_traffic_passes_as_esp_over_ipv4() -> Result<()> {
        check_all_traffic(Family::V4)
    }

    #[test]
    fn all_traffic_passes_as_esp_over_ipv6() -> Result<()> {
        check_all_traffic(Family::V6)
    }

    #[test]
    fn gso_packets_are_not_segmented_before_esp() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| {
            let (a, b, ip) = (lab.netns("a")?, lab.netns("b")?, lab.ip("b", "blue")?);
            let mut sizes = Vec::new();
            loop {
                let inside =
                    Capture::start(&lab.nodes[0].netns, &["ovl-in".into()], Direction::Both)?;
                let capture = lab.capture()?;
                transfer(a, b, ip, GROWING_TRANSFERS[sizes.len()], MARKER)?;
                let before_esp = inside.stop()?.max_frame_len();
                let wire = capture.stop()?;
                assert_only_esp(lab, &wire)?;
                let on_the_wire = wire.max_frame_len();
                ensure!(on_the_wire <= 1514, "{on_the_wire} bytes on the wire");
                sizes.push((before_esp, on_the_wire));
                if before_esp > 3 * on_the_wire {
                    break;
                }
                ensure!(
                    sizes.len() < GROWING_TRANSFERS.len(),
                    "segmented before ESP: {sizes:?} bytes"
                );
            }
            // If a packet were segmented after its sequence number was assigned, the receiver would count
            // the segments as replays.
            let before = lab.counters()?;
            transfer(a, b, ip, 1 << 20, MARKER)?;
            for (name, counters) in lab.counters()? {
                let errors = counters.since(&before[&name]).xfrm_errors();
                ensure!(errors.is_empty(), "{name}: {errors}");
            }
            Ok(())
        })
    }

    #[test]
    fn keys_rotate_under_traffic_without_loss() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| {
            lab.wait_for_ping("a", "b", "blue")?;
            let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", "blue")?, 7)?;
            let capture = lab.capture()?;
            // Keep the rate low enough for an emulated CPU to run the applies concurrently.
            let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
            let rotation = |lab: &mut Lab| -> Result<()> {
                for (epoch, slot) in [(2, 2), (3, 3)] {
                    lab.stage(epoch, slot)?;
                    lab.activate(epoch, slot)?;
                    std::thread::sleep(Duration::from_millis(200));
                    lab.retire(slot - 1)?;
                }
                Ok(())
            };
            let rotated = rotation(lab);
            std::thread::sleep(Duration::from_millis(200));
            let result = stream.stop()?;
            rotated?;
            result
                .expect_no_loss()
                .with_context(|| checks::drop_summary(lab))?;
            let wire = capture.stop()?;
            assert_only_esp(lab, &wire)?;
            let mut slots: Vec<u32> = wire.esp_headers().map(|esp| esp.spi >> 4 & 0xff).collect();
            slots.sort_unstable();
            slots.dedup();
            ensure!(slots == [1, 2, 3], "slots on the wire: {slots:?}");
            for node in &lab.nodes {
                let states = node.netns.ip("xfrm state")?;
                let count = states.matches("proto esp spi").count();
                ensure!(
                    count == 4,
                    "{count} SAs of 2 lanes and 2 directions: {states}"
                );
            }
            Ok(())
        })
    }
}
