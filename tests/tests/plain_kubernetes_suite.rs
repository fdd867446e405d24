//! Runs specs of the upstream Kubernetes end-to-end suite against a cluster of the matching
//! release.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, KubernetesRelease},
    lab::command,
};

use crate::plain_kubernetes::{DISABLE_ENCRYPTION, checks::DNS_MANIFEST, cluster_ips, security};

/// Runs the specs that match the regular expression `focus`, and checks that exactly `count` specs
/// pass.
fn run_specs(focus: &str, count: u32) -> Result<()> {
    Kubernetes::run(KubernetesRelease::Oldest, 1, |cluster| {
        cluster.run_pods_on_the_control_plane()?;
        for node in [1, 2] {
            cluster.host(node)?.shell(
                "images='ctr -n k8s.io images'; $images import /opt/suite/agnhost.tar
                 $images tag localhost/agnhost:2.21 localhost/jessie-dnsutils:1.0
                 $images tag docker.io/library/box:latest localhost/busybox:1.29 localhost/pause:3.2",
            )?;
        }
        cluster.install(&[DISABLE_ENCRYPTION])?;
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
        let mut suite = first.command(&format!(
            "KUBE_TEST_REPO_LIST=/tmp/registries e2e.test --provider=skeleton --kubeconfig=$KUBECONFIG \
             --kubectl-path=/opt/kubernetes/kubectl --ginkgo.noColor --ginkgo.focus='{focus}'"
        ))?;
        let output = command::run(&mut suite, Duration::from_secs(2000))?.stdout;
        let passed = format!("SUCCESS! -- {count} Passed | 0 Failed");
        ensure!(output.contains(&passed), "{output}");
        // Run this check here, because no other test cluster predates the ServiceCIDR API.
        cluster_ips::check_dropped_from_pod(cluster)?;
        Ok(writeln!(stdout(), "{passed}")?)
    })
}

#[test]
fn quick_e2e_specs_pass() -> Result<()> {
    let specs = [
        "should preserve source pod IP",
        "should provide DNS for the cluster",
        "should be able to create a functioning NodePort service",
    ];
    run_specs(&specs.join("|"), 3)
}

#[test]
#[ignore = "ten minutes"]
fn network_conformance_specs_pass() -> Result<()> {
    run_specs(r"\[sig-network\].*\[Conformance\]", 32)
}

/// This release of Kubernetes has no ValidatingAdmissionPolicy, and no bound service account tokens by default.
#[test]
#[ignore = "it runs four Nodes for two minutes"]
fn old_managed_cluster_withholds_manager_token_from_workers() -> Result<()> {
    security::check_managed_cluster_roles(KubernetesRelease::Oldest)
}
