//! Scrapes an agent's Prometheus metrics from inside its network namespace.

use std::{
    fs::OpenOptions, io::Write as _, net::TcpStream, sync::PoisonError, thread, time::Instant,
};

use anyhow::{Context as _, Result, ensure};
use overlay_config::METRICS_CACHE_TTL;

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
    /// Returns the current metrics text of a node's agent. Waits until the values of the previous
    /// scrape have left the agent's cache.
    pub fn scrape(&self, node: u32) -> Result<String> {
        let last_scrape = &self.agent(node)?.last_scrape;
        let mut last_scrape = last_scrape.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last) = *last_scrape {
            thread::sleep(METRICS_CACHE_TTL.saturating_sub(last.elapsed()));
        }
        let netns = &self.lab.node(node)?.netns;
        let response = netns.enter(|| -> Result<http::RawHttpResponse> {
            let stream = TcpStream::connect(METRICS_ADDRESS).context("connect to the metrics")?;
            stream.set_read_timeout(Some(COMMAND_TIMEOUT))?;
            http::request_over(stream, "GET", "/metrics", None)
        })??;
        *last_scrape = Some(Instant::now());
        ensure!(response.status == 200, "{response:?}");
        Ok(response.body)
    }
}
