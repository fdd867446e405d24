//! Forms a Docker Swarm on the hosts, and inspects its tasks.

use std::{fs, process::Command};

use anyhow::{Context as _, Result, ensure};

use super::DockerHosts;
use crate::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{command, eventually},
};

impl DockerHosts {
    /// Runs `overlay docker enable-swarm` on a node.
    pub fn enable_swarm(&self, cluster: &Cluster, node: u32) -> Result<()> {
        // Docker compresses and hashes the plugin's binary, so remove the debug information first.
        let overlay = cluster.lab.directory().join("overlay");
        if !overlay.exists() {
            let mut strip = Command::new("strip");
            strip
                .arg("-o")
                .arg(&overlay)
                .arg(cluster.agent(node)?.release());
            command::capture(&mut strip, SETTLE_TIMEOUT)?;
        }
        // The plugin of release 0.6 expects the agent's files in `/run/overlay`.
        let expected = self.path(node, "/run/overlay")?;
        if !expected.join("docker").exists() {
            fs::create_dir_all(expected)?;
            let mut mount = self.command(node, "mount")?;
            mount
                .arg("--bind")
                .arg(cluster.agent(node)?.run_dir())
                .arg("/run/overlay");
            command::capture(&mut mount, SETTLE_TIMEOUT)?;
        }
        let socket = self.path(node, "/run/overlay/docker/swarm.sock")?;
        eventually(SETTLE_TIMEOUT, || Ok(fs::metadata(&socket)?))?;
        let mut enable = self.command(node, &overlay.display().to_string())?;
        enable.env("OVERLAY_RUN_DIR", "/run/overlay");
        let text = command::capture(enable.args(["docker", "enable-swarm"]), SETTLE_TIMEOUT)?;
        ensure!(text.trim() == "ovl:latest", "{text}");
        Ok(())
    }

    /// Runs `overlay docker disable-swarm` on a node.
    pub fn disable_swarm(&self, cluster: &Cluster, node: u32) -> Result<()> {
        self.overlay_docker(cluster, node, "disable-swarm")
            .map(drop)
    }

    /// Runs `overlay docker VERB` on a node, from the release of that node's agent.
    pub fn overlay_docker(&self, cluster: &Cluster, node: u32, verb: &str) -> Result<String> {
        let overlay = cluster.agent(node)?.release().display().to_string();
        let mut overlay = self.command(node, &overlay)?;
        command::capture(overlay.args(["docker", verb]), SETTLE_TIMEOUT)
    }

    /// Creates a swarm on the first of `nodes`. The others join it as managers.
    pub fn form_swarm(&self, cluster: &Cluster, nodes: &[u32]) -> Result<()> {
        let (&leader, others) = nodes.split_first().context("no nodes")?;
        let address = cluster.address(leader)?.to_string();
        // On a busy machine, the default of 5 seconds makes the swarm stop the tasks of live nodes.
        let heartbeat = "--dispatcher-heartbeat=1m";
        self.docker(
            leader,
            &["swarm", "init", heartbeat, "--advertise-addr", &address],
        )?;
        let token = self.docker(leader, &["swarm", "join-token", "-q", "manager"])?;
        for &node in others {
            self.join_swarm(node, &token, &address)?;
        }
        Ok(())
    }

    /// Deletes the data of a node's stopped Docker daemon, except for the directory that a backup of
    /// the swarm contains.
    pub fn keep_only_swarm_state(&self, cluster: &Cluster, node: u32) -> Result<()> {
        for entry in fs::read_dir(super::data_dir(cluster, node).join("data"))? {
            let path = entry?.path();
            match path.is_dir() {
                true if path.ends_with("swarm") => {}
                true => fs::remove_dir_all(path)?,
                false => fs::remove_file(path)?,
            }
        }
        Ok(())
    }

    /// Joins a node to the swarm of the manager at `address`.
    pub fn join_swarm(&self, node: u32, token: &str, address: &str) -> Result<()> {
        match self.docker(node, &["swarm", "join", "--token", token, address]) {
            // The command gives up after 20 seconds, which a busy machine can exceed.
            Err(error) if format!("{error:#}").contains("will continue in the background") => {
                let joined = eventually(SETTLE_TIMEOUT, || {
                    let swarm = &self.api(node, "GET", "/info", None)?["Swarm"];
                    ensure!(swarm["LocalNodeState"] == "active", "{swarm}");
                    Ok(())
                });
                joined.context(error)
            }
            result => result.map(drop),
        }
    }

    /// Runs `docker stack deploy` on a node, with `file` as the stack file.
    pub fn deploy(&self, node: u32, stack: &str, file: &str) -> Result<()> {
        fs::write(self.path(node, "/run/stack.yaml")?, file)?;
        let deploy = [
            "stack",
            "deploy",
            "--resolve-image=never",
            "-c",
            "/run/stack.yaml",
            stack,
        ];
        self.docker(node, &deploy).map(drop)
    }

    /// Returns the IDs of the networks that have `driver`, except for Docker's ingress network.
    pub fn swarm_networks(&self, node: u32, driver: &str) -> Result<Vec<String>> {
        self.list_networks(node, "Id", |it| {
            it["Driver"] == driver && it["Ingress"] != true
        })
    }

    /// Removes all services, and the networks that have `driver`.
    pub fn remove_swarm_objects(&self, node: u32, driver: &str) -> Result<()> {
        let services = self.api(node, "GET", "/services", None)?;
        for service in services.as_array().into_iter().flatten() {
            let id = service["ID"].as_str().context("a service has no ID")?;
            self.api(node, "DELETE", &format!("/services/{id}"), None)?;
        }
        for id in self.swarm_networks(node, driver)? {
            self.api(node, "DELETE", &format!("/networks/{id}"), None)?;
        }
        Ok(())
    }

    /// Waits until a task of `service` runs on a node, and returns the ID of its container.
    pub fn wait_for_task(&self, node: u32, service: &str) -> Result<String> {
        eventually(SETTLE_TIMEOUT, || {
            let running = self.api(node, "GET", "/containers/json", None)?;
            let mut running = running.as_array().into_iter().flatten();
            let task = running.find(|it| it["Labels"]["com.docker.swarm.service.name"] == service);
            task.and_then(|it| Some(it["Id"].as_str()?.to_owned()))
                .context("no task")
        })
        .with_context(|| {
            let tasks = self.docker(node, &["service", "ps", "--no-trunc", service]);
            format!(
                "wait for {service} on node {node}: {}",
                tasks.unwrap_or_default()
            )
        })
    }
}

/// Makes all agents start without debug information. An agent builds the plugin from its own
/// binary, which Docker compresses and hashes.
pub fn use_stripped_binaries(cluster: &mut Cluster) -> Result<()> {
    let directory = cluster.lab.directory().join("stripped");
    fs::create_dir(&directory)?;
    for name in ["overlay", "overlay-agent"] {
        let mut strip = Command::new("strip");
        strip.arg("-o").arg(directory.join(name));
        strip.arg(cluster.agent(1)?.release().with_file_name(name));
        command::capture(&mut strip, SETTLE_TIMEOUT)?;
    }
    for agent in &mut cluster.agents {
        agent.set_copy_of_own_build(directory.join("overlay"));
    }
    Ok(())
}
