//! How the endpoints of a node share the connection table `policy_conns`.
//!
//! Any endpoint may use any free entry. In a full bucket, a new connection replaces an entry of the
//! endpoint that holds the most. Established TCP connections and all other entries form two pools,
//! which are counted separately, so that short flows do not displace long-lived connections.

use bytemuck::{Pod, Zeroable};

use super::{PolicyBucket, PolicyConnection};
use crate::packet::flow;

/// Value of `policy_owners`: the interface index of the endpoint that holds each entry in the same
/// bucket of `policy_conns`. Read it with [`PolicyConnection::owner`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct PolicyOwners {
    pub devices: [u32; PolicyBucket::WAYS],
}

impl PolicyOwners {
    /// The owner of the entries that release 0.5 has written.
    pub const UNKNOWN: u32 = 0;
}

/// Value of `policy_evicted`: a connection that has lost its entry in `policy_conns`. The record
/// explains the denial of a reply, and never affects a verdict.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
pub struct EvictedConnection {
    pub fingerprint: u64,
    /// The tick at which the entry would have expired.
    pub expires: u32,
    /// The entry's [flags](PolicyConnection::flags).
    pub flags: u32,
}

impl EvictedConnection {
    /// Number of entries in `policy_evicted`.
    pub const LEN: usize = 1 << 14;

    /// Returns the index of a connection's record.
    #[inline(always)]
    pub const fn index(fingerprint: u64) -> u32 {
        // Consecutive ports give evenly spaced fingerprints, which could share an index.
        flow::mix(fingerprint, 0) % Self::LEN as u32
    }
}

/// An entry of a full bucket, which a new connection of the endpoint `claimant` might replace.
#[derive(Debug, Clone, Copy)]
pub struct EvictionCandidate {
    pub owner: u32,
    pub claimant: u32,
    /// The entry's [eviction rank](PolicyConnection::eviction_rank).
    pub rank: u32,
    /// Whether the entry is an established TCP connection.
    pub is_established: bool,
    /// Number of entries that the owner holds in this entry's pool.
    pub held: u32,
    /// Number of established TCP connections in the bucket.
    pub established: u32,
    /// Number of the claimant's established TCP connections in the bucket.
    pub claimant_established: u32,
}

impl EvictionCandidate {
    /// Established TCP connections are evicted only from a bucket that has more of them than this.
    const MAX_ESTABLISHED: u32 = 12;

    /// Returns `None` if the entry must stay. The bucket gives up the entry with the lowest result,
    /// and then with the lowest rank. The result is between 1 and 127.
    #[inline(always)]
    pub const fn order(&self) -> Option<u32> {
        let is_foreign = self.owner != self.claimant;
        let is_crowded = self.established > Self::MAX_ESTABLISHED;
        let may_evict = if !is_crowded {
            !self.is_established
        } else if self.rank != PolicyConnection::PROTECTED {
            !is_foreign || self.held > self.claimant_established
        } else {
            // With a difference of one, two endpoints would take turns to evict each other.
            self.owner != PolicyOwners::UNKNOWN && self.held > self.claimant_established + 1
        };
        if !may_evict {
            return None;
        }
        let pool = if self.is_established { 0 } else { 64 };
        Some(pool + 2 * (PolicyBucket::WAYS as u32 + 1 - self.held) + is_foreign as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kinds of entries, as a rank and whether they are established.
    const FLOW: (u32, bool) = (60, false);
    const IDLE: (u32, bool) = (400_000, true);
    const ACTIVE: (u32, bool) = (PolicyConnection::PROTECTED, true);

    /// An owner, the kind of its entries, and their number.
    type Group = (u32, (u32, bool), u32);

    /// Returns the position of the group that loses an entry to endpoint 1.
    fn victim(bucket: &[Group]) -> Option<usize> {
        let count = |owner: Option<u32>, is_established: bool| -> u32 {
            let pool = bucket.iter().filter(|it| it.1.1 == is_established);
            let owned = pool.filter(|it| owner.is_none_or(|owner| owner == it.0));
            owned.map(|it| it.2).sum()
        };
        let key = |position: usize| {
            let (owner, (rank, is_established), _) = bucket[position];
            let candidate = EvictionCandidate {
                owner,
                claimant: 1,
                rank,
                is_established,
                held: count(Some(owner), is_established),
                established: count(None, true),
                claimant_established: count(Some(1), true),
            };
            Some((candidate.order()?, rank, position))
        };
        (0..bucket.len()).filter_map(key).min().map(|it| it.2)
    }

    #[test]
    fn short_flow_replaces_one_of_the_endpoint_with_the_most() {
        assert_eq!(victim(&[(2, FLOW, 1), (1, FLOW, 15)]), Some(1));
        assert_eq!(victim(&[(1, FLOW, 1), (2, FLOW, 15)]), Some(1));
        assert_eq!(victim(&[(2, FLOW, 8), (1, FLOW, 8)]), Some(1));
        assert_eq!(victim(&[(2, IDLE, 12), (1, FLOW, 4)]), Some(1));
        assert_eq!(victim(&[(1, ACTIVE, 12), (2, FLOW, 4)]), Some(1));
    }

    #[test]
    fn leaked_connections_neither_block_nor_evict_those_of_a_neighbour() {
        assert_eq!(victim(&[(1, FLOW, 3), (2, ACTIVE, 13)]), Some(1));
        assert_eq!(victim(&[(3, IDLE, 1), (2, ACTIVE, 15)]), Some(1));
        assert_eq!(victim(&[(1, ACTIVE, 7), (2, ACTIVE, 9)]), Some(1));
        assert_eq!(victim(&[(2, FLOW, 1), (1, IDLE, 15)]), Some(1));
        for kind in [FLOW, IDLE, ACTIVE] {
            assert_eq!(victim(&[(2, kind, 3), (1, ACTIVE, 13)]), None);
        }
        assert_eq!(victim(&[(1, ACTIVE, 8), (2, ACTIVE, 8)]), None);
    }

    #[test]
    fn active_connections_of_an_unknown_owner_stay() {
        assert_eq!(victim(&[(PolicyOwners::UNKNOWN, ACTIVE, 16)]), None);
        assert_eq!(victim(&[(PolicyOwners::UNKNOWN, IDLE, 16)]), Some(0));
    }
}
