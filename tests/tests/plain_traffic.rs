//! Tests traffic over unencrypted networks between overlay nodes.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::lab::{
    Family, Lab, NetworkSpec, NodeSpec, Spec,
    checks::{self, Load, MARKER},
};

const VNI: u32 = 4097;

pub fn pair(spec: Spec, family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    spec.network(NetworkSpec::plain("green", VNI))
        .node(node().container("a", &["green"]))
        .node(node().container("b", &["green"]))
}

pub fn check_all_traffic(lab: &Lab) -> Result<()> {
    let capture = lab.capture()?;
    checks::traffic(lab, "a", "b", "green", Load::FULL)?;
    let wire = capture.stop()?;
    ensure!(wire.vxlan_count(VNI) > 1000, "{}", wire.summary());
    ensure!(wire.count_containing(MARKER) > 1000, "{}", wire.summary());
    ensure!(wire.esp_count() == 0, "{}", wire.summary());
    let largest = wire.max_frame_len();
    ensure!(
        (1..=lab.spec.mtu as usize + 14).contains(&largest),
        "larger than the wire's MTU: {largest}"
    );
    checks::oversized_packet_gets_icmp_error(lab, "a", "b", "green")
        .with_context(|| checks::drop_summary(lab))
}

mod one_cluster {
    use std::time::Duration;

    use overlay_tests::PerFamily;

    use super::*;

    static LABS: PerFamily<Lab> = PerFamily::new(
        || Lab::up(pair(Spec::new(), Family::V4)),
        || Lab::up(pair(Spec::new(), Family::V6)),
    );

    #[test]
    fn all_traffic_passes_over_ipv4() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| check_all_traffic(lab))
    }

    #[test]
    fn all_traffic_passes_over_ipv6() -> Result<()> {
        LABS.with_fast_path(Family::V6, |lab| check_all_traffic(lab))
    }

    #[test]
    fn gro_merges_segments_before_decapsulation() -> Result<()> {
        Family::BOTH.into_iter().try_for_each(|family| {
            LABS.with_fast_path(family, |lab| {
                lab.wait_for_ping("a", "b", "green")?;
                checks::segments_are_coalesced(lab, "a", "b", "green")
            })
        })
    }

    #[test]
    fn next_hops_survive_a_carrier_flap() -> Result<()> {
        Family::BOTH.into_iter().try_for_each(|family| {
            LABS.with_fast_path(family, |lab| {
                lab.ping("a", "b", "green")?.expect_no_loss()?;
                // No agent is running, so the kernel must resolve the next hops again on its own.
                for state in ["down", "up"] {
                    lab.underlay.netns.ip(&format!("link set port1 {state}"))?;
                    std::thread::sleep(Duration::from_millis(200));
                }
                lab.wait_for_ping("a", "b", "green")
                    .with_context(|| checks::drop_summary(lab))
            })
        })
    }
}

#[test]
fn all_traffic_passes_with_jumbo_frames() -> Result<()> {
    let lab = Lab::up(pair(Spec::new().mtu(9000), Family::V4))?;
    ensure!(checks::mtu(lab.container("a")?, "green")? == 8950);
    checks::traffic(&lab, "a", "b", "green", Load::FULL)?;
    checks::oversized_packet_gets_icmp_error(&lab, "a", "b", "green")
        .with_context(|| checks::drop_summary(&lab))
}

#[test]
fn all_traffic_passes_with_offloads_on_the_wire() -> Result<()> {
    let lab = Lab::up(pair(Spec::new().offloads(), Family::V4))?;
    checks::traffic(&lab, "a", "b", "green", Load::FULL)
}

#[test]
fn same_node_traffic_bypasses_the_underlay() -> Result<()> {
    let spec = Spec::new()
        .network(NetworkSpec::plain("green", VNI))
        .node(
            NodeSpec::new()
                .container("a", &["green"])
                .container("b", &["green"]),
        )
        .node(NodeSpec::new());
    let lab = Lab::new(spec)?;
    lab.node(1)?.apply(&lab.keyring)?;
    let capture = lab.capture()?;
    checks::traffic(&lab, "a", "b", "green", Load::LIGHT)?;
    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.vxlan_count(VNI) == 0, "{}", wire.summary());
    Ok(())
}
