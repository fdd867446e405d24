//! Checks that a new container loses neither its first packet nor the reply.
//!
//! The container's own host is ready when the container starts. Gossip is asynchronous, so another host
//! is ready only once it has installed the container's address.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::step::from_mapped_bytes;
use overlay_ebpf::abi::Location;
use overlay_kernel::bpf::PinnedBpf;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::DockerHosts,
    lab::eventually,
};

use crate::docker_driver::{container_ip, ping, run_container};

/// The containers in the network `blue`, with their nodes.
const WEB: (u32, &str) = (1, "web");
const DB: (u32, &str) = (2, "db");

/// Replaces [`WEB`] and [`DB`] with new containers of the same names. `blue` must be the only network.
pub fn check_first_packets(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    for ((node, name), (other_node, other)) in [(WEB, DB), (DB, WEB)] {
        let old_ip = container_ip(hosts, node, name, "blue")?;
        let other_ip = container_ip(hosts, other_node, other, "blue")?;
        let run = ["run", "--rm", "--network=blue", "box"];
        let local_ping = [&run[..], &["ping", "-c1", "-W2", &old_ip]].concat();
        hosts.docker(node, &local_ping)?;

        // The new container may get the address of a removed one, whose entry must not end the wait.
        hosts.docker(node, &["rm", "-f", name])?;
        wait_for_remote_addresses(cluster, other_node, &[])?;
        run_container(hosts, node, name, &["--network=blue"])?;
        let new_ip = container_ip(hosts, node, name, "blue")?;
        wait_for_remote_addresses(cluster, other_node, &[new_ip.parse()?])?;
        ping(hosts, node, name, &other_ip)?;
        ping(hosts, other_node, other, &new_ip)?;
    }
    Ok(())
}

/// Waits until the BPF maps of `node` have exactly the `expected` addresses of other hosts' containers.
/// The reconciler writes an endpoint's address after its other entries.
fn wait_for_remote_addresses(cluster: &Cluster, node: u32, expected: &[IpAddr]) -> Result<()> {
    let network = cluster.json(node, &["network", "ls"])?;
    let vni = network[0]["vni"].as_u64().context("no network")?;
    let pinned = PinnedBpf::open(cluster.lab.node(node)?.pins())?.context("no data plane")?;
    eventually(SETTLE_TIMEOUT, || {
        let mut endpoints = pinned.maps().endpoints.read()?;
        endpoints.retain(|key, it| u64::from(key.vni) == vni && it.location == Location::Remote);
        let mut addresses = pinned.maps().addresses.read()?;
        addresses.retain(|key, it| {
            (endpoints.keys()).any(|remote| (remote.vni, remote.mac) == (key.vni, it.mac))
        });
        let found = Vec::from_iter(addresses.keys().map(|it| from_mapped_bytes(&it.address)));
        ensure!(found == expected, "node {node} has {found:?}");
        Ok(())
    })
}
