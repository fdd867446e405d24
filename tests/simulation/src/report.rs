//! The results of the measurements, and their formatting as Markdown tables and JSON.

use std::time::Duration;

/// Gossip results for one cluster size. Byte counts are per sending node and include protocol
/// overhead.
#[derive(Debug, Clone, PartialEq)]
pub struct GossipReport {
    pub nodes: usize,
    /// Time from the start of the first node until every node knows all other nodes and their
    /// endpoints.
    pub cold_start: Duration,
    /// Traffic per node during the cold start, in KiB.
    pub cold_kib: f64,
    /// Datagram traffic per node while nothing changes, in bytes per second.
    pub idle_datagrams: f64,
    /// Anti-entropy traffic per node while nothing changes, in bytes per second.
    pub idle_sync: f64,
    /// Median time until an endpoint change has reached all nodes.
    pub change_median: Duration,
    pub change_worst: Duration,
    /// Mean time until the first node detects a crash. `crash_all` is the time for the last node.
    pub crash_first: Duration,
    pub crash_all: Duration,
    /// Time after a partition of 120 s until all nodes have all records. `heal_members` is the time
    /// until all nodes see each other as up.
    pub heal_records: Duration,
    pub heal_members: Duration,
}

/// Results of a key rotation and an eviction for one cluster size. Message and byte counts are per
/// sending node.
#[derive(Debug, Clone, PartialEq)]
pub struct RotationReport {
    pub nodes: usize,
    /// Time until all nodes have installed the next epoch's keys and the leader activates that
    /// epoch.
    pub staged: Duration,
    /// Time until no node holds an SA of the previous epoch.
    pub removed: Duration,
    pub acknowledgements: u64,
    pub acknowledgement_bytes: u64,
    pub digest_bytes: u64,
    /// Time from an eviction until no other node holds an SA for the evicted node.
    pub evicted: Duration,
    /// Number of packet losses caused by a missing key, including those during the urgent rotation
    /// after the eviction.
    pub lost: usize,
}

fn format_seconds(duration: Duration) -> String {
    format!("{:.2} s", duration.as_secs_f64())
}

impl GossipReport {
    pub const TABLE_HEADER: &'static str = "| Nodes | Cold start, time | Cold start, traffic per node \
         | Idle traffic per node (B/s) | Change reaches all nodes, median \
         | Change reaches all nodes, worst | Crash detected by the first node \
         | Crash detected by all nodes | Partition recovery, records \
         | Partition recovery, membership |\n\
         |--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|";

    pub fn idle_bytes_per_second(&self) -> f64 {
        self.idle_datagrams + self.idle_sync
    }

    /// Formats the report as a Markdown table row that matches [`Self::TABLE_HEADER`].
    pub fn table_row(&self) -> String {
        format!(
            "| {} | {} | {:.0} KiB | {:.0} ({:.0} anti-entropy) | {} | {} | {} | {} | {} | {} |",
            self.nodes,
            format_seconds(self.cold_start),
            self.cold_kib,
            self.idle_bytes_per_second(),
            self.idle_sync,
            format_seconds(self.change_median),
            format_seconds(self.change_worst),
            format_seconds(self.crash_first),
            format_seconds(self.crash_all),
            format_seconds(self.heal_records),
            format_seconds(self.heal_members),
        )
    }

    /// Returns the report as a JSON object, with times in seconds.
    pub fn to_json(&self) -> serde_json::Value {
        let s = |duration: Duration| duration.as_secs_f64();
        serde_json::json!({
            "nodes": self.nodes,
            "cold_start": s(self.cold_start),
            "cold_kib_per_node": self.cold_kib,
            "idle_datagram_bytes": self.idle_datagrams,
            "idle_sync_bytes": self.idle_sync,
            "change_median": s(self.change_median),
            "change_worst": s(self.change_worst),
            "crash_first": s(self.crash_first),
            "crash_all": s(self.crash_all),
            "heal_records": s(self.heal_records),
            "heal_members": s(self.heal_members),
        })
    }
}

impl RotationReport {
    pub const TABLE_HEADER: &'static str = "| Nodes | New epoch staged on all nodes | Old epoch removed \
         | Acknowledgments sent per node | Acknowledgment bytes per node | Digest bytes per node \
         | Eviction | Packets lost |\n|--:|--:|--:|--:|--:|--:|--:|--:|";

    /// Formats the report as a Markdown table row that matches [`Self::TABLE_HEADER`].
    pub fn table_row(&self) -> String {
        format!(
            "| {} | {} | {} | {} | {} | {} | {} | {} |",
            self.nodes,
            format_seconds(self.staged),
            format_seconds(self.removed),
            self.acknowledgements,
            self.acknowledgement_bytes,
            self.digest_bytes,
            format_seconds(self.evicted),
            self.lost,
        )
    }
}
