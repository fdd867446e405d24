//! Tests the addresses and names of attached hosts, and their removal.

use std::{
    fs,
    net::{IpAddr, UdpSocket},
    os::unix::net::UnixDatagram,
};

use anyhow::{Context as _, Result, ensure};
use hickory_proto::op::ResponseCode;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, query_dns, resolve},
    container_hosts::power,
    ensure_invariant,
    lab::{
        Netns, eventually,
        traffic::{observed_source, wait_for_source},
    },
};

use super::{DB, apply, attach_host, expect_refusal, host};
use crate::plain_gateways::{attach_both, cluster};

fn wait_for_name(netns: &Netns, name: &str, address: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let found = resolve(netns, name)?;
        ensure!(found == [address.parse::<IpAddr>()?], "{name} is {found:?}");
        Ok(())
    })
}

#[test]
fn host_has_a_chosen_address_and_name_and_keeps_them_across_a_reboot() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    attach_both(&mut cluster, &[])?;
    attach_host(&cluster, 2, "--ip=10.0.9.201")?;
    let client = cluster.lab.netns("a")?;
    wait_for_source(client, "10.0.9.201:80", host(&cluster, 2)?, "10.0.9.2")?;
    let cached_mac = || -> Result<String> {
        let entry = client.ip("neighbour show 10.0.9.201")?;
        let mac = entry
            .split_whitespace()
            .skip_while(|it| *it != "lladdr")
            .nth(1);
        Ok(mac.context("the client has no neighbour entry")?.to_owned())
    };
    let first_mac = cached_mac()?;
    attach_host(&cluster, 2, &format!("--ip={DB}"))?;
    eventually(SETTLE_TIMEOUT, || {
        attach_host(&cluster, 1, "--ip=10.0.9.201 --dns")
    })?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            cached_mac()? != first_mac,
            "the address has moved unannounced"
        );
        Ok(())
    })?;
    let dns_server = host(&cluster, 2)?.enter(|| UdpSocket::bind("127.0.0.11:53"))??;
    expect_refusal(
        &cluster,
        2,
        "endpoint attach blue --host --dns",
        "another process",
    )?;
    drop(dns_server);
    attach_host(&cluster, 2, &format!("--ip={DB} --name=db --label=role=db"))?;
    for (options, reason) in [
        ("--ip=10.0.9.201", "10.0.9.201"),
        ("--ip=10.0.8.1", "10.0.8.1"),
        ("--name=b", "a container on node-2"),
        ("--name=a", "a container on node-1"),
        ("--name=host-node-1", "the host node-1"),
        ("--name=no_label", "DNS label"),
        ("--owns=10.0.9.0/25", "overlaps"),
        ("--publish=80:80", "cannot be used with"),
    ] {
        expect_refusal(
            &cluster,
            2,
            &format!("endpoint attach blue --host {options}"),
            reason,
        )?;
    }
    expect_refusal(
        &cluster,
        2,
        "endpoint attach blue --netns d --dns",
        "cannot be used with",
    )?;
    let unchanged = attach_host(&cluster, 2, "")?;
    ensure!(unchanged.starts_with(&format!("db   {DB}")), "{unchanged}");

    let (one, two) = (host(&cluster, 1)?, host(&cluster, 2)?);
    wait_for_source(one, &format!("{DB}:80"), two, "10.0.9.201")?;
    wait_for_name(one, "db.blue", DB)?;
    let take_name = "endpoint attach blue --host --name=db";
    expect_refusal(&cluster, 1, take_name, "in use by the host node-2")?;
    attach_host(&cluster, 2, "--name=db")?;
    // The opt-in leaves port 53 to the host's own DNS server.
    let dns_server = (
        one.enter(|| UdpSocket::bind("0.0.0.0:53"))??,
        one.enter(|| std::net::TcpListener::bind("0.0.0.0:53"))??,
    );
    for client in [one, cluster.lab.netns("a")?] {
        wait_for_name(client, "db.blue.ovl.internal", DB)?;
    }
    wait_for_name(cluster.lab.netns("a")?, "db", DB)?;
    for other in ["db", "example.blue", "blue", "example.org"] {
        let code = query_dns(one, other)?.metadata.response_code;
        ensure_invariant!(code == ResponseCode::Refused, "{other} gets {code}");
    }
    // The host's own DNS server gets the untracked queries. Without it, the kernel refuses them.
    let untracked = "exempts them from connection tracking";
    for dns_server in [Some(dns_server), None] {
        one.run(
        "nft",
        "add table ip admin ; add chain ip admin out { type filter hook output priority raw ; } ; \
         add rule ip admin out udp dport 53 notrack",
    )?;
        attach_host(&cluster, 1, "--dns-search")?;
        cluster.wait_for_problem_text(1, untracked)?;
        drop(dns_server);
        one.run("nft", "delete table ip admin")?;
        wait_for_name(one, "db", DB)?;
        let code = query_dns(one, "example")?.metadata.response_code;
        ensure_invariant!(code == ResponseCode::Refused, "an unknown name gets {code}");
        attach_host(&cluster, 1, "--reset --dns")?;
        eventually(SETTLE_TIMEOUT, || {
            let code = query_dns(one, "db")?.metadata.response_code;
            ensure!(code == ResponseCode::Refused, "the search remains");
            Ok(())
        })?;
        cluster.wait_until_status_lacks(1, untracked, SETTLE_TIMEOUT)?;
    }
    ensure!(
        two.run("ss", "-Huln sport = 653")?.trim().is_empty(),
        "node 2 has not opted in"
    );

    let service = "service create --network blue --ip 10.0.9.100 --port 81:80 --selector role=db \
         --publish 8081:81 sql";
    cluster.overlay(1, &Vec::from_iter(service.split(' ')))?;
    wait_for_name(one, "sql.blue", "10.0.9.100")?;
    let take_service_name = "endpoint attach blue --host --name=sql";
    expect_refusal(&cluster, 1, take_service_name, "in use by a service")?;
    for (client, source) in [
        (one, "10.0.9.201"),
        (cluster.lab.netns("a")?, "10.0.9.2"),
        (cluster.lab.netns("b")?, "10.0.9.3"),
    ] {
        wait_for_source(client, "10.0.9.100:81", two, source)?;
    }
    eventually(SETTLE_TIMEOUT, || {
        observed_source(two, "10.0.9.100:81", two)
    })
    .context("the host cannot reach itself through the service")?;
    for node in [1, 2] {
        let published = format!("{}:8081", cluster.address(node)?);
        eventually(SETTLE_TIMEOUT, || {
            observed_source(&cluster.lab.underlay.netns, &published, two)
        })
        .with_context(|| format!("an external client cannot reach the host at {published}"))?;
    }

    cluster.overlay(1, &["node", "drain", "node-2"])?;
    let attach = format!(
        "endpoint attach blue --netns {}",
        cluster.lab.netns("d")?.name()
    );
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(2)?;
        ensure!(status["node"]["availability"] == "drain", "{status}");
        expect_refusal(&cluster, 2, &attach, "drained")
    })?;
    cluster.agent_mut(2)?.stop()?;
    eventually(SETTLE_TIMEOUT, || {
        expect_refusal(&cluster, 1, take_name, "overlay node rm node-2")
    })?;
    cluster.agent_mut(1)?.stop()?;
    power::clear_volatile_state(&cluster, 2)?;
    power::clear_kernel_state(host(&cluster, 2)?)?;
    let path = cluster.lab.directory().join("notify");
    let notifications = UnixDatagram::bind(&path)?;
    notifications.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    cluster
        .agent_mut(2)?
        .set_environment("NOTIFY_SOCKET", &path);
    cluster.agent_mut(2)?.start()?;
    let mut message = [0; 256];
    while !message.starts_with(b"READY=1") {
        notifications.recv(&mut message)?;
    }
    host(&cluster, 2)?
        .enter(|| std::net::TcpListener::bind((DB, 22)))?
        .context("the agent is ready before the host has its address")?;
    let endpoint = cluster.cli_json(2, &["endpoint", "ls"])?;
    ensure!(
        endpoint[0]["name"] == "db" && endpoint[0]["labels"]["role"] == "db",
        "{endpoint}"
    );
    Ok(())
}

/// Leaves both hosts detached.
fn check_concurrent_and_stored_names(cluster: &mut Cluster) -> Result<()> {
    for node in [1, 2] {
        attach_host(cluster, node, &format!("--name=h{node}"))?;
    }
    // Release 0.7 stored a name without checking it.
    cluster.agent_mut(2)?.stop()?;
    let file = cluster
        .agent(2)?
        .state_dir()
        .join("cluster/reservations.json");
    fs::write(
        &file,
        fs::read_to_string(&file)?.replace("\"h2\"", "\"h1\""),
    )?;
    cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || attach_host(cluster, 2, "--name=h1"))?;
    for (node, other) in [(1, 2), (2, 1)] {
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.overlay_allowing_problems(node, &["status"])?;
            let status = Vec::from_iter(status.split_whitespace()).join(" ");
            let expected = format!("also in use by the host node-{other}");
            ensure!(status.contains(&expected), "{status}");
            Ok(())
        })?;
    }

    let cluster = &*cluster;
    let results = std::thread::scope(|scope| {
        let second = scope.spawn(|| attach_host(cluster, 2, "--name=db").is_ok());
        let first = attach_host(cluster, 1, "--name=db").is_ok();
        [first, second.join().is_ok_and(|it| it)]
    });
    ensure_invariant!(results[0] != results[1], "the attaches gave {results:?}");
    for (node, has_won) in [1, 2].into_iter().zip(results) {
        let name = if has_won { "db" } else { "h1" };
        cluster.overlay(node, &["endpoint", "detach", "blue", name])?;
    }
    Ok(())
}

#[test]
fn network_of_hosts_is_removed_only_after_they_are_detached() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    check_concurrent_and_stored_names(&mut cluster)?;
    let wait_for_count = |count: u32| {
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster
                .agent(1)?
                .get_ok("/v1/allocations")?
                .replace(' ', "");
            ensure!(
                listed.contains(&format!("\"endpoints\":{count}")),
                "{listed}"
            );
            Ok(())
        })
    };
    let file = |state| format!("hosts: [{{node: node-1, network: blue, state: {state}}}]");
    apply(&cluster, &["apply"], &file("present"))?;
    attach_host(&cluster, 2, &format!("--ip={DB}"))?;
    wait_for_count(2)?;
    cluster.overlay(1, &["network", "prune", "--yes"])?;
    expect_refusal(&cluster, 1, "network rm --yes blue", "attached endpoints")?;

    // A host without options goes with its network, as in release 0.6.
    attach_host(&cluster, 2, "--reset")?;
    wait_for_count(1)?;
    let networks = "networks: [{name: blue, state: absent}]";
    apply(
        &cluster,
        &["apply"],
        &format!("{networks}\n{}", file("absent")),
    )?;
    cluster.wait_until_healthy()
}
