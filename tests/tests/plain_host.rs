//! Tests unencrypted networks with existing host and underlay configuration, such as smaller MTUs,
//! NAT and other VXLAN devices.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::lab::{
    Family, Lab, NetworkSpec, NodeSpec, Spec,
    checks::{self, Load, foreign_vxlan, netfilter},
    eventually,
};

const NETWORK: &str = "green";

fn pair(spec: Spec, family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    spec.network(NetworkSpec::plain(NETWORK, 4097))
        .node(node().container("a", &[NETWORK]))
        .node(node().container("b", &[NETWORK]))
}

#[test]
fn smaller_router_mtu_is_propagated_to_the_container() -> Result<()> {
    // Inner MTU: subtract 20 or 40 (outer IP) and 30 (UDP, VXLAN, Ethernet) from 1400.
    for (family, inner_mtu) in [(Family::V4, 1350), (Family::V6, 1330)] {
        let lab = Lab::up(pair(Spec::new().routed(), family))?;
        checks::reduced_path_mtu_is_reported(&lab, NETWORK, 1400, inner_mtu)
            .with_context(|| format!("{family:?} underlay"))?;
    }
    Ok(())
}

#[test]
fn bogus_path_mtu_does_not_block_unencrypted_traffic() -> Result<()> {
    let lab = Lab::up(pair(Spec::new().routed(), Family::V4))?;
    checks::bogus_path_mtu_does_not_block_traffic(&lab, NETWORK)
}

#[test]
fn next_hops_survive_a_carrier_flap() -> Result<()> {
    for family in Family::BOTH {
        let lab = Lab::up(pair(Spec::new(), family))?;
        lab.ping("a", "b", NETWORK)?.expect_no_loss()?;
        // No agent is running, so the kernel must resolve the next hops again on its own.
        for state in ["down", "up"] {
            lab.underlay.netns.ip(&format!("link set port1 {state}"))?;
            std::thread::sleep(Duration::from_millis(200));
        }
        eventually(Duration::from_secs(30), || {
            lab.ping("a", "b", NETWORK)?.count(1).expect_no_loss()
        })
        .with_context(|| format!("{family:?} underlay: {}", checks::drop_summary(&lab)))?;
    }
    Ok(())
}

/// A veth device rejects a native XDP program if the device has fewer receive queues than its peer
/// has transmit queues.
#[test]
fn xdp_attach_failure_warns_and_the_network_works() -> Result<()> {
    let lab = Lab::new(pair(Spec::new().setting("xdp", "native"), Family::V4))?;
    if lab.underlay.netns.run("ethtool", "-L port1 tx 2").is_err() {
        println!("SKIPPED: a veth has only one queue on a single CPU");
        return Ok(());
    }
    lab.nodes[1].apply(&lab.keyring)?;
    let applied = lab.nodes[0].apply(&lab.keyring)?;
    ensure!(
        applied.stderr.contains("warning: wire0 runs without XDP"),
        "{applied:?}"
    );
    checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
}

#[test]
fn host_nat_and_conntrack_do_not_affect_the_underlay() -> Result<()> {
    for family in Family::BOTH {
        let lab = Lab::new(pair(Spec::new(), family))?;
        netfilter::nat_everything(&lab)?;
        lab.apply()?;
        checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
            .with_context(|| format!("{family:?} underlay"))?;
        netfilter::underlay_bypasses_conntrack(&lab, family)?;
    }
    Ok(())
}

#[test]
fn foreign_vxlan_coexists_with_the_overlay() -> Result<()> {
    let lab = Lab::new(pair(Spec::new(), Family::V4))?;
    foreign_vxlan::add(&lab, 1)?;
    lab.apply()?;
    // The other VXLAN device may also be created after the overlay, as happens during boot.
    foreign_vxlan::add(&lab, 2)?;
    for vni in [1, 2] {
        foreign_vxlan::check_connectivity(&lab, vni)?;
    }
    checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
}

#[test]
fn xdp_passes_jumbo_frames() -> Result<()> {
    for mode in ["generic", "native"] {
        let spec = Spec::new().mtu(9000).setting("xdp", mode);
        let lab = Lab::up(pair(spec, Family::V4)).with_context(|| format!("xdp = {mode}"))?;
        let link = lab.nodes[0].netns.ip("-d link show dev wire0")?;
        ensure!(link.contains("prog/xdp"), "no XDP program: {link}");
        ensure!(checks::mtu(lab.container("a")?, NETWORK)? == 8950);
        checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
            .with_context(|| format!("xdp = {mode}"))?;
    }
    Ok(())
}

#[test]
fn gro_merges_segments_before_decapsulation() -> Result<()> {
    for family in Family::BOTH {
        let lab = Lab::up(pair(Spec::new(), family))?;
        lab.wait_for_ping("a", "b", NETWORK)?;
        checks::segments_are_coalesced(&lab, "a", "b", NETWORK)
            .with_context(|| format!("{family:?} underlay"))?;
    }
    Ok(())
}
