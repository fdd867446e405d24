//! Reads this host's packet counters for the status, the metrics, the overview and the history.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use overlay_api::status::{Drop, Layer, Problem};
use overlay_dns::Dns;
use overlay_ebpf::abi::{Direction, DropReason, PacketCount, PeerKey, PeerStats};
use overlay_gossip::engine::GossipCounters;
use overlay_kernel::{
    bpf::{self, BpfError, PinnedBpf},
    counters::drops,
};
use overlay_node_runtime::status::GossipStatus;
use overlay_primitives::diagnostic::ProblemCode;
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::Instant};

use super::drop_history::DropHistory;

/// Which of the BPF programs' counters to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    Drops,
    /// Also the traffic of each peer and CPU, which takes longer in a large cluster.
    Traffic,
}

/// The counters of the BPF programs. All are empty until the programs are loaded.
#[derive(Default)]
pub struct ProgramCounters {
    pub drops: BTreeMap<(DropReason, Direction), PacketCount>,
    pub peers: BTreeMap<PeerKey, PeerStats>,
    /// The decrypted packets of each CPU.
    pub decrypted: Vec<PacketCount>,
}

/// The drop counters that are not zero, and the problems that occurred while reading them.
#[derive(Clone, Default)]
pub struct DropCounts {
    pub drops: Vec<Drop>,
    pub problems: Vec<Problem>,
    /// Whether the XFRM and firewall counters have just been read. Only then may the drop history
    /// store them.
    pub(crate) is_current: bool,
}

impl DropCounts {
    /// Marks counts that are kept for later reports.
    pub(crate) fn into_cached(self) -> Self {
        Self {
            is_current: false,
            ..self
        }
    }
}

/// Adds `more` to `drops`, and sorts the result by descending packet count.
fn merge(drops: &mut Vec<Drop>, more: impl Iterator<Item = Drop>) {
    drops.extend(more);
    drops.sort_by_key(|drop| std::cmp::Reverse(drop.packets));
}

pub struct CounterReader {
    pins: PathBuf,
    history: Mutex<DropHistory>,
}

impl CounterReader {
    pub(crate) fn new(pins: PathBuf) -> Self {
        Self {
            pins,
            history: Mutex::default(),
        }
    }

    /// Returns the directory of the pinned BPF maps.
    pub(crate) fn pins(&self) -> &Path {
        &self.pins
    }

    pub(crate) async fn read_programs(&self, detail: Detail) -> anyhow::Result<ProgramCounters> {
        let pins = self.pins.clone();
        let read = spawn_blocking(move || -> Result<_, BpfError> {
            let mut counters = ProgramCounters::default();
            if detail == Detail::Drops
                && let Ok(drops) = bpf::drops(&pins)
            {
                counters.drops = drops;
            } else if let Some(pinned) = PinnedBpf::open(&pins)? {
                counters.drops = pinned.drops()?;
                if detail == Detail::Traffic {
                    counters.peers = pinned.peer_stats()?;
                    counters.decrypted = pinned.maps().cpus.decrypted_per_cpu()?;
                }
            }
            Ok(counters)
        });
        Ok(read.await??)
    }

    /// Reads the BPF programs' counters, and adds their drops to the `kernel` drops.
    pub async fn read(
        &self,
        mut kernel: DropCounts,
        detail: Detail,
    ) -> (DropCounts, ProgramCounters) {
        let programs = self.read_programs(detail).await.unwrap_or_else(|error| {
            kernel.problems.push(unreadable_counters(&error));
            ProgramCounters::default()
        });
        let seen = programs.drops.iter().filter(|(_, count)| count.packets > 0);
        let seen = seen.map(|((reason, direction), count)| Drop {
            layer: Layer::Program,
            reason: reason.name().into(),
            direction: direction.name().into(),
            packets: count.packets,
            lately: None,
            bytes: Some(count.bytes),
            text: reason.text().into(),
        });
        merge(&mut kernel.drops, seen);
        (kernel, programs)
    }

    /// Adds the drops of a running node's gossip, and sets each entry's count for the last hour.
    pub(crate) fn complete(&self, drops: &mut Vec<Drop>, is_current: bool, gossip: &GossipStatus) {
        merge(drops, gossip_drops(gossip));
        let mut history = self.history.lock();
        match is_current {
            true => history.record(drops, Instant::now()),
            false => history.fill_recent_counts(drops),
        }
    }
}

pub(crate) fn unreadable_counters(error: &impl std::fmt::Display) -> Problem {
    Problem::of(ProblemCode::COUNTERS_UNREADABLE, error)
}

/// Reads the drop counters of XFRM, of the host's firewall, and of the firewalls in containers.
pub(super) async fn read_kernel_drops(dns: Option<&Dns>) -> DropCounts {
    let mut problems = Vec::new();
    let mut counters = drops::read().await.unwrap_or_else(|error| {
        problems.push(unreadable_counters(&error));
        Vec::new()
    });
    if let Some(dns) = dns {
        counters.extend(dns.container_drops().read().await);
    }
    let seen = counters
        .into_iter()
        .filter_map(|counter| Some((counter.packets.filter(|it| *it > 0)?, counter)));
    let seen = seen.map(|(packets, counter)| Drop {
        layer: Layer::Kernel,
        reason: counter.counter,
        direction: String::new(),
        packets,
        lately: None,
        bytes: counter.bytes,
        text: counter.text.into(),
    });
    DropCounts {
        drops: seen.collect(),
        problems,
        is_current: true,
    }
}

/// Returns the counters of gossip messages rejected since the node started, as
/// `(count, reason, description)`.
pub fn gossip_rejections(gossip: &GossipStatus) -> [(u64, &'static str, &'static str); 8] {
    // `unsent` is ignored, because it counts outgoing datagrams and not rejected ones.
    let GossipCounters {
        sent: _,
        received: _,
        rate_limited,
        unopened,
        replayed,
        forged,
        malformed,
        unverified_records,
        over_quota,
        unsent: _,
    } = gossip.counters;
    [
        (
            gossip.overflowed,
            "Overflow",
            "datagrams that arrived while the socket's receive buffer was full",
        ),
        (
            rate_limited,
            "Limited",
            "datagrams that exceeded the rate limit for their source",
        ),
        (
            unopened,
            Drop::UNOPENED_GOSSIP,
            "datagrams from unknown senders, or encrypted with a key that this node does not have",
        ),
        (
            replayed,
            "Replayed",
            "datagrams that were replayed or too old",
        ),
        (
            forged,
            "Forged",
            "datagrams with an invalid authentication tag",
        ),
        (malformed, "Malformed", "malformed payloads or records"),
        (
            unverified_records,
            "Lies",
            "records that lack their owner's signature, or whose owner is not a cluster member",
        ),
        (
            over_quota,
            "Quota",
            "records that exceeded their owner's quota",
        ),
    ]
}

fn gossip_drops(gossip: &GossipStatus) -> impl Iterator<Item = Drop> {
    let rejections = gossip_rejections(gossip).into_iter();
    let seen = rejections.filter(|(count, ..)| *count > 0);
    seen.map(|(count, reason, text)| Drop {
        layer: Layer::Gossip,
        reason: reason.into(),
        direction: "Gossip".into(),
        packets: count,
        lately: None,
        bytes: None,
        text: text.into(),
    })
}
