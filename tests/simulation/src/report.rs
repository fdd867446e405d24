//! The figures as text.

use std::time::Duration;

/// Gossip at one size. Bytes are those sent by one node, headers below included.
#[derive(Debug, Clone, PartialEq)]
pub struct GossipReport {
    pub nodes: usize,
    /// From the first of all nodes starting until all know all.
    pub cold_start: Duration,
    /// KiB that it took, per node.
    pub cold_kib: f64,
    /// Bytes per second of a node while nothing changes: datagrams.
    pub idle_datagrams: f64,
    /// The same: anti-entropy.
    pub idle_sync: f64,
    /// Until a change has reached all.
    pub change_median: Duration,
    pub change_worst: Duration,
    /// Until the first, and the last, knows of a crash.
    pub crash_first: Duration,
    pub crash_all: Duration,
    /// After a partition of 120 s: until all have all records, and until all believe all up.
    pub heal_records: Duration,
    pub heal_members: Duration,
}

/// A rotation and an eviction at one size. Messages and bytes are those sent by one node.
#[derive(Debug, Clone, PartialEq)]
pub struct RotationReport {
    pub nodes: usize,
    /// Until all have staged the next epoch, and it is activated.
    pub staged: Duration,
    /// Until no node holds an SA of the epoch before.
    pub removed: Duration,
    pub acknowledgements: u64,
    pub acknowledgement_bytes: u64,
    pub digest_bytes: u64,
    /// Until no other node holds an SA of an evicted one.
    pub evicted: Duration,
    /// Packets that met no key, the urgent rotation after the eviction included.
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

    /// A row below [`Self::TABLE_HEADER`], in Markdown.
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

    /// A JSON object, times in seconds.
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

    /// A row below [`Self::TABLE_HEADER`], in Markdown.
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
