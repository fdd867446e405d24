//! Nodes come and go, and the cluster of agents follows.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, Release, SETTLE},
    lab::eventually,
};

use super::{
    PLAIN,
    checks::{GET, PODS, pod, soon},
};

/// Waits until a Node's agent lists these members, by number, with `m` for a manager and `?` for one that is not ready.
fn members(cluster: &Kubernetes, asked: u32, wanted: &str) -> Result<()> {
    eventually(SETTLE, || {
        let all = cluster.overlay(asked, "node ls")?;
        let each = all.as_array().context("no list")?.iter().map(|it| {
            let number = it["name"].as_str().unwrap_or_default().replace("node-", "");
            let role = if it["role"] == "manager" { "m" } else { "" };
            format!(
                "{number}{role}{}",
                if it["status"] == "ready" { "" } else { "?" }
            )
        });
        let mut each: Vec<_> = each.collect();
        each.sort();
        ensure!(each.join(" ") == wanted, "{each:?}, not {wanted}");
        Ok(())
    })
}

/// Waits until so many managers have a vote.
fn voters(cluster: &Kubernetes, asked: u32, wanted: u32) -> Result<()> {
    let voters = || Ok(cluster.overlay(asked, "status")?["managers"]["voters"].to_string());
    soon("voters", &wanted.to_string(), voters)
}

fn to_control_plane(cluster: &Kubernetes, node: u32) -> Result<()> {
    let label = format!("label node node-{node} node-role.kubernetes.io/control-plane=");
    eventually(SETTLE, || cluster.kubectl(&label)).map(drop)
}

#[test]
fn the_cluster_outlives_its_control_plane_and_follows_the_nodes() -> Result<()> {
    Kubernetes::run(Release::Newest, 3, |cluster| {
        to_control_plane(cluster, 2)?;
        // As a cloud has it until there is a network, and kubeadm's choice of subnets.
        let unavailable =
            r#"{"status":{"conditions":[{"type":"NetworkUnavailable","status":"True"}]}}"#;
        eventually(SETTLE, || {
            cluster.kubectl(&format!(
                "patch node node-4 --subresource=status -p '{unavailable}'"
            ))
        })?;
        cluster.kubectl("-n kube-system create configmap kube-proxy --from-literal='config.conf=clusterCIDR: 10.77.0.0/16'")?;
        cluster.install(&[PLAIN])?;
        members(cluster, 3, "2m 3 4")?;
        let id = cluster.overlay(3, "status")?["cluster"].clone();
        cluster
            .kubectl("wait --for=condition=NetworkUnavailable=False node/node-4 --timeout=60s")?;

        // A worker is the third manager, so that the old node may go without a word.
        to_control_plane(cluster, 3)?;
        members(cluster, 3, "2m 3m 4m")?;
        voters(cluster, 3, 3)?;
        cluster.destroy(2)?;
        members(cluster, 3, "2m? 3m 4m")?;
        cluster.kubectl("delete node node-2")?;
        members(cluster, 3, "3m 4")?;

        // The autoscaler brings a new one with the same address.
        cluster.replace(2)?;
        members(cluster, 3, "2 3m 4")?;
        // One is away, and comes back without its disk.
        cluster.destroy(4)?;
        members(cluster, 3, "2 3m 4?")?;
        cluster.replace(4)?;
        members(cluster, 3, "2 3m 4")?;

        cluster.apply(PODS)?;
        let (client, web) = (pod(cluster, "client", 2)?, pod(cluster, "web", 4)?);
        ensure!(web.web().starts_with("10.77."), "{}", web.web());
        soon("new nodes", "pod of node-4", || {
            client.shell(cluster, &format!("{GET} {}", web.web()))
        })?;
        ensure!(cluster.overlay(4, "status")?["cluster"] == id);
        Ok(())
    })
}

#[test]
#[ignore = "it waits for a minute"]
fn a_node_that_is_deleted_and_runs_on_is_evicted_and_joins_when_it_is_back() -> Result<()> {
    Kubernetes::run(Release::Newest, 2, |cluster| {
        to_control_plane(cluster, 2)?;
        cluster.install(&[PLAIN])?;
        members(cluster, 2, "2m 3")?;
        let before = cluster.overlay(3, "status")?["node"]["id"].clone();
        // Or it would end the agent's pod.
        let kubelet = cluster.host_mut(3)?.kill("kubelet")?;
        cluster.kubectl("delete node node-3")?;
        members(cluster, 2, "2m")?;
        cluster.host_mut(3)?.start(&kubelet)?;
        members(cluster, 2, "2m 3")?;
        ensure!(cluster.overlay(3, "status")?["node"]["id"] != before);
        Ok(())
    })
}
