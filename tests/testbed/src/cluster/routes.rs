//! Reads the address and the transport with which each node reaches its peers.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use overlay_paths::traversal::{RouteReason, Transport};
use serde::Deserialize;
use serde_json::Value;

use super::{Cluster, node_name};

/// The `route` field in the output of `overlay peers --format json`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Route {
    pub address: Option<SocketAddr>,
    pub transport: Transport,
    pub reason: RouteReason,
    pub explanation: String,
    pub spreads_lanes: bool,
}

impl Cluster {
    /// Returns the entry for node `to` in the output of `overlay peers` on node `from`.
    pub fn peer(&self, from: u32, to: u32) -> Result<Value> {
        let peers: Vec<Value> = serde_json::from_str(&self.agent(from)?.get_ok("/v1/peers")?)?;
        let name = node_name(to);
        let mut all = peers.into_iter();
        all.find(|peer| peer["name"] == name.as_str())
            .with_context(|| format!("node {from} does not list {name} as a peer"))
    }

    /// Returns the route from node `from` to node `to`.
    pub fn route(&self, from: u32, to: u32) -> Result<Route> {
        let peer = self.peer(from, to)?;
        Route::deserialize(&peer["route"])
            .with_context(|| format!("node {from} reports no valid route in {peer}"))
    }

    /// Like [`Self::diagnostics`], and adds each node's peers and each router's NAT mappings.
    pub fn route_diagnostics(&self) -> String {
        let mut text = self.diagnostics();
        for agent in &self.agents {
            text += &format!("--- peers of node {}: ", agent.node);
            match self.cli_json(agent.node, &["peers"]) {
                Ok(peers) => text += &format!("{peers}\n"),
                Err(error) => text += &format!("{error:#}\n"),
            }
        }
        for site in self.lab.underlay.sites() {
            text += &site.diagnostics();
        }
        text
    }
}
