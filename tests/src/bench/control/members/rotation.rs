//! Lets the fake nodes take part in key rotations.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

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
    AGENT_NODES, Bench, MANAGER, NETWORK, WORKER,
    fake_node::{FakeNode, GENERATION, LANES, random_ephemeral_key},
    report::Stopwatch,
};
use crate::{
    cluster::{
        SETTLE_TIMEOUT,
        malicious_member::{decode_ephemerals, encode_pull, encode_push, exchange_sync},
    },
    lab::eventually,
};

/// Time limit for the activation of an epoch and the removal of the previous epoch's SAs.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(600);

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
    for node in AGENT_NODES {
        acknowledge_all(bench, node)?;
    }
    wait_for_sas(bench, 1)?;
    bench.print("acknowledgements", stopwatch.columns()?);
    Ok(true)
}

/// Runs a complete key rotation under traffic between the two agents' containers, and fails if a
/// packet is lost. Prints the time of each step, the memory use, and the worker's CPU time per peer.
///
/// The worker gets each key and each acknowledgement only after it has installed the SAs for the
/// previous message. The worker therefore cannot save work by batching.
pub fn measure(bench: &mut Bench<'_>) -> Result<()> {
    bench.cluster.wait_for_ping("b", "a", NETWORK)?;
    let (_echo, stream) = bench.cluster.start_stream("b", "a", NETWORK)?;
    for node in AGENT_NODES {
        // Reset the peak resident set size (see `clear_refs` in proc(5)).
        let peak = format!("/proc/{}/clear_refs", bench.cluster.agent(node)?.pid()?);
        // User-mode Linux lacks the file. The peak then covers the agent's whole run.
        if fs::exists(&peak)? {
            fs::write(&peak, "5").with_context(|| peak)?;
        }
    }
    let stable = sa_count(bench, WORKER)?;
    let mut worker_cpu = Duration::ZERO;
    let mut finish_step = |bench: &Bench<'_>, step, stopwatch: Stopwatch| {
        worker_cpu += stopwatch.worker_cpu()?;
        bench.print(step, stopwatch.columns()?);
        anyhow::Ok(())
    };

    let stopwatch = Stopwatch::start(&bench.cluster)?;
    bench.cluster.overlay(MANAGER, &["keys", "rotate"])?;
    advance_epoch(bench)?;
    let mut expected = stable + 2 * inbound_lanes(bench);
    wait_for_worker(bench, expected)?;
    for node in &bench.nodes {
        bench.block_on(async || publish_key(node).await)?;
        expected += inbound_lanes(bench);
        wait_for_worker(bench, expected)?;
    }
    finish_step(bench, "rotation: keys", stopwatch)?;

    let live = fetch_ephemeral_keys(bench, WORKER)?;
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    for node in &bench.nodes {
        bench.block_on(async || acknowledge(node, WORKER, &live).await)?;
        expected += u32::from(LANES);
        wait_for_worker(bench, expected)?;
    }
    finish_step(bench, "rotation: acknowledgements", stopwatch)?;

    // The manager activates the epoch when it has the acknowledgements too.
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    acknowledge_all(bench, MANAGER)?;
    wait_for_sas(bench, 2)?;
    print_memory(bench, "rotating")?;
    let expected = sas_per_epoch(bench);
    let policy = ["keys", "policy", "--grace", "10s"];
    bench.cluster.overlay(MANAGER, &policy)?;
    eventually(RETIREMENT_TIMEOUT, || {
        let installed = sa_count(bench, WORKER)?;
        ensure!(
            installed == expected,
            "the worker has {installed} SAs, expected {expected}"
        );
        Ok(())
    })?;
    finish_step(bench, "rotation: switch and retirement", stopwatch)?;
    print_memory(bench, "rotated")?;

    let traffic = stream.stop()?;
    let per_peer = (worker_cpu / bench.count.max(1)).as_micros() as u64;
    let columns = vec![
        ("worker_cpu_us_per_peer", json!(per_peer)),
        (
            "sas_per_peer",
            json!(inbound_lanes(bench) + u32::from(LANES)),
        ),
        ("sent", json!(traffic.sent)),
        ("lost", json!(traffic.lost.len())),
    ];
    bench.print("rotation", columns);
    traffic.expect_no_loss().map(drop)
}

fn print_memory(bench: &Bench<'_>, phase: &str) -> Result<()> {
    for node in AGENT_NODES {
        let mut columns = bench.memory_columns(node)?;
        columns.push(("sas", json!(sa_count(bench, node)?)));
        bench.print(phase, columns);
    }
    Ok(())
}

/// Returns the number of inbound SAs that an agent installs per peer and epoch.
fn inbound_lanes(bench: &Bench<'_>) -> u32 {
    let peers = bench.count as usize + 1;
    RotationSettings::default().inbound_lanes(peers).into()
}

/// Returns the number of SAs that an agent installs per epoch, including those for the other agent.
fn sas_per_epoch(bench: &Bench<'_>) -> u32 {
    let inbound = inbound_lanes(bench);
    bench.count * (inbound + u32::from(LANES)) + 2 * inbound
}

/// Waits until the worker has `expected` SAs. This runs twice per peer, so it polls more often than
/// [`eventually`].
fn wait_for_worker(bench: &Bench<'_>, expected: u32) -> Result<()> {
    let started = Instant::now();
    loop {
        thread::sleep(Duration::from_millis(5));
        let installed = sa_count(bench, WORKER)?;
        if installed >= expected {
            return Ok(());
        }
        ensure!(
            started.elapsed() < SETTLE_TIMEOUT,
            "the worker has {installed} SAs, expected {expected}"
        );
    }
}

/// Sends the newest ephemeral key of `node` to the worker, which passes it on by gossip.
async fn publish_key(node: &FakeNode) -> Result<()> {
    let mut connection = node.credentials.connect(WORKER).await?;
    exchange_sync(&mut connection, encode_push(&[node.newest_key_record()?])).await?;
    connection.close().await;
    Ok(())
}

/// Waits until each agent has installed the SAs of `epochs` epochs for all fake nodes.
fn wait_for_sas(bench: &Bench<'_>, epochs: u32) -> Result<()> {
    let expected = sas_per_epoch(bench) * epochs;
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
/// the new epoch.
fn advance_epoch(bench: &mut Bench<'_>) -> Result<()> {
    let known = bench.manager.view.epochs.current;
    let next = eventually(SETTLE_TIMEOUT, || {
        let newest = fetch_ephemeral_keys(bench, MANAGER)?.pop();
        let next = newest.map(|key| key.epoch).filter(|epoch| *epoch > known);
        next.with_context(|| format!("the manager has no key for an epoch after {known:?}"))
    })?;
    for node in &mut bench.nodes {
        node.ephemerals.push(random_ephemeral_key(next));
    }
    Ok(())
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

/// Sends an acknowledgement from every fake node to the agent of `node`, stating that the fake node
/// can receive in all epochs that it knows.
fn acknowledge_all(bench: &Bench<'_>, node: u32) -> Result<()> {
    let live = fetch_ephemeral_keys(bench, node)?;
    bench.block_on(async || {
        for sender in &bench.nodes {
            let number = sender.number;
            acknowledge(sender, node, &live).await.with_context(|| {
                format!("failed to send a message from member {number} to node {node}")
            })?;
        }
        Ok(())
    })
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
