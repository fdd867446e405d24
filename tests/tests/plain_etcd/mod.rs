//! Tests clusters that keep their state in etcd, against real etcd 3.4 and 3.5.

mod benchmark;
mod changes;
mod connections;
mod contents;
mod lifecycle;
mod migration;
mod outages;
mod restore;
mod rollback;
mod shared;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    ensure_invariant,
    etcd::{DEFAULT_PREFIX, Etcd, Version, arguments, start_cluster},
    lab::{
        command, eventually,
        traffic::{Stream, UdpEcho},
    },
};
use serde_json::Value;

/// The network that connects the containers.
pub(crate) const NETWORK: &str = "green";

/// Starts a cluster with one node per container on a one-member etcd, and connects the containers
/// to [`NETWORK`]. Also returns the cluster key.
fn start(containers: &[&str], managers: u32, version: Version) -> Result<(Cluster, Etcd, String)> {
    let spec = spec_with_containers(containers);
    let (mut cluster, etcd, key) = start_cluster(spec, managers, version, 1)?;
    cluster.create_connected_network(NETWORK, &[], containers)?;
    Ok((cluster, etcd, key))
}

/// A stream of datagrams between two containers in [`NETWORK`].
struct Traffic {
    stream: Stream,
    _echo: UdpEcho,
}

impl Traffic {
    fn start(cluster: &Cluster, from: &str, to: &str) -> Result<Self> {
        cluster.wait_for_ping(from, to, NETWORK)?;
        let (_echo, stream) = cluster.start_stream(from, to, NETWORK)?;
        Ok(Self { stream, _echo })
    }

    fn expect_no_loss(self, cluster: &Cluster) -> Result<()> {
        let result = self.stream.stop()?;
        result
            .expect_no_loss()
            .with_context(|| cluster.diagnostics())?;
        Ok(())
    }
}

/// Waits until `manager` reports no problem with its store, and commits a new network through it.
fn check_accepts_changes(cluster: &Cluster, manager: u32, network: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(manager)?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        let is_about_store = |it: &Value| it["code"].to_string().starts_with("\"store_");
        ensure!(
            status["managers"]["quorum"] == true && !problems.any(is_about_store),
            "node {manager}: {status}"
        );
        Ok(())
    })
    .and_then(|()| cluster.create_network_with_retry(manager, network, &[]))
    .with_context(|| cluster.diagnostics())
}

/// Checks that `manager` refuses to create the network `refused`, with an error that mentions etcd.
fn check_refuses_changes(cluster: &Cluster, manager: u32) -> Result<()> {
    let (status, stderr) = cluster.expect_failure(manager, &["network", "create", "refused"])?;
    ensure!(status == 1 && stderr.contains("etcd"), "{status}: {stderr}");
    Ok(())
}

/// Waits until `node` lists all `networks`.
fn wait_for_networks(cluster: &Cluster, node: u32, networks: &[String]) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let known = crate::plain_managers::network_names(cluster, node)?;
        let missing: BTreeSet<_> = networks.iter().filter(|it| !known.contains(*it)).collect();
        ensure_invariant!(missing.is_empty(), "node {node} lacks {missing:?}");
        Ok(())
    })
}

fn wait_for_role(cluster: &Cluster, node: u32, role: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(node)?;
        ensure!(status["node"]["role"] == role, "{status}");
        Ok(())
    })
}

/// Evicts `node` through `manager`, and waits until `witness` has applied the eviction.
pub(crate) fn evict(cluster: &Cluster, manager: u32, node: u32, witness: u32) -> Result<()> {
    let name = node_name(node);
    cluster.overlay(manager, &["node", "rm", "--force", "--yes", &name])?;
    eventually(SETTLE_TIMEOUT, || {
        // The list of peers is also empty before the data plane has any.
        let members = cluster.json(witness, &["node", "ls"])?;
        let mut members = members.as_array().into_iter().flatten();
        ensure!(
            members.all(|it| it["name"] != name),
            "node {witness} still lists the member {name}"
        );
        ensure!(
            !has_peer(cluster, witness, node)?,
            "node {witness} still has the peer {name}"
        );
        Ok(())
    })
}

pub(crate) fn has_peer(cluster: &Cluster, node: u32, peer: u32) -> Result<bool> {
    let peers = cluster.json(node, &["peers"])?;
    let mut all = peers.as_array().into_iter().flatten();
    Ok(all.any(|it| it["name"] == node_name(peer)))
}

/// Checks that the container `evicted` is cut off from the container `member`, and that their nodes
/// are not peers.
pub(crate) fn check_stays_out(cluster: &Cluster, member: &str, evicted: &str) -> Result<()> {
    let node = cluster.lab.container(member)?.node;
    let peer = cluster.lab.container(evicted)?.node;
    ensure_invariant!(
        !has_peer(cluster, node, peer)?,
        "the evicted node {peer} is a peer of node {node}"
    );
    let ping = cluster.lab.ping(member, evicted, NETWORK)?.count(2).run()?;
    ensure_invariant!(ping.received == 0, "an evicted node responds: {ping:?}");
    Ok(())
}

/// Runs `overlay restore --store` on `node`, with the cluster key on standard input.
fn restore_from_etcd(
    cluster: &Cluster,
    etcd: &Etcd,
    node: u32,
    key: &str,
    options: &[&str],
) -> Result<String> {
    let location = etcd.location(DEFAULT_PREFIX);
    let before = ["restore", "--yes", "--key-file", "-", "--store"];
    let mut restore = cluster.command(node, &arguments(&before, &location))?;
    let output = command::run_with_input(restore.args(options), Some(key), COMMAND_TIMEOUT)?;
    ensure!(output.status.success(), "{}", output.stderr);
    Ok(output.stdout)
}

/// Waits until `node` reports that the state is in etcd under `prefix`, or in the Raft log if
/// `prefix` is `None`.
fn wait_for_store(cluster: &Cluster, node: u32, prefix: Option<&str>) -> Result<()> {
    let kind = if prefix.is_some() { "etcd" } else { "raft" };
    eventually(SETTLE_TIMEOUT, || {
        let store = cluster.json(node, &["store", "show"])?;
        ensure!(
            store["kind"] == kind && store["etcd"]["prefix"].as_str() == prefix,
            "node {node}: {store}"
        );
        Ok(())
    })
}
