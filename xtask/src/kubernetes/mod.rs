//! Fetches Kubernetes for the tests into the shared cache. The Kubernetes binaries come from
//! conda-forge, and the rest of a node's file system comes from Debian.

mod suite;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::atomic::create_dir_atomically;
use crate::workspace::Workspace;
use crate::{conda, dist, helm, rootfs, ui};

const NEWEST_VERSION: &str = "1.34.3";
/// The Kubernetes version that the end-to-end [`suite`] runs against. It does not have the `v1`
/// EndpointSlice API.
const OLDEST_VERSION: &str = "1.20.3";

const PROGRAMS: [&str; 7] = [
    "coredns",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubectl",
    "kubelet",
];

const NODE_PACKAGES: [&str; 17] = [
    "containerd",
    "runc",
    "containernetworking-plugins",
    "etcd-server",
    "busybox-static",
    "conntrack",
    "coreutils",
    "curl",
    "dash",
    "findutils",
    "grep",
    "iproute2",
    "iptables",
    "mount",
    "nftables",
    "openssl",
    "sed",
];

/// Fetches the third-party files that the Kubernetes tests need. Returns each path with the
/// environment variable that passes it to tests.
pub fn fetch(workspace: &Workspace, with_suite: bool) -> Result<Vec<(&'static str, PathBuf)>> {
    let mut helm = helm::fetch(workspace)?;
    helm.pop();
    let mut all = vec![
        (
            "OVERLAY_KUBERNETES_ROOT",
            rootfs::fetch_test_host(workspace, "bookworm", &NODE_PACKAGES)?,
        ),
        (
            "OVERLAY_KUBERNETES_NEWEST",
            fetch_programs(workspace, NEWEST_VERSION)?,
        ),
        ("OVERLAY_KUBERNETES_HELM", helm),
    ];
    if with_suite {
        all.push((
            "OVERLAY_KUBERNETES_OLDEST",
            fetch_programs(workspace, OLDEST_VERSION)?,
        ));
        all.push(("OVERLAY_KUBERNETES_SUITE", suite::build(workspace)?));
    }
    Ok(all)
}

/// Like [`fetch`], but also builds this project's container image, chart and manifest.
pub fn prepare(workspace: &Workspace) -> Result<Vec<(&'static str, PathBuf)>> {
    let mut all = fetch(workspace, false)?;
    let _timed = ui::timed("building the container image");
    let (overlay, out) = (
        workspace.overlay_binary(false),
        workspace.cache_dir().join("kubernetes"),
    );
    let programs = overlay
        .parent()
        .context("the path of the binary has no parent directory")?;
    create_dir_atomically(&out, |out| dist::build_test_dist(workspace, programs, out))?;
    all.push(("OVERLAY_KUBERNETES_DIST", out));
    Ok(all)
}

/// Fetches kubeadm. Returns its directory with the environment variable that passes it to tests.
pub fn fetch_kubeadm(workspace: &Workspace) -> Result<(&'static str, PathBuf)> {
    let package = format!("kubernetes-node={NEWEST_VERSION}");
    let mut kubeadm = conda::fetch_program(workspace, "kubeadm", &package)?;
    kubeadm.pop();
    Ok(("OVERLAY_KUBERNETES_KUBEADM", kubeadm))
}

/// Builds the previous release's image and manifest. `overlay` is that release's binary.
pub fn prepare_previous(workspace: &Workspace, overlay: &Path) -> Result<(&'static str, PathBuf)> {
    let _timed = ui::timed("building the previous release's container image");
    let out = workspace.cache_dir().join("kubernetes-previous");
    create_dir_atomically(&out, |out| {
        dist::previous_image::build(workspace, overlay, out)
    })?;
    Ok(("OVERLAY_KUBERNETES_PREVIOUS", out))
}

fn fetch_programs(workspace: &Workspace, version: &str) -> Result<PathBuf> {
    workspace
        .store
        .get_or_create("kubernetes", &[version], |entry| {
            let _timed = ui::timed(format_args!("fetching Kubernetes {version}"));
            let parts = ["server", "node", "client"].map(|it| format!("kubernetes-{it}={version}"));
            let packages = parts.iter().map(String::as_str).chain(["coredns=1.8.4"]);
            let scratch = entry.join("conda");
            conda::install(["--no-deps"].into_iter().chain(packages), &scratch)?;
            for name in PROGRAMS {
                fs::rename(scratch.join("bin").join(name), entry.join(name))
                    .with_context(|| format!("failed to find {name} of Kubernetes {version}"))?;
            }
            fs::remove_dir_all(&scratch)
                .with_context(|| format!("failed to remove {}", scratch.display()))
        })
}
