//! The metrics of agents, scraped from their own hosts.

use std::{fs::OpenOptions, io::Write as _, net::TcpStream};

use anyhow::{Context as _, Result, ensure};

use super::{Agent, COMMAND_TIMEOUT, Cluster};
use crate::http;

/// Where an agent serves them.
pub const METRICS_ADDRESS: &str = "127.0.0.1:7791";

impl Agent {
    /// Lets its next starts serve metrics.
    pub fn enable_metrics(&self) -> Result<()> {
        let mut config = OpenOptions::new().append(true).open(self.config_path())?;
        writeln!(config, "[metrics]\nlisten = \"{METRICS_ADDRESS}\"")
            .context("write a configuration")
    }
}

impl Cluster {
    /// What the agent of a node answers to a scrape.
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
