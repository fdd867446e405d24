//! Reads the counters that show why a node rejected packets.

use std::{collections::BTreeMap, fmt};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::{Direction, DropReason};
use overlay_kernel::bpf::PinnedBpf;
use serde_json::Value;

use crate::lab::{Netns, Node};

/// The number of packets that a node's BPF programs dropped, by reason and direction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DropCounts(BTreeMap<(DropReason, Direction), u64>);

impl DropCounts {
    /// Reads the counters directly from the node's pinned map, which is much faster than
    /// `overlay dataplane show`.
    pub fn read(node: &Node) -> Result<Self> {
        let drops = PinnedBpf::open(node.pins())?
            .context("no data plane is pinned")?
            .drops()?;
        let packets = drops.into_iter().map(|(key, count)| (key, count.packets));
        Ok(Self(packets.filter(|(_, count)| *count > 0).collect()))
    }

    /// Returns the number of packets dropped for `reason` in `direction`.
    pub fn get(&self, reason: DropReason, direction: Direction) -> u64 {
        self.0.get(&(reason, direction)).copied().unwrap_or(0)
    }

    /// Returns the increase of each counter since `before`.
    pub fn since(&self, before: &Self) -> Self {
        Self(
            self.0
                .iter()
                .map(|(key, count)| {
                    let earlier = before.0.get(key).copied().unwrap_or(0);
                    (*key, count.saturating_sub(earlier))
                })
                .filter(|(_, count)| *count > 0)
                .collect(),
        )
    }

    /// Fails unless at least `count` packets were dropped for `reason` in `direction`.
    pub fn check_at_least(
        &self,
        count: u64,
        reason: DropReason,
        direction: Direction,
    ) -> Result<()> {
        ensure!(
            self.get(reason, direction) >= count,
            "{reason:?} of {direction:?} did not rise by {count}: {self}"
        );
        Ok(())
    }
}

impl fmt::Display for DropCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("nothing was dropped");
        }
        for ((reason, direction), count) in &self.0 {
            write!(f, "[{reason:?} {direction:?}: {count}] ")?;
        }
        Ok(())
    }
}

/// Returns the number of packets that the overlay's firewall dropped because a local process had
/// injected them.
pub fn local_injections(netns: &Netns) -> Result<u64> {
    let text = netns.run("nft", "-j list counter inet overlay local_injection")?;
    let listing: Value = serde_json::from_str(&text).context("parse the output of nft")?;
    listing["nftables"]
        .as_array()
        .into_iter()
        .flatten()
        .find_map(|object| object["counter"]["packets"].as_u64())
        .with_context(|| format!("no counter in `{text}`"))
}
