//! Checks that the policies of a Compose project's network outlive `docker compose down`.
//!
//! The manager's Docker release has no Compose, so these are the calls that Compose would make.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::DockerHosts,
    ensure_invariant,
    lab::{command, eventually},
};

use super::{create_network, run_container, wait_for_ping};
use crate::plain_policies::fixture::{apply, manifest};

const NETWORK: &str = "shop_default";
const IN_NETWORK: &str = "--network=shop_default";
const NETWORK_OPTIONS: [&str; 4] = [
    "--label=com.docker.compose.project=shop",
    "--label=com.docker.compose.network=default",
    "--opt=egress=false",
    "--subnet=10.0.9.0/24",
];
const DB_IP: &str = "10.0.9.20";
const DB_MAC: &str = "02:00:00:00:00:14";

const ONLY_WEB: &str = "
  podSelector:
    matchLabels: {com.docker.compose.service: db}
  ingress:
  - from: [{podSelector: {matchLabels: {com.docker.compose.service: web}}}]";

pub fn check(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    create_network(hosts, &NETWORK_OPTIONS, NETWORK)?;
    apply(cluster, 1, &manifest("db", ONLY_WEB), &[IN_NETWORK])?;
    eventually(SETTLE_TIMEOUT, || {
        hosts.api(1, "DELETE", &format!("/networks/{NETWORK}"), None)?;
        let left = cluster.overlay(1, &["network", "ls", "-q"])?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })?;
    let listed = cluster.overlay(1, &["policy", "ls"])?;
    ensure!(listed.contains("shop_default (removed)"), "{listed}");

    // The guest sends before the database exists. Its neighbour entry avoids pauses for ARP.
    create_network(hosts, &NETWORK_OPTIONS, NETWORK)?;
    let ping = format!("exec ping -i 0.02 {DB_IP} >/echoes");
    hosts.docker(
        1,
        &[
            "run",
            "-d",
            "--name=guest",
            IN_NETWORK,
            "box",
            "sh",
            "-c",
            &ping,
        ],
    )?;
    let pid = &hosts.inspect(1, "guest")?["State"]["Pid"];
    let neighbour = format!("ip neigh replace {DB_IP} lladdr {DB_MAC} dev eth0");
    command::run_args("nsenter", &format!("--target={pid} --net {neighbour}"))?;
    let (ip, mac) = (format!("--ip={DB_IP}"), format!("--mac-address={DB_MAC}"));
    let label = "--label=com.docker.compose.service=db";
    run_container(hosts, 1, "db", &[IN_NETWORK, label, &ip, &mac])?;
    let label = "--label=com.docker.compose.service=web";
    run_container(hosts, 1, "web", &[IN_NETWORK, label])?;
    wait_for_ping(hosts, 1, "web", DB_IP)?;
    let echoes = || hosts.exec(1, "guest", &["cat", "/echoes"]);
    let leaked = echoes()?;
    ensure_invariant!(!leaked.contains("seq="), "a denied echo passed: {leaked}");

    cluster.overlay(1, &["policy", "rm", "db", IN_NETWORK])?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(echoes()?.contains("seq="), "the guest was not sending");
        Ok(())
    })
}
