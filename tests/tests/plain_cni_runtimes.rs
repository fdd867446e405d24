//! Tests what container runtimes need apart from an ordinary interface: the plugin `loopback`,
//! sandboxes with their own network stack, and veth devices.

use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};
use overlay_kernel::devices::endpoint_link;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    lab::{
        Lab, Netns, RawSocket, command, eventually, overlay_binary,
        traffic::{transfer, wait_for_source},
    },
};
use serde_json::{Value, json};

use crate::{
    plain_cni::{Container, NO_CONFIG},
    plain_gateways::{cluster, namespaces, single_node_cluster},
};

const ADDRESS: &str = "10.0.9.2";

#[test]
fn plugin_acts_as_loopback_under_that_name() -> Result<()> {
    let lab = Lab::new(overlay_tests::cluster::spec_with_containers(&["a"]))?;
    let (program, netns) = (lab.directory().join("loopback"), lab.netns("a")?);
    symlink(overlay_binary()?.with_file_name("ovl"), &program)?;
    let call = |verb: &str, version: &str, netns: PathBuf| {
        let mut plugin = Command::new(&program);
        plugin.env("CNI_NETNS", netns).envs([
            ("CNI_COMMAND", verb),
            ("CNI_CONTAINERID", "a"),
            ("CNI_IFNAME", "lo"),
        ]);
        let input = json!({"cniVersion": version, "name": "cni-loopback", "type": "loopback"});
        let output =
            command::run_with_input(&mut plugin, Some(&input.to_string()), COMMAND_TIMEOUT)?;
        let response: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        ensure!(output.status.success(), "{verb} {version}: {response}");
        Ok(response)
    };
    let versions = call("VERSION", "1.0.0", netns.path())?["supportedVersions"].take();
    let versions: Vec<String> = serde_json::from_value(versions)?;
    ensure!(
        versions
            == [
                "0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"
            ]
    );
    for version in &versions {
        netns.ip("link set lo down")?;
        ensure!(call("CHECK", version, netns.path()).is_err());
        let result = call("ADD", version, netns.path())?;
        ensure!(netns.ip("link show lo")?.contains(",UP"));
        let addresses = match version.as_str() < "0.3" {
            true => [&result["ip4"]["ip"], &result["ip6"]["ip"]],
            false => [&result["ips"][0]["address"], &result["ips"][1]["address"]],
        };
        ensure!(
            json!(addresses) == json!(["127.0.0.1/8", "::1/128"]),
            "{result}"
        );
        ensure!(result["cniVersion"] == *version, "{result}");
        call("CHECK", version, netns.path())?;
    }
    let gone = lab.directory().join("gone");
    ensure!(call("ADD", "0.3.1", gone.clone()).is_err());
    for verb in ["DEL", "GC", "STATUS"] {
        call(verb, "1.1.0", gone.clone())?;
        call(verb, "1.1.0", PathBuf::new())?;
    }
    Ok(())
}

/// Adds container `a` with the host port 8080, and container `b` behind a service. Returns `a`, its
/// CNI result, and the service's address and port.
fn start_containers(cluster: &mut Cluster) -> Result<(Container, Value, String)> {
    let a = Container::from_lab(cluster, "a")?;
    let ports = json!([{"hostPort": 8080, "containerPort": 80}]);
    let result = a.call_ok(
        "ADD",
        &json!({"runtimeConfig": {"ips": [ADDRESS], "portMappings": ports}}),
    )?;
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    let create = [
        "service",
        "create",
        "b",
        "--network=blue",
        "--ip=10.0.9.100",
        "--port=81:80",
    ];
    cluster.overlay(1, &create)?;
    Ok((a, result, "10.0.9.100:81".into()))
}

fn addresses(netns: &Netns) -> Result<String> {
    netns.ip("-o address show dev eth0 scope global")
}

/// Connects `guest` to the interface of `pod` as Kata Containers connects a VM, with TC redirects.
fn connect_guest(pod: &Netns, guest: &Netns, result: &Value) -> Result<()> {
    let (mac, mtu) = (
        &result["interfaces"][1]["mac"],
        &result["interfaces"][1]["mtu"],
    );
    let mac = mac.as_str().context("no MAC address")?;
    pod.ip(&format!(
        "link add tap0 up type veth peer name eth0 netns {}",
        guest.name()
    ))?;
    guest.ip(&format!("link set eth0 address {mac} mtu {mtu} up"))?;
    guest.ip(&format!("address add {ADDRESS}/24 dev eth0"))?;
    guest.ip("route add default via 10.0.9.1")?;
    for (from, to) in [("eth0", "tap0"), ("tap0", "eth0")] {
        pod.run("tc", &format!("qdisc add dev {from} ingress"))?;
        let redirect = format!("u32 match u8 0 0 action mirred egress redirect dev {to}");
        pod.run(
            "tc",
            &format!("filter add dev {from} parent ffff: protocol all {redirect}"),
        )?;
    }
    Ok(())
}

#[test]
fn sandbox_keeps_the_addresses_that_it_has_taken() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress", "--opt=dns=false"])?;
    let (a, result, service) = start_containers(&mut cluster)?;
    let device = result["interfaces"][0]["name"]
        .as_str()
        .context("no device")?;
    let previous = json!({"prevResult": result});
    let guest = Netns::new(&format!("{}-guest", cluster.lab.netns("a")?.name()))?;
    let check_traffic = |cluster: &Cluster| {
        let [_, b, _, outside] = namespaces(cluster)?;
        wait_for_source(&guest, &service, b, ADDRESS)?;
        wait_for_source(outside, "198.18.1.1:8080", &guest, "198.18.1.254")?;
        transfer(b, &guest, ADDRESS.parse()?, 1 << 20, b"sandbox")?;
        a.call_ok("CHECK", &previous).map(drop)
    };
    let [pod, _, host, _] = namespaces(&cluster)?;
    connect_guest(pod, &guest, &result)?;
    check_traffic(&cluster)?;

    // gVisor removes the addresses before it opens its packet socket. Kata's macvtap mode also
    // changes the MAC address.
    pod.ip("address flush dev eth0")?;
    pod.ip("link set eth0 address 02:00:00:00:00:99")?;
    a.assert_fails("CHECK", &previous, 100, "lost an address")?;
    let wait_for_warning = |is_expected: bool| {
        let trigger = format!("route add blackhole 10.250.{}.0/24", u8::from(is_expected));
        host.ip(&trigger)?;
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.overlay(1, &["status"])?;
            ensure!(
                status.contains("lacks the address") == is_expected,
                "{status}"
            );
            Ok(())
        })
    };
    wait_for_warning(true)?;
    let alarms = cluster.overlay(1, &["events", "--filter=type=alarm"])?;
    ensure!(!alarms.contains(device), "{alarms}");
    let _socket = RawSocket::open_receiver(pod, "eth0")?;
    wait_for_warning(false)?;
    check_traffic(&cluster)?;

    cluster.agent_mut(1)?.stop()?;
    cluster
        .lab
        .node(1)?
        .netns
        .ip(&format!("link set {device} down"))?;
    cluster.agent_mut(1)?.start()?;
    check_traffic(&cluster)?;
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &["dataplane", "show"])
    })?;
    let pod = cluster.lab.netns("a")?;
    ensure!(addresses(pod)?.trim().is_empty(), "{}", addresses(pod)?);
    ensure!(pod.ip("link show eth0")?.contains("02:00:00:00:00:99"));
    a.call_ok("DEL", NO_CONFIG).map(drop)
}

#[test]
fn device_setting_applies_only_to_new_endpoints() -> Result<()> {
    let mut cluster = single_node_cluster(&[])?;
    let host = &cluster.lab.node(1)?.netns;
    let has_netkit = host.block_on(async || Ok(endpoint_link::has_netkit().await))?;
    let describe =
        |cluster: &Cluster, name: &str| cluster.lab.netns(name)?.ip("-d -o link show eth0");
    let config = fs::read_to_string(cluster.agent(1)?.config_path())?;
    let restart = |cluster: &mut Cluster, device: &str| {
        let agent = cluster.agent_mut(1)?;
        if agent.is_running() {
            agent.stop()?;
        }
        fs::write(
            agent.config_path(),
            format!("{config}[endpoints]\ndevice = \"{device}\"\n"),
        )?;
        agent.start()
    };
    let add = |cluster: &Cluster, name: &str, address: &str| {
        let request = json!({"runtimeConfig": {"ips": [address]}, "chainedPlugins": []});
        Container::from_lab(cluster, name)?.call_ok("ADD", &request)
    };
    add(&cluster, "a", ADDRESS)?;
    let before = describe(&cluster, "a")?;
    ensure!(before.contains("netkit") == has_netkit, "{before}");

    restart(&mut cluster, "veth")?;
    add(&cluster, "c", "10.0.9.4")?;
    ensure!(describe(&cluster, "c")?.contains(" veth "));
    let [a, c] = [cluster.lab.netns("a")?, cluster.lab.netns("c")?];
    wait_for_source(a, "10.0.9.4:80", c, ADDRESS)?;
    ensure!(describe(&cluster, "a")? == before);

    ensure!(restart(&mut cluster, "netkit").is_ok() == has_netkit);
    ensure!(has_netkit || cluster.agent(1)?.log_text().contains("Linux 6.14"));
    ensure!(describe(&cluster, "c")?.contains(" veth "));
    Ok(())
}
