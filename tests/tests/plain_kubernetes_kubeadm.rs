//! Tests the Helm chart in clusters that the real kubeadm has created.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{kubernetes::Kubernetes, lab::Family};

use crate::plain_kubernetes::{
    checks::{PODS_MANIFEST, WEB_CLUSTER_IP, WGET, repeat_url, wait_for_output, wait_for_pod},
    helm::install_without_warnings,
    problems,
};

const RELEASE: &str = "overlay -n overlay-system";
const BOTH_BACKENDS: &str = "pod of node-1, pod of node-2";

#[test]
#[ignore = "its own cluster: `cargo xtask test kubeadm --long`"]
fn chart_works_in_a_dual_stack_cluster() -> Result<()> {
    check_chart(&[Family::V4, Family::V6], &["10.32.", "fd00:10:32:"])
}

#[test]
#[ignore = "its own cluster: `cargo xtask test kubeadm --long`"]
fn chart_works_in_an_ipv6_only_cluster() -> Result<()> {
    check_chart(&[Family::V6], &["fd00:10:32:"])
}

/// `prefixes` has the start of kubeadm's pod subnet for each family.
fn check_chart(families: &[Family], prefixes: &[&str]) -> Result<()> {
    Kubernetes::run_with_kubeadm(families, |cluster| {
        let arguments = format!("{RELEASE} --create-namespace --set encrypted=false");
        install_without_warnings(cluster, &arguments)?;
        cluster.kubectl("wait --for=condition=Ready nodes --all --timeout=200s")?;
        cluster.kubectl("taint node node-1 node-role.kubernetes.io/control-plane-")?;
        cluster.apply(&PODS_MANIFEST.replace(&format!("  clusterIP: {WEB_CLUSTER_IP}\n"), ""))?;
        check_traffic(cluster, prefixes)?;
        cluster.helm(&format!("test {RELEASE} --timeout=280s"))?;
        for node in [1, 2] {
            wait_for_output("status", "", || problems(cluster, node))?;
            let drops = cluster.overlay(node, "status")?["drops"].to_string();
            ensure!(!drops.contains("LocalInjection"), "node-{node}: {drops}");
        }
        Ok(())
    })
}

fn check_traffic(cluster: &Kubernetes, prefixes: &[&str]) -> Result<()> {
    let client = wait_for_pod(cluster, "client", 1)?;
    let far = wait_for_pod(cluster, "web", 2)?.addresses;
    ensure!(far.len() == prefixes.len(), "{far:?}");
    let service = cluster.get("service web")?;
    for (index, (address, prefix)) in far.iter().zip(prefixes).enumerate() {
        ensure!(address.starts_with(prefix), "{far:?}");
        let cluster_ip = service["spec"]["clusterIPs"][index].as_str();
        let (pod, web) = (url(address), url(cluster_ip.context("no ClusterIP")?));
        for (line, expected) in [
            (format!("{WGET} {pod}:8080/big | wc -c"), "2000000"),
            (repeat_url(12, &format!("{WGET} {web}")), BOTH_BACKENDS),
        ] {
            wait_for_output(&line, expected, || client.shell(cluster, &line))?;
        }
        // kube-proxy handles the ClusterIP for the Node itself.
        let line = repeat_url(12, &format!("curl --fail-early -gsSfm20 {web}"));
        wait_for_output(&line, BOTH_BACKENDS, || cluster.host(2)?.shell(&line))?;
    }
    wait_for_output("by name", BOTH_BACKENDS, || {
        client.shell(cluster, &repeat_url(12, &format!("{WGET} web")))
    })
}

fn url(address: &str) -> String {
    match address.contains(':') {
        true => format!("http://[{address}]"),
        false => format!("http://{address}"),
    }
}
