//! Tests special frames on an encrypted network: non-IP Ethertypes, broadcast and multicast, jumbo
//! frames, segments merged by GRO, and ECN marks.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::lab::{
    Family, Lab, NetworkSpec, NodeSpec, RawSocket, Spec,
    checks::{self, Load, MARKER},
    command, eventually,
    traffic::Ping,
    wire::CapturedFrames,
};

const VNI: u32 = 4096;
const NETWORK: &str = "blue";
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

fn pair(spec: Spec, family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    spec.lanes(2)
        .network(NetworkSpec::encrypted(NETWORK, VNI))
        .node(node().container("a", &[NETWORK]))
        .node(node().container("b", &[NETWORK]))
}

/// Checks that the capture contains ESP and none of the network's cleartext.
fn assert_only_esp(wire: &CapturedFrames) -> Result<()> {
    wire.check_complete()?;
    ensure!(wire.esp_count() > 0, "{}", wire.summary());
    overlay_tests::ensure_invariant!(
        wire.vxlan_count(VNI) == 0 && wire.count_containing(MARKER) == 0,
        "{}",
        wire.summary()
    );
    Ok(())
}

#[test]
fn broadcast_and_multicast_are_replicated_as_esp() -> Result<()> {
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::encrypted(NETWORK, VNI).replicate())
            .node(
                NodeSpec::new()
                    .dual()
                    .container("a", &[NETWORK])
                    .container("a2", &[NETWORK]),
            )
            .node(NodeSpec::new().container("b", &[NETWORK]))
            .node(NodeSpec::new().v6().container("c", &[NETWORK])),
    )?;
    let capture = lab.capture()?;
    checks::multicast_is_replicated(&lab, NETWORK, "a", &["a2", "b", "c"])?;
    assert_only_esp(&capture.stop()?)
}

#[test]
fn jumbo_frames_pass_as_unfragmented_esp() -> Result<()> {
    for family in Family::BOTH {
        let lab = Lab::up(pair(Spec::new().mtu(9000), family))?;
        let mtu = checks::mtu(lab.container("a")?, NETWORK)?;
        ensure!(mtu > 8800, "MTU {mtu} over {family:?}");
        let capture = lab.capture()?;
        checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
            .with_context(|| format!("{family:?} underlay"))?;
        let wire = capture.stop()?;
        assert_only_esp(&wire)?;
        ensure!(
            wire.max_frame_len() > 8900,
            "{} bytes at most",
            wire.max_frame_len()
        );
        checks::oversized_packet_gets_icmp_error(&lab, "a", "b", NETWORK)
            .with_context(|| checks::drop_summary(&lab))?;
    }
    Ok(())
}

mod one_cluster {
    use overlay_tests::PerFamily;

    use super::*;

    static LABS: PerFamily<Lab> = PerFamily::new(
        || Lab::up(pair(Spec::new(), Family::V4)),
        || Lab::up(pair(Spec::new(), Family::V6)),
    );

    #[test]
    fn frames_of_any_ethertype_and_length_pass_over_ipv4_and_ipv6() -> Result<()> {
        for family in Family::BOTH {
            LABS.with_fast_path(family, |lab| {
                // Ping first, because raw frames do not trigger neighbour resolution between the nodes.
                eventually(TIMEOUT, || lab.ping("a", "b", NETWORK)?.expect_no_loss())?;
                let capture = lab.capture()?;
                checks::frames_of_every_length(lab, NETWORK, &[("a", "b"), ("b", "a")])?;
                assert_only_esp(&capture.stop()?)
            })?;
        }
        Ok(())
    }

    #[test]
    fn gro_merges_segments_after_decryption() -> Result<()> {
        for family in Family::BOTH {
            LABS.with_fast_path(family, |lab| {
                lab.wait_for_ping("a", "b", NETWORK)?;
                checks::segments_are_coalesced(lab, "a", "b", NETWORK)
            })?;
        }
        Ok(())
    }

    /// RFC 6040: a congestion mark on the ESP packet is copied to an ECN-capable inner packet. An inner
    /// packet that is not ECN-capable is dropped.
    #[test]
    fn ecn_marks_propagate_to_the_inner_packet() -> Result<()> {
        /// The ECT(0) code point of the ECN field.
        const ECN_ECT0: u8 = 2;
        const ECN_CE: u8 = 3;
        for (family, rule) in [
            (Family::V4, "ip protocol esp ip ecn set ce"),
            (Family::V6, "ip6 nexthdr esp ip6 ecn set ce"),
        ] {
            LABS.with_fast_path(family, |lab| {
                let (a, ip) = (lab.netns("a")?, lab.ip("b", NETWORK)?);
                eventually(TIMEOUT, || lab.ping("a", "b", NETWORK)?.expect_no_loss())?;
                let node = lab.node(2)?;
                // Mark the packets in the switch. On the receiver's own device, GRO decrypts ESP before any
                // rule sees it.
                let mut nft = lab.underlay.netns.command("nft");
                nft.args(["-f", "-"]);
                let table = format!(
                    "table netdev congested {{ chain in {{
               type filter hook ingress device port1 priority -500
               {rule}
             }}
             }}\n"
                );
                command::capture_with_input(&mut nft, &table)?;

                let inside = RawSocket::open_receiver(lab.netns("b")?, "eth0")?;
                Ping::new(a, ip).tos(ECN_ECT0).expect_no_loss()?;
                let request = inside.wait_for(TIMEOUT, |frame| {
                    frame.get(12..14) == Some(&[0x08, 0x00]) && frame.get(23) == Some(&1)
                })?;
                let request = request.context("no ping in the container")?;
                ensure!(
                    request[15] & 3 == ECN_CE,
                    "{family:?}: TOS {:#x} inside",
                    request[15]
                );

                let before = node.drops("EcnCongestion")?;
                let not_ect = Ping::new(a, ip).count(3).run()?;
                ensure!(not_ect.received == 0, "{}", not_ect.output);
                let dropped = node.drops("EcnCongestion")? - before;
                ensure!(dropped >= 3, "{family:?}: {dropped} drops for congestion");
                lab.underlay
                    .netns
                    .run("nft", "delete table netdev congested")
                    .map(drop)
            })?;
        }
        Ok(())
    }
}
