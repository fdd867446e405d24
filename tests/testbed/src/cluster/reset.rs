//! Removes the networks and endpoints that an earlier test has left in a shared cluster.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{Cluster, SETTLE_TIMEOUT};
use crate::lab::eventually;

impl Cluster {
    /// Removes all networks with their endpoints and services, and recreates the containers.
    /// Changes to hosts, nodes and cluster-wide policies remain.
    pub fn reset(&mut self) -> Result<()> {
        let networks = self.get_list(1, "/v1/networks")?;
        if networks.is_empty() {
            return Ok(());
        }
        for agent in &self.agents {
            eventually(SETTLE_TIMEOUT, || self.detach_all(agent.node))?;
        }
        eventually(SETTLE_TIMEOUT, || {
            self.check_empty(1, "/v1/endpoints?all=true")
        })?;
        let mut remove = vec!["network", "rm", "--yes", "--force"];
        remove.extend(networks.iter().filter_map(|it| it["name"].as_str()));
        eventually(SETTLE_TIMEOUT, || self.overlay(1, &remove))?;
        for agent in &self.agents {
            eventually(SETTLE_TIMEOUT, || {
                self.check_empty(agent.node, "/v1/networks")
            })?;
        }
        self.lab.recreate_containers()
    }

    fn detach_all(&self, node: u32) -> Result<()> {
        let mut endpoints = self.get_list(node, "/v1/endpoints")?;
        // A gateway can be detached only after the other endpoints of its network.
        endpoints.sort_by_key(|it| it["gateway"] == true);
        for endpoint in endpoints.iter().filter(|it| it["local"] == true) {
            let text = |field: &str| endpoint[field].as_str().unwrap_or_default();
            self.overlay(node, &["endpoint", "detach", text("network"), text("name")])?;
        }
        Ok(())
    }

    fn check_empty(&self, node: u32, path: &str) -> Result<()> {
        let left = self.get_list(node, path)?;
        ensure!(left.is_empty(), "node {node} still lists {left:?}");
        Ok(())
    }

    fn get_list(&self, node: u32, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_str(&self.agent(node)?.get_ok(path)?)?)
    }
}
