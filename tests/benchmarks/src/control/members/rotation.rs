//! Lets the fake nodes take part in key rotations.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::{id::EpochName, key::schedule::EphemeralRecord};
use overlay_control::member::{MemberRequest, MemberResponse};
use overlay_ebpf::abi::Slot;
use overlay_key_rotation::{Acknowledgement, EpochState, MessageId, RotationSettings, StagedSas};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    hostile::malicious_member::{
        decode_ephemerals, decode_records, encode_pull, encode_push, exchange_sync,
    },
    lab::eventually_without_backoff,
};
use serde_json::json;

use super::{
    AGENT_NODES, Bench, MANAGER, NETWORK, WORKER,
    fake_node::{FakeNode, GENERATION, LANES, random_ephemeral_key},
    kernel_maps::check_transmit_epoch,
    report::Stopwatch,
    sa_counter::SaCounter,
};

/// The time per fake node by which each wait may exceed [`SETTLE_TIMEOUT`].
const TIMEOUT_PER_PEER: Duration = Duration::from_millis(250);
/// Interval between two reads of an SA count. The benchmark waits for a count twice per peer.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Makes all fake nodes acknowledge the agents' SAs. Returns `false` if the kernel has no ESP.
pub fn acknowledge_first_epoch(bench: &Bench<'_>) -> Result<bool> {
    if sa_counter(bench, MANAGER)?.count()? == 0 {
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
    // The number of SAs is unknown here, because an agent doubles the inbound SA lanes of the peers
    // that it learns of while the cluster still looks small.
    wait_for_transmit_epoch(bench, bench.manager.view.epochs.current)?;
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
    let (manager, worker) = (sa_counter(bench, MANAGER)?, sa_counter(bench, WORKER)?);
    let (manager_before, worker_before) = (manager.count()?, worker.count()?);
    let mut worker_cpu = Duration::ZERO;
    let mut finish_step = |bench: &Bench<'_>, step, stopwatch: Stopwatch| {
        worker_cpu += stopwatch.worker_cpu()?;
        bench.print(step, stopwatch.columns()?);
        anyhow::Ok(())
    };

    let stopwatch = Stopwatch::start(&bench.cluster)?;
    bench.cluster.overlay(MANAGER, &["keys", "rotate"])?;
    let epoch = advance_epoch(bench)?;
    relay_records(bench, MANAGER, WORKER)?;
    relay_records(bench, WORKER, MANAGER)?;
    let mut expected = worker_before + 2 * inbound_lanes(bench);
    wait_for_sas(bench, &worker, expected).context("the agents did not exchange their keys")?;
    for node in &bench.nodes {
        bench.block_on(async || publish_key(node).await)?;
        expected += inbound_lanes(bench);
        wait_for_sas(bench, &worker, expected)
            .with_context(|| format!("the worker ignored the key of member {}", node.number))?;
    }
    finish_step(bench, "rotation: keys", stopwatch)?;

    let live = fetch_ephemeral_keys(bench, WORKER)?;
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    for node in &bench.nodes {
        bench.block_on(async || acknowledge(node, WORKER, &live).await)?;
        expected += u32::from(LANES);
        wait_for_sas(bench, &worker, expected)
            .with_context(|| format!("the worker ignored a message of member {}", node.number))?;
    }
    finish_step(bench, "rotation: acknowledgements", stopwatch)?;

    let stopwatch = Stopwatch::start(&bench.cluster)?;
    acknowledge_all(bench, MANAGER)?;
    wait_for_sas(bench, &manager, manager_before + sas_per_epoch(bench))
        .context("the manager did not install the new epoch")?;
    print_memory(bench, "rotating")?;
    // The fake nodes send no progress reports. While the manager considers one of them up, only the
    // deadline activates the epoch.
    let policy = ["keys", "policy", "--deadline", "2s"];
    bench.cluster.overlay(MANAGER, &policy)?;
    wait_for_transmit_epoch(bench, epoch)?;
    // The worker keeps a peer's old inbound SAs until the peer reports that it has left the epoch.
    acknowledge_all(bench, WORKER)?;
    let policy = ["keys", "policy", "--grace", "10s"];
    bench.cluster.overlay(MANAGER, &policy)?;
    let expected = sas_per_epoch(bench);
    eventually_without_backoff(timeout(bench), || {
        let installed = worker.count()?;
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
        columns.push(("sas", json!(sa_counter(bench, node)?.count()?)));
        bench.print(phase, columns);
    }
    Ok(())
}

/// Returns the number of inbound SAs that an agent installs per peer and epoch.
fn inbound_lanes(bench: &Bench<'_>) -> u32 {
    let peers = bench.count as usize + 1;
    RotationSettings::default().inbound_lanes(peers).into()
}

/// Returns the number of SAs that an agent installs for a new epoch, including those for the other
/// agent.
fn sas_per_epoch(bench: &Bench<'_>) -> u32 {
    let inbound = inbound_lanes(bench);
    bench.count * (inbound + u32::from(LANES)) + 2 * inbound
}

/// Returns the time limit of each wait. One wait can cover work for all peers.
fn timeout(bench: &Bench<'_>) -> Duration {
    SETTLE_TIMEOUT + TIMEOUT_PER_PEER * bench.count
}

fn sa_counter(bench: &Bench<'_>, node: u32) -> Result<SaCounter> {
    SaCounter::open(&bench.cluster.lab.node(node)?.netns)
}

/// Waits until a kernel has at least `expected` SAs. This polls more often than
/// [`eventually_without_backoff`].
fn wait_for_sas(bench: &Bench<'_>, counter: &SaCounter, expected: u32) -> Result<()> {
    let started = Instant::now();
    loop {
        thread::sleep(POLL_INTERVAL);
        let installed = counter.count()?;
        if installed >= expected {
            return Ok(());
        }
        ensure!(
            started.elapsed() < timeout(bench),
            "the kernel has {installed} SAs, expected {expected}"
        );
    }
}

/// Waits until both agents send to all their peers with the SAs of `epoch`.
fn wait_for_transmit_epoch(bench: &Bench<'_>, epoch: EpochName) -> Result<()> {
    for node in AGENT_NODES {
        eventually_without_backoff(timeout(bench), || {
            check_transmit_epoch(bench, node, epoch.number)
        })?;
    }
    Ok(())
}

/// Sends the newest ephemeral key of `node` to the worker. The manager learns the key from the
/// acknowledgement of `node`.
async fn publish_key(node: &FakeNode) -> Result<()> {
    let mut connection = node.credentials.connect(WORKER).await?;
    exchange_sync(&mut connection, encode_push(&[node.newest_key_record()?])).await?;
    connection.close().await;
    Ok(())
}

/// Waits until both agents have published a key for a new epoch, and generates each fake node's
/// ephemeral key for that epoch. Returns the epoch.
fn advance_epoch(bench: &mut Bench<'_>) -> Result<EpochName> {
    let known = bench.manager.view.epochs.current;
    let mut next = known;
    for node in AGENT_NODES {
        next = eventually_without_backoff(timeout(bench), || {
            let newest = fetch_ephemeral_keys(bench, node)?.pop();
            let newest = newest.map(|key| key.epoch).filter(|epoch| *epoch > known);
            newest.with_context(|| format!("node {node} has no key for an epoch after {known:?}"))
        })?;
    }
    for node in &mut bench.nodes {
        node.ephemerals.push(random_ephemeral_key(next));
    }
    Ok(next)
}

/// Forwards the records of one agent to the other, as the members of a real cluster do. An agent
/// gossips a record to about 16 random members, which rarely include the other agent.
fn relay_records(bench: &Bench<'_>, from: u32, to: u32) -> Result<()> {
    let records = decode_records(&pull_own_records(bench, from)?)?;
    sync(bench, to, encode_push(&records)).map(drop)
}

/// Fetches the ephemeral keys that an agent publishes, oldest epoch first.
fn fetch_ephemeral_keys(bench: &Bench<'_>, node: u32) -> Result<Vec<EphemeralRecord>> {
    let mut keys = decode_ephemerals(&pull_own_records(bench, node)?)?;
    keys.sort_by_key(|record| record.epoch);
    Ok(keys)
}

/// Requests the records that an agent publishes, and returns the encoded response.
fn pull_own_records(bench: &Bench<'_>, node: u32) -> Result<Vec<u8>> {
    let (id, _) = bench.manager.agent(node)?;
    sync(bench, node, encode_pull(id))
}

/// Sends an anti-entropy message from a fake node to an agent, and returns the response.
fn sync(bench: &Bench<'_>, node: u32, message: Vec<u8>) -> Result<Vec<u8>> {
    let relay = bench.nodes.last().context("no node has joined")?;
    bench.block_on(async move || {
        let mut connection = relay.credentials.connect(node).await?;
        let response = exchange_sync(&mut connection, message).await?;
        connection.close().await;
        Ok(response)
    })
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
        // The number rises with each new epoch, and again when the old epoch is no longer listed.
        sequence: (2 * sender.ephemerals.len() + 2 - live.len()) as u64,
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
