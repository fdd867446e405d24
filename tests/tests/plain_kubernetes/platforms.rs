//! Runs the chart in clusters that imitate k3s and RKE2. The Kubernetes binaries are the upstream ones.

use std::fs;

use anyhow::{Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, helm::CHART, wait_until};
use serde_json::json;

use super::{
    bridge_config,
    checks::{PODS_MANIFEST, WGET, wait_for_output, wait_for_pod},
    helm::install_without_warnings,
    nodes::{label_as_control_plane, wait_for_members, wait_for_voters},
    problems,
};

const RELEASE: &str = "overlay -n overlay-system";
const AGENTS: &str = "-n overlay-system daemonset/overlay";
const K3S_CNI_LISTS: &str = "/var/lib/rancher/k3s/agent/etc/cni/net.d";
const K3S_CNI_PLUGINS: &str = "/var/lib/rancher/k3s/data/cni";

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::platforms --long`"]
fn chart_works_with_rke2_layout_pod_security_and_three_control_plane_nodes() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        cluster.run_pods_on_the_control_plane()?;
        start_three_restricted_api_servers(cluster)?;
        for node in 1..=3 {
            move_containerd(cluster, node, "rke2")?;
            cluster.host(node)?.shell("rm -r /opt/cni")?;
            label_as_control_plane(cluster, node)?;
        }
        cluster.kubectl(
            "taint nodes --all node-role.kubernetes.io/control-plane:NoSchedule \
             node-role.kubernetes.io/etcd:NoExecute CriticalAddonsOnly=true:NoExecute",
        )?;

        cluster.helm(&format!(
            "install {RELEASE} {CHART} --create-namespace --set preset=rke2,encrypted=false"
        ))?;
        wait_until(|| {
            let events = cluster.api_get("/api/v1/namespaces/overlay-system/events")?;
            let is_rejected = events.to_string().contains("violates PodSecurity");
            ensure!(is_rejected, "{events}");
            Ok(())
        })?;
        let label = "pod-security.kubernetes.io/enforce";
        cluster.label("namespaces/overlay-system", label, Some("privileged"))?;
        cluster.wait_for_rollout(AGENTS)?;
        wait_for_members(cluster, 2, "1m 2m 3m")?;
        wait_for_voters(cluster, 2, 3)?;
        cluster.helm(&format!("test {RELEASE} --timeout=280s"))?;

        cluster.kubectl(
            "taint nodes --all node-role.kubernetes.io/control-plane- \
             node-role.kubernetes.io/etcd- CriticalAddonsOnly-",
        )?;
        cluster.label("namespaces/default", label, Some("privileged"))?;
        cluster.apply(PODS_MANIFEST)?;
        check_traffic(cluster, 2, 3, "10.42.")?;
        for node in 1..=3 {
            wait_for_output("status", "", || problems(cluster, node))?;
        }

        // One manager and one API server fail together.
        cluster.destroy(3)?;
        wait_for_members(cluster, 2, "1m 2m 3m?")?;
        replace_pods(cluster, 2)?;
        check_traffic(cluster, 2, 1, "10.42.")
    })
}

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::platforms --long`"]
fn chart_works_with_k3s_layout_with_and_without_flannel() -> Result<()> {
    Kubernetes::run_without_garbage_collection(2, |cluster| {
        label_as_control_plane(cluster, 3)?;
        for node in [2, 3] {
            use_flannel_directories(cluster, node)?;
            move_containerd(cluster, node, "k3s")?;
            let path = format!("nodes/node-{node}");
            wait_until(|| cluster.label(&path, "overlay/moved", Some("true")))?;
        }
        let values = "preset=k3s-flannel,encrypted=false,maxUnavailable=2,\
                      formerSubnets={10.244.0.0/16},subnets={10.44.0.0/16}";
        let arguments = format!("{RELEASE} --create-namespace --set '{values}'");
        install_without_warnings(cluster, &arguments)?;
        cluster.wait_for_rollout(AGENTS)?;
        cluster.apply(PODS_MANIFEST)?;
        check_traffic(cluster, 2, 3, "10.44.")?;

        cluster.helm(&format!(
            "upgrade {RELEASE} {CHART} --reuse-values --set preset=k3s --set-json 'formerSubnets=[]'"
        ))?;
        cluster.wait_for_rollout(AGENTS)?;
        // Without flannel, k3s leaves containerd's CNI directories at their defaults.
        let host = cluster.host_mut(2)?;
        let containerd = host.kill("containerd")?;
        host.shell(&format!(
            "sed -i '/_dir = /d' /etc/containerd/config.toml
             test -L {K3S_CNI_PLUGINS}/loopback; rm -r {K3S_CNI_PLUGINS} {K3S_CNI_LISTS}"
        ))?;
        host.start(&containerd)?;
        replace_pods(cluster, 2)?;
        check_traffic(cluster, 2, 3, "10.44.")?;
        wait_for_output("status", "", || {
            Ok(problems(cluster, 2)? + &problems(cluster, 3)?)
        })
    })
}

fn check_traffic(cluster: &Kubernetes, from: u32, to: u32, prefix: &str) -> Result<()> {
    let client = wait_for_pod(cluster, "client", from)?;
    let web = wait_for_pod(cluster, "web", to)?.web_address();
    ensure!(
        web.starts_with(prefix) && client.addresses[0].starts_with(prefix),
        "{web}, {:?}",
        client.addresses
    );
    wait_for_output("other host", &format!("pod of node-{to}"), || {
        client.shell(cluster, &format!("{WGET} {web}"))
    })
}

fn replace_pods(cluster: &Kubernetes, node: u32) -> Result<()> {
    let selector = format!("--field-selector spec.nodeName=node-{node}");
    let deleted = cluster.kubectl(&format!("delete pods --grace-period=1 {selector}"));
    deleted.map(drop)
}

/// Runs an API server on each of three hosts, with `restricted` as the default Pod Security level.
/// They share the etcd of host 1.
fn start_three_restricted_api_servers(cluster: &mut Kubernetes) -> Result<()> {
    let admission = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": "PodSecurity", "configuration": {
            "apiVersion": "pod-security.admission.config.k8s.io/v1",
            "kind": "PodSecurityConfiguration",
            "defaults": {"enforce": "restricted"},
        }}],
    });
    let first = cluster.host_mut(1)?;
    first.write("/etc/kubernetes/admission", &admission.to_string())?;
    let server = first.kill("kube-apiserver")?;
    let (etcd, url) = (first.kill("etcd")?, "http://192.0.2.1:2379");
    first.start(&format!(
        "{etcd} --listen-client-urls {url} --advertise-client-urls {url}"
    ))?;
    let server = server.replace("http://127.0.0.1:2379", url);
    for node in 1..=3 {
        for name in ["admission", "api.crt", "api.key", "api.pub", "tokens"] {
            let path = format!("/etc/kubernetes/{name}");
            let text = fs::read_to_string(cluster.host(1)?.path(&path))?;
            cluster.host(node)?.write(&path, &text)?;
        }
        cluster.host_mut(node)?.start(&format!(
            "{server} --advertise-address=192.0.2.{node} \
             --admission-control-config-file=/etc/kubernetes/admission"
        ))?;
    }
    wait_until(|| {
        let endpoints = cluster.api_get("/api/v1/namespaces/default/endpoints/kubernetes")?;
        let addresses = endpoints["subsets"][0]["addresses"].as_array();
        ensure!(addresses.is_some_and(|it| it.len() == 3), "{endpoints}");
        Ok(())
    })
}

/// Restarts containerd and the kubelet with the directories and the socket of `distribution`.
fn move_containerd(cluster: &mut Kubernetes, node: u32, distribution: &str) -> Result<()> {
    let host = cluster.host_mut(node)?;
    let kubelet = host.kill("kubelet")?;
    host.kill("containerd")?;
    let root = format!("/var/lib/rancher/{distribution}/agent/containerd");
    let (state, tasks) = ("/run/k3s/containerd", "io.containerd.runtime.v2.task");
    // The tests find a container's process through the link.
    host.shell(&format!(
        "mkdir -p {root} {state}; mount --bind /var/lib/containerd {root}
         cd /run/containerd; rm -rf containerd.sock {tasks}; ln -s ../k3s/containerd/{tasks}"
    ))?;
    host.start(&format!(
        "containerd --root {root} --state {state} --address {state}/containerd.sock"
    ))?;
    wait_until(|| host.shell(&format!("ctr --address {state}/containerd.sock version")))?;
    host.start(&kubelet.replace("/run/containerd", state))
}

/// Configures containerd as k3s does while flannel is enabled. The plugins are links into the
/// directory of the k3s release, and the standard plugin `bridge` takes the place of flannel.
fn use_flannel_directories(cluster: &Kubernetes, node: u32) -> Result<()> {
    let host = cluster.host(node)?;
    let release = "/var/lib/rancher/k3s/data/1f5aa17d/bin";
    host.shell(&format!(
        "rm -r /opt/cni; mkdir -p {release} {K3S_CNI_PLUGINS}
         cd /usr/lib/cni; cp bridge host-local loopback {release}; ln -s {release}/* {K3S_CNI_PLUGINS}"
    ))?;
    let list = json!({"cniVersion": "1.0.0", "name": "cbr0", "plugins": [bridge_config(node)]});
    let path = format!("{K3S_CNI_LISTS}/10-flannel.conflist");
    host.write(&path, &list.to_string())?;
    let path = "/etc/containerd/config.toml";
    let config = fs::read_to_string(host.path(path))?;
    let cni = format!(
        "[plugins.\"io.containerd.grpc.v1.cri\".cni]\n\
         bin_dir = \"{K3S_CNI_PLUGINS}\"\nconf_dir = \"{K3S_CNI_LISTS}\"\n"
    );
    host.write(path, &(config + &cni))
}
