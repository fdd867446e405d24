//! Controls the hosts' agents, power and disks.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};
use overlay_tests::{cluster::COMMAND_TIMEOUT, container_hosts::power, lab::command};
use serde_json::Value as Json;

use super::world::{World, log};

impl World {
    /// Reads a resource from the local API of `host`.
    pub fn get(&self, host: u32, resource: &str) -> Result<Json> {
        let agent = self.cluster.agent(host)?;
        let text = agent.get_ok(&format!("/v1/{resource}"))?;
        Ok(serde_json::from_str(&text)?)
    }

    pub fn list(&self, host: u32, resource: &str) -> Result<Vec<Json>> {
        Ok(serde_json::from_value(self.get(host, resource)?)?)
    }

    /// Powers the host on, and starts or resumes its agent, as needed.
    pub fn start_agent(&mut self, host: u32) -> Result<()> {
        self.set_powered(host, true)?;
        self.resume_agent(host)?;
        if !self.is_running(host) {
            self.cluster.agent_mut(host)?.start()?;
        }
        Ok(())
    }

    fn resume_agent(&mut self, host: u32) -> Result<()> {
        if self.outages.frozen.remove(&host) {
            self.cluster.agent(host)?.set_paused(false)?;
        }
        Ok(())
    }

    pub fn freeze_agent(&mut self, host: u32) -> Result<()> {
        log(format_args!("  node-{host}: SIGSTOP"));
        self.outages.frozen.insert(host);
        self.cluster.agent(host)?.set_paused(true)
    }

    pub fn stop_agent(&mut self, host: u32) -> Result<()> {
        log(format_args!("  node-{host}: SIGTERM"));
        self.resume_agent(host)?;
        self.cluster.agent_mut(host)?.stop()
    }

    pub fn kill_agent(&mut self, host: u32) -> Result<()> {
        log(format_args!("  node-{host}: SIGKILL"));
        self.outages.frozen.remove(&host);
        self.cluster.agent_mut(host)?.kill()
    }

    /// Cuts the power, which ends the host's containers. Writes that were not flushed survive.
    pub fn power_off(&mut self, host: u32) -> Result<()> {
        log(format_args!("  node-{host}: power off"));
        self.disturb(host);
        self.set_powered(host, false)?;
        if self.is_running(host) {
            self.kill_agent(host)?;
        }
        self.destroy_containers(|it| it.host == host);
        power::clear_volatile_state(&self.cluster, host)?;
        power::clear_policy_routing(&self.cluster.lab.node(host)?.netns)
    }

    /// Copies the state directory of a running agent, and returns the path of the copy.
    pub fn snapshot_disk(&mut self, host: u32) -> Result<PathBuf> {
        let name = format!("disk-{}", self.next_number());
        let snapshot = self.cluster.lab.directory().join(name);
        let agent = self.cluster.agent(host)?;
        let mut copy = Command::new("cp");
        copy.arg("-a").arg(agent.state_dir()).arg(&snapshot);
        agent.set_paused(true)?;
        command::capture(&mut copy, COMMAND_TIMEOUT)?;
        agent.set_paused(false)?;
        Ok(snapshot)
    }

    /// Powers a host off, and replaces its disk with `snapshot` or with an empty disk.
    pub fn replace_disk(&mut self, host: u32, snapshot: Option<&Path>) -> Result<()> {
        self.power_off(host)?;
        let state = self.cluster.agent(host)?.state_dir();
        if state.exists() {
            fs::remove_dir_all(&state)?;
        }
        let moved = snapshot.map_or(Ok(()), |snapshot| fs::rename(snapshot, &state));
        moved.context("install a disk snapshot")
    }
}
