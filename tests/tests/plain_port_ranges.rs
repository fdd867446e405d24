//! Tests port ranges of endpoints and services, and published ports beside the host's own sockets.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, resolve},
    lab::{Netns, WIRE, command, eventually, overlay_binary},
};
use serde_json::{Value, json};

use crate::plain_gateways::{cluster, namespaces};

const IO_TIMEOUT: Duration = Duration::from_secs(1);

/// A TCP listener and a UDP socket at one address.
struct Server {
    tcp: TcpListener,
    udp: UdpSocket,
}

impl Server {
    fn start(netns: &Netns, at: &str) -> Result<Self> {
        let tcp = netns.enter(|| TcpListener::bind(at))??;
        let udp = netns.enter(|| UdpSocket::bind(at))??;
        tcp.set_nonblocking(true)?;
        udp.set_read_timeout(Some(IO_TIMEOUT))?;
        Ok(Self { tcp, udp })
    }

    fn try_tcp(&self, client: &Netns, to: SocketAddr) -> Result<()> {
        let _stream = client.enter(|| TcpStream::connect_timeout(&to, IO_TIMEOUT))??;
        eventually(IO_TIMEOUT, || Ok(self.tcp.accept().map(drop)?))
    }

    fn try_udp(&self, client: &Netns, to: SocketAddr) -> Result<()> {
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = client.enter(|| UdpSocket::bind(any))??;
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.connect(to)?;
        socket.send(b"?")?;
        self.udp.send_to(b"!", self.udp.recv_from(&mut [0])?.1)?;
        Ok(socket.recv(&mut [0]).map(drop)?)
    }

    /// Waits until `client` reaches this server at `to` with both protocols.
    fn wait_until_reached(&self, client: &Netns, to: &str) -> Result<()> {
        let address = to.parse()?;
        eventually(SETTLE_TIMEOUT, || self.try_tcp(client, address))
            .context(format!("TCP to {to}"))?;
        eventually(SETTLE_TIMEOUT, || self.try_udp(client, address)).context(format!("UDP to {to}"))
    }
}

/// Attaches `container`, and publishes each of `ports` for TCP and UDP.
fn publish(cluster: &mut Cluster, container: &str, ports: &[&str]) -> Result<Value> {
    let options = ports
        .iter()
        .flat_map(|it| [format!("-p{it}"), format!("-p{it}/udp")]);
    let options: Vec<_> = options.collect();
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    cluster.attach(container, "blue", &options)
}

fn count_dnat_rules(host: &Netns) -> Result<usize> {
    let rules = host.run("nft", "list chain inet overlay_gateway published")?;
    Ok(rules.matches(" dnat ").count())
}

#[test]
fn published_ranges_need_one_rule_and_leave_the_hosts_sockets_alone() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    check_whole_range(&mut cluster).context("whole range")?;
    check_resolvers_and_ranges(&mut cluster).context("resolvers and ranges")?;
    check_dedicated_address(&mut cluster).context("dedicated address")
}

fn check_whole_range(cluster: &mut Cluster) -> Result<()> {
    let [_, _, host, outside] = namespaces(cluster)?;
    let sshd = Server::start(host, "[::]:22")?;
    let remote = outside.enter(|| TcpListener::bind("198.18.1.254:443"))??;
    let mut outgoing = host.enter(|| TcpStream::connect("198.18.1.254:443"))??;
    outgoing.set_read_timeout(Some(10 * IO_TIMEOUT))?;
    let (mut accepted, _) = remote.accept()?;

    let attached = publish(cluster, "a", &["1-65535:1-65535"])?;
    let kept = attached["kept_by_host"].to_string();
    for port in ["22/tcp", "22/udp", "4789/udp", "7790/tcp", "7790/udp"] {
        ensure!(kept.contains(&format!("\"{port}\"")), "{kept}");
    }
    accepted.write_all(b"!")?;
    outgoing
        .read_exact(&mut [0])
        .context("a reply to the host")?;
    let [a, _, host, outside] = namespaces(cluster)?;
    ensure!(count_dnat_rules(host)? == 4);
    for port in [1, 65535] {
        let server = Server::start(a, &format!("[::]:{port}"))?;
        server.wait_until_reached(outside, &format!("198.18.1.1:{port}"))?;
    }
    sshd.wait_until_reached(outside, "198.18.1.1:22")?;
    sshd.wait_until_reached(outside, "[2001:db8:0:1::1]:22")?;
    let late = Server::start(host, "0.0.0.0:2222")?;
    late.wait_until_reached(outside, "198.18.1.1:2222")?;
    drop(late);
    Server::start(a, "[::]:2222")?.wait_until_reached(outside, "198.18.1.1:2222")?;
    Server::start(outside, "[::]:123")?.wait_until_reached(host, "198.18.1.254:123")?;
    let status = cluster.overlay_allowing_problems(1, &["status"])?;
    ensure!(status.contains("itself: 22/tcp, 22/udp"), "{status}");

    // Gossip and VXLAN from the other node still arrive.
    cluster.attach("b", "blue", &[])?;
    cluster.wait_for_ping("b", "a", "blue")?;
    cluster
        .overlay(1, &["endpoint", "detach", "blue", "a"])
        .map(drop)
}

fn check_resolvers_and_ranges(cluster: &mut Cluster) -> Result<()> {
    let [_, _, host, outside] = namespaces(cluster)?;
    host.ip("address add 203.0.113.1/32 dev lo")?;
    let stub = Server::start(host, "127.0.0.53:53")?;
    let bridge = Server::start(host, "203.0.113.1:53")?;
    let _wildcard = Server::start(host, "0.0.0.0:7005")?;
    // The host has sent a request, and the reply arrives after the ports are published.
    let remote = Server::start(outside, "198.18.1.254:15000")?;
    let request = host.enter(|| UdpSocket::bind("0.0.0.0:15001"))??;
    request.set_read_timeout(Some(10 * IO_TIMEOUT))?;
    request.connect("198.18.1.254:15000")?;
    for (option, message) in [
        ("-p7000-7009:7000-7009", "port 7005 is in use by another"),
        ("-p4780-4799:1-20/udp", "port 4789 is used by the overlay"),
        ("-p127.0.0.53:53:53", "port 53 is in use by another"),
        ("-p192.0.2.9:1-65535:1-65535", "this host does not have"),
        ("-p90-80:90-80", "ends before it starts"),
        ("-p80-89:80", "differ in their number of ports"),
    ] {
        cluster.expect_attach_failure("c", "blue", &[option], message)?;
    }
    request.send(b"?")?;
    let ports = ["53:53", "10000-20000:10000-20000", "8000-8009:9000-9009"];
    publish(cluster, "c", &ports)?;
    remote
        .udp
        .send_to(b"!", remote.udp.recv_from(&mut [0])?.1)?;
    request.recv(&mut [0]).context("a reply to the host")?;
    cluster.expect_attach_failure(
        "a",
        "blue",
        &["-p8009-8010:1-2"],
        "conflicts with 8000-8009",
    )?;

    let ([_, _, host, outside], c) = (namespaces(cluster)?, cluster.lab.netns("c")?);
    ensure!(count_dnat_rules(host)? == 12);
    for (port, target) in [(10000, 10000), (20000, 20000), (8000, 9000), (8009, 9009)] {
        let server = Server::start(c, &format!("[::]:{target}"))?;
        server.wait_until_reached(outside, &format!("198.18.1.1:{port}"))?;
        server.wait_until_reached(outside, &format!("[2001:db8:0:1::1]:{port}"))?;
    }
    let beyond = Server::start(c, "[::]:20001")?;
    ensure!(
        beyond
            .try_tcp(outside, "198.18.1.1:20001".parse()?)
            .is_err()
    );
    let container = Server::start(c, "[::]:53")?;
    container.wait_until_reached(host, "127.0.0.1:53")?;
    let late = Server::start(host, "127.0.0.1:53")?;
    late.wait_until_reached(host, "127.0.0.1:53")?;
    cluster.agent_mut(1)?.kill()?;
    let proxy = Server::start(&cluster.lab.node(1)?.netns, "127.0.0.54:53")?;
    let check_all = |cluster: &Cluster| {
        let [_, _, host, outside] = namespaces(cluster)?;
        stub.wait_until_reached(host, "127.0.0.53:53")?;
        proxy.wait_until_reached(host, "127.0.0.54:53")?;
        bridge.wait_until_reached(host, "203.0.113.1:53")?;
        late.wait_until_reached(host, "127.0.0.1:53")?;
        container.wait_until_reached(host, "198.18.1.1:53")?;
        container.wait_until_reached(outside, "198.18.1.1:53")
    };
    check_all(cluster)?;
    cluster.agent_mut(1)?.start()?;
    cluster.wait_until_healthy()?;
    // The overlay's resolver works beside the container's own server.
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!resolve(cluster.lab.netns("c")?, "b")?.is_empty());
        Ok(())
    })?;
    check_all(cluster)
}

fn check_dedicated_address(cluster: &mut Cluster) -> Result<()> {
    let host = &cluster.lab.node(2)?.netns;
    host.ip(&format!("address add 198.18.2.7/24 dev {WIRE}"))?;
    let own = Server::start(host, "198.18.2.1:80")?;
    publish(cluster, "d", &["198.18.2.7:1-65535:1-65535"])?;
    let outside = &cluster.lab.underlay.netns;
    Server::start(cluster.lab.netns("d")?, "[::]:80")?
        .wait_until_reached(outside, "198.18.2.7:80")?;
    own.wait_until_reached(outside, "198.18.2.1:80")
}

#[test]
fn runtimes_and_services_use_port_ranges() -> Result<()> {
    let mut cluster = cluster(&["--opt=gateway"])?;
    check_runtimes(&cluster).context("runtimes")?;
    check_service(&mut cluster).context("service")
}

/// Attaches `a` through CNI with one mapping per port, and `c` through netavark with one range.
fn check_runtimes(cluster: &Cluster) -> Result<()> {
    let ([a, _, host, outside], c) = (namespaces(cluster)?, cluster.lab.netns("c")?);
    let socket = cluster.agent(1)?.socket();
    let mappings = (10_000..=20_000).flat_map(|port| {
        ["tcp", "udp"].map(|it| json!({"hostPort": port, "containerPort": port, "protocol": it}))
    });
    let input = json!({
        "cniVersion": "1.1.0", "name": "blue", "type": "ovl", "socket": socket,
        "runtimeConfig": {"portMappings": mappings.collect::<Vec<_>>()},
    });
    let program = overlay_binary()?.with_file_name("ovl");
    let run = |plugin: &mut Command, input: Value| -> Result<()> {
        let output = command::run_with_input(plugin, Some(&input.to_string()), COMMAND_TIMEOUT)?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    let environment = [
        ("CNI_COMMAND", "ADD"),
        ("CNI_CONTAINERID", "a"),
        ("CNI_IFNAME", "eth0"),
    ];
    run(
        Command::new(&program)
            .envs(environment)
            .env("CNI_NETNS", a.path()),
        input,
    )?;
    let input = json!({
        "container_id": "c", "container_name": "c",
        "port_mappings": [{
            "host_ip": "", "host_port": 21_000, "container_port": 1000, "range": 2000,
            "protocol": "tcp,udp",
        }],
        "network": {"name": "blue", "options": {"socket": socket}},
        "network_options": {"interface_name": "eth0"},
    });
    run(Command::new(&program).arg("setup").arg(c.path()), input)?;

    Server::start(a, "[::]:15000")?.wait_until_reached(outside, "198.18.1.1:15000")?;
    Server::start(c, "[::]:2999")?.wait_until_reached(outside, "198.18.1.1:22999")?;
    ensure!(count_dnat_rules(host)? == 8);
    let listing = cluster.overlay(1, &["endpoint", "ls"])?;
    for range in ["10000-20000:10000-20000/udp", "21000-22999:1000-2999/tcp"] {
        ensure!(listing.contains(range), "{listing}");
    }
    Ok(())
}

fn check_service(cluster: &mut Cluster) -> Result<()> {
    let create = ["service", "create", "b", "--network=blue"];
    let (_, output) =
        cluster.expect_failure(1, &[&create[..], &["-p1-100", "-p90-99:1-10"]].concat())?;
    ensure!(output.contains("90-99/tcp is specified twice"), "{output}");
    let ports = [
        "-p100-109:200-209",
        "-p100-109:200-209/udp",
        "-p65000-65535:1-536",
        "-p65000-65535:1-536/udp",
        "-p110:80",
        "-p110:80/udp",
        "--publish=9100-9109:100-109",
        "--publish=9100-9109:100-109/udp",
    ];
    let addresses = cluster.overlay(1, &[&create[..], &ports].concat())?;
    cluster.attach("b", "blue", &[])?;
    let [a, b, _, outside] = namespaces(cluster)?;
    let at = |address: &str, port| anyhow::Ok(SocketAddr::new(address.parse()?, port));
    let check = |port, target: u16| {
        let server = Server::start(b, &format!("[::]:{target}"))?;
        let mut addresses = addresses.lines();
        addresses.try_for_each(|it| server.wait_until_reached(a, &at(it, port)?.to_string()))
    };
    for (port, target) in [(100, 200), (109, 209), (110, 80), (65000, 1), (65535, 536)] {
        check(port, target)?;
    }
    let first = addresses.lines().next().context("no address")?;
    ensure!(
        Server::start(b, "[::]:199")?
            .try_tcp(a, at(first, 99)?)
            .is_err()
    );
    Server::start(b, "[::]:207")?.wait_until_reached(outside, "198.18.1.1:9107")?;
    cluster.overlay(1, &["service", "update", "b", "-p1-65535", "-p1-65535/udp"])?;
    [1, 100, 65535]
        .into_iter()
        .try_for_each(|port| check(port, port))
}
