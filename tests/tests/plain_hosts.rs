//! Tests hosts that are themselves members of a network.

use std::{
    fs,
    net::{IpAddr, UdpSocket},
    os::unix::net::UnixDatagram,
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use hickory_proto::op::ResponseCode;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, query_dns, resolve},
    container_hosts::power,
    ensure_invariant,
    lab::{
        Netns, WIRE, command, eventually,
        traffic::{observed_source, wait_for_source},
    },
};

use crate::{
    plain_gateways::{attach_both, cluster, datagram_arrives},
    plain_manual::procedure,
    plain_unreachable_routes::{RoutesUnit, wait_for_unreachable_routes},
};

const DB: &str = "10.0.9.202";

fn attach_host(cluster: &Cluster, node: u32, options: &str) -> Result<String> {
    let line = format!("endpoint attach blue --host {options}");
    cluster.overlay(node, &Vec::from_iter(line.split_whitespace()))
}

fn expect_refusal(cluster: &Cluster, node: u32, line: &str, reason: &str) -> Result<()> {
    let (_, error) = cluster.expect_failure(node, &Vec::from_iter(line.split_whitespace()))?;
    ensure!(error.contains(reason), "`{line}`: {error}");
    Ok(())
}

fn host(cluster: &Cluster, node: u32) -> Result<&Netns> {
    Ok(&cluster.lab.node(node)?.netns)
}

/// Runs `overlay COMMAND --file` on node 1, for a file with `text`.
fn apply(cluster: &Cluster, command: &[&str], text: &str) -> Result<String> {
    let path = cluster.lab.directory().join("applied.yaml");
    fs::write(&path, text)?;
    cluster.overlay(
        1,
        &[command, &["--file", &path.display().to_string()]].concat(),
    )
}

fn wait_for_name(netns: &Netns, name: &str, address: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let found = resolve(netns, name)?;
        ensure!(found == [address.parse::<IpAddr>()?], "{name} is {found:?}");
        Ok(())
    })
}

fn wait_until_closed(client: &Netns, address: &str, server: &Netns) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let is_open = observed_source(client, address, server).is_ok();
        ensure!(!is_open, "{} reaches {address}", client.name());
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
    drop(dns_server);
    wait_for_name(cluster.lab.netns("a")?, "db", DB)?;
    for other in ["db", "example.blue", "blue", "example.org"] {
        let code = query_dns(one, other)?.metadata.response_code;
        ensure_invariant!(code == ResponseCode::Refused, "{other} gets {code}");
    }
    attach_host(&cluster, 1, "--dns-search")?;
    wait_for_name(one, "db", DB)?;
    let code = query_dns(one, "example")?.metadata.response_code;
    ensure_invariant!(code == ResponseCode::Refused, "an unknown name gets {code}");
    attach_host(&cluster, 1, "--reset --dns")?;
    eventually(SETTLE_TIMEOUT, || {
        let code = query_dns(one, "db")?.metadata.response_code;
        ensure!(code == ResponseCode::Refused, "the search remains");
        Ok(())
    })?;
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

#[test]
fn policies_apply_only_to_a_host_that_opts_in_and_not_to_the_traffic_that_it_forwards() -> Result<()>
{
    let mut cluster = cluster(&["--opt=egress"])?;
    attach_both(&mut cluster, &["--label=app=web"])?;
    cluster.attach("d", "blue", &["--ip=10.0.9.4", "--publish=8080:80"])?;
    attach_host(&cluster, 1, "--ip=10.0.9.201")?;
    attach_host(
        &cluster,
        2,
        &format!("--ip={DB} --ip=fd00:9::202 --label=role=db"),
    )?;
    let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db}, spec: \
        {podSelector: {matchLabels: {role: db}}, policyTypes: [Ingress, Egress], \
        ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]}}";
    apply(&cluster, &["policy", "apply"], policy)?;
    let lab = &cluster.lab;
    let (one, two, outside) = (host(&cluster, 1)?, host(&cluster, 2)?, &lab.underlay.netns);
    let (a, b, d) = (lab.netns("a")?, lab.netns("b")?, lab.netns("d")?);
    let db = &format!("{DB}:80");
    wait_for_source(one, db, two, "10.0.9.201")?;

    attach_host(&cluster, 2, "--enforce-policies --label=zone=a")?;
    let underlay = cluster.address(2)?;
    let own_address = &format!("{underlay}:80");
    for (client, address) in [
        (one, db.as_str()),
        (one, "[fd00:9::202]:80"),
        (b, db),
        (b, "10.0.9.1:80"),
        (b, own_address),
    ] {
        wait_until_closed(client, address, two)?;
    }
    wait_until_closed(two, "10.0.9.2:80", a)?;
    wait_for_source(a, db, two, "10.0.9.2")?;
    observed_source(outside, own_address, two).context("another interface is filtered")?;
    observed_source(outside, &format!("{underlay}:8080"), d)
        .context("a published port is filtered")?;
    let server = format!("{}:80", cluster.address(1)?);
    observed_source(b, &server, one).context("egress is filtered")?;
    // Linux accepts a broadcast packet in a frame for the host's own MAC.
    let gateway = b.ip("neigh show 10.0.9.1")?;
    let mut words = gateway.split(' ').skip_while(|it| *it != "lladdr");
    let mac = words.nth(1).context("the gateway has no neighbour entry")?;
    b.ip(&format!(
        "neigh replace 10.0.9.255 lladdr {mac} dev eth0 nud permanent"
    ))?;
    let server = two.enter(|| UdpSocket::bind("0.0.0.0:9999"))??;
    server.set_read_timeout(Some(Duration::from_millis(500)))?;
    let client = b.enter(|| UdpSocket::bind("0.0.0.0:0"))??;
    client.set_broadcast(true)?;
    client.send_to(b"denied", "10.0.9.255:9999")?;
    ensure_invariant!(server.recv(&mut [0; 9]).is_err(), "a broadcast passes");
    let explained =
        cluster.overlay_allowing_problems(1, &["policy", "explain", "b", "host-node-2", "80"])?;
    ensure!(explained.contains("default/db"), "{explained}");

    // The host's own label makes it an allowed peer.
    attach_host(&cluster, 1, "--label=app=web --enforce-policies")?;
    wait_for_source(one, db, two, "10.0.9.201")?;
    attach_host(&cluster, 2, "--reset")?;
    wait_for_source(b, db, two, "10.0.9.3")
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

/// Connects the namespace `d` to node 2 through the LAN 192.168.7.0/24, without a default route.
fn add_lan(cluster: &Cluster) -> Result<&Netns> {
    let (router, machine) = (host(cluster, 2)?, cluster.lab.netns("d")?);
    router.ip(&format!(
        "link add lan type veth peer name lan netns {}",
        machine.name()
    ))?;
    for (netns, host) in [(router, 1), (machine, 5)] {
        netns.ip(&format!("addr add 192.168.7.{host}/24 dev lan"))?;
        netns.ip(&format!("addr add fd00:7::{host}/64 dev lan nodad"))?;
        netns.ip("link set lan up")?;
    }
    Ok(machine)
}

/// Connects the namespace `d` to node 2 like a container on Docker's bridge, with a published port. Node 2
/// also forwards a port of its own address to node 1.
fn add_bridge_and_nat(cluster: &Cluster) -> Result<&Netns> {
    let (two, guest) = (host(cluster, 2)?, cluster.lab.netns("d")?);
    two.ip("link add guests up type bridge")?;
    two.ip("addr add 172.30.0.1/24 dev guests")?;
    two.ip(&format!(
        "link add guest master guests up type veth peer name guest netns {}",
        guest.name()
    ))?;
    guest.ip("addr add 172.30.0.2/24 dev guest")?;
    guest.ip("link set guest up")?;
    guest.ip("route add default via 172.30.0.1")?;
    two.set_sysctl("net/ipv4/ip_forward", "1")?;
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
    cluster.attach("b", "red", &["--ip=10.0.8.2"])?;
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

    two.run("nft", "add rule ip admin filter ip daddr 172.30.0.2 drop")?;
    wait_until_closed(one, &published, guest)?;
    wait_until_closed(guest, "10.0.9.201:80", one)
}

#[test]
fn learned_routes_are_not_stored_and_those_that_release_0_7_stored_are_removed() -> Result<()> {
    const MACHINE: [&str; 2] = ["192.168.7.5", "fd00:7::5"];
    let mut cluster = cluster(&["--opt=gateway"])?;
    add_lan(&cluster)?;
    host(&cluster, 2)?.ip("link set lan mtu 1280")?;
    attach_host(&cluster, 1, "")?;
    let lans = "--owns=192.168.7.0/24 --owns=fd00:7::/64";
    for subnet in ["192.168.7.0/25", "192.168.6.0/23"] {
        attach_host(
            &cluster,
            2,
            &format!("--ip={DB} --ip=fd00:9::202 --owns={subnet}"),
        )?;
    }
    attach_host(&cluster, 2, &format!("--ip={DB} --ip=fd00:9::202 {lans}"))?;
    let mut expected = vec![
        "10.0.9.0/24",
        "192.168.7.0/24",
        "fd00:7::/64",
        "fd00:9::/64",
    ];
    wait_for_unreachable_routes(&cluster, 1, &expected)?;
    let reaches_machine = |cluster: &Cluster| {
        let (one, machine) = (host(cluster, 1)?, cluster.lab.netns("d")?);
        wait_for_source(one, "192.168.7.5:80", machine, "192.168.7.1")?;
        wait_for_source(one, "[fd00:7::5]:80", machine, "fd00:7::1")
    };
    for (accepted, is_routed) in [
        ("none", false),
        ("192.168.0.0/16", true),
        ("192.168.7.0/25", false),
        ("all", true),
    ] {
        attach_host(&cluster, 1, &format!("--accept-routes={accepted}"))?;
        wait_for_lan_route(&cluster, is_routed)?;
    }
    reaches_machine(&cluster)?;

    // An IPv6 cache entry has the protocol of its route, so only that of an administrator's route
    // looks foreign.
    let one = host(&cluster, 1)?;
    one.ip("route add fd00:7::/64 via fd00:9::202 metric 100")?;
    for (family, address) in ["-4", "-6"].into_iter().zip(MACHINE) {
        eventually(SETTLE_TIMEOUT, || {
            one.enter(|| UdpSocket::bind("[::]:0")?.send_to(&[0; 1300], (address, 9)))??;
            let cache = one.ip(&format!("{family} route show cache"))?;
            ensure!(cache.contains(address), "no path MTU for {address}");
            Ok(())
        })?;
    }
    one.ip("route add fd00:7::6 via fd00:9::202 proto ra")?;
    // The fallback for this route shows that the agent has read the routing table again.
    one.ip(&format!("route add 192.168.7.77 via {DB}"))?;
    expected.insert(2, "192.168.7.77/32");
    wait_for_unreachable_routes(&cluster, 1, &expected)?;
    reaches_machine(&cluster)?;

    // Release 0.7 stored the first two lines for cache entries. The third guards a route of the
    // administrator that has disappeared.
    cluster.agent_mut(1)?.stop()?;
    let one = host(&cluster, 1)?;
    one.ip("route del fd00:7::/64 metric 100")?;
    let file = cluster.agent(1)?.state_dir().join("unreachable-routes");
    let lines = "192.168.7.5/32 10.0.9.0/24\nfd00:7::5/128 10.0.9.0/24\n10.20.0.7/32 10.0.9.0/24\n";
    fs::write(&file, fs::read_to_string(&file)? + lines)?;
    let path = file.display().to_string();
    let example = [
        ("/var/lib/overlay/unreachable-routes", path.as_str()),
        ("192.168.1.9", "192.168.7.5"),
    ];
    let [list] = procedure("../CHANGELOG.md", "Unreachable machines in a LAN", &example)?;
    list.check(&command::capture(
        Command::new("sh").args(["-c", &list.line]),
        SETTLE_TIMEOUT,
    )?)?;
    RoutesUnit::Packaged.run(&cluster, 1)?;
    for address in MACHINE {
        ensure!(one.ip(&format!("route get {address}")).is_err());
    }
    cluster.agent_mut(1)?.start()?;
    expected.insert(1, "10.20.0.7/32");
    wait_for_unreachable_routes(&cluster, 1, &expected)?;
    reaches_machine(&cluster)
}

/// Waits until node 1 has a route through the overlay to the LAN of [`add_lan`], or has none.
fn wait_for_lan_route(cluster: &Cluster, is_routed: bool) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let routes = host(cluster, 1)?.ip("route show 192.168.7.0/24")?;
        ensure!(routes.contains("ovlg") == is_routed, "{routes}");
        ensure!(routes.contains("unreachable") == is_routed, "{routes}");
        Ok(())
    })
}

fn wait_until_no_datagram(from: &Netns, source: &str, to: &Netns, address: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let arrives = datagram_arrives(from, source, to, address)?;
        ensure!(!arrives, "a packet for {address} bypasses the overlay");
        Ok(())
    })
}

/// Gives node 1 its own link to the LAN that node 2 routes, and removes the link again.
fn check_member_inside_lan(cluster: &Cluster) -> Result<()> {
    let (one, container) = (host(cluster, 1)?, cluster.lab.netns("a")?);
    one.ip(&format!("route add 192.168.7.0/24 dev {WIRE} metric 7"))?;
    // The pass that withdraws the container's route also updates the node's problems.
    eventually(SETTLE_TIMEOUT, || {
        let routes = container.ip("route show 192.168.7.0/24")?;
        ensure!(!routes.contains("via"), "{routes}");
        Ok(())
    })?;
    wait_for_lan_route(cluster, false)?;
    let problems = cluster.status(1)?["problems"].to_string();
    ensure!(!problems.contains("reaches directly"), "{problems}");
    one.ip(&format!("route del 192.168.7.0/24 dev {WIRE} metric 7"))?;
    wait_for_lan_route(cluster, true)
}

#[test]
fn cluster_file_attaches_a_host_that_routes_its_lan() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    attach_both(&mut cluster, &[])?;
    let machine = add_lan(&cluster)?;
    let file = |router: &str| {
        format!(
            "relays: [node-1]\nhosts:\n- {{node: node-1, network: blue, addresses: [10.0.9.201]}}\n\
             - {{node: node-2, network: blue, {router}}}"
        )
    };
    for (fields, reason) in [
        ("addresses: [10.0.9.201]", "would both have"),
        ("name: host-node-1", "would both have the name"),
        ("addresses: [10.0.8.1]", "cannot have the address"),
        ("owns: [10.0.9.0/25]", "overlaps"),
    ] {
        let error = apply(&cluster, &["apply"], &file(fields))
            .err()
            .context(fields)?;
        ensure!(format!("{error:#}").contains(reason), "{error:#}");
    }
    let text = file("name: router, owns: [192.168.7.0/24, 'fd00:7::/64', 198.18.0.0/24]");
    ensure!(apply(&cluster, &["apply"], &text)?.lines().count() == 3);
    ensure!(
        apply(&cluster, &["apply"], &text)?.is_empty(),
        "the second run has changes"
    );

    let (one, two, outside) = (
        host(&cluster, 1)?,
        host(&cluster, 2)?,
        &cluster.lab.underlay.netns,
    );
    // Until then, the host's packets follow its default route.
    eventually(SETTLE_TIMEOUT, || {
        let routes = one.ip("route show 192.168.7.0/24")?;
        ensure!(routes.contains("ovlg"), "{routes}");
        Ok(())
    })?;
    for client in [one, cluster.lab.netns("a")?, cluster.lab.netns("b")?] {
        wait_for_source(client, "192.168.7.5:80", machine, "192.168.7.1")?;
        wait_for_source(client, "[fd00:7::5]:80", machine, "fd00:7::1")?;
    }
    ensure_invariant!(
        one.ip("route show 198.18.0.0/24")?.is_empty(),
        "a worker diverts a public range"
    );
    expect_refusal(
        &cluster,
        2,
        "endpoint attach blue --host --name other",
        "cluster file",
    )?;

    let lan = one.ip("route show 192.168.7.0/24")?;
    ensure_invariant!(lan.contains("unreachable"), "no fallback: {lan}");
    // A VPN has the subnet in its own table.
    for (verb, is_routed) in [("add", false), ("del", true)] {
        one.ip(&format!("route {verb} 192.168.7.9 dev {WIRE} table 52"))?;
        eventually(SETTLE_TIMEOUT, || {
            let routes = one.ip("route show 192.168.7.0/24")?;
            ensure!(
                routes.lines().count() == 2 * usize::from(is_routed),
                "{routes}"
            );
            Ok(())
        })?;
    }

    machine.ip("route add default via 192.168.7.1")?;
    wait_for_source(machine, "10.0.9.201:80", one, "192.168.7.5")?;
    let underlay = cluster.address(2)?;
    outside.ip("addr add 192.168.7.6/32 dev lo")?;
    outside.ip(&format!("route add 10.0.9.0/24 via {underlay}"))?;
    two.set_sysctl("net/ipv4/conf/all/rp_filter", "0")?;
    let is_spoofed = datagram_arrives(outside, "192.168.7.6", one, "10.0.9.201")?;
    ensure_invariant!(
        !is_spoofed,
        "the router accepts its LAN's addresses from the WAN"
    );
    let server = format!("{}:80", cluster.address(1)?);
    ensure_invariant!(
        observed_source(machine, &server, one).is_err(),
        "the LAN has egress"
    );

    // The address 192.168.7.6 stands for a neighbouring subnet behind the default route.
    let own_address = cluster.address(1)?.to_string();
    let rp_filter = "net/ipv4/conf/all/rp_filter";
    one.set_sysctl(rp_filter, "1")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(datagram_arrives(outside, "192.168.7.6", one, &own_address)?);
        ensure!(datagram_arrives(one, &own_address, outside, "192.168.7.6")?);
        Ok(())
    })?;
    one.set_sysctl(rp_filter, "0")?;
    for source in ["10.0.9.201", "0.0.0.0"] {
        let leaks = datagram_arrives(one, source, outside, "192.168.7.6")?;
        ensure_invariant!(!leaks, "a packet from {source} bypasses the overlay");
    }
    one.run(
        "nft",
        "add table ip admin { chain post { type nat hook postrouting priority 100 ; \
         udp dport 9 snat to 10.0.9.201 ; } ; }",
    )?;
    let leaks = datagram_arrives(one, &own_address, outside, "192.168.7.6")?;
    ensure_invariant!(!leaks, "NAT lets an overlay address bypass the overlay");
    one.run(
        "nft",
        "flush table ip admin ; \
         add chain ip admin out { type nat hook output priority -100 ; } ; \
         add rule ip admin out udp dport 9 dnat to 192.168.7.6",
    )?;
    let translated = cluster.address(2)?.to_string();
    wait_until_no_datagram(one, "0.0.0.0", outside, &translated)?;
    one.run("nft", "delete table ip admin")?;
    one.ip("route add unreachable 192.168.0.0/16")?;
    wait_until_no_datagram(one, &own_address, outside, "192.168.7.6")?;
    one.ip("route del unreachable 192.168.0.0/16")?;
    check_member_inside_lan(&cluster)?;

    let filtered = file("name: router, owns: [192.168.7.0/24], enforce_policies: true");
    apply(&cluster, &["apply"], &filtered)?;
    eventually(SETTLE_TIMEOUT, || {
        let text = cluster.overlay(1, &["policy", "explain", "a", "192.168.7.5", "80"])?;
        ensure!(text.contains("is behind host node-2"), "{text}");
        Ok(())
    })?;

    apply(&cluster, &["apply"], &file("state: absent"))?;
    eventually(SETTLE_TIMEOUT, || {
        let routes = one.ip("route show 192.168.7.0/24")?;
        ensure!(routes.is_empty(), "the claim outlives its grant: {routes}");
        cluster.wait_for_endpoints(2, &["b", "host-node-2"])
    })?;
    cluster.wait_until_healthy()
}
