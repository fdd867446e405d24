//! Scrapes an agent's Prometheus metrics from inside its network namespace.

use std::{fs::OpenOptions, io::Write as _, net::TcpStream};

use anyhow::{Context as _, Result, ensure};

use super::{Agent, COMMAND_TIMEOUT, Cluster};
use crate::http;

/// The address at which an agent serves metrics, inside its own network namespace.
pub const METRICS_ADDRESS: &str = "127.0.0.1:7791";

impl Agent {
    /// Enables the metrics endpoint in the agent's configuration. Takes effect at the next start.
    pub fn enable_metrics(&self) -> Result<()> {
        let mut config = OpenOptions::new().append(true).open(self.config_path())?;
        writeln!(config, "[metrics]\nlisten = \"{METRICS_ADDRESS}\"")
            .context("write a configuration")
    }
}

impl Cluster {
    /// Returns the metrics text that a node's agent serves.
    pub fn scrape(&self, node: u32) -> Result<String> {
        let netns = &self.lab.node(node)?.netns;
        let response = netns.enter(|| -> Result<http::RawHttpResponse> {
            let stream = TcpStream::connect(METRICS_ADDRESS).context("connect to the metrics")?;
            stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
            http::request_over(stream, "GET", "/metrics", None)
        })??;
        ensure!(response.status == 200, "{response:?}");
        Ok(response.body)
    }
}
