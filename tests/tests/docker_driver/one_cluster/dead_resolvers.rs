//! Tests the report about dead resolvers behind Docker's embedded DNS server.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, check_problem_text, query_dns},
    container_hosts::DockerHosts,
    lab::{Netns, eventually},
};

use super::with_hosts;
use crate::{
    docker_driver::{create_network, run_container},
    plain_policies::mock_dns::{MOCK_DNS_IP, MockDns},
};

const CODE: &str = "dns_forwarding_failed";
/// A time that exceeds the problem's delay.
const FAILURE_TIME: Duration = Duration::from_secs(16);

/// Starts a container whose only resolver is [`MOCK_DNS_IP`], and returns its network namespace.
fn start_client(cluster: &Cluster, hosts: &DockerHosts, node: u32, network: &str) -> Result<Netns> {
    let name = format!("{network}-{node}");
    hosts.with_nameserver(node, MOCK_DNS_IP, || {
        run_container(hosts, node, &name, &["--network", network])
    })?;
    let pid = hosts.inspect(node, &name)?["State"]["Pid"].as_u64();
    // With the lab's prefix, the next lab removes the name if this process is killed.
    let host = cluster.lab.node(node)?.netns.name();
    Netns::of_process(&format!("{host}-{network}"), pid.context("no process")?)
}

#[test]
#[ignore = "waits twice for the problem's delay: run with --long"]
fn dead_resolver_is_reported_only_for_containers_with_egress() -> Result<()> {
    with_hosts(|cluster, hosts| {
        create_network(hosts, &["--subnet=10.0.8.0/24", "--internal"], "inner")?;
        create_network(hosts, &["--subnet=10.0.9.0/24"], "open")?;
        let start = |network| -> Result<Vec<Netns>> {
            let clients = (1..=2).map(|node| start_client(cluster, hosts, node, network));
            clients.collect()
        };
        let query_and_expect = |clients: &[Netns], is_reported| {
            for client in clients {
                query_dns(client, "external.test.")?;
            }
            (1..=2).try_for_each(|it| check_problem_text(&cluster.status(it)?, CODE, is_reported))
        };

        let (clients, started) = (start("inner")?, Instant::now());
        while started.elapsed() < FAILURE_TIME {
            query_and_expect(&clients, false)?;
            thread::sleep(Duration::from_secs(1));
        }

        let clients = start("open")?;
        eventually(SETTLE_TIMEOUT, || query_and_expect(&clients, true))?;
        let _first = MockDns::start(&cluster.lab.node(1)?.netns)?;
        let _second = MockDns::start(&cluster.lab.node(2)?.netns)?;
        query_and_expect(&clients, false)
    })
}
