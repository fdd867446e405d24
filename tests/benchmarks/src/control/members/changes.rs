//! Changes remote endpoints at a fixed rate, and measures when each change is in the worker's kernel.
//!
//! The first half of the changes deletes endpoints, and the second half creates them again. A
//! latency starts when the change is due, so it includes any time that the sender had to wait for
//! the agent.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use overlay_ebpf::abi::MacAddr;
use overlay_gossip::record::RecordContent;
use tokio::time::sleep_until;

use super::{
    Bench, WORKER, kernel_maps::EndpointMap, percentiles, records::push_to_agents,
    report::Stopwatch,
};
use overlay_tests::cluster::SETTLE_TIMEOUT;
use overlay_tests::hostile::malicious_member::{encode_push, exchange_sync};

const CHANGES_PER_SECOND: u32 = 100;
/// Number of fake nodes that take turns, because an agent limits the rate of each member's requests.
const RELAYS: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

struct Change {
    mac: MacAddr,
    records: Vec<Vec<u8>>,
    /// The anti-entropy message with these records.
    message: Vec<u8>,
}

pub fn measure(bench: &Bench<'_>) -> Result<()> {
    let halves = [
        (changes(bench, false)?, false),
        (changes(bench, true)?, true),
    ];
    let map = EndpointMap::open(bench, WORKER)?;
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    let mut latencies = Vec::new();
    for (changes, is_creation) in &halves {
        // The delay lets the relays connect.
        let start = Instant::now() + Duration::from_millis(50);
        latencies.extend(thread::scope(|scope| {
            let observer = scope.spawn(|| observe(&map, changes, *is_creation, start));
            send(bench, changes, start)?;
            let observed = observer.join();
            observed.map_err(|_| anyhow!("the thread that reads the BPF map panicked"))?
        })?);
    }
    let mut columns = stopwatch.columns()?;
    columns.extend(percentiles::columns(&mut latencies));
    bench.print("remote changes", columns);
    // The worker gossips mostly to fake nodes, so the manager may have received only a deletion.
    let [_, (creations, _)] = halves;
    let records = creations.into_iter().flat_map(|change| change.records);
    push_to_agents(bench, &Vec::from_iter(records))
}

/// Returns the changes of one half. Successive changes belong to different nodes.
fn changes(bench: &Bench<'_>, is_creation: bool) -> Result<Vec<Change>> {
    let count = bench.options.change_seconds * CHANGES_PER_SECOND / 2;
    let change = |number: usize| -> Result<Change> {
        let owner = &bench.nodes[number % bench.nodes.len()];
        let endpoint = number / bench.nodes.len();
        // The versions are above those of the first records, and differ for each record.
        let counters = ((1 + u64::from(is_creation)) << 24) + ((endpoint as u64) << 4)..;
        let records = counters.zip(owner.endpoint_records(bench, endpoint)?);
        let records = records.map(|(counter, body)| match is_creation {
            true => owner.sign(counter, RecordContent::Live(body)),
            false => owner.sign(counter, RecordContent::Deleted(body.key())),
        });
        let records = records.collect::<Result<Vec<_>>>()?;
        Ok(Change {
            mac: owner.mac(endpoint),
            message: encode_push(&records),
            records,
        })
    };
    (0..count.min(bench.endpoint_count()) as usize)
        .map(change)
        .collect()
}

fn due_time(start: Instant, number: usize) -> Instant {
    start + Duration::from_secs(number as u64) / CHANGES_PER_SECOND
}

fn send(bench: &Bench<'_>, changes: &[Change], start: Instant) -> Result<()> {
    bench.block_on(async || {
        let mut connections = Vec::new();
        for relay in bench.nodes.iter().rev().take(RELAYS) {
            connections.push(relay.credentials.connect(WORKER).await?);
        }
        let relays = connections.len();
        for (number, change) in changes.iter().enumerate() {
            sleep_until(due_time(start, number).into()).await;
            exchange_sync(&mut connections[number % relays], change.message.clone()).await?;
        }
        for connection in connections {
            connection.close().await;
        }
        Ok(())
    })
}

/// Polls the map until it shows all changes, and returns their latencies.
fn observe(
    map: &EndpointMap,
    changes: &[Change],
    is_creation: bool,
    start: Instant,
) -> Result<Vec<Duration>> {
    let mut pending = Vec::from_iter(0..changes.len());
    let mut latencies = Vec::new();
    while let Some(&oldest) = pending.first() {
        ensure!(
            due_time(start, oldest).elapsed() < SETTLE_TIMEOUT,
            "{} changes did not reach the kernel",
            pending.len()
        );
        thread::sleep(POLL_INTERVAL);
        let now = Instant::now();
        pending.retain(|&number| {
            let due = due_time(start, number);
            let is_done = due <= now && map.contains(changes[number].mac) == is_creation;
            if is_done {
                latencies.push(due.elapsed());
            }
            !is_done
        });
    }
    Ok(latencies)
}
