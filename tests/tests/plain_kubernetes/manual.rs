//! Runs the `kubectl` and `helm` commands that the manual prints.

use std::slice;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    kubernetes::{Kubernetes, SETTLE_TIMEOUT, wait_until},
    lab::command,
    manual::{Page, Step},
};

use crate::plain_manual::procedure;

/// Gives the shell Helm, and the release's files in its working directory.
const PREPARE_SHELL: &str = "PATH=$PATH:/opt/helm; cd /tmp; ln -sf /opt/dist/* .";

/// Runs one command on host 1, and returns its checked standard output and standard error.
pub fn run(cluster: &Kubernetes, step: &Step) -> Result<String> {
    run_all(cluster, slice::from_ref(step))
}

/// Like [`run`], for commands that share one shell and its variables.
pub fn run_all(cluster: &Kubernetes, steps: &[Step]) -> Result<String> {
    let script = Vec::from_iter(steps.iter().map(|it| it.line.as_str())).join("\n");
    let output = execute(cluster, &script)?;
    steps.iter().try_for_each(|it| it.check(&output))?;
    Ok(output)
}

fn execute(cluster: &Kubernetes, script: &str) -> Result<String> {
    let mut shell = (cluster.host(1)?).command(&format!("{PREPARE_SHELL}\n{script}"))?;
    let output = command::run(&mut shell, 2 * SETTLE_TIMEOUT)?;
    let text = output.stdout + output.stderr.as_str();
    ensure!(output.status.success(), "{script}: {text}");
    Ok(text)
}

/// Follows the section "Deleting a Node".
pub fn delete_node(cluster: &Kubernetes, node: u32) -> Result<()> {
    let name = format!("node-{node}");
    let page = "kubernetes-operation.md";
    let [delete] = procedure(page, "Deleting a Node", &[("node-2", name.as_str())])?;
    run(cluster, &delete).map(drop)
}

/// Returns the image of the agents in `namespace`.
pub fn agent_image(cluster: &Kubernetes, namespace: &str) -> Result<String> {
    cluster.kubectl(&format!(
        "-n {namespace} get daemonset overlay -o jsonpath='{{.spec.template.spec.containers[0].image}}'"
    ))
}

/// Returns the commands of the section "Uninstall" for one Node.
fn uninstall_steps(node: u32, image: &str) -> Result<[Step; 5]> {
    let page = Page::read("kubernetes.md");
    let (_, rest) = page.text().split_once("--image=").context("no image")?;
    let example = rest.split(' ').next().unwrap_or_default();
    let name = format!("node-{node}");
    let changes = [("node-2", name.as_str()), (example, image)];
    procedure("kubernetes.md", "Uninstall", &changes)
}

/// Runs `overlay uninstall` on a Node, and returns its output even if it fails.
pub fn try_to_clean_node(cluster: &Kubernetes, node: u32, image: &str) -> Result<String> {
    let [_, debug, ..] = uninstall_steps(node, image)?;
    let attached = execute(cluster, &debug.line)?;
    // kubectl can detach before the container has ended.
    let mut words = attached.split_whitespace();
    let pod = words.find(|it| it.starts_with("node-debugger-"));
    let pod = format!("-n kube-system {}", pod.context(attached.clone())?);
    wait_until(|| {
        let phase = cluster.kubectl(&format!("get pod {pod} -o jsonpath='{{.status.phase}}'"))?;
        ensure!(matches!(phase.trim(), "Succeeded" | "Failed"), "{phase}");
        cluster.kubectl(&format!("logs {pod}"))
    })
}

/// Follows the section "Uninstall" on Nodes 2 and 3, after its first step.
pub fn clean_nodes(cluster: &Kubernetes, image: &str) -> Result<()> {
    for node in [2, 3] {
        let [_, debug, remove_condition, ..] = uninstall_steps(node, image)?;
        debug.check(&try_to_clean_node(cluster, node, image)?)?;
        run(cluster, &remove_condition)?;
    }
    let [_, _, _, remove_marks @ ..] = uninstall_steps(2, image)?;
    run_all(cluster, &remove_marks)?;
    let left = cluster.kubectl(
        "get nodes -o jsonpath='{..metadata.labels} {..metadata.annotations} {..conditions}'",
    )?;
    ensure!(!left.to_lowercase().contains("overlay"), "{left}");
    Ok(())
}
