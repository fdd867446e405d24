//! Tests unencrypted networks with existing host and underlay configuration, such as smaller MTUs,
//! NAT and other VXLAN devices.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::lab::{
    Family, Lab, Spec,
    checks::{self, Load, foreign_vxlan, netfilter},
};

use crate::plain_traffic::{check_all_traffic, pair};

const NETWORK: &str = "green";

#[test]
fn all_traffic_passes_through_a_router_and_adapts_to_its_mtu() -> Result<()> {
    // Inner MTU: subtract 20 or 40 (outer IP) and 30 (UDP, VXLAN, Ethernet) from 1400.
    for (family, inner_mtu) in [(Family::V4, 1350), (Family::V6, 1330)] {
        let lab = Lab::up(pair(Spec::new().routed(), family))?;
        check_all_traffic(&lab)
            .and_then(|()| checks::reduced_path_mtu_is_reported(&lab, NETWORK, 1400, inner_mtu))
            .with_context(|| format!("{family:?} underlay"))?;
    }
    Ok(())
}

#[test]
fn bogus_path_mtu_does_not_block_unencrypted_traffic() -> Result<()> {
    let lab = Lab::up(pair(Spec::new().routed(), Family::V4))?;
    checks::bogus_path_mtu_does_not_block_traffic(&lab, NETWORK)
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
fn generic_and_native_xdp_pass_all_traffic_up_to_jumbo_frames() -> Result<()> {
    for mode in ["generic", "native"] {
        let spec = Spec::new().mtu(9000).setting("xdp", mode);
        let lab = Lab::up(pair(spec, Family::V4)).with_context(|| format!("xdp = {mode}"))?;
        let link = lab.nodes[0].netns.ip("-d link show dev wire0")?;
        ensure!(link.contains("prog/xdp"), "no XDP program: {link}");
        ensure!(link.contains("xdpgeneric") == (mode == "generic"), "{link}");
        ensure!(checks::mtu(lab.container("a")?, NETWORK)? == 8950);
        checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
            .with_context(|| format!("xdp = {mode}"))?;
    }
    Ok(())
}
