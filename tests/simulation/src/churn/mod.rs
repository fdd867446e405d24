//! Measures gossip in clusters that are too large for [`crate::Simulation`], while idle and while
//! endpoints come and go.
//!
//! Each node runs only the real gossip engine. All nodes start with the same, shared record store.

mod cluster;

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{id::NodeId, names::Labels};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::row::EndpointAttributes;
use overlay_gossip::record::{EndpointRecord, RecordBody, RecordKey};
use overlay_policy::testing::pod_labels;
use overlay_primitives::time::Instant;

use self::cluster::GossipCluster;
use crate::{
    conditions::{NetworkConditions, seconds},
    host::Traffic,
};

/// The number of nodes whose endpoints change. Each node keeps its own copy of a changed node's
/// records, so this bounds the simulation's memory use.
const CHANGING_NODES: usize = 25;
const IDLE_DURATION: Duration = seconds(10);
/// The time after the last change in which every node must receive all changes.
const SETTLE_TIMEOUT: Duration = seconds(120);

/// The size of a cluster and the changes in it.
#[derive(Debug, Clone, Copy)]
pub struct ChurnSettings {
    pub nodes: usize,
    pub endpoints_per_node: u32,
    /// Every second change starts a pod, and the others stop one.
    pub changes_per_second: u32,
    pub duration: Duration,
    pub seed: u64,
    pub loss: f64,
}

/// The results of [`measure_churn`]. Traffic is in bytes that one node sends.
#[derive(Debug, Clone, PartialEq)]
pub struct ChurnReport {
    pub nodes: usize,
    pub idle_bytes_per_second: f64,
    /// The traffic from the first change until all nodes have all changes, divided by the time for
    /// which the changes lasted.
    pub busy_bytes_per_second: f64,
    /// The part of `busy_bytes_per_second` that is anti-entropy.
    pub busy_sync_bytes_per_second: f64,
    /// The time until a node receives a changed record: the median, the 99th percentile and the
    /// maximum over all nodes and records.
    pub delays: [Duration; 3],
}

impl ChurnReport {
    pub const TABLE_HEADER: &'static str = "| Nodes | Idle traffic per node | Traffic per node \
         during changes | of which anti-entropy | Delay, median | p99 | worst |\n\
         |--:|--:|--:|--:|--:|--:|--:|";

    /// Formats the report as a Markdown table row that matches [`Self::TABLE_HEADER`].
    pub fn table_row(&self) -> String {
        let [median, p99, worst] = self.delays.map(|it| it.as_secs_f64());
        format!(
            "| {} | {:.0} B/s | {:.0} kB/s | {:.0} kB/s | {median:.2} s | {p99:.2} s | {worst:.2} s |",
            self.nodes,
            self.idle_bytes_per_second,
            self.busy_bytes_per_second / 1e3,
            self.busy_sync_bytes_per_second / 1e3,
        )
    }
}

/// Returns the records of a node's pod `number`: the endpoint, and labels like those of a
/// Kubernetes Deployment.
fn pod_records(node: usize, number: u32) -> Vec<RecordBody> {
    let vni = Vni::new(4096).expect("a VNI");
    let [.., high, low] = node.to_be_bytes();
    let [_, _, block, host] = number.to_be_bytes();
    let mac = MacAddr([2, 0, high, low, block, host]);
    let name = format!("shop-frontend-7d4b9c8f6d-{number:05}");
    let labels = Labels::new(pod_labels(&name)).expect("valid labels");
    let rows = EndpointAttributes::new(labels, Default::default()).into_rows(vni, mac, "labels");
    let endpoint = RecordBody::Endpoint(EndpointRecord {
        vni,
        mac,
        ips: [[10, high, low, host].into()].into(),
        name: name.into(),
    });
    let rows = rows.into_iter().map(RecordBody::Row);
    [endpoint].into_iter().chain(rows).collect()
}

/// Measures the traffic of an idle cluster, and then the traffic and the delays while pods start
/// and stop.
///
/// # Panics
///
/// Panics if a change does not reach every node, or if more pods must stop than have been running.
pub fn measure_churn(settings: ChurnSettings) -> ChurnReport {
    let ChurnSettings { nodes, .. } = settings;
    let pods = settings.endpoints_per_node;
    let conditions = NetworkConditions::lossy(settings.loss);
    let mut cluster = GossipCluster::new(settings.seed, nodes, conditions, |node| {
        (0..pods).flat_map(|pod| pod_records(node, pod)).collect()
    });
    let rate = |bytes: u64, time: Duration| bytes as f64 / nodes as f64 / time.as_secs_f64();
    cluster.run(IDLE_DURATION);
    let idle = std::mem::take(&mut cluster.traffic);

    let mut changed_at: BTreeMap<(NodeId, RecordKey), Instant> = BTreeMap::new();
    let interval = seconds(1) / settings.changes_per_second;
    let changing = CHANGING_NODES.min(nodes);
    for change in 0..settings.duration.div_duration_f64(interval) as usize {
        let (node, round) = (change / 2 % changing, (change / 2 / changing) as u32);
        assert!(round < pods, "node {node} has no pod left to stop");
        let starts = change % 2 == 0;
        for body in pod_records(node, if starts { pods + round } else { round }) {
            let key = body.key();
            changed_at.insert((cluster.id(node), key), cluster.now);
            cluster.change(node, key, starts.then_some(body));
        }
        cluster.run(interval);
    }
    let (expected, deadline) = (changed_at.len() * (nodes - 1), cluster.now + SETTLE_TIMEOUT);
    while cluster.arrivals.len() < expected {
        assert!(cluster.now < deadline, "a change did not reach every node");
        cluster.run(interval);
    }

    let arrivals = cluster.arrivals.iter();
    let mut delays: Vec<_> = arrivals.map(|(it, at)| at.since(changed_at[it])).collect();
    delays.sort_unstable();
    let total = |traffic: Traffic| traffic.datagram_bytes + traffic.sync_bytes;
    ChurnReport {
        nodes,
        idle_bytes_per_second: rate(total(idle), IDLE_DURATION),
        busy_bytes_per_second: rate(total(cluster.traffic), settings.duration),
        busy_sync_bytes_per_second: rate(cluster.traffic.sync_bytes, settings.duration),
        delays: [50, 99, 100].map(|percent| delays[(delays.len() - 1) * percent / 100]),
    }
}
