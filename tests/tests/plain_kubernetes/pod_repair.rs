//! Checks that a running pod which loses its interface gets it back, or gets an Event.

use anyhow::{Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, wait_until};

use super::{
    checks::{wait_for_output, wait_for_pod},
    problems,
};

/// Needs the pods of [`super::checks::PODS_MANIFEST`] on both Nodes. `worker` must not be a manager.
pub fn check_lost_interfaces(cluster: &Kubernetes, worker: u32, other: u32) -> Result<()> {
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: detached, labels: {{app: detached}}}}, spec: \
         {{nodeName: node-{worker}, terminationGracePeriodSeconds: 0, \
         containers: [{{name: box, image: 'box:latest', imagePullPolicy: Never}}]}}}}"
    ))?;
    let web = wait_for_pod(cluster, "web", worker)?;
    let client = wait_for_pod(cluster, "client", other)?;
    wait_for_pod(cluster, "detached", worker)?;
    let state = || {
        web.shell(
            cluster,
            "ip -o address show eth0 scope global; ip route | sed 's/metric.*//'",
        )
    };
    // The interface's index changes. It starts the line of each address, and determines the routes' metrics.
    let without_index = |text: String| {
        let lines = text
            .lines()
            .map(|it| it.split_once(": ").map_or(it, |it| it.1));
        Vec::from_iter(lines).join("\n")
    };
    let before = without_index(state()?);
    ensure!(before.contains(&web.addresses[0]), "{before}");
    // `web` refers to its container, so this fails if the container restarts.
    let wait_for_repair = || {
        wait_until(|| {
            let after = without_index(state()?);
            ensure!(after == before, "{after}, not {before}");
            for target in [web.web_address(), format!("192.0.2.{worker}:8081")] {
                let page = client.shell(cluster, &format!("timeout 2 wget -qO- {target}"))?;
                ensure!(page == format!("pod of node-{worker}"), "{page}");
            }
            Ok(())
        })
    };

    let member = || anyhow::Ok(cluster.overlay(worker, "status")?["node"]["id"].clone());
    let first_member = member()?;
    run_overlay(cluster, worker, "leave --force --yes")?;
    wait_for_repair()?;
    ensure!(member()? != first_member, "the Node has not left");

    // The agent must not undo an administrator's command.
    wait_until(|| run_overlay(cluster, worker, "endpoint detach pods detached"))?;
    wait_until(|| {
        let selector = "reason=PodDisconnected,type=Warning,involvedObject.name=detached";
        let events = cluster.api_get(&format!("/api/v1/events?fieldSelector={selector}"))?;
        let pod = cluster.api_get("/api/v1/namespaces/default/pods/detached")?;
        let uid = &events["items"][0]["involvedObject"]["uid"];
        ensure!(*uid == pod["metadata"]["uid"], "{events}");
        Ok(())
    })?;
    let reported = problems(cluster, worker)?;
    let mut lines = reported.lines();
    let is_alone = lines.any(|it| it.ends_with("network interface: default/detached"));
    ensure!(is_alone, "{reported}");
    cluster.kubectl("delete pod detached")?;
    wait_for_output("status", "", || problems(cluster, worker))
}

fn run_overlay(cluster: &Kubernetes, node: u32, arguments: &str) -> Result<()> {
    let agent = cluster.agent_pid(node)?;
    let line = format!("busybox nsenter -t {agent} -m -r overlay {arguments}");
    cluster.host(node)?.shell(&line).map(drop)
}
