//! Tests the listing of ClusterIPs, and ClusterIPs that are also addresses of a Node. The checks
//! need the objects of [`super::checks::check_pod_network`].

use std::{
    io::{Read as _, Write as _},
    net::{Ipv4Addr, TcpListener},
    thread,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{kubernetes::Kubernetes, lab::Netns};

use super::checks::{WEB_CLUSTER_IP, WGET, repeat_url, wait_for_output, wait_for_pod};
use crate::plain_chained_cni::start_dns_server;

const DNS_CLUSTER_IP: &str = "10.96.0.10";
/// The addresses of NodeLocal DNSCache when kube-proxy is in iptables mode.
const CACHE_ADDRESSES: [&str; 2] = ["169.254.20.10", DNS_CLUSTER_IP];
const CACHED_ANSWER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 53);

/// Runs `overlay service` on node 2, a worker, and returns its output with single spaces.
fn service_command(cluster: &Kubernetes, arguments: &str) -> Result<String> {
    let inside = format!("busybox nsenter -t {} -m -r", cluster.agent_pid(2)?);
    let line = format!("{inside} overlay service {arguments} 2>&1 || true");
    let output = cluster.host(2)?.shell(&line)?;
    let words = output.split(' ').filter(|word| !word.is_empty());
    Ok(Vec::from_iter(words).join(" "))
}

fn wait_for_row(cluster: &Kubernetes, name: &str, rest: &str) -> Result<()> {
    wait_for_output(name, &format!("{name} pods {rest}"), || {
        let table = service_command(cluster, "ls")?;
        let row = table.lines().find(|it| it.starts_with(&format!("{name} ")));
        Ok(row.unwrap_or(&table).to_owned())
    })
}

pub fn check_listing(cluster: &Kubernetes) -> Result<()> {
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: signal}, spec: {clusterIP: 10.96.1.6, \
         selector: {app: web}, ports: [{name: a, port: 80}, {name: b, port: 9, protocol: SCTP}]}}",
    )?;
    for (name, rest) in [
        ("default/sticky", "10.96.1.2 80:8080/tcp 2/2 none overlay"),
        ("default/empty", "10.96.1.4 80:80/tcp 0/0 none overlay"),
        (
            "default/of-host",
            "10.96.1.5 80:8090/tcp 1/1 none kube-proxy (backend outside the overlay)",
        ),
        (
            "default/signal",
            "10.96.1.6 80:80/tcp,9:9/sctp 2/2 none overlay; 9:9/sctp: kube-proxy (SCTP)",
        ),
    ] {
        wait_for_row(cluster, name, rest)?;
    }
    check_node_address_as_external_ip(cluster)?;
    let far = wait_for_pod(cluster, "web", 3)?;
    for arguments in ["default/web", "default/web --network pods"] {
        let web = &cluster.overlay(2, &format!("service inspect {arguments}"))?[0];
        let backends = web["backends"]
            .as_array()
            .with_context(|| web.to_string())?;
        let totals = backends.iter().map(|it| &it["connections"]["total"]);
        ensure!(
            web["kubernetes"]["namespace"] == "default"
                && backends.len() == 2
                && backends[1]["node"] == "node-3"
                && backends[1]["endpoint"] == far.name
                && backends[1]["addresses"] == serde_json::json!(far.addresses)
                && totals.filter_map(|it| it.as_u64()).sum::<u64>() > 0,
            "{web}"
        );
    }
    for change in ["rm -y default/web", "drain default/web 10.244.0.2"] {
        let output = service_command(cluster, change)?;
        ensure!(output.contains("Kubernetes manages it"), "{output}");
    }
    Ok(())
}

/// The BPF programs translate the Service's port of a Node's address, and no other port.
fn check_node_address_as_external_ip(cluster: &Kubernetes) -> Result<()> {
    cluster.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: shared}, spec: {clusterIP: 10.96.1.8, \
         externalIPs: [192.0.2.2], selector: {app: web}, ports: [{port: 88, targetPort: 8080}]}}",
    )?;
    let row = "10.96.1.8,192.0.2.2 88:8080/tcp 2/2 none overlay";
    wait_for_row(cluster, "default/shared", row)?;
    let client = wait_for_pod(cluster, "client", 2)?;
    let ask = repeat_url(4, &format!("{WGET} 192.0.2.2:88/cgi-bin/who"));
    let own = format!("[::ffff:{}]", client.addresses[0]);
    wait_for_output("externalIP", &own, || client.shell(cluster, &ask))?;
    client.shell(cluster, &format!("{WGET} 192.0.2.2:10256/healthz"))?;
    cluster.kubectl("delete service shared").map(drop)
}

/// Answers every TCP connection to port 53 with an HTTP response that holds the client's address.
fn start_tcp_server(netns: &Netns, address: &str) -> Result<()> {
    let listener = netns.enter(|| TcpListener::bind((address, 53)))??;
    thread::spawn(move || -> Result<()> {
        for _ in 0..100 {
            let (mut stream, client) = listener.accept()?;
            let _request = stream.read(&mut [0; 1024])?;
            writeln!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", client.ip())?;
        }
        Ok(())
    });
    Ok(())
}

/// Adds (`-I`) or deletes (`-D`) the rules with which NodeLocal DNSCache bypasses kube-proxy.
fn change_notrack_rules(cluster: &Kubernetes, action: &str) -> Result<()> {
    let addresses = CACHE_ADDRESSES.join(" ");
    let script = format!(
        "for ip in {addresses}; do for protocol in tcp udp; do
           iptables -w -t raw {action} PREROUTING -p $protocol -d $ip --dport 53 -j NOTRACK
           iptables -w -t raw {action} OUTPUT -p $protocol -s $ip --sport 53 -j NOTRACK
         done; done"
    );
    cluster.host(2)?.shell(&script).map(drop)
}

pub fn check_node_local_dns(cluster: &Kubernetes) -> Result<()> {
    let (client, node) = (
        wait_for_pod(cluster, "client", 2)?,
        &cluster.lab.node(2)?.netns,
    );
    // The test uses bridges, because some test kernels lack dummy devices.
    node.ip("link add kube-ipvs0 type bridge")?;
    node.ip(&format!("address add {WEB_CLUSTER_IP}/32 dev kube-ipvs0"))?;
    node.ip("link add nodelocaldns type bridge")?;
    for address in CACHE_ADDRESSES {
        node.ip(&format!("address add {address}/32 dev nodelocaldns"))?;
        start_dns_server(node, address, CACHED_ANSWER, 100)?;
        start_tcp_server(node, address)?;
    }
    change_notrack_rules(cluster, "-I")?;
    let resolve = |server: &str| {
        let query = format!("nslookup -type=a web.default.svc.cluster.local {server}");
        client.shell(cluster, &format!("{query} | grep Address | tail -1"))
    };
    for address in CACHE_ADDRESSES {
        wait_for_output(address, &format!("Address: {CACHED_ANSWER}"), || {
            resolve(address)
        })?;
        wait_for_output(address, &client.addresses[0], || {
            client.shell(cluster, &format!("{WGET} {address}:53"))
        })?;
    }
    super::policies::check_node_local_dns(cluster, &client, CACHED_ANSWER)?;
    let row = format!("{DNS_CLUSTER_IP} 53:53/tcp,53:53/udp 1/1 none");
    let dns = "kube-system/kube-dns";
    wait_for_row(cluster, dns, &format!("{row} this host (local address)"))?;
    // kube-proxy would hide the client's address from the backend on the other Node.
    let ask = repeat_url(12, &format!("{WGET} {WEB_CLUSTER_IP}/cgi-bin/who"));
    wait_for_output("IPVS", &format!("[::ffff:{}]", client.addresses[0]), || {
        client.shell(cluster, &ask)
    })?;

    // The remaining NOTRACK rules disable kube-proxy, so only the BPF programs can reach CoreDNS.
    node.ip("link delete nodelocaldns")?;
    node.ip("link delete kube-ipvs0")?;
    wait_for_output(
        "without the cache",
        &format!("Address: {WEB_CLUSTER_IP}"),
        || resolve(DNS_CLUSTER_IP),
    )?;
    wait_for_row(cluster, dns, &format!("{row} overlay"))?;
    change_notrack_rules(cluster, "-D")
}
