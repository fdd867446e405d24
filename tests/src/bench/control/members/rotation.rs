//! Lets the fake nodes take part in key rotations.

use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use overlay_core::{
    control::member::{MemberRequest, MemberResponse},
    key::{
        rotation::{Acknowledgement, EpochState, MessageId, RotationSettings, StagedSas},
        schedule::EphemeralRecord,
    },
};
use overlay_ebpf::abi::Slot;
use serde_json::json;

use super::{
    AGENT_NODES, Bench, MANAGER, Phase, SETTLE_DELAY,
    fake_node::{FakeNode, GENERATION, LANES, random_ephemeral_key},
    records,
    report::Stopwatch,
};
use crate::{
    cluster::{
        SETTLE_TIMEOUT,
        malicious_member::{decode_ephemerals, encode_pull, exchange_sync},
    },
    lab::eventually,
};

/// Makes all fake nodes acknowledge the agents' SAs. Returns `false` if the kernel has no ESP.
pub fn acknowledge_first_epoch(bench: &Bench<'_>) -> Result<bool> {
    if sa_count(bench, MANAGER)? == 0 {
        bench.print("no SAs: this kernel has no ESP", Vec::new());
        return Ok(false);
    }
    // Use long timeouts, so that both epochs stay live until all fake nodes have acknowledged.
    let policy = ["keys", "policy", "--grace", "2h", "--deadline", "2h"];
    bench.cluster.overlay(MANAGER, &policy)?;
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    acknowledge_all(bench)?;
    wait_for_sas(bench, 1)?;
    bench.print("acknowledgements", stopwatch.columns()?);
    Ok(true)
}

/// Rotates the keys and acknowledges the next epoch. Prints the time and the memory use.
pub fn measure(bench: &mut Bench<'_>) -> Result<()> {
    for node in AGENT_NODES {
        // Reset the peak resident set size (see `clear_refs` in proc(5)).
        let peak = format!("/proc/{}/clear_refs", bench.cluster.agent(node)?.pid()?);
        fs::write(&peak, "5").with_context(|| peak)?;
    }
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    bench.cluster.overlay(MANAGER, &["keys", "rotate"])?;
    let keys = advance_epoch(bench)?;
    records::push_to_agents(bench, &keys)?;
    acknowledge_all(bench)?;
    wait_for_sas(bench, 2)?;
    bench.print("rotation", stopwatch.columns()?);
    if bench.options.phases.contains(&Phase::Memory) {
        thread::sleep(SETTLE_DELAY);
    }
    for node in AGENT_NODES {
        let mut columns = bench.memory_columns(node)?;
        columns.push(("sas", json!(sa_count(bench, node)?)));
        bench.print("rotating", columns);
    }
    Ok(())
}

/// Waits until each agent has installed the SAs of `epochs` epochs for all fake nodes.
fn wait_for_sas(bench: &Bench<'_>, epochs: u32) -> Result<()> {
    let inbound = RotationSettings::default().inbound_lanes(bench.count as usize + 1);
    let expected = bench.count * u32::from(inbound + LANES) * epochs;
    for node in AGENT_NODES {
        eventually(SETTLE_TIMEOUT, || {
            let installed = sa_count(bench, node)?;
            ensure!(
                installed >= expected,
                "node {node} has {installed} SAs, expected {expected}"
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the number of SAs installed in a node's network namespace.
fn sa_count(bench: &Bench<'_>, node: u32) -> Result<u32> {
    let output = bench.cluster.lab.node(node)?.netns.ip("xfrm state count")?;
    let count = output.split_whitespace().last();
    let count = count.and_then(|count| count.parse().ok());
    count.with_context(|| format!("unexpected output from `ip xfrm state count`: {output:?}"))
}

/// Waits for the manager to start a key rotation, and generates each fake node's ephemeral key for
/// the new epoch. Returns the signed records of these keys.
fn advance_epoch(bench: &mut Bench<'_>) -> Result<Vec<Vec<u8>>> {
    let known = bench.manager.view.epochs.current;
    let next = eventually(SETTLE_TIMEOUT, || {
        let newest = fetch_ephemeral_keys(bench, MANAGER)?.pop();
        let next = newest.map(|key| key.epoch).filter(|epoch| *epoch > known);
        next.with_context(|| format!("the manager has no key for an epoch after {known:?}"))
    })?;
    for node in &mut bench.nodes {
        node.ephemerals.push(random_ephemeral_key(next));
    }
    let nodes = bench.nodes.iter();
    nodes.map(FakeNode::newest_key_record).collect()
}

/// Fetches the ephemeral keys that an agent publishes, oldest epoch first.
fn fetch_ephemeral_keys(bench: &Bench<'_>, node: u32) -> Result<Vec<EphemeralRecord>> {
    let relay = &bench
        .nodes
        .last()
        .context("no node has joined")?
        .credentials;
    let (id, _) = relay.agent(node)?;
    let response = bench.block_on(async || {
        let mut connection = relay.connect(node).await?;
        let response = exchange_sync(&mut connection, encode_pull(id)).await?;
        connection.close().await;
        Ok(response)
    })?;
    let mut keys = decode_ephemerals(&response)?;
    keys.sort_by_key(|record| record.epoch);
    Ok(keys)
}

/// Sends an acknowledgement from every fake node to every agent, stating that the fake node can
/// receive in all epochs that it knows.
fn acknowledge_all(bench: &Bench<'_>) -> Result<()> {
    for node in AGENT_NODES {
        let live = fetch_ephemeral_keys(bench, node)?;
        bench.block_on(async || {
            for sender in &bench.nodes {
                let number = sender.number;
                acknowledge(sender, node, &live).await.with_context(|| {
                    format!("failed to send a message from member {number} to node {node}")
                })?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Reports to the agent of `node` that `sender` has installed SAs for the agent's ephemeral keys in
/// `live`.
async fn acknowledge(sender: &FakeNode, node: u32, live: &[EphemeralRecord]) -> Result<()> {
    let credentials = &sender.credentials;
    let generation = live.first().context("the agent has no key")?.generation;
    let (to, _) = credentials.agent(node)?;
    let epochs = live.iter().filter_map(|peer_key| {
        let mut own = sender.ephemerals.iter();
        let own = own.find(|own| own.epoch == peer_key.epoch)?;
        let number = own.epoch.number;
        Some(EpochState {
            epoch: own.epoch,
            public: own.public,
            lanes: LANES,
            staged: Some(StagedSas {
                sender_generation: peer_key.generation,
                sender_public: peer_key.public,
                slot: Slot::new(number as u8),
                lanes: LANES,
                session: number.into(),
            }),
            rejected: None,
        })
    });
    let message = Acknowledgement {
        cluster: credentials.view.cluster,
        from: credentials.key.node_id(),
        to,
        index: sender.index,
        generation: GENERATION,
        sequence: sender.ephemerals.len() as u64,
        seen: Some(MessageId {
            generation,
            sequence: 0,
        }),
        wants_reply: false,
        epochs: epochs.collect(),
        outbound_slots: Vec::new(),
        transmit: None,
    };
    let mut connection = credentials.connect(node).await?;
    let request = MemberRequest::Acknowledge(message);
    let response = connection.request(&request).await?;
    ensure!(matches!(response, MemberResponse::Accepted), "{response:?}");
    connection.close().await;
    Ok(())
}
