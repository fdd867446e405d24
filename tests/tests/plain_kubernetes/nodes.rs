//! Nodes come and go, and the cluster of agents follows.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, KubernetesRelease, SETTLE_TIMEOUT},
    lab::eventually,
};

use super::{
    PLAIN,
    checks::{GET, PODS, pod, soon},
    problems, security,
};

/// Waits until a Node's agent lists these members, by number, with `m` for a manager and `?` for one that is not ready.
pub fn members(cluster: &Kubernetes, asked: u32, wanted: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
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
pub fn voters(cluster: &Kubernetes, asked: u32, wanted: u32) -> Result<()> {
    let voters = || Ok(cluster.overlay(asked, "status")?["managers"]["voters"].to_string());
    soon("voters", &wanted.to_string(), voters)
}

pub fn to_control_plane(cluster: &Kubernetes, node: u32) -> Result<()> {
    let label = format!("label node node-{node} node-role.kubernetes.io/control-plane=");
    eventually(SETTLE_TIMEOUT, || cluster.kubectl(&label)).map(drop)
}

/// A pod of one Node and the host reach one of another; its address.
fn pods_meet(cluster: &Kubernetes, from: u32, to: u32) -> Result<String> {
    cluster.apply(PODS)?;
    let wanted = format!("pod of node-{to}");
    eventually(SETTLE_TIMEOUT, || {
        let (client, web) = (
            pod(cluster, "client", from)?,
            pod(cluster, "web", to)?.web(),
        );
        ensure!(client.shell(cluster, &format!("{GET} {web}"))? == wanted);
        ensure!(cluster.host(from)?.shell(&format!("curl -sSm9 {web}"))? == wanted);
        Ok(web)
    })
}

#[test]
fn the_cluster_outlives_its_control_plane_and_follows_the_nodes() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 3, |cluster| {
        to_control_plane(cluster, 2)?;
        // As a cloud has it until there is a network, and kubeadm's choice of subnets.
        let unavailable =
            r#"{"status":{"conditions":[{"type":"NetworkUnavailable","status":"True"}]}}"#;
        eventually(SETTLE_TIMEOUT, || {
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
        security::a_worker_cannot_change_the_cluster(cluster, 4, 2)?;
        soon("bootstrap pods", "0", || {
            Ok(
                cluster.get("-n overlay-system deployment/ovl-bootstrap")?["spec"]["replicas"]
                    .to_string(),
            )
        })?;
        security::a_token_alone_does_not_admit_a_host(cluster, 4, 2)?;

        // A worker is the third manager, so that the old node may go without a word.
        to_control_plane(cluster, 3)?;
        members(cluster, 3, "2m 3m 4m")?;
        voters(cluster, 3, 3)?;
        cluster.destroy(2)?;
        members(cluster, 3, "2m? 3m 4m")?;
        let known_to_manager = security::join_token(cluster, 3, "worker")?;
        cluster.kubectl("delete node node-2")?;
        members(cluster, 3, "3m 4")?;

        // The autoscaler brings a new one with the same address.
        cluster.power_on(2, None)?;
        members(cluster, 3, "2 3m 4")?;
        // One is away, and comes back without its disk.
        cluster.destroy(4)?;
        members(cluster, 3, "2 3m 4?")?;
        cluster.power_on(4, None)?;
        members(cluster, 3, "2 3m 4")?;

        security::the_root_is_replaced(cluster, 3, &known_to_manager)?;

        // One is deleted while it is off, and comes back with its disk.
        let known_to_worker = security::join_token(cluster, 3, "worker")?;
        let disk = cluster.power_off(2)?;
        cluster.kubectl("delete node node-2")?;
        members(cluster, 3, "3m 4")?;
        ensure!(security::join_token(cluster, 3, "worker")? != known_to_worker);
        cluster.power_on(2, Some(&disk))?;
        members(cluster, 3, "2 3m 4")?;

        ensure!(pods_meet(cluster, 2, 4)?.starts_with("10.77."));
        ensure!(cluster.overlay(4, "status")?["cluster"] == id);
        Ok(())
    })
}

#[test]
#[ignore = "it waits for a minute"]
fn a_node_that_is_deleted_and_runs_on_is_evicted_and_joins_when_it_is_back() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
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

#[test]
#[ignore = "it waits for the Lease"]
fn one_that_was_away_finds_the_new_managers_and_after_the_last_node_all_begins_anew() -> Result<()>
{
    Kubernetes::run(KubernetesRelease::Newest, 3, |cluster| {
        to_control_plane(cluster, 2)?;
        cluster.install(&[PLAIN])?;
        members(cluster, 2, "2m 3 4")?;
        let before = cluster.overlay(4, "status")?;
        let disk = cluster.power_off(4)?;
        members(cluster, 2, "2m 3 4?")?;
        to_control_plane(cluster, 3)?;
        cluster.kubectl("cordon node-2")?;
        members(cluster, 3, "2 3m 4?")?;
        voters(cluster, 3, 1)?;
        cluster.destroy(2)?;
        cluster.kubectl("delete node node-2")?;
        members(cluster, 3, "3m 4?")?;
        cluster.power_on(4, Some(&disk))?;
        members(cluster, 4, "3m 4")?;
        pods_meet(cluster, 4, 3)?;
        ensure!(cluster.overlay(4, "status")?["node"] == before["node"]);

        cluster.destroy(3).and(cluster.destroy(4))?;
        cluster.kubectl("delete nodes --all")?;
        cluster.power_on(2, None)?;
        members(cluster, 2, "2m")?;
        ensure!(cluster.overlay(2, "status")?["cluster"] != before["cluster"]);
        Ok(())
    })
}

#[test]
#[ignore = "it waits for the Lease"]
fn with_its_only_manager_lost_a_cluster_says_so_and_begins_anew_when_told() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        to_control_plane(cluster, 2)?;
        cluster.install(&[PLAIN])?;
        members(cluster, 2, "2m 3")?;
        cluster.destroy(2)?;
        cluster.power_on(2, None)?;
        eventually(SETTLE_TIMEOUT, || {
            let said = [problems(cluster, 2)?, problems(cluster, 3)?];
            ensure!(
                said.iter()
                    .all(|it| it.contains("the overlay cluster has no leader")),
                "{said:?}"
            );
            Ok(())
        })?;
        cluster.kubectl("-n overlay-system delete secret overlay")?;
        cluster.install(&[PLAIN])?;
        members(cluster, 2, "2m 3")?;
        pods_meet(cluster, 3, 2).map(drop)
    })
}
