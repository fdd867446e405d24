//! Tests a LAN that is routed without SNAT, and then loses its router.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{WIRE, eventually, traffic::wait_for_source},
};

use super::{DB, attach_host, expect_refusal, host, lans::add_lan};
use crate::plain_gateways::{cluster, datagram_arrives};

const LANS: &str = "--owns=192.168.7.0/24 --owns=fd00:7::/64";
/// An address in the LAN that the external network has too.
const DECOY: &str = "192.168.7.6";

/// Waits until node 1 reports the LAN, and checks that neither its host nor its container leaks.
fn check_blocked(cluster: &Cluster) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let problems = cluster.status(1)?["problems"].to_string();
        ensure!(problems.contains("release-lan blue"), "{problems}");
        Ok(())
    })?;
    for address in [DECOY, "fd00:7::6"] {
        let route = host(cluster, 1)?.ip(&format!("route get {address}"));
        let leaves = route.as_ref().is_ok_and(|it| it.contains(WIRE));
        ensure_invariant!(!leaves, "{address} follows the default route: {route:?}");
    }
    let (container, outside) = (cluster.lab.netns("a")?, &cluster.lab.underlay.netns);
    let leaks = datagram_arrives(container, "10.0.9.2", outside, DECOY)?;
    ensure_invariant!(!leaks, "the LAN's traffic leaves as egress");
    Ok(())
}

#[test]
fn lan_sees_overlay_addresses_and_stays_blocked_without_its_router() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.attach("a", "blue", &["--ip=10.0.9.2", "--ip=fd00:9::2"])?;
    attach_host(&cluster, 1, "--ip=10.0.9.201 --owns=10.30.0.0/24")?;
    for (subnet, remedy) in [
        ("10.30.0.0/24", "overlay apply"),
        ("203.0.113.0/24", "allow-owns --add 203.0.113.0/24"),
    ] {
        let line = format!("endpoint attach blue --host --owns={subnet}");
        expect_refusal(&cluster, 2, &line, remedy)?;
    }
    cluster.overlay(1, &["node", "allow-owns", "--add", "203.0.113.0/24"])?;

    let machine = add_lan(&cluster)?;
    machine.ip("route add default via 192.168.7.1")?;
    machine.ip("route add default via fd00:7::1")?;
    let (container, outside) = (cluster.lab.netns("a")?, &cluster.lab.underlay.netns);
    outside.ip(&format!("addr add {DECOY}/32 dev lo"))?;
    let router = format!("--ip={DB} --name=router {LANS}");
    attach_host(&cluster, 2, &format!("{router} --owns=203.0.113.0/24"))?;
    wait_for_source(container, "192.168.7.5:80", machine, "192.168.7.1")?;
    attach_host(&cluster, 2, "--no-snat")?;
    wait_for_source(container, "192.168.7.5:80", machine, "10.0.9.2")?;
    wait_for_source(container, "[fd00:7::5]:80", machine, "fd00:9::2")?;
    wait_for_source(host(&cluster, 1)?, "192.168.7.5:80", machine, "10.0.9.201")?;

    expect_refusal(&cluster, 1, "network release-lan blue 0.0.0.0/0", "no LAN")?;
    cluster.overlay(2, &["endpoint", "detach", "blue", "router"])?;
    check_blocked(&cluster)?;
    attach_host(&cluster, 2, &router)?;
    wait_for_source(container, "192.168.7.5:80", machine, "192.168.7.1")?;
    cluster.overlay(1, &["network", "release-lan", "blue", "203.0.113.0/24"])?;
    eventually(SETTLE_TIMEOUT, || {
        let problems = cluster.status(1)?["problems"].to_string();
        ensure!(!problems.contains("lan_without_router"), "{problems}");
        Ok(())
    })?;

    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-2"])?;
    check_blocked(&cluster)?;
    cluster.overlay(1, &["network", "release-lan", "blue", "192.168.7.0/24"])?;
    let (server, uplink) = (format!("{DECOY}:80"), cluster.address(1)?.to_string());
    wait_for_source(container, &server, outside, &uplink)?;
    wait_for_source(host(&cluster, 1)?, &server, outside, &uplink)
}
