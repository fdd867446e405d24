//! Tests `ovl` together with Debian's standard CNI plugins, and the optional arguments that
//! container runtimes pass to it.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    path::PathBuf,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use hickory_proto::{
    op::{Message, MessageType},
    rr::{RData, Record},
};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, resolve},
    container_hosts::DockerRelease,
    ensure_invariant,
    lab::{
        Netns, RawSocket,
        command::{self, Output},
        eventually, overlay_binary,
        traffic::{transfer, wait_for_source},
    },
};
use serde_json::{Value, json};

use crate::plain_gateways::{cluster, datagram_arrives, namespaces};

/// Runs a list of plugins for one container on node 1, as a container runtime would.
struct Runtime {
    container: &'static str,
    plugins: Vec<Value>,
    arguments: &'static str,
    id: String,
    result: Value,
}

impl Runtime {
    /// `own` has the additional fields of the entry for `ovl`, which precedes `chained`.
    fn new(
        cluster: &Cluster,
        container: &'static str,
        mut own: Value,
        chained: &[Value],
    ) -> Result<Self> {
        own["type"] = json!("ovl");
        own["socket"] = json!(cluster.agent(1)?.socket());
        Ok(Self {
            container,
            plugins: [&[own], chained].concat(),
            arguments: "IgnoreUnknown=1",
            id: container.to_owned(),
            result: Value::Null,
        })
    }

    fn config_dir(&self, cluster: &Cluster) -> PathBuf {
        cluster
            .lab
            .directory()
            .join(format!("cni-{}", self.container))
    }

    /// Stores the list where `ovl` can find it.
    fn write_list(&self, cluster: &Cluster) -> Result<()> {
        let directory = self.config_dir(cluster);
        fs::create_dir_all(&directory)?;
        let list = json!({"cniVersion": "1.0.0", "name": "blue", "plugins": self.plugins});
        Ok(fs::write(directory.join("10.conflist"), list.to_string())?)
    }

    fn call(&self, cluster: &Cluster, verb: &str, plugin: &Value) -> Result<Output> {
        let standard = DockerRelease::Debian12.root_dir()?.join("usr/lib/cni");
        let program = match plugin["type"].as_str().context("no type")? {
            "ovl" => overlay_binary()?.with_file_name("ovl"),
            other => standard.join(other),
        };
        let mut input = plugin.clone();
        input["cniVersion"] = json!("1.0.0");
        input["name"] = json!("blue");
        input["prevResult"] = self.result.clone();
        let mut command = cluster.lab.node(1)?.netns.command(program);
        command
            .env("CNI_PATH", standard)
            .env("NETCONFPATH", self.config_dir(cluster))
            .env("CNI_NETNS", cluster.lab.netns(self.container)?.path())
            .envs([
                ("CNI_COMMAND", verb),
                ("CNI_CONTAINERID", self.id.as_str()),
                ("CNI_IFNAME", "eth0"),
                ("CNI_ARGS", self.arguments),
            ]);
        command::run_with_input(&mut command, Some(&input.to_string()), COMMAND_TIMEOUT)
    }

    /// Runs a command for every plugin of the list, and returns their standard error.
    fn run(&mut self, cluster: &Cluster, verb: &str) -> Result<String> {
        let mut plugins = self.plugins.clone();
        match verb {
            "ADD" => self.result = Value::Null,
            "DEL" => plugins.reverse(),
            _ => {}
        }
        let mut stderr = String::new();
        for plugin in &plugins {
            let output = self.call(cluster, verb, plugin)?;
            ensure!(output.status.success(), "{verb} {plugin}: {output:?}");
            if verb == "ADD" {
                self.result = serde_json::from_str(&output.stdout)?;
            }
            stderr += &output.stderr;
        }
        Ok(stderr)
    }

    /// Returns the name of the device at this position in the result.
    fn device(&self, position: usize) -> Result<String> {
        let name = self.result["interfaces"][position]["name"].as_str();
        Ok(name.context("no such interface")?.to_owned())
    }
}

/// Starts a DNS server that answers `queries` queries with `answer`, and then exits.
pub fn start_dns_server(
    netns: &Netns,
    address: &str,
    answer: Ipv4Addr,
    queries: usize,
) -> Result<()> {
    let socket = netns.enter(|| UdpSocket::bind((address, 53)))??;
    socket.set_read_timeout(Some(SETTLE_TIMEOUT))?;
    thread::spawn(move || -> Result<()> {
        let mut buffer = [0; 1500];
        for _ in 0..queries {
            let (length, client) = socket.recv_from(&mut buffer)?;
            let mut message = Message::from_vec(&buffer[..length])?;
            message.metadata.message_type = MessageType::Response;
            message.metadata.recursion_available = true;
            let name = message
                .queries
                .first()
                .context("no question")?
                .name()
                .clone();
            message.add_answer(Record::from_rdata(name, 1, RData::A(answer.into())));
            socket.send_to(&message.to_vec()?, client)?;
        }
        Ok(())
    });
    Ok(())
}

fn ensure_no_drift(cluster: &Cluster) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || cluster.check_healthy(1))?;
    let log = cluster.agent(1)?.log_text();
    let mut repairs = log.lines().filter(|line| line.contains("repaired:"));
    ensure!(
        !log.contains("alarm:")
            && !repairs.any(|it| it.contains("endpoint") || it.contains("localnet")),
        "{log}"
    );
    Ok(())
}

const RATE_BITS: u64 = 8_000_000;
const BURST_BITS: u64 = 400_000;
const TRANSFER_BYTES: u64 = 300_000;

/// Checks that a transfer passes the qdisc of `device` on `host`, and is not faster than its limit.
fn ensure_shaped(
    host: &Netns,
    device: &str,
    from: &Netns,
    to: &Netns,
    address: &str,
) -> Result<()> {
    let queued_bytes = || -> Result<u64> {
        let qdiscs = host.run("tc", &format!("-json -stats qdisc show dev {device} root"))?;
        let qdiscs: Value = serde_json::from_str(&qdiscs)?;
        qdiscs[0]["bytes"].as_u64().context("no qdisc")
    };
    let shortest = Duration::from_millis((TRANSFER_BYTES * 8 - 2 * BURST_BITS) * 1000 / RATE_BITS);
    eventually(SETTLE_TIMEOUT, || {
        let before = queued_bytes()?;
        let took = transfer(
            from,
            to,
            address.parse()?,
            TRANSFER_BYTES as usize,
            b"shaped",
        )?;
        let queued = queued_bytes()? - before;
        ensure!(
            queued >= TRANSFER_BYTES && took >= shortest,
            "to {address}: {queued} bytes in {took:?}"
        );
        Ok(())
    })
}

/// Returns whether the host's IP stack receives a broadcast from 0.0.0.0, which no reverse-path
/// filter rejects.
fn broadcast_reaches_host(container: &Netns, host: &Netns) -> Result<bool> {
    let sink = host.enter(|| UdpSocket::bind("0.0.0.0:9"))??;
    sink.set_read_timeout(Some(Duration::from_millis(300)))?;
    let ethernet = [255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 7, 8, 0];
    let ip = [
        0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0x7a, 0xd2, 0, 0, 0, 0, 255, 255, 255, 255,
    ];
    let udp = [0, 9, 0, 9, 0, 8, 0, 0];
    RawSocket::open(container, "eth0")?.send(&[&ethernet[..], &ip, &udp].concat())?;
    Ok(sink.recv(&mut [0]).is_ok())
}

#[test]
fn bandwidth_limits_all_traffic_of_an_endpoint() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.attach(
        "b",
        "blue",
        &["--ip=10.0.9.3", "--ip=fd00:9::3", "--label=app=b"],
    )?;
    cluster.attach("c", "blue", &["--ip=10.0.9.4", "--label=app=c"])?;
    // User-mode kernels have no ifb devices, through which the plugin limits sent traffic.
    let has_ifb = cluster
        .lab
        .netns("d")?
        .ip("link add probe type ifb")
        .is_ok();
    let mut limits =
        json!({"type": "bandwidth", "ingressRate": RATE_BITS, "ingressBurst": BURST_BITS});
    if has_ifb {
        limits["egressRate"] = json!(RATE_BITS);
        limits["egressBurst"] = json!(BURST_BITS);
    }
    let own = json!({"runtimeConfig": {"ips": ["10.0.9.2", "fd00:9::2"]}});
    let mut runtime = Runtime::new(&cluster, "a", own, &[limits])?;
    runtime.run(&cluster, "ADD")?;
    let device = runtime.device(0)?;
    {
        let [a, b, host, _] = namespaces(&cluster)?;
        wait_for_source(b, "10.0.9.2:80", a, "10.0.9.3")?;
        if !has_ifb {
            ensure_shaped(host, &device, b, a, "10.0.9.2")?;
            host.run("tc", &format!("qdisc add dev {device} ingress"))?;
        }
        eventually(SETTLE_TIMEOUT, || {
            ensure!(host.ip(&format!("link show {device}u"))?.contains(",UP"));
            Ok(())
        })?;
    }
    ensure_no_drift(&cluster)?;
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    cluster.wait_until_healthy()?;

    let [a, b, host, outside] = namespaces(&cluster)?;
    let c = cluster.lab.netns("c")?;
    for (peer, address, own_address) in [
        (b, "10.0.9.3", "10.0.9.2"),
        (b, "fd00:9::3", "fd00:9::2"),
        (c, "10.0.9.4", "10.0.9.2"),
        (host, "10.0.9.1", "10.0.9.2"),
    ] {
        ensure_shaped(host, &device, peer, a, own_address)?;
        if has_ifb {
            ensure_shaped(host, &runtime.device(2)?, a, peer, address)?;
        }
    }
    wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;
    // Service connections are tracked per device, so they must work on the upper device too.
    for (backend, server) in [("b", b), ("c", c)] {
        let service = cluster.overlay(
            1,
            &[
                "service",
                "create",
                &format!("to-{backend}"),
                "--network=blue",
                &format!("--selector=app={backend}"),
            ],
        )?;
        let service = service.lines().next().context("no address")?;
        wait_for_source(a, &format!("{service}:80"), server, "10.0.9.2")?;
    }
    a.ip("address add 10.0.9.77/32 dev eth0")?;
    ensure_invariant!(
        !datagram_arrives(a, "10.0.9.77", c, "10.0.9.4")?,
        "a spoofed packet arrived"
    );
    ensure_invariant!(
        !broadcast_reaches_host(a, host)?,
        "a shaped frame reached the host"
    );
    runtime.run(&cluster, "CHECK")?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["dataplane", "show"])
    })?;
    runtime.run(&cluster, "DEL")?;
    let links = host.ip("link")?;
    ensure!(
        !links.contains(&device) && !links.contains("bwp"),
        "{links}"
    );

    // If the list is known to lack the plugin, the endpoint is like any other.
    let mut unshaped = Runtime::new(&cluster, "a", json!({}), &[])?;
    unshaped.write_list(&cluster)?;
    unshaped.run(&cluster, "ADD")?;
    let is_veth = |netns: &Netns| {
        netns
            .ip("-details link show eth0")
            .map(|it| it.contains("veth"))
    };
    ensure!(is_veth(a)? == is_veth(c)? && host.ip("link show type macvlan")?.trim().is_empty());
    ensure_no_drift(&cluster)
}

#[test]
fn standard_plugins_and_runtime_arguments_take_effect() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    check_unknown_keys(&cluster)?;
    check_bandwidth_capability(&cluster)?;

    let ports =
        json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": "127.0.0.1"}]);
    let data = cluster.lab.directory().join("tuning");
    let chained = [
        json!({"type": "tuning", "mtu": 1300, "mac": "02:00:00:00:00:0a", "dataDir": data}),
        json!({"type": "portmap", "runtimeConfig": {"portMappings": ports}}),
        json!({"type": "firewall", "backend": "iptables"}),
    ];
    let own = json!({
        "args": {"cni": {"ips": ["10.0.9.2/24"], "labels": [{"key": "app", "value": "shop"}]}},
        "runtimeConfig": {"dns": {"Servers": ["10.0.9.3"], "Searches": ["example.org"]}},
    });
    let mut tuned = Runtime::new(&cluster, "a", own, &chained)?;
    tuned.arguments = "IgnoreUnknown=1;NERDCTL_CNI_DHCP_HOSTNAME=web;IP=10.0.9.99";
    tuned.write_list(&cluster)?;
    tuned.run(&cluster, "ADD")?;
    let dns = json!({"nameservers": ["127.0.0.11"], "search": ["example.org"]});
    ensure!(tuned.result["dns"] == dns, "{}", tuned.result);
    let mut routed = Runtime::new(
        &cluster,
        "c",
        json!({"runtimeConfig": {"ips": ["10.0.9.4"]}}),
        &[json!({"type": "sbr"})],
    )?;
    routed.id = format!("a-long-namespace-{}", "0123456789abcdef".repeat(4));
    routed.arguments = "IgnoreUnknown=1;NERDCTL_CNI_DHCP_HOSTNAME=web";
    routed.run(&cluster, "ADD")?;
    cluster.wait_for_endpoints(1, &["host-node-1", "web", "web-0123456789ab"])?;
    // A restarted agent checks every endpoint, and the new subnet adds a route to each.
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    cluster.attach("d", "blue", &["--owns=10.77.0.0/24"])?;

    let [a, b, host, outside] = namespaces(&cluster)?;
    let c = cluster.lab.netns("c")?;
    eventually(SETTLE_TIMEOUT, || {
        let routes = c.ip("route show table 100")?;
        ensure!(
            routes.contains("10.77.0.0/24") && a.ip("route")?.contains("10.77.0.0/24"),
            "{routes}"
        );
        Ok(())
    })?;
    ensure!(c.ip("route")?.trim().is_empty() && a.ip("link show eth0")?.contains("mtu 1300"));
    wait_for_source(b, "10.0.9.4:80", c, "10.0.9.3")?;
    let gateway: Value =
        serde_json::from_str(&cluster.agent(1)?.get_ok("/v1/endpoints/blue/host-node-1")?)?;
    wait_for_source(
        host,
        "127.0.0.1:8080",
        a,
        gateway["addresses"][0].as_str().context("no address")?,
    )?;
    // Loopback addresses stay unreachable from a container, although the gateway now routes them.
    a.set_sysctl("net/ipv4/conf/all/route_localnet", "1")?;
    a.ip("route add 127.9.9.9 via 10.0.9.1 table local")?;
    ensure_invariant!(
        !datagram_arrives(a, "10.0.9.2", host, "127.9.9.9")?,
        "a martian packet arrived"
    );
    wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;

    let answer = Ipv4Addr::new(192, 0, 2, 7);
    start_dns_server(b, "10.0.9.3", answer, 1)?;
    ensure!(resolve(a, "outside.example.")? == [IpAddr::from(answer)]);
    ensure!(
        cluster
            .agent(1)?
            .get_ok("/v1/endpoints/blue/web")?
            .contains("shop")
    );
    // The `CHECK` command of Debian 12's `portmap` always fails, because it also looks for its
    // IPv4 rules in ip6tables.
    tuned.plugins.swap(2, 3);
    let portmap = tuned.plugins.pop();
    for runtime in [&mut tuned, &mut routed] {
        runtime.run(&cluster, "CHECK")?;
    }
    tuned.plugins.extend(portmap);
    ensure_no_drift(&cluster)?;
    for runtime in [&mut tuned, &mut routed] {
        runtime.run(&cluster, "DEL")?;
    }
    cluster.wait_for_endpoints(1, &["host-node-1"])
}

fn check_unknown_keys(cluster: &Cluster) -> Result<()> {
    let mut misspelled = Runtime::new(cluster, "a", json!({"netwrok": "red"}), &[])?;
    let error = misspelled
        .run(cluster, "ADD")
        .err()
        .context("ADD succeeded")?;
    ensure!(error.to_string().contains("did you mean"), "{error}");
    misspelled.plugins[0]["cni.dev/valid-attachments"] = json!([]);
    for verb in ["DEL", "GC"] {
        misspelled.run(cluster, verb)?;
    }
    let mut harmless = Runtime::new(cluster, "a", json!({"capabilites": {"ips": true}}), &[])?;
    let warnings = harmless.run(cluster, "ADD")?;
    ensure!(
        warnings.contains("did you mean \"capabilities\""),
        "{warnings}"
    );
    ensure!(cluster.agent(1)?.log_text().contains("capabilites"));
    harmless.run(cluster, "DEL").map(drop)
}

/// Checks the limits of a pod's annotations, in the form in which containerd passes them.
fn check_bandwidth_capability(cluster: &Cluster) -> Result<()> {
    let [a, b, host, _] = namespaces(cluster)?;
    if cluster
        .lab
        .netns("d")?
        .ip("link add probe type ifb")
        .is_err()
    {
        println!("SKIPPED: this kernel has no ifb devices for the bandwidth capability");
        return Ok(());
    }
    let limits = json!({"IngressRate": RATE_BITS, "IngressBurst": u32::MAX, "EgressRate": RATE_BITS, "EgressBurst": u32::MAX});
    let own = json!({"capabilities": {"bandwidth": true}, "runtimeConfig": {"bandwidth": limits, "ips": ["10.0.9.9"]}});
    let mut pod = Runtime::new(cluster, "a", own, &[])?;
    for _twice in 0..2 {
        pod.run(cluster, "ADD")?;
    }
    let queues = host.ip("-brief link show type ifb")?;
    let queue = queues
        .split_whitespace()
        .find(|it| it.starts_with("bwp"))
        .context("no ifb device")?;
    wait_for_source(b, "10.0.9.9:80", a, "10.0.9.3")?;
    ensure_shaped(host, &pod.device(0)?, b, a, "10.0.9.9")?;
    ensure_shaped(host, queue, a, b, "10.0.9.3")?;
    pod.run(cluster, "CHECK")?;
    pod.run(cluster, "DEL")?;
    ensure!(!host.ip("link")?.contains(queue));
    Ok(())
}
