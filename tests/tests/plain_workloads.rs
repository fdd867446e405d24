//! Tests that the agent leaves the inside of a container to its workload.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, previous_release},
    ensure_invariant,
    lab::{
        Netns, NodeSpec, Spec, eventually, overlay_binary,
        traffic::{observed_source, transfer, wait_for_source},
    },
};
use serde_json::json;

use crate::{
    plain_cni::{Container, NO_CONFIG},
    plain_gateways::{cluster, namespaces},
    plain_replies::connect,
};

const OUTSIDE: &str = "198.18.1.254:80";

/// Makes node 1 check its containers, and waits until it has done so. The sign is the repair of a
/// device that the test takes down.
fn wait_for_check(cluster: &Cluster) -> Result<()> {
    let host = &cluster.lab.node(1)?.netns;
    // The endpoints are repaired after the device, so the first check may still be running.
    for _ in 0..2 {
        host.ip("link set ovl-hop down")?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(host.ip("link show ovl-hop")?.contains(",UP"));
            Ok(())
        })?;
    }
    Ok(())
}

fn wait_for_output(netns: &Netns, line: &str, text: &str, is_present: bool) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let output = netns.ip(line)?;
        ensure!(output.contains(text) == is_present, "{line}: {output}");
        Ok(())
    })
}

fn update_network(cluster: &Cluster, option: &str) -> Result<()> {
    let arguments = ["network", "update", "--yes", "--opt", option, "blue"];
    eventually(SETTLE_TIMEOUT, || cluster.overlay(1, &arguments)).map(drop)
}

fn restart(cluster: &mut Cluster) -> Result<()> {
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    wait_for_check(cluster)
}

/// Returns the devices, IPv4 addresses and IPv4 routes of a container.
fn snapshot(netns: &Netns) -> Result<String> {
    Ok(netns.ip("-brief link")? + &netns.ip("-4 -brief address")? + &netns.ip("route")?)
}

/// Does what KubeVirt's bridge binding does, with the namespace `guest` as the virtual machine.
/// An empty bridge stands for the dummy device, which some kernels lack.
fn bind_to_bridge(pod: &Netns, guest: &Netns, address: &str) -> Result<()> {
    let link: serde_json::Value = serde_json::from_str(&pod.ip("-json link show eth0")?)?;
    let (mac, mtu) = (&link[0]["address"], &link[0]["mtu"]);
    let mac = mac.as_str().context("no MAC address")?;
    pod.batch(
        "ip",
        &format!(
            "link set eth0 down
             address flush dev eth0
             link set eth0 name eth0-nic
             link set eth0-nic address 02:00:00:00:00:99
             link add k6t-eth0 mtu {mtu} up type bridge
             link set eth0-nic master k6t-eth0 up
             link set eth0-nic type bridge_slave learning off
             link add tap0 mtu {mtu} up master k6t-eth0 type veth peer name eth0 netns {}
             link add eth0 type bridge
             address add {address}/24 dev eth0",
            guest.name()
        ),
    )?;
    guest.ip(&format!("link set eth0 address {mac} mtu {mtu} up"))?;
    guest.ip(&format!("address add {address}/24 dev eth0"))?;
    guest.ip("route add default via 10.0.9.1").map(drop)
}

#[test]
fn vpn_pod_never_gets_its_default_route_back() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    let request = json!({"runtimeConfig": {"ips": ["10.0.9.2"]}, "chainedPlugins": []});
    let runtime = Container::from_lab(&cluster, "a")?;
    let result = json!({"prevResult": runtime.call_ok("ADD", &request)?});
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    cluster.attach("c", "blue", &[])?;
    let [pod, _, _, outside] = namespaces(&cluster)?;
    wait_for_source(pod, OUTSIDE, outside, "198.18.1.1")?;
    // The VPN client has replaced the default route, and its tunnel has since gone down.
    pod.ip("route delete default")?;
    pod.ip("link set eth0 mtu 1340")?;
    let ensure_no_leak = |cluster: &Cluster| {
        wait_for_check(cluster)?;
        let [pod, b, _, outside] = namespaces(cluster)?;
        ensure_invariant!(
            observed_source(pod, OUTSIDE, outside).is_err(),
            "the pod's traffic leaves outside its VPN: {}",
            pod.ip("route")?
        );
        ensure!(pod.ip("link show eth0")?.contains(" mtu 1340 "));
        wait_for_source(pod, "10.0.9.3:80", b, "10.0.9.2")?;
        cluster.wait_for_warning(1, "lacks the route 0.0.0.0/0 via 10.0.9.1")
    };
    ensure_no_leak(&cluster)?;
    runtime.call_ok("CHECK", &result)?;

    // The overlay's own changes still reach the objects that no workload has changed.
    let untouched = cluster.lab.netns("c")?;
    update_network(&cluster, "mtu=1300")?;
    wait_for_output(untouched, "link show eth0", " mtu 1300 ", true)?;
    update_network(&cluster, "egress=false")?;
    wait_for_output(untouched, "route", "default", false)?;
    restart(&mut cluster)?;
    update_network(&cluster, "egress")?;
    cluster.attach("d", "blue", &["--owns=10.77.0.0/24"])?;
    let [pod, ..] = namespaces(&cluster)?;
    wait_for_output(cluster.lab.netns("c")?, "route", "default", true)?;
    wait_for_output(pod, "-6 route", "default", true)?;
    wait_for_output(pod, "route", "10.77.0.0/24", true)?;
    ensure_no_leak(&cluster)?;

    // The agent recreates the interface after the data plane was removed.
    cluster.agent_mut(1)?.stop()?;
    cluster.overlay(1, &["dataplane", "clear", "--yes"])?;
    cluster.agent_mut(1)?.start()?;
    wait_for_output(cluster.lab.netns("c")?, "route", "default", true)?;
    let pod = cluster.lab.netns("a")?;
    wait_for_output(pod, "route", "10.77.0.0/24", true)?;
    ensure_invariant!(
        !pod.ip("route")?.contains("default"),
        "the default route is back"
    );

    runtime.call_ok("DEL", NO_CONFIG)?;
    runtime.call_ok("ADD", &request)?;
    wait_for_output(pod, "route", "default", true)?;
    cluster.wait_until_healthy()
}

#[test]
fn virtual_machine_keeps_the_interface_that_it_has_bridged() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    let runtime = Container::from_lab(&cluster, "a")?;
    let request = json!({"runtimeConfig": {"ips": ["10.0.9.2"]}, "chainedPlugins": []});
    let result = json!({"prevResult": runtime.call_ok("ADD", &request)?});
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    cluster.attach("c", "blue", &["--ip=10.0.9.4"])?;
    let pod = cluster.lab.netns("a")?;
    let guest = Netns::new(&format!("{}-guest", pod.name()))?;
    bind_to_bridge(pod, &guest, "10.0.9.2")?;
    let check = |cluster: &Cluster| {
        wait_for_check(cluster)?;
        let [pod, b, _, outside] = namespaces(cluster)?;
        ensure!(pod.ip("link show eth0-nic")?.contains("master k6t-eth0"));
        wait_for_source(&guest, "10.0.9.3:80", b, "10.0.9.2")?;
        wait_for_source(cluster.lab.netns("c")?, "10.0.9.2:80", &guest, "10.0.9.4")?;
        wait_for_source(&guest, OUTSIDE, outside, "198.18.1.1")?;
        transfer(b, &guest, "10.0.9.2".parse()?, 1 << 20, b"guest")?;
        cluster.wait_for_warning(1, "eth0 was renamed to eth0-nic")?;
        runtime.call_ok("CHECK", &result)?;
        snapshot(pod)
    };
    let before = check(&cluster)?;
    restart(&mut cluster)?;
    cluster.attach("d", "blue", &["--owns=10.77.0.0/24"])?;
    wait_for_output(cluster.lab.netns("c")?, "route", "10.77.0.0/24", true)?;
    let after = check(&cluster)?;
    ensure!(after == before, "{after}, not {before}");

    runtime.call_ok("DEL", NO_CONFIG)?;
    let left = snapshot(cluster.lab.netns("a")?)?;
    ensure!(
        !left.contains("eth0-nic") && left.contains("k6t-eth0") && left.contains("10.0.9.2/24"),
        "{left}"
    );
    Ok(())
}

#[test]
fn deleted_interface_stays_deleted_and_its_traffic_takes_no_other() -> Result<()> {
    let mut cluster = cluster(&[])?;
    let runtime = Container::from_lab(&cluster, "a")?;
    let request = json!({"runtimeConfig": {"ips": ["10.0.9.2"]}, "chainedPlugins": []});
    let result = json!({"prevResult": runtime.call_ok("ADD", &request)?});
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    cluster.attach("c", "blue", &[])?;
    let [pod, _, host, _] = namespaces(&cluster)?;
    connect(host, pod, "bridge", 1)?;
    pod.ip("route add default via 198.19.1.1")?;
    pod.ip("link delete eth0")?;
    let check = |cluster: &Cluster| {
        wait_for_check(cluster)?;
        let pod = cluster.lab.netns("a")?;
        ensure!(!pod.ip("link")?.contains("eth0"), "the interface is back");
        ensure_invariant!(
            pod.ip("route get 10.0.9.3").is_err(),
            "overlay traffic follows the default route"
        );
        cluster.wait_for_warning(1, "its interface eth0 was deleted")?;
        runtime.assert_fails("CHECK", &result, 100, "was deleted")
    };
    check(&cluster)?;
    pod.ip("rule delete priority 32764")?;
    restart(&mut cluster)?;
    check(&cluster)?;

    runtime.call_ok("ADD", &request)?;
    let [pod, b, ..] = namespaces(&cluster)?;
    wait_for_source(pod, "10.0.9.3:80", b, "10.0.9.2")?;
    cluster.wait_until_healthy()
}

#[test]
fn upgrade_keeps_the_changes_made_while_no_agent_ran() -> Result<()> {
    let old = previous_release().context("OVERLAY_PREVIOUS_BIN is not set")?;
    let names = ["vpn", "vm", "plain"].into_iter();
    let spec = Spec::new().node(names.fold(NodeSpec::new(), |it, name| it.container(name, &[])));
    let mut cluster = Cluster::with_release(spec, 1, &old)?;
    cluster.create_network("blue", &["--subnet=10.0.9.0/24", "--opt=egress"])?;
    for (name, address) in [
        ("vpn", "10.0.9.2"),
        ("vm", "10.0.9.3"),
        ("plain", "10.0.9.4"),
    ] {
        cluster.attach(name, "blue", &["--ip", address])?;
    }
    cluster.agent_mut(1)?.stop()?;
    cluster.lab.netns("vpn")?.ip("route delete default")?;
    let pod = cluster.lab.netns("vm")?;
    let guest = Netns::new(&format!("{}-guest", pod.name()))?;
    bind_to_bridge(pod, &guest, "10.0.9.3")?;
    cluster.agent_mut(1)?.set_release(overlay_binary()?);
    cluster.agent_mut(1)?.start()?;
    wait_for_check(&cluster)?;
    cluster.wait_for_warning(1, "in vpn, eth0 lacks the route")?;
    let plain = cluster.lab.netns("plain")?;
    wait_for_source(&guest, "10.0.9.4:80", plain, "10.0.9.3")?;
    ensure!(plain.ip("route")?.contains("default"));

    // The agent has adopted the unchanged interface too.
    plain.ip("link delete eth0")?;
    cluster.wait_for_warning(1, "its interface eth0 was deleted")?;
    ensure!(!cluster.lab.netns("vpn")?.ip("route")?.contains("default"));
    Ok(())
}
