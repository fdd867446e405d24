//! Runs the real Helm with this release's packaged chart, in a cluster or without one.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Context as _, Result};

use super::{Kubernetes, dir_from_env};

/// A shell pattern for the chart's package on a simulated host.
pub const CHART: &str = "/opt/dist/overlay-*.tgz";

/// Returns the path of the chart's package on the test machine.
pub fn chart_path() -> Result<PathBuf> {
    let mut files = fs::read_dir(dir_from_env("DIST")?)?.filter_map(|it| Some(it.ok()?.path()));
    let chart = files.find(|it| it.extension().is_some_and(|it| it == "tgz"));
    chart.context("xtask has not packaged the chart")
}

/// Returns a Helm command for the test machine that cannot reach any cluster.
pub fn offline_helm() -> Result<Command> {
    Ok(offline(dir_from_env("HELM")?.join("helm")))
}

/// Returns a kubectl command for the test machine that cannot reach any cluster.
pub fn offline_kubectl() -> Result<Command> {
    Ok(offline(dir_from_env("NEWEST")?.join("kubectl")))
}

fn offline(program: PathBuf) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("KUBECONFIG", "/dev/null");
    command
}

impl Kubernetes {
    /// Runs Helm on host 1 and returns its output. A shell interprets `arguments`.
    pub fn helm(&self, arguments: &str) -> Result<String> {
        self.host(1)?.shell(&format!("/opt/helm/helm {arguments}"))
    }

    /// Installs the previous release's chart with `values`, and waits until its agents are ready.
    pub fn install_previous_chart(&self, values: &str) -> Result<()> {
        self.import_previous_image()?;
        self.helm(&format!(
            "install overlay /opt/previous/overlay-*.tgz -n overlay-system --create-namespace --set {values}"
        ))?;
        self.wait_for_rollout("-n overlay-system daemonset/overlay")
    }
}
