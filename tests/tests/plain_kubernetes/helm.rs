//! Installs, upgrades and uninstalls the overlay with Helm, in `kube-system` and with values that
//! differ from the defaults.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, KubernetesRelease, SETTLE_TIMEOUT, api, helm::CHART, wait_until},
    lab::command,
    manual::Step,
};

use super::{
    checks::{PODS_MANIFEST, WGET, wait_for_output, wait_for_pod},
    harm::ForeignObjects,
    manual, problems,
    rollout::check_rollout_is_lossless,
};
use crate::plain_manual::procedure;

const RELEASE: &str = "pod-network -n kube-system";
const WAIT: &str = "--wait --timeout=280s";
/// Gives the manual's commands the name and the namespace of [`RELEASE`].
const RENAME_RELEASE: [(&str, &str); 5] = [
    ("install overlay overlay-", "install pod-network overlay-"),
    ("upgrade overlay overlay-", "upgrade pod-network overlay-"),
    ("uninstall overlay -n", "uninstall pod-network -n"),
    ("release \"overlay\"", "release \"pod-network\""),
    ("-n overlay-system", "-n kube-system"),
];

#[test]
#[ignore = "its own cluster: `cargo xtask test plain_kubernetes::helm --long`"]
fn wrong_values_fail_the_installation_and_can_be_corrected_before_pods_start() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        // The chart must also find a control plane that has only the deprecated label.
        wait_until(|| cluster.label("nodes/node-2", "node-role.kubernetes.io/master", Some("")))?;
        let installed = cluster.helm(&format!(
            "install {RELEASE} {CHART} --wait --timeout=45s \
             --set 'encrypted=false,cni.confDir=/etc/wrong,subnets={{10.50.0.0/16}}'"
        ));
        let error = installed.err().context("the installation has succeeded")?;
        ensure!(format!("{error:#}").contains("not ready"), "{error:#}");
        for node in [2, 3] {
            wait_until(|| {
                let reported = problems(cluster, node)?;
                ensure!(reported.contains("NetworkPluginNotReady"), "{reported}");
                Ok(())
            })?;
        }
        cluster.apply(PODS_MANIFEST)?;
        let tested = cluster.helm(&format!("test {RELEASE} --timeout=30s"));
        let events = cluster.kubectl("-n kube-system describe pod ovl-connectivity-test")?;
        ensure!(
            tested.is_err() && events.contains("NetworkNotReady"),
            "{tested:?}: {events}"
        );
        cluster.kubectl("-n kube-system delete pod ovl-connectivity-test")?;

        cluster.helm(&format!(
            "upgrade {RELEASE} {CHART} {WAIT} \
             --set 'encrypted=false,mtu=1300,subnets={{10.42.0.0/16}}'"
        ))?;
        cluster.wait_for_rollout("-n kube-system daemonset/overlay")?;
        let client = wait_for_pod(cluster, "client", 2)?;
        let web = wait_for_pod(cluster, "web", 3)?.web_address();
        ensure!(web.starts_with("10.42."), "{web}");
        let link = client.shell(cluster, "ip link show eth0")?;
        ensure!(link.contains(" mtu 1300 "), "{link}");
        wait_for_output("other host", "pod of node-3", || {
            client.shell(cluster, &format!("{WGET} {web}"))
        })?;
        wait_for_output("status", "", || {
            Ok(problems(cluster, 2)? + &problems(cluster, 3)?)
        })?;
        check_test(cluster)
    })
}

/// Returns the commands of the manual's migration for one Node.
pub fn migration_steps(node: u32) -> Result<[Step; 5]> {
    let name = format!("node-{node}");
    let changes = [&RENAME_RELEASE[..], &[("node-2", name.as_str())]].concat();
    let heading = "Migrating from another pod network";
    procedure("kubernetes.md", heading, &changes)
}

/// Installs the chart for a migration, with additional values.
pub fn install(cluster: &Kubernetes) -> Result<()> {
    let [mut install, ..] = migration_steps(2)?;
    install.line +=
        " --set encrypted=false,mtu=1300,ports.control=7800,ports.vxlan=8472,metrics.enabled=true";
    let output = manual::run(cluster, &install)?;
    ensure!(!output.to_lowercase().contains("warn"), "{output}");
    Ok(())
}

/// Installs the chart, and fails if Helm prints a warning. `arguments` starts with the release.
pub fn install_without_warnings(cluster: &Kubernetes, arguments: &str) -> Result<()> {
    let line = format!("/opt/helm/helm install {arguments} {CHART} {WAIT}");
    let output = command::run(&mut cluster.host(1)?.command(&line)?, 2 * SETTLE_TIMEOUT)?;
    ensure!(
        output.status.success() && !output.stderr.to_lowercase().contains("warn"),
        "{line}: {}",
        output.stderr
    );
    Ok(())
}

/// Checks that the values of [`install`] have taken effect.
pub fn check_values(cluster: &Kubernetes) -> Result<()> {
    for node in [2, 3] {
        let link = wait_for_pod(cluster, "client", node)?.shell(cluster, "ip link show eth0")?;
        ensure!(link.contains(" mtu 1300 "), "{link}");
        let sockets = cluster.host(node)?.shell("ss -Hlntu")?;
        let has = |port: &str| sockets.contains(&format!(":{port} "));
        ensure!(
            has("7800") && has("8472") && !has("7790") && !has("4789"),
            "{sockets}"
        );
    }
    let metrics = cluster
        .host(1)?
        .shell("curl -sSfm60 192.0.2.2:7791/metrics")?;
    ensure!(metrics.contains("\noverlay_"), "{metrics}");
    Ok(())
}

/// Runs `helm test`, which must replace the pod that an earlier run has left. The new pod remains
/// for [`check_uninstall`].
pub fn check_test(cluster: &Kubernetes) -> Result<()> {
    let leftover = serde_json::json!({
        "metadata": {"name": "ovl-connectivity-test", "labels": {"app.kubernetes.io/name": "ovl-connectivity-test"}},
        "spec": {"schedulerName": "none", "containers": [{"name": "test", "image": "box"}]},
    });
    let create = "POST /api/v1/namespaces/kube-system/pods";
    api::call(cluster.host(1)?, create, &leftover.to_string())?;
    let tested = cluster.helm(&format!("test {RELEASE} --timeout=280s"));
    let log = cluster.kubectl("-n kube-system logs ovl-connectivity-test")?;
    ensure!(
        tested.is_ok() && log.contains("unencrypted network on") && log.contains(" passed after "),
        "{tested:?}: {log}"
    );
    wait_until(|| {
        let pod = cluster.api_get("/api/v1/namespaces/kube-system/pods/ovl-connectivity-test")?;
        let owners = &pod["metadata"]["ownerReferences"];
        ensure!(owners[0]["name"] == "overlay", "the owners are {owners}");
        Ok(())
    })
}

/// Checks that an upgrade which only empties `formerSubnets` replaces the agents without loss.
pub fn check_upgrade(cluster: &Kubernetes) -> Result<()> {
    let secret = || {
        let secret = cluster.api_get("/api/v1/namespaces/kube-system/secrets/overlay")?;
        let writes = secret["metadata"]["managedFields"].as_array().into_iter();
        // Helm takes back the label that the test for harm has removed.
        let writes = writes.flatten().filter(|it| it["manager"] != "helm");
        anyhow::Ok((secret["data"].clone(), Vec::from_iter(writes.cloned())))
    };
    let before = secret()?;
    let [.., upgrade] = migration_steps(2)?;
    check_rollout_is_lossless(cluster, || manual::run(cluster, &upgrade).map(drop))?;
    // The leader would refill an emptied Secret, but the time of its last write would change.
    ensure!(secret()? == before, "the upgrade has changed the Secret");
    let settings = cluster.kubectl("-n kube-system get configmap/overlay -o jsonpath={.data}")?;
    ensure!(settings.contains("former_subnets = []"), "{settings}");
    Ok(())
}

/// Checks that uninstalling removes all of the overlay's Kubernetes objects.
pub(super) fn check_uninstall(cluster: &Kubernetes, foreign: &ForeignObjects) -> Result<()> {
    let objects = || {
        let all = cluster.kubectl(
            "get -n kube-system -o name pods,daemonsets,deployments,configmaps,secrets,leases,serviceaccounts,\
             resourcequotas,roles,rolebindings,clusterroles,clusterrolebindings",
        )?;
        let own = all.lines().filter(|line| {
            let name = line.rsplit('/').next().unwrap_or_default();
            (name.starts_with("overlay") || name.starts_with("ovl-"))
                && !foreign.includes("kube-system", name)
        });
        anyhow::Ok(Vec::from_iter(own).join(" "))
    };
    ensure!(objects()?.contains("pod/overlay-"));
    let [uninstall, _, _, _, _] = procedure("kubernetes.md", "Uninstall", &RENAME_RELEASE)?;
    manual::run(cluster, &uninstall)?;
    // The pods disappear last, and are cheaper to poll.
    wait_until(|| {
        let pods = cluster.api_get("/api/v1/namespaces/kube-system/pods")?;
        for pod in pods["items"].as_array().into_iter().flatten() {
            let name = pod["metadata"]["name"].as_str().unwrap_or_default();
            ensure!(foreign.includes("kube-system", name), "pod {name} remains");
        }
        Ok(())
    })?;
    wait_until(|| {
        let remaining = objects()?;
        ensure!(remaining.is_empty(), "these objects remain: {remaining}");
        Ok(())
    })
}
