//! Checks which packets reach Docker's load balancer on a host whose routing mesh has not opened a port.

use std::{
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::DockerHosts,
    ensure_invariant,
    lab::{command, eventually},
};

use super::docker;

const OWN_PORT: u16 = 8000;
const FOREIGN_PORT: u16 = 8001;

/// Runs `nft` in the namespace of the load balancer on `node`.
fn nft(hosts: &DockerHosts, node: u32, script: &str) -> Result<String> {
    let mut nsenter = hosts.command(node, "nsenter")?;
    nsenter.args(["--net=/run/docker/netns/ingress_sbox", "nft", script]);
    command::capture(&mut nsenter, SETTLE_TIMEOUT)
}

/// Sends a SYN from `node` to its load balancer, and returns whether that has ever received a packet
/// for `port`. Docker's DNAT rules have the same destination, but exist only on a kernel with IPVS.
fn reaches_balancer(cluster: &Cluster, hosts: &DockerHosts, node: u32, port: u16) -> Result<bool> {
    let bridge = hosts.api(node, "GET", "/networks/docker_gwbridge", None)?;
    let address = bridge["Containers"]["ingress-sbox"]["IPv4Address"].as_str();
    let address = address.and_then(|it| it.split('/').next());
    let to = SocketAddr::new(address.context("no load balancer")?.parse()?, port);
    let connect = || drop(TcpStream::connect_timeout(&to, Duration::from_millis(300)));
    cluster.lab.node(node)?.netns.enter(connect)?;
    let counters = nft(hosts, node, "list table ip seen")?;
    Ok(!counters.contains(&format!("dport {port} counter packets 0 ")))
}

/// Checks the format in which Docker lists the ports and the tasks of all nodes.
fn check_listing(cluster: &Cluster, hosts: &DockerHosts, node: u32) -> Result<()> {
    let listed = &hosts.api(node, "GET", "/networks/ingress?verbose=true", None)?["Services"];
    let port = format!("Target: 80, Publish: {FOREIGN_PORT}");
    ensure!(listed["foreign"]["Ports"][0] == port, "{listed}");
    let tasks = listed["shop_web"]["Tasks"].as_array().into_iter().flatten();
    let tasks = Vec::from_iter(tasks.filter_map(|it| it["Name"].as_str()));
    let endpoints = [cluster.endpoint_names(1)?, cluster.endpoint_names(2)?].concat();
    let has_endpoint = |task: &&str| endpoints.contains(&task.replace(['.', '_'], "-"));
    ensure!(
        tasks.len() == 2 && tasks.iter().all(has_endpoint),
        "{listed} {endpoints:?}"
    );
    Ok(())
}

/// The service `shop_web` must publish port 8000.
pub fn check_unopened_port(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    let create = "service create -d --no-resolve-image --stop-signal=KILL --name=foreign";
    docker(
        hosts,
        2,
        &format!("{create} -p {FOREIGN_PORT}:80 box httpd -f"),
        &[],
    )?;
    let table = format!(
        "table ip seen {{ chain prerouting {{ type filter hook prerouting priority -400; \
         tcp dport {OWN_PORT} counter; tcp dport {FOREIGN_PORT} counter; }}; }}"
    );
    (1..=2).try_for_each(|node| nft(hosts, node, &table).map(drop))?;
    let update = "service update --network=shop_front --publish-on=edge=true shop_web";
    cluster.overlay(1, &Vec::from_iter(update.split(' ')))?;
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let has_leaked = reaches_balancer(cluster, hosts, node, OWN_PORT)?;
            ensure_invariant!(!has_leaked, "node {node} uses Docker's ingress network");
            let drops = cluster.status(node)?["drops"].to_string();
            ensure!(drops.contains("port_not_opened"), "{drops}");
            let is_served = reaches_balancer(cluster, hosts, node, FOREIGN_PORT)?;
            ensure!(is_served, "node {node} drops the other service's packets");
            check_listing(cluster, hosts, node)
        })?;
        nft(hosts, node, "delete table ip seen")?;
    }
    Ok(())
}
