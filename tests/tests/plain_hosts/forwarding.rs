//! Tests the traffic that an attached host forwards for its own NAT rules and bridges.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        Netns, eventually,
        traffic::{observed_source, wait_for_source},
    },
};

use super::{DB, apply, attach_host, host, wait_until_closed};
use crate::plain_gateways::{cluster, datagram_arrives};

/// Connects `guest` as 172.30.0.2 to the new bridge `guests` of `host`.
pub(super) fn add_bridge(host: &Netns, guest: &Netns) -> Result<()> {
    host.ip("link add guests up type bridge")?;
    host.ip("addr add 172.30.0.1/24 dev guests")?;
    host.ip(&format!(
        "link add guest master guests up type veth peer name guest netns {}",
        guest.name()
    ))?;
    guest.ip("addr add 172.30.0.2/24 dev guest")?;
    guest.ip("link set guest up")?;
    guest.ip("route add default via 172.30.0.1")?;
    host.set_sysctl("net/ipv4/ip_forward", "1")
}

/// Connects the namespace `d` to node 2 like a container on Docker's bridge, with a published port. Node 2
/// also forwards a port of its own address to node 1.
fn add_bridge_and_nat(cluster: &Cluster) -> Result<&Netns> {
    let (two, guest) = (host(cluster, 2)?, cluster.lab.netns("d")?);
    add_bridge(two, guest)?;
    two.run(
        "nft",
        "add table ip admin ; \
         add chain ip admin pre { type nat hook prerouting priority dstnat ; } ; \
         add rule ip admin pre tcp dport 8080 dnat to 172.30.0.2:80 ; \
         add rule ip admin pre tcp dport 8081 dnat to 10.0.9.201:80 ; \
         add chain ip admin post { type nat hook postrouting priority srcnat ; } ; \
         add rule ip admin post ct status dnat ip daddr 10.0.9.201 masquerade ; \
         add chain ip admin filter { type filter hook forward priority 0 ; }",
    )?;
    Ok(guest)
}

#[test]
fn attached_host_forwards_for_its_own_nat_rules_and_bridges() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    cluster.create_network("red", &["--subnet=10.0.8.0/24", "--opt=egress"])?;
    cluster.attach("b", "red", &["--ip=10.0.8.2", "--label=app=web"])?;
    let guest = add_bridge_and_nat(&cluster)?;
    attach_host(&cluster, 1, "--ip=10.0.9.201")?;
    attach_host(&cluster, 2, &format!("--ip={DB}"))?;
    let (one, two) = (host(&cluster, 1)?, host(&cluster, 2)?);
    let (published, outside) = (format!("{DB}:8080"), &cluster.lab.underlay.netns);
    wait_for_source(one, &published, guest, "10.0.9.201")?;
    wait_for_source(outside, &format!("{}:8081", cluster.address(2)?), one, DB)?;
    ensure_invariant!(
        !datagram_arrives(guest, "172.30.0.2", one, "10.0.9.201")?,
        "a bridge reaches the network by default"
    );
    one.ip(&format!("route add 172.30.0.2 via {DB}"))?;
    ensure_invariant!(
        !datagram_arrives(one, "10.0.9.201", guest, "172.30.0.2")?,
        "the host forwards a packet that it has not translated"
    );

    two.run("nft", "add rule ip admin pre udp dport 9 dnat to 10.0.8.2")?;
    let (red, public) = (cluster.lab.netns("b")?, cluster.address(2)?.to_string());
    ensure!(datagram_arrives(outside, "0.0.0.0", red, &public)?);
    ensure_invariant!(
        !datagram_arrives(one, "10.0.9.201", red, DB)?,
        "DNAT connects a network without egress to another network"
    );
    let service = "service create --network red --ip 10.0.8.100 --port 81:80 --selector app=web \
         --publish 8082:81 web";
    cluster.overlay(1, &Vec::from_iter(service.split(' ')))?;
    eventually(SETTLE_TIMEOUT, || {
        observed_source(one, &format!("{DB}:8082"), red)
    })?;
    ensure_invariant!(
        !datagram_arrives(one, "10.0.9.201", red, DB)?,
        "a published service opens the host's DNAT between networks"
    );
    two.run("nft", "insert rule ip admin pre udp dport 9 accept")?;

    attach_host(&cluster, 2, "--forward-bridges")?;
    wait_for_source(guest, "10.0.9.201:80", one, DB)?;
    wait_for_source(guest, &format!("{DB}:80"), two, "172.30.0.2")?;
    outside.ip(&format!(
        "route add 10.0.9.0/24 via {}",
        cluster.address(2)?
    ))?;
    ensure_invariant!(
        !datagram_arrives(outside, "0.0.0.0", one, "10.0.9.201")?
            && !datagram_arrives(one, "10.0.9.201", guest, "172.30.0.2")?,
        "the option opens more than connections from the bridge"
    );
    attach_host(&cluster, 2, "--reset")?;
    wait_until_closed(guest, "10.0.9.201:80", one)?;
    let file = "hosts: [{node: node-2, network: blue, forward_bridges: true}]";
    apply(&cluster, &["apply"], file)?;
    wait_for_source(guest, "10.0.9.201:80", one, DB)?;

    // The accept rules for the egress of `red` override a default policy, but no other rule.
    two.run("nft", "add chain ip admin filter { policy drop ; }")?;
    wait_for_source(guest, "10.0.9.201:80", one, DB)?;
    wait_for_source(one, &published, guest, "10.0.9.201")?;
    two.run(
        "nft",
        "insert rule ip admin filter ip daddr 172.30.0.2 drop",
    )?;
    wait_until_closed(one, &published, guest)?;
    wait_until_closed(guest, "10.0.9.201:80", one)
}
