//! Tests hosts that are themselves members of a network.

mod exit;
mod forwarding;
mod handover;
mod lans;
mod names;
mod policies;
mod replies;
mod standby;

use std::fs;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    lab::{Netns, eventually, traffic::observed_source},
};

const DB: &str = "10.0.9.202";

fn attach_host(cluster: &Cluster, node: u32, options: &str) -> Result<String> {
    let line = format!("endpoint attach blue --host {options}");
    cluster.overlay(node, &Vec::from_iter(line.split_whitespace()))
}

fn expect_refusal(cluster: &Cluster, node: u32, line: &str, reason: &str) -> Result<()> {
    let (_, error) = cluster.expect_failure(node, &Vec::from_iter(line.split_whitespace()))?;
    ensure!(error.contains(reason), "`{line}`: {error}");
    Ok(())
}

fn host(cluster: &Cluster, node: u32) -> Result<&Netns> {
    Ok(&cluster.lab.node(node)?.netns)
}

/// Runs `overlay COMMAND --file` on node 1, for a file with `text`.
fn apply(cluster: &Cluster, command: &[&str], text: &str) -> Result<String> {
    let path = cluster.lab.directory().join("applied.yaml");
    fs::write(&path, text)?;
    cluster.overlay(
        1,
        &[command, &["--file", &path.display().to_string()]].concat(),
    )
}

fn wait_until_closed(client: &Netns, address: &str, server: &Netns) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let is_open = observed_source(client, address, server).is_ok();
        ensure!(!is_open, "{} reaches {address}", client.name());
        Ok(())
    })
}
