//! Reads the drop counters of the three barriers that prevent cleartext leaks.

use anyhow::{Result, ensure};
use overlay_ebpf::abi::{Direction, DropReason};

use super::DropCounts;
use crate::lab::{Counters, Node};

/// The number of packets that each barrier of a node has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BarrierDrops {
    /// Barrier 1: `endpoint_tx` found no live outbound SA.
    pub no_outbound_sa: u64,
    /// Barrier 2: the XFRM block policy matched (`XfrmOutPolBlock`).
    pub block_policy: u64,
    /// Barrier 3: `underlay_audit` found unencrypted VXLAN with the VNI of an encrypted network.
    pub audit: u64,
}

impl BarrierDrops {
    pub fn read(node: &Node) -> Result<Self> {
        let drops = DropCounts::read(node)?;
        Ok(Self {
            no_outbound_sa: drops.get(DropReason::NoOutboundSa, Direction::FromEndpoint),
            block_policy: Counters::read(&node.netns)?.get("XfrmOutPolBlock")?,
            audit: drops.get(DropReason::CleartextEncryptedVni, Direction::ToUnderlay),
        })
    }

    /// Returns the increase of each counter since `earlier`.
    pub fn since(self, earlier: Self) -> Self {
        Self {
            no_outbound_sa: self.no_outbound_sa - earlier.no_outbound_sa,
            block_policy: self.block_policy - earlier.block_policy,
            audit: self.audit - earlier.audit,
        }
    }

    /// Fails unless barrier `number` dropped packets and the other barriers dropped none.
    pub fn check_only(self, number: usize) -> Result<()> {
        let counts = [self.no_outbound_sa, self.block_policy, self.audit];
        for (barrier, count) in (1..).zip(counts) {
            ensure!(
                (count > 0) == (barrier == number),
                "only barrier {number} should have dropped packets: {self:?}"
            );
        }
        Ok(())
    }
}
