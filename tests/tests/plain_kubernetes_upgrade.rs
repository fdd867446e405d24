//! Tests that a cluster which was installed from the previous release's manifest or chart upgrades
//! in place.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, KubernetesRelease, SETTLE_TIMEOUT, wait_until},
    lab::eventually,
};
use serde_json::Value;

use crate::{
    plain_kubernetes::{
        DISABLE_ENCRYPTION,
        checks::{PODS_MANIFEST, WGET, wait_for_output, wait_for_pod},
        manual,
        nodes::label_as_control_plane,
        problems,
        rollout::check_rollout_is_lossless,
        routed,
    },
    plain_manual::procedure,
};

const AGENTS: &str = "-n overlay-system daemonset/overlay";
/// Isolates the clients for ingress, which does not affect the traffic of the rollout's check.
const DENY_CLIENT: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
    metadata: {name: deny}, spec: {podSelector: {matchLabels: {app: client}}}}";

/// The policy mode of the pod network during an upgrade.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// The mode of a cluster that release 0.4 created.
    Audit,
    Enforce,
}

#[test]
#[ignore = "builds the previous release's image: `cargo xtask test kubernetes_upgrade --long`"]
fn previous_manifest_upgrades_with_kubectl_apply() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        cluster.install_previous(&[DISABLE_ENCRYPTION])?;
        check_upgrade(cluster, Mode::Audit, || {
            cluster.install(&[DISABLE_ENCRYPTION])
        })
    })
}

#[test]
#[ignore = "builds the previous release's image: `cargo xtask test kubernetes_upgrade --long`"]
fn previous_chart_upgrades_with_its_values() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        label_as_control_plane(cluster, 3)?;
        cluster.install_previous_chart("encrypted=false")?;
        let upgrade = procedure::<1>("upgrade.md", "Upgrading Kubernetes", &[])?;
        check_upgrade(cluster, Mode::Enforce, || {
            manual::run_all(cluster, &upgrade).map(drop)
        })?;
        let status = cluster.overlay(2, "status")?;
        ensure!(status["version"] == env!("CARGO_PKG_VERSION"), "{status}");
        Ok(())
    })
}

/// The commands come from the manual.
#[test]
#[ignore = "builds the previous release's image: `cargo xtask test kubernetes_upgrade --long`"]
fn previous_manifest_upgrades_by_adoption_into_helm() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        eventually(SETTLE_TIMEOUT, || {
            cluster.kubectl("label node node-3 node-role.kubernetes.io/control-plane=")
        })?;
        (cluster.host(1)?).write("/tmp/values.yaml", "encrypted: false")?;
        let adopt = procedure::<2>("upgrade.md", "Switching from the manifest to Helm", &[])?;
        cluster.install_previous(&[DISABLE_ENCRYPTION])?;
        check_upgrade(cluster, Mode::Enforce, || {
            manual::run_all(cluster, &adopt).map(drop)
        })?;
        check_rollout_is_lossless(cluster, || {
            let [mut upgrade] = procedure("upgrade.md", "Upgrading Kubernetes", &[])?;
            // Helm would report a conflict if kubectl still owned the field that this value changes.
            upgrade.line += " --set resources.requests.cpu=60m";
            manual::run(cluster, &upgrade)?;
            check_rollback(cluster)
        })?;
        cluster.kubectl("delete pods -l app=web --grace-period=1")?;
        check_connectivity(cluster)?;
        routed::check_routing_procedure(cluster)
    })
}

/// Stops a rollout with a setting that cannot take effect, and follows the manual to undo it.
fn check_rollback(cluster: &Kubernetes) -> Result<()> {
    let other_subnet = ("logLevel=debug", "'subnets={10.50.0.0/16}' --timeout=30s");
    let [change] = procedure("kubernetes.md", "Settings", &[other_subnet])?;
    let error = manual::run(cluster, &change).err();
    let error = error.context("the subnet of the pod network has changed")?;
    ensure!(format!("{error:#}").contains("not ready"), "{error:#}");
    let [events, rollback] = procedure("kubernetes-operation.md", "A rollout stops", &[])?;
    wait_until(|| manual::run(cluster, &events))?;
    manual::run(cluster, &rollback)?;
    cluster.wait_for_rollout(AGENTS)
}

fn check_connectivity(cluster: &Kubernetes) -> Result<()> {
    let far = wait_for_pod(cluster, "web", 3)?;
    let client = wait_for_pod(cluster, "client", 2)?;
    wait_for_output("from a pod", "pod of node-3", || {
        client.shell(cluster, &format!("{WGET} {}", far.web_address()))
    })
}

/// Starts pods on the previous release, and runs `upgrade` under traffic.
fn check_upgrade(
    cluster: &Kubernetes,
    mode: Mode,
    upgrade: impl FnOnce() -> Result<()>,
) -> Result<()> {
    cluster.apply(PODS_MANIFEST)?;
    cluster.apply(DENY_CLIENT)?;
    check_connectivity(cluster)?;
    wait_for_ping_verdict(cluster, "denied")?;
    if mode == Mode::Audit {
        set_policy_mode(cluster, "audit")?;
        wait_for_ping_verdict(cluster, "allowed")?;
    }
    wait_for_pod(cluster, "web", 2).and(wait_for_pod(cluster, "client", 3))?;
    let before = identities(cluster)?;

    check_rollout_is_lossless(cluster, upgrade)?;
    cluster.wait_for_rollout(AGENTS)?;
    let after = identities(cluster)?;
    ensure!(after == before, "{before:?} became {after:?}");
    if mode == Mode::Audit {
        wait_for_ping_verdict(cluster, "allowed")?;
        set_policy_mode(cluster, "enforce")?;
    }
    wait_for_ping_verdict(cluster, "denied")?;
    cluster.kubectl("delete networkpolicy deny")?;
    wait_for_ping_verdict(cluster, "allowed")?;
    wait_for_output("status", "", || {
        Ok(problems(cluster, 2)? + &problems(cluster, 3)?)
    })?;
    wait_until(|| cluster.kubectl("-n overlay-system get secret overlay-state-0"))?;
    // The new agents must remove the old release's endpoints, and create new ones.
    cluster.kubectl("delete pods -l app=web --grace-period=1")?;
    check_connectivity(cluster)
}

/// Returns the pods' UIDs, addresses and containers, and the ID of the overlay cluster. An upgrade
/// must change none of them.
pub fn identities(cluster: &Kubernetes) -> Result<(String, Value)> {
    let pods = cluster.kubectl(
        "get pods -o jsonpath='{range .items[*]}{.metadata.uid} {.status.podIPs} \
         {.status.containerStatuses[*].containerID}{end}'",
    )?;
    let secret = cluster.get("-n overlay-system secret/overlay")?;
    Ok((pods, secret["data"]["cluster"].clone()))
}

fn set_policy_mode(cluster: &Kubernetes, mode: &str) -> Result<()> {
    let heading = "Enforcing policies after an upgrade";
    let mode = format!(" {mode}");
    let changes = [(" enforce", mode.as_str())];
    let steps = procedure::<3>("kubernetes-networking.md", heading, &changes)?;
    wait_until(|| manual::run_all(cluster, &steps)).map(drop)
}

/// Waits until a ping between two clients is `allowed` or `denied`.
fn wait_for_ping_verdict(cluster: &Kubernetes, expected: &str) -> Result<()> {
    let client = wait_for_pod(cluster, "client", 2)?;
    let far = wait_for_pod(cluster, "client", 3)?;
    let ping = format!(
        "ping -c1 -W2 {} >/dev/null && echo allowed || echo denied",
        far.addresses[0]
    );
    wait_for_output("a ping between clients", expected, || {
        client.shell(cluster, &ping)
    })
}
