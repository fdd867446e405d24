//! Tests the CNI files on the Nodes, from the installation to `overlay uninstall`.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, KubernetesRelease, wait_until};
use serde_json::{Value, json};

use super::{DISABLE_ENCRYPTION, bridge_config, checks::wait_for_pod, manual};
use crate::plain_manual::procedure;

const LIST: &str = "/etc/cni/net.d/00-ovl.conflist";

/// Node 2 has no plugin `loopback`. Node 3 has its plugins behind an absolute link, as k3s does.
#[test]
#[ignore = "needs its own cluster; run with --long"]
fn node_files_survive_other_writers_and_are_uninstalled() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        wait_until(|| cluster.kubectl("label node node-3 node-role.kubernetes.io/control-plane="))?;
        cluster.host(2)?.shell(
            "cd /opt/cni/bin; rm loopback; cp /usr/lib/cni/bandwidth /usr/lib/cni/tuning .",
        )?;
        cluster.host(3)?.shell(
            "d=/var/lib/rancher/k3s/data/cni; mkdir -p $d; rm -r /opt/cni/bin; ln -s $d /opt/cni/bin
             ln -s /usr/lib/cni/loopback $d/loopback",
        )?;
        cluster.install(&[DISABLE_ENCRYPTION])?;
        check_chained_plugin_stays(cluster)?;
        check_pods_connect(cluster, "first")?;
        cluster.host(2)?.shell("ip link | grep bwp")?;

        let image = manual::agent_image(cluster, "overlay-system")?;
        let output = manual::try_to_clean_node(cluster, 2, &image)?;
        ensure!(output.contains("the agent is running"), "{output}");
        cluster.kubectl("delete -f /opt/dist/overlay.yaml")?;
        manual::clean_nodes(cluster, &image)?;
        for node in [2, 3] {
            let left = cluster.host(node)?.shell(
                "(ip link; ip rule; ip route show table all; nft list ruleset; iptables-save; ip6tables-save
                  find /etc/cni /opt/cni/bin/ /var/lib /run /sys/fs/bpf -maxdepth 2 |
                  grep -vxE '/run/overlay(/pod-endpoints.json)?') 2>&1 |
                 grep -E 'ovl|overlay($|[_/ ])|bwp|unreachable 10' || true",
            )?;
            ensure!(left.is_empty(), "node {node}: {left}");
        }
        cluster.host(2)?.shell("test ! -e /opt/cni/bin/loopback")?;
        cluster.host(3)?.shell("test -L /opt/cni/bin/loopback")?;

        for (node, other) in [(2, 3), (3, 2)] {
            let host = cluster.host(node)?;
            host.shell(&format!(
                "cd /usr/lib/cni; cp -n bridge host-local loopback /opt/cni/bin/
                 ip route add 10.244.{other}.0/24 via 192.0.2.{other}"
            ))?;
            let list =
                json!({"cniVersion": "1.0.0", "name": "next", "plugins": [bridge_config(node)]});
            host.write("/etc/cni/net.d/10-next.conflist", &list.to_string())?;
        }
        check_pods_connect(cluster, "second")?;

        cluster.install(&[
            DISABLE_ENCRYPTION,
            (" subnets = []", r#" subnets = ["10.42.0.0/16"]"#),
        ])?;
        for node in [2, 3] {
            wait_until(|| read_list(cluster, node))?;
        }
        let address = check_pods_connect(cluster, "third")?;
        ensure!(address.starts_with("10.42."), "{address}");
        replace_disconnected_pods(cluster)
    })
}

/// Follows the manual for the pods that have lost their interfaces in the uninstallation.
fn replace_disconnected_pods(cluster: &Kubernetes) -> Result<()> {
    for pod in ["first-2", "first-3"] {
        let (page, heading) = ("kubernetes-operation.md", "A pod has lost its interface");
        let [list, delete] = procedure(page, heading, &[("web-0", pod)])?;
        wait_until(|| manual::run(cluster, &list))?;
        manual::run(cluster, &delete)?;
    }
    check_pods_connect(cluster, "first").map(drop)
}

/// Starts a pod with a bandwidth limit on each Node, and pings one from the other. Returns the
/// address of the latter.
fn check_pods_connect(cluster: &Kubernetes, app: &str) -> Result<String> {
    for node in [2, 3] {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": format!("{app}-{node}"),
                "labels": {"app": app},
                "annotations": {"kubernetes.io/egress-bandwidth": "8M"},
            },
            "spec": {
                "nodeName": format!("node-{node}"),
                "containers": [{"name": "box", "image": "box:latest", "imagePullPolicy": "Never"}],
            },
        });
        cluster.apply(&pod.to_string())?;
    }
    let (client, server) = (
        wait_for_pod(cluster, app, 2)?,
        wait_for_pod(cluster, app, 3)?,
    );
    let ping = format!(
        "ping -c1 -W2 127.0.0.1; ping -c1 -W2 {}",
        server.addresses[0]
    );
    wait_until(|| client.shell(cluster, &ping))?;
    Ok(server.addresses[0].clone())
}

fn read_list(cluster: &Kubernetes, node: u32) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(
        cluster.host(node)?.path(LIST),
    )?)?)
}

/// The plugin `tuning` takes the place of the plugin of a service mesh.
fn check_chained_plugin_stays(cluster: &Kubernetes) -> Result<()> {
    let host = cluster.host(2)?;
    let mut list = wait_until(|| read_list(cluster, 2))?;
    let entries = list["plugins"].as_array_mut().context("no plugins")?;
    entries.push(json!({"type": "tuning"}));
    host.write(LIST, &list.to_string())?;
    cluster.kubectl("-n overlay-system rollout restart daemonset/overlay")?;
    cluster.wait_for_rollout("-n overlay-system daemonset/overlay")?;
    // The agent updates the list right after it has restored the plugin.
    host.shell("rm /opt/cni/bin/ovl")?;
    wait_until(|| host.shell("test -e /opt/cni/bin/ovl && sleep 1"))?;
    ensure!(fs::read_to_string(host.path(LIST))? == list.to_string());

    for damage in [format!("rm {LIST}"), format!("echo '{{' >{LIST}")] {
        host.shell(&damage)?;
        let restored = wait_until(|| read_list(cluster, 2))?;
        ensure!(restored == list, "after `{damage}`: {restored}");
    }
    Ok(())
}
