//! Tests that pod readiness, Node conditions and Events show whether the pod network works.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, KubernetesRelease, wait_until};
use serde_json::Value;

use super::{
    DISABLE_ENCRYPTION,
    checks::{PODS_MANIFEST, WGET, wait_for_pod},
    nodes::label_as_control_plane,
    problems,
};

const AGENTS: &str = "-n overlay-system daemonset/overlay";
const AGENT_PODS: &str = "-n overlay-system pods -l app.kubernetes.io/name=overlay";
const TAINT: &str = "node.kubernetes.io/network-unavailable";

#[test]
#[ignore = "three clusters: `cargo xtask test plain_kubernetes::health --long`"]
fn kubectl_shows_faults_and_ineffective_settings() -> Result<()> {
    let mut disk = Vec::new();
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        label_as_control_plane(cluster, 2)?;
        cluster.install(&[DISABLE_ENCRYPTION])?;
        restart_agents(cluster)?;
        cluster.wait_for_rollout(AGENTS)?;
        let warnings = cluster.kubectl(
            "get events -n overlay-system --field-selector type=Warning -o name
             kubectl get events --field-selector source=overlay -o name",
        )?;
        ensure!(warnings.is_empty(), "{}", cluster.kubectl("get events -A")?);
        check_failed_encryption_is_reported(cluster)?;
        check_faults_are_reported_and_cleared(cluster)?;
        check_crash_of_only_manager(cluster)?;
        disk = cluster.power_off(2)?;
        Ok(())
    })?;
    Kubernetes::run(KubernetesRelease::Newest, 1, |cluster| {
        check_rebuilt_cluster(cluster, &disk)
    })?;
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        check_kernel_without_ipsec(cluster)
    })
}

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::health --long`"]
fn kubectl_shows_an_oversized_mtu_and_a_blocked_control_port() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 3, |cluster| {
        label_as_control_plane(cluster, 2)?;
        check_oversized_mtu_can_be_corrected(cluster)?;
        check_cut_off_worker(cluster)
    })
}

fn restart_agents(cluster: &Kubernetes) -> Result<String> {
    cluster.kubectl(&format!("rollout restart {AGENTS}"))
}

fn replace_agent(cluster: &Kubernetes, node: u32) -> Result<String> {
    cluster.kubectl(&format!(
        "delete {AGENT_PODS} --field-selector spec.nodeName=node-{node}"
    ))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Waits until the Node has the condition `reason` with a message that contains `cause`, the
/// matching Event and taint, and an agent whose readiness agrees.
fn wait_for_state(cluster: &Kubernetes, node: u32, reason: &str, cause: &str) -> Result<()> {
    let is_up = reason == "OverlayIsUp";
    let is_unavailable = ["OverlayUnavailable", "OverlayAgentDown"].contains(&reason);
    wait_until(|| {
        let object = cluster.api_get(&format!("/api/v1/nodes/node-{node}"))?;
        let all = object["status"]["conditions"].as_array();
        let mut all = all.into_iter().flatten();
        let condition = all.find(|it| it["type"] == "NetworkUnavailable");
        let condition = condition.context("the Node has no such condition")?;
        let message = text(&condition["message"]);
        ensure!(
            condition["reason"] == reason
                && (condition["status"] == "True") == is_unavailable
                && message.contains(cause)
                && message.contains("; remedy: ") != is_up,
            "{condition}"
        );
        let taints = object["spec"]["taints"].to_string();
        ensure!(taints.contains(TAINT) == is_unavailable, "{taints}");

        let described = cluster.kubectl(&format!("describe node node-{node}"))?;
        let kind = if is_up { "Normal" } else { "Warning" };
        let is_event = |line: &str| line.split_whitespace().take(2).eq([kind, reason]);
        let mut events = described.lines().filter(|it| is_event(it));
        ensure!(events.any(|it| it.contains(cause)), "{described}");

        let pods = format!("{AGENT_PODS} --field-selector spec.nodeName=node-{node}");
        let status = &cluster.get(&pods)?["items"][0]["status"]["containerStatuses"][0];
        ensure!(status["ready"] == is_up, "{status}");
        Ok(())
    })
    .with_context(|| format!("node-{node} does not reach the state {reason}"))
}

/// Waits for the kubelet's Event that quotes the readiness probe.
fn wait_for_probe_output(cluster: &Kubernetes, expected: &str) -> Result<()> {
    wait_until(|| {
        let events =
            cluster.kubectl("get events -n overlay-system --field-selector reason=Unhealthy")?;
        ensure!(events.contains(expected), "{events}");
        Ok(())
    })
}

fn check_failed_encryption_is_reported(cluster: &Kubernetes) -> Result<()> {
    cluster.apply(PODS_MANIFEST)?;
    let (client, web) = (
        wait_for_pod(cluster, "client", 2)?,
        wait_for_pod(cluster, "web", 3)?,
    );
    cluster.apply_manifest(&[("# mtu = 1400", "mtu = 1500")])?;
    wait_for_probe_output(cluster, "pod traffic is NOT encrypted")?;
    wait_for_state(cluster, 2, "OverlayAgentNotReady", "the check has failed")?;
    client.shell(cluster, &format!("{WGET} {}", web.web_address()))?;

    cluster.apply_manifest(&[DISABLE_ENCRYPTION])?;
    restart_agents(cluster)?;
    cluster.wait_for_rollout(AGENTS)?;
    wait_for_state(cluster, 2, "OverlayIsUp", "")
}

/// Breaks both Nodes: the only manager cannot install its plugin, and the worker's agent exits
/// because of an invalid setting.
fn check_faults_are_reported_and_cleared(cluster: &Kubernetes) -> Result<()> {
    let manager = cluster.host(2)?;
    manager.shell("until mkdir /opt/cni/bin/ovl; do rm /opt/cni/bin/ovl; done")?;
    replace_agent(cluster, 2)?;
    wait_for_state(cluster, 2, "OverlayUnavailable", "/opt/cni/bin/ovl")?;

    cluster.apply_manifest(&[("encrypted = true", "encrypted = 7")])?;
    replace_agent(cluster, 3)?;
    wait_for_state(cluster, 3, "OverlayAgentDown", "`encrypted`")?;

    cluster.apply_manifest(&[DISABLE_ENCRYPTION])?;
    replace_agent(cluster, 3)?;
    manager.shell("rmdir /opt/cni/bin/ovl")?;
    wait_for_state(cluster, 2, "OverlayIsUp", "")?;
    wait_for_state(cluster, 3, "OverlayIsUp", "")
}

fn check_crash_of_only_manager(cluster: &Kubernetes) -> Result<()> {
    cluster.apply_manifest(&[("encrypted = true", "encrypted = 7")])?;
    replace_agent(cluster, 2)?;
    wait_for_state(cluster, 2, "OverlayAgentDown", "`encrypted`")?;
    cluster.apply_manifest(&[DISABLE_ENCRYPTION])?;
    replace_agent(cluster, 2)?;
    wait_for_state(cluster, 2, "OverlayIsUp", "")
}

/// Installs the overlay with the MTU of the underlay, which leaves no room for the encapsulation.
fn check_oversized_mtu_can_be_corrected(cluster: &Kubernetes) -> Result<()> {
    cluster.apply_manifest(&[DISABLE_ENCRYPTION, ("# mtu = 1400", "mtu = 1500")])?;
    wait_for_state(cluster, 2, "OverlayUnavailable", "mtu = 1500 is too large")?;
    cluster.apply_manifest(&[DISABLE_ENCRYPTION])?;
    restart_agents(cluster)?;
    cluster.wait_for_rollout(AGENTS)?;
    wait_for_state(cluster, 2, "OverlayIsUp", "")
}

/// Blocks the overlay's ports on a worker, which still reaches the API server. The first round
/// blocks only UDP, and the second one also blocks TCP.
fn check_cut_off_worker(cluster: &Kubernetes) -> Result<()> {
    let set_rules = |action: &str, protocols: &str| {
        cluster.host(4)?.shell(&format!(
            "for tool in iptables ip6tables; do for chain in INPUT OUTPUT; do for p in {protocols}; do
               $tool -w {action} $chain -p $p -m multiport --ports 7790,4789 -j DROP
             done; done; done"
        ))
    };
    let wait_for_reason = |reason: &str| {
        wait_until(|| {
            let conditions = cluster.get("node node-4")?["status"]["conditions"].to_string();
            ensure!(conditions.contains(reason), "{conditions}");
            Ok(())
        })
    };
    set_rules("-I", "udp")?;
    wait_for_probe_output(cluster, "but not on UDP")?;
    wait_for_state(cluster, 4, "OverlayAgentDown", "")?;
    set_rules("-D", "udp")?;
    wait_for_state(cluster, 4, "OverlayIsUp", "")?;

    set_rules("-I", "tcp udp")?;
    wait_for_reason("OverlayAgentDown")?;
    set_rules("-D", "tcp udp")?;
    wait_for_state(cluster, 4, "OverlayIsUp", "")
}

/// Gives a new Kubernetes cluster another pod subnet, and a Node with the old cluster's state.
fn check_rebuilt_cluster(cluster: &mut Kubernetes, disk: &[u8]) -> Result<()> {
    std::fs::write(cluster.host(2)?.path("/tmp/disk"), disk)?;
    cluster.host(2)?.shell("busybox tar -xf /tmp/disk -C /")?;
    label_as_control_plane(cluster, 2)?;
    cluster.kubectl("-n kube-system create configmap kube-proxy --from-literal='config.conf=clusterCIDR: 10.77.0.0/16'")?;
    cluster.apply_manifest(&[DISABLE_ENCRYPTION])?;
    wait_for_state(cluster, 2, "OverlayUnavailable", "of an earlier cluster")
}

/// Installs an encrypted pod network, which is closed on every Node if the kernel lacks IPsec.
fn check_kernel_without_ipsec(cluster: &Kubernetes) -> Result<()> {
    const CAUSE: &str = "this kernel cannot do IPsec";
    label_as_control_plane(cluster, 2)?;
    cluster.apply_manifest(&[])?;
    let has_ipsec = wait_until(|| {
        if problems(cluster, 3)?.contains(CAUSE) {
            return Ok(false);
        }
        let agents = cluster.get(AGENTS)?;
        ensure!(agents["status"]["numberReady"] == 2);
        Ok(true)
    })?;
    if has_ipsec {
        return Ok(());
    }
    for node in [2, 3] {
        wait_for_state(cluster, node, "OverlayUnavailable", CAUSE)?;
        let host = cluster.host(node)?;
        ensure!(!host.path("/etc/cni/net.d/00-ovl.conflist").exists());
    }
    wait_for_probe_output(cluster, CAUSE)
}
