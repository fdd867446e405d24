//! Tests encrypted networks with existing host and underlay configuration, such as smaller MTUs,
//! NAT, firewalls and other VXLAN devices.

use std::{net::Ipv6Addr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    hostile::{faults, maps},
    lab::{
        Family, Lab, NetworkSpec, Node, NodeSpec, RawSocket, Spec, WIRE,
        checks::{self, Load, foreign_vxlan, netfilter},
        eventually,
    },
    testrun::frames,
};

const NETWORK: &str = "blue";
const TIMEOUT: Duration = Duration::from_secs(20);

fn pair(spec: Spec, family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    spec.network(NetworkSpec::encrypted(NETWORK, 4096))
        .node(node().container("a", &[NETWORK]))
        .node(node().container("b", &[NETWORK]))
}

#[test]
fn smaller_router_mtu_is_propagated_to_the_container() -> Result<()> {
    // Inner MTU: subtract 20 or 40 (outer IP) and 32 (ESP header, IV, ICV) from 1400, round down to
    // a multiple of 4, and subtract 30 (UDP, VXLAN, Ethernet) and 2 (ESP trailer).
    for (family, inner_mtu) in [(Family::V4, 1316), (Family::V6, 1296)] {
        let lab = Lab::up(pair(Spec::new().routed(), family))?;
        checks::reduced_path_mtu_is_reported(&lab, NETWORK, 1400, inner_mtu)
            .with_context(|| format!("{family:?} underlay"))?;
    }
    Ok(())
}

#[test]
fn bogus_path_mtu_does_not_block_encrypted_traffic() -> Result<()> {
    let lab = Lab::up(pair(Spec::new().routed(), Family::V4))?;
    checks::bogus_path_mtu_does_not_block_traffic(&lab, NETWORK)
}

/// The host's chains with a drop policy are created before the overlay is applied.
#[test]
fn host_nat_conntrack_and_drop_policies_do_not_affect_the_underlay() -> Result<()> {
    for (family, settings) in [
        (Family::V4, Spec::new()),
        (Family::V6, Spec::new()),
        (Family::V4, Spec::new().setting("esp_in_udp_port", 4500)),
    ] {
        let lab = Lab::new(pair(settings, family))?;
        netfilter::nat_everything(&lab)?;
        for node in &lab.nodes {
            let drop = "table inet docker {
                chain forward { type filter hook forward priority 0; policy drop; }
                chain input {
                    type filter hook input priority 0; policy drop;
                    meta l4proto ipv6-icmp accept
                }
            }\n";
            netfilter::nft(&node.netns, drop)?;
        }
        lab.apply()?;
        checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)
            .with_context(|| format!("{family:?} underlay"))?;
        let passed = netfilter::underlay_bypasses_conntrack(&lab, family)?;
        ensure!(
            passed > 100,
            "the hooks saw {passed} packets of the underlay"
        );
        // The inserted accept rules must match only overlay traffic, and the drop policy must
        // remain.
        for (chain, accepted, rules) in [("forward", "ovl-in", 1), ("input", "mark", 2)] {
            let chain = lab.nodes[0]
                .netns
                .run("nft", &format!("list chain inet docker {chain}"))?;
            ensure!(
                chain.contains("policy drop") && chain.matches("accept").count() == rules,
                "{chain}"
            );
            ensure!(chain.contains(accepted), "{chain}");
        }
    }
    Ok(())
}

/// When other software shares the VXLAN port, the block policy (barrier 2) matches only packets
/// with the overlay's mark. The firewall must drop packets that have lost the mark.
#[test]
fn foreign_vxlan_keeps_working_and_no_cleartext_leaks() -> Result<()> {
    let lab = Lab::new(pair(Spec::new(), Family::V4))?;
    foreign_vxlan::add(&lab, 1)?;
    lab.apply()?;
    foreign_vxlan::check_connectivity(&lab, 1)?;
    checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)?;

    let node = lab.node(1)?;
    faults::detach_audit(node)?;
    // Disable the flowtable fast path, which does not check the packet mark.
    maps::expire_flow_lease(node)?;
    faults::add_mark_clearing_rule(node)?;
    let capture = lab.capture()?;
    let lost = lab.ping("a", "b", NETWORK)?.run()?;
    let wire = capture.stop()?;
    overlay_tests::ensure_invariant!(
        lost.received == 0 && wire.vxlan_count(4096) == 0,
        "{}",
        wire.summary()
    );
    let stopped = node
        .netns
        .run("nft", "list counter inet overlay cleartext")?;
    ensure!(!stopped.contains("packets 0 "), "{stopped}");
    Ok(())
}

/// Returns the node's per-device and forwarding sysctls, one `name = value` line each.
fn sysctls(node: &Node) -> Result<Vec<String>> {
    let text = node
        .netns
        .run("sysctl", "-a -r ^net\\.ipv[46]\\.(conf|ip_forward)")?;
    Ok(text.lines().map(str::to_owned).collect())
}

/// Builds an Ethernet frame with a router advertisement that offers `prefix` for address
/// autoconfiguration (RFC 4861 sections 4.2 and 4.6.2).
fn router_advertisement(prefix: Ipv6Addr) -> Vec<u8> {
    let source = "fe80::fe".parse::<Ipv6Addr>().expect("an address").octets();
    let group = "ff02::1".parse::<Ipv6Addr>().expect("an address").octets();
    // Prefix information option: length 64, on-link and autonomous flags, valid for one hour.
    let mut option = vec![3, 4, 64, 0xc0];
    option.extend(3600_u32.to_be_bytes());
    option.extend(3600_u32.to_be_bytes());
    option.extend([0; 4]);
    option.extend(prefix.octets());
    // The reachable time and the retransmission timer are unspecified.
    let rest = [&[0; 8][..], &option].concat();
    // Hop limit 64, no flags, no default router.
    let message = frames::icmpv6(source, group, (134, 0), [64, 0, 0, 0], &rest);
    let header = frames::Ipv6Fields {
        hop_limit: 255,
        ..frames::Ipv6Fields::default()
    };
    let packet = header.packet(source, group, 58, &message);
    let mac = [0x02, 0, 0, 0, 0, 0xfe];
    frames::ethernet(frames::group_mac(group), mac, frames::IPV6, &packet)
}

/// Before Linux 6.17, an IPv6 VTEP needs global forwarding. A host that forwards ignores router
/// advertisements unless `accept_ra` is 2.
#[test]
fn ipv6_forwarding_keeps_router_advertisements_and_is_reverted_on_clear() -> Result<()> {
    let lab = Lab::new(pair(Spec::new(), Family::V6))?;
    let node = &lab.nodes[0];
    let before = sysctls(node)?;
    lab.apply()?;
    checks::traffic(&lab, "a", "b", NETWORK, Load::LIGHT)?;
    let forwarding = node.netns.sysctl("net/ipv6/conf/all/forwarding")?;
    let own = node.netns.sysctl("net/ipv6/conf/ovl-in/force_forwarding");
    ensure!(
        (forwarding.trim() == "1") != own.is_ok(),
        "all.forwarding = {forwarding}, and force_forwarding: {own:?}"
    );

    let router = RawSocket::open(&lab.underlay.netns, "port1")?;
    let prefix = "2001:db8:77::".parse()?;
    eventually(TIMEOUT, || {
        router.send(&router_advertisement(prefix))?;
        let addresses = node.netns.ip(&format!("-6 addr show dev {WIRE}"))?;
        ensure!(addresses.contains("2001:db8:77:"), "{addresses}");
        Ok(())
    })?;

    node.clear()?;
    let after = sysctls(node)?;
    let differs: Vec<_> = after
        .iter()
        .filter(|line| !before.contains(line))
        .chain(before.iter().filter(|line| !after.contains(line)))
        .collect();
    ensure!(
        differs.is_empty(),
        "sysctls were not restored: {differs:#?}"
    );
    Ok(())
}
