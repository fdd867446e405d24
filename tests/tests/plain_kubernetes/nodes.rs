//! Tests that the overlay's membership tracks Kubernetes Nodes as they are added, lost and deleted.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::kubernetes::{
    Kubernetes, KubernetesRelease, ROLE_LABEL, STANDBY_LABEL, wait_until,
};

use super::{
    DISABLE_ENCRYPTION, PROBE_ONCE,
    checks::{WGET, servers_manifest, wait_for_output, wait_for_pod},
    manual, security, startup,
};
use crate::plain_manual::procedure;

/// Waits until the agent on `node` lists exactly the members in `expected`, such as `"2m 3 4?"`.
/// Each entry is a node number, followed by `m` for a manager and `?` for a node that is not ready.
pub fn wait_for_members(cluster: &Kubernetes, node: u32, expected: &str) -> Result<()> {
    wait_until(|| {
        let all = cluster.overlay(node, "node ls")?;
        let entries = all.as_array().context("no list")?.iter().map(|it| {
            let number = it["name"].as_str().unwrap_or_default().replace("node-", "");
            let role = if it["role"] == "manager" { "m" } else { "" };
            format!(
                "{number}{role}{}",
                if it["status"] == "ready" { "" } else { "?" }
            )
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort();
        ensure!(entries.join(" ") == expected, "{entries:?}, not {expected}");
        Ok(())
    })
}

/// Waits until `node` reports `expected` voting managers.
pub fn wait_for_voters(cluster: &Kubernetes, node: u32, expected: u32) -> Result<()> {
    let voters = || Ok(cluster.overlay(node, "status")?["managers"]["voters"].to_string());
    wait_for_output("voters", &expected.to_string(), voters)
}

/// Waits until exactly the Nodes in `expected`, separated by `, `, have the standby label.
fn wait_for_standby_nodes(cluster: &Kubernetes, expected: &str) -> Result<()> {
    wait_for_output("standby Nodes", expected, || {
        let all = cluster.api_get(&format!("/api/v1/nodes?labelSelector={STANDBY_LABEL}"))?;
        let all = all["items"].as_array().into_iter().flatten();
        Ok(Vec::from_iter(all.filter_map(|it| it["metadata"]["name"].as_str())).join("\n"))
    })
}

pub fn label_as_control_plane(cluster: &Kubernetes, node: u32) -> Result<()> {
    let path = format!("nodes/node-{node}");
    wait_until(|| cluster.label(&path, "node-role.kubernetes.io/control-plane", Some("")))
}

/// Does what `overlay status` advises after all managers' Nodes are lost.
fn label_as_manager(cluster: &Kubernetes, node: u32) -> Result<()> {
    let path = format!("nodes/node-{node}");
    wait_until(|| cluster.label(&path, ROLE_LABEL, Some("manager")))
}

/// Checks that both a pod and the host on Node `from` can reach a pod on Node `to`. Returns the
/// target pod's address and port.
fn check_pod_reachable(cluster: &Kubernetes, from: u32, to: u32) -> Result<String> {
    cluster.apply(&servers_manifest())?;
    let expected = format!("pod of node-{to}");
    wait_until(|| {
        let (client, web) = (
            wait_for_pod(cluster, "web", from)?,
            wait_for_pod(cluster, "web", to)?.web_address(),
        );
        ensure!(client.shell(cluster, &format!("{WGET} {web}"))? == expected);
        ensure!(cluster.host(from)?.shell(&format!("curl -sSm9 {web}"))? == expected);
        Ok(web)
    })
}

#[test]
#[ignore = "repeats a scenario of `tests/orchestrators`: run with --long"]
fn membership_tracks_nodes_and_survives_control_plane_replacement() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 3, |cluster| {
        label_as_control_plane(cluster, 2)?;
        // Set `NetworkUnavailable`, as a cloud provider does until a pod network is installed. Also
        // provide the pod subnet in the kube-proxy ConfigMap, as kubeadm does.
        let unavailable =
            r#"{"status":{"conditions":[{"type":"NetworkUnavailable","status":"True"}]}}"#;
        wait_until(|| cluster.patch("nodes/node-4/status", unavailable))?;
        cluster.kubectl("-n kube-system create configmap kube-proxy --from-literal='config.conf=clusterCIDR: 10.77.0.0/16'")?;
        cluster.install(&[&PROBE_ONCE[..], &[DISABLE_ENCRYPTION]].concat())?;
        wait_for_members(cluster, 3, "2m 3 4")?;
        let id = cluster.overlay(3, "status")?["cluster"].clone();
        cluster
            .kubectl("wait --for=condition=NetworkUnavailable=False node/node-4 --timeout=60s")?;
        security::check_worker_cannot_change_cluster(cluster, 4, 2)?;
        startup::check_bootstrap_is_stopped(cluster)?;
        startup::check_objects_are_restored(
            cluster,
            "overlay-system",
            "delete lease,secret overlay",
        )?;
        security::check_token_alone_is_insufficient(cluster, 4, 2)?;

        // With two control-plane Nodes, a worker is promoted as the third manager. The quorum then
        // survives the sudden loss of the old Node.
        label_as_control_plane(cluster, 3)?;
        wait_for_members(cluster, 3, "2m 3m 4m")?;
        wait_for_voters(cluster, 3, 3)?;
        cluster.destroy(2)?;
        wait_for_members(cluster, 3, "2m? 3m 4m")?;
        wait_for_standby_nodes(cluster, "node-2")?;
        let known_to_manager = security::join_token(cluster, 3, "worker")?;
        cluster.kubectl("delete node node-2")?;
        wait_for_members(cluster, 3, "3m 4")?;
        wait_for_standby_nodes(cluster, "")?;

        // Simulate an autoscaler that adds a new Node with the same address.
        cluster.power_on(2, None)?;
        wait_for_members(cluster, 3, "2 3m 4")?;
        // A Node fails and returns with an empty disk.
        cluster.destroy(4)?;
        wait_for_members(cluster, 3, "2 3m 4?")?;
        cluster.power_on(4, None)?;
        wait_for_members(cluster, 3, "2 3m 4")?;

        security::wait_for_new_ca_root(cluster, 3, &known_to_manager)?;

        // A Node is deleted while it is powered off, and returns with its old disk.
        let known_to_worker = security::join_token(cluster, 3, "worker")?;
        let disk = cluster.power_off(2)?;
        cluster.kubectl("delete node node-2")?;
        wait_for_members(cluster, 3, "3m 4")?;
        ensure!(security::join_token(cluster, 3, "worker")? != known_to_worker);
        cluster.power_on(2, Some(&disk))?;
        wait_for_members(cluster, 3, "2 3m 4")?;

        ensure!(check_pod_reachable(cluster, 2, 4)?.starts_with("10.77."));
        ensure!(cluster.overlay(4, "status")?["cluster"] == id);
        Ok(())
    })
}

#[test]
#[ignore = "it waits for a minute"]
fn deleted_running_node_is_evicted_and_rejoins_when_recreated() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        label_as_control_plane(cluster, 2)?;
        cluster.install(&[DISABLE_ENCRYPTION])?;
        wait_for_members(cluster, 2, "2m 3")?;
        let before = cluster.overlay(3, "status")?["node"]["id"].clone();
        // Stop the kubelet, which would terminate the agent's pod when the Node is deleted.
        let kubelet = cluster.host_mut(3)?.kill("kubelet")?;
        cluster.kubectl("delete node node-3")?;
        wait_for_members(cluster, 2, "2m")?;
        cluster.host_mut(3)?.start(&kubelet)?;
        wait_for_members(cluster, 2, "2m 3")?;
        ensure!(cluster.overlay(3, "status")?["node"]["id"] != before);
        Ok(())
    })
}

#[test]
#[ignore = "it waits for the Lease"]
fn offline_node_finds_new_managers_and_cluster_survives_scaling_to_zero() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 3, |cluster| {
        label_as_control_plane(cluster, 2)?;
        cluster.install(&[DISABLE_ENCRYPTION])?;
        wait_for_members(cluster, 2, "2m 3 4")?;
        let before = cluster.overlay(4, "status")?;
        let disk = cluster.power_off(4)?;
        wait_for_members(cluster, 2, "2m 3 4?")?;
        label_as_control_plane(cluster, 3)?;
        cluster.kubectl("cordon node-2")?;
        wait_for_members(cluster, 3, "2 3m 4?")?;
        wait_for_voters(cluster, 3, 1)?;
        cluster.destroy(2)?;
        manual::delete_node(cluster, 2)?;
        wait_for_members(cluster, 3, "3m 4?")?;
        cluster.power_on(4, Some(&disk))?;
        wait_for_members(cluster, 4, "3m 4")?;
        check_pod_reachable(cluster, 4, 3)?;
        ensure!(cluster.overlay(4, "status")?["node"] == before["node"]);

        cluster.destroy(3).and(cluster.destroy(4))?;
        cluster.kubectl("delete nodes --all")?;
        cluster.power_on(2, None)?;
        label_as_manager(cluster, 2)?;
        wait_for_members(cluster, 2, "2m")?;
        ensure!(cluster.overlay(2, "status")?["cluster"] == before["cluster"]);

        // A cluster of release 0.6 has no saved state, and starts again.
        cluster.destroy(2)?;
        cluster.kubectl("delete nodes --all")?;
        cluster.kubectl("-n overlay-system delete secret overlay-state")?;
        cluster.power_on(3, None)?;
        label_as_manager(cluster, 3)?;
        wait_for_members(cluster, 3, "3m")?;
        ensure!(cluster.overlay(3, "status")?["cluster"] != before["cluster"]);
        check_recovery_without_saved_state(cluster)
    })
}

/// Loses the only manager, which is Node 3, together with the saved state, and follows the manual.
fn check_recovery_without_saved_state(cluster: &mut Kubernetes) -> Result<()> {
    cluster.power_on(4, None)?;
    wait_for_members(cluster, 4, "3m 4")?;
    let former = cluster.overlay(4, "status")?["cluster"].clone();
    cluster.destroy(3)?;
    cluster.kubectl("-n overlay-system delete secret overlay-state")?;
    label_as_control_plane(cluster, 4)?;

    let (page, heading) = ("reference/kubernetes.md", "Losing the saved state");
    let nodes = [("node-2", "node-4"), ("node-1", "node-3")];
    manual::run_all(cluster, &procedure::<4>(page, heading, &nodes)?)?;
    wait_for_members(cluster, 4, "4m")?;
    ensure!(cluster.overlay(4, "status")?["cluster"] != former);
    cluster.power_on(2, None)?;
    wait_for_members(cluster, 4, "2 4m")?;
    check_pod_reachable(cluster, 2, 4).map(drop)
}
