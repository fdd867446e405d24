//! Runs specs of the upstream Kubernetes end-to-end suite against a cluster of the matching
//! release.

use std::{
    io::{Write as _, stdout},
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, KubernetesRelease},
    lab::command::BackgroundProcess,
};

use crate::plain_kubernetes::{DISABLE_ENCRYPTION, checks::DNS_MANIFEST, cluster_ips, security};

const TIMEOUT: Duration = Duration::from_secs(2000);

/// A regular expression that selects specs, and the number of those specs.
type Group = (String, u32);

/// Selects the `[Feature:NetworkPolicy]` specs whose text after "should" starts with `pattern`. The
/// specs that need SCTP are in another context.
pub fn policy_specs((pattern, count): (&str, u32)) -> Group {
    let focus = format!("NetworkPolicy between server and client should ({pattern})");
    (focus, count)
}

/// Runs the groups in parallel, and checks that exactly the expected number of specs passes in each.
fn run_specs(groups: &[Group]) -> Result<()> {
    run_specs_with(&[DISABLE_ENCRYPTION], groups)
}

/// Like [`run_specs`], with the `changes` to the manifest.
pub fn run_specs_with(changes: &[(&str, &str)], groups: &[Group]) -> Result<()> {
    Kubernetes::run(KubernetesRelease::Oldest, 1, |cluster| {
        cluster.run_pods_on_the_control_plane()?;
        for node in [1, 2] {
            cluster.host(node)?.shell(
                "images='ctr -n k8s.io images'; $images import /opt/suite/agnhost.tar
                 $images tag localhost/agnhost:2.21 localhost/jessie-dnsutils:1.0
                 $images tag docker.io/library/box:latest localhost/busybox:1.29 localhost/pause:3.2",
            )?;
        }
        cluster.install(changes)?;
        cluster.apply(DNS_MANIFEST)?;
        cluster.kubectl("-n kube-system rollout status deployment/dns --timeout=200s")?;
        let registries = [
            "dockerLibraryRegistry",
            "e2eRegistry",
            "gcRegistry",
            "promoterE2eRegistry",
        ];
        let first = cluster.host(1)?;
        first.write(
            "/tmp/registries",
            &registries.map(|it| format!("{it}: localhost\n")).concat(),
        )?;
        let mut running = Vec::new();
        for (focus, count) in groups {
            let mut suite = first.command(&format!(
                "KUBE_TEST_REPO_LIST=/tmp/registries exec e2e.test --provider=skeleton --kubeconfig=$KUBECONFIG \
                 --kubectl-path=/opt/kubernetes/kubectl --ginkgo.noColor --ginkgo.focus='{focus}'"
            ))?;
            running.push((BackgroundProcess::spawn(&mut suite)?, count));
        }
        let started = Instant::now();
        for (suite, count) in running {
            let output = suite
                .wait(TIMEOUT.saturating_sub(started.elapsed()))?
                .stdout;
            let passed = format!("SUCCESS! -- {count} Passed | 0 Failed");
            ensure!(output.contains(&passed), "{output}");
        }
        // Run this check here, because no other test cluster predates the ServiceCIDR API.
        cluster_ips::check_dropped_from_pod(cluster)?;
        let passed: u32 = groups.iter().map(|(_, count)| count).sum();
        Ok(writeln!(stdout(), "{passed} specs passed")?)
    })
}

#[test]
#[ignore = "three minutes: run with --long"]
fn quick_e2e_specs_pass() -> Result<()> {
    let specs = [
        "should preserve source pod IP",
        "should provide DNS for the cluster",
        "should be able to create a functioning NodePort service",
    ];
    run_specs(&[
        (specs.join("|"), 3),
        policy_specs(("support allow-all|enforce multiple, stacked", 2)),
        policy_specs(("support a .default-deny-ingress", 1)),
    ])
}

/// A spec waits 45 seconds for each denied connection, so the groups have similar numbers of those.
#[test]
#[ignore = "ten minutes"]
fn network_policy_specs_pass() -> Result<()> {
    let groups = [
        ("support|stop", 4),
        ("work|deny|ensure|not", 4),
        ("allow", 6),
        ("enforce policy to", 3),
        ("enforce policy based", 5),
        ("enforce (updated|except)", 2),
        ("enforce (multiple|egress|policies)", 5),
    ];
    ensure!(groups.iter().map(|(_, count)| count).sum::<u32>() == 29);
    run_specs(&groups.map(policy_specs))
}

#[test]
#[ignore = "ten minutes"]
fn network_conformance_specs_pass() -> Result<()> {
    run_specs(&[(r"\[sig-network\].*\[Conformance\]".into(), 32)])
}

/// This release of Kubernetes has no ValidatingAdmissionPolicy, and no bound service account tokens by default.
#[test]
#[ignore = "it runs four Nodes for two minutes"]
fn old_managed_cluster_withholds_manager_token_from_workers() -> Result<()> {
    security::check_managed_cluster_roles(KubernetesRelease::Oldest)
}
