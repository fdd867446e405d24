//! Tests Swarm tasks that start while the cluster has no manager.

use anyhow::{Result, ensure};
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually};

use super::{SERVER, docker, get, with_swarm};
use crate::docker_driver::container_ip;

const CREATE: &str = "service create -d --no-resolve-image --stop-signal=KILL --network=blue";

#[test]
fn task_starts_without_a_manager_and_gets_its_lease_later() -> Result<()> {
    with_swarm(|cluster, hosts| {
        docker(hosts, 2, "network create -d ovl:latest blue", &[])?;
        // Node 2 has no task yet, so it holds no lease in the network.
        for options in [
            "--name=web -p=8000:80 -e=V=new --constraint=node.hostname==node-2 --replicas=0",
            "--name=client --constraint=node.hostname==node-1",
        ] {
            let create = format!("{CREATE} {options}");
            docker(hosts, 2, &create, &["box", "sh", "-c", SERVER])?;
        }
        let client = hosts.wait_for_task(1, "client")?;
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster.overlay(2, &["service", "ls"])?;
            ensure!(listed.contains("8000"), "{listed}");
            Ok(())
        })?;
        let wait_for_pages = |node: u32, container: &str| {
            eventually(SETTLE_TIMEOUT, || {
                let wget = ["timeout", "5", "wget", "-qO-", "web"];
                let pages = [
                    hosts.exec(node, container, &wget)?,
                    get(cluster, (3 - node, node), "/")?,
                ];
                ensure!(pages.iter().all(|it| it.starts_with("new")), "{pages:?}");
                Ok(())
            })
        };
        let start_task = || -> Result<String> {
            let update = "service update -d --no-resolve-image --replicas=1 web";
            docker(hosts, 2, update, &[])?;
            let task = hosts.wait_for_task(2, "web")?;
            wait_for_pages(2, &task)?;
            Ok(task)
        };

        // A paused manager accepts connections and never answers, so node 2 has to time out.
        cluster.agent(1)?.set_paused(true)?;
        let task = start_task();
        cluster.agent(1)?.set_paused(false)?;
        let task = task?;

        wait_for_pages(1, &client)?;
        let lease = format!("\"{}/32\"", container_ip(hosts, 2, &task, "blue")?);
        eventually(SETTLE_TIMEOUT, || {
            let network = cluster.json(1, &["network", "inspect", "blue"])?;
            ensure!(network.to_string().contains(&lease), "{network}");
            Ok(())
        })?;
        let tasks = docker(hosts, 2, "service ps -q web", &[])?;
        ensure!(tasks.lines().count() == 1, "a task has failed: {tasks}");
        Ok(())
    })
}
