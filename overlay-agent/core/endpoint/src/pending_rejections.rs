//! Tracks rejected remote endpoints, and decides when to report them to the operator.
//!
//! Some reports are delayed, because a gossip record can arrive shortly before the view update that
//! makes it valid.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_primitives::time::Instant;

use super::{
    claims::{RejectedEndpoint, RejectionReason},
    owner_table::{Indexed, LookupKey, OwnerTable, missing_from},
};

/// How long an endpoint must stay rejected for an unleased address before the rejection is
/// reported.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long two endpoints must compete for an assigned address before that is reported. It covers
/// the time to find that one of their nodes is absent.
const CONTEST_GRACE_PERIOD: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub struct PendingRejections {
    all: OwnerTable<RejectedEndpoint>,
    /// The time at which each unreported rejection should be reported.
    unreported: BTreeMap<RejectedEndpoint, Instant>,
    /// The entries of `unreported`, sorted by time.
    queue: BTreeSet<(Instant, RejectedEndpoint)>,
}

impl Indexed for RejectedEndpoint {
    fn lookup_keys(&self) -> impl Iterator<Item = LookupKey<'_>> {
        let lost = self.reason.lost_address();
        let lost = lost.map(|it| LookupKey::Address(self.vni, it));
        [LookupKey::Mac(self.vni, self.mac)].into_iter().chain(lost)
    }
}

impl PendingRejections {
    /// Replaces the rejected endpoints of `owner`. A rejection that was already known keeps its
    /// start time.
    pub fn set(&mut self, owner: NodeId, mut rejected: Vec<RejectedEndpoint>, now: Instant) {
        rejected.sort_unstable();
        let known = self.all.items_of(&owner);
        for ended in missing_from(&rejected, known) {
            if let Some(at) = self.unreported.remove(ended) {
                self.queue.remove(&(at, ended.clone()));
            }
        }
        for new in missing_from(known, &rejected) {
            let at = match new.reason {
                RejectionReason::NotLeased(_) => now + GRACE_PERIOD,
                RejectionReason::AddressUsed(..) => now + CONTEST_GRACE_PERIOD,
                RejectionReason::Replaced(_) => continue,
                _ => now,
            };
            self.unreported.insert(new.clone(), at);
            self.queue.insert((at, new.clone()));
        }
        self.all.set(owner, rejected);
    }

    /// Returns the rejections that are due to be reported. Each rejection is returned only once.
    pub fn take_due(&mut self, now: Instant) -> Vec<RejectedEndpoint> {
        let mut due = Vec::new();
        while self.deadline().is_some_and(|at| at <= now)
            && let Some((_, rejected)) = self.queue.pop_first()
        {
            self.unreported.remove(&rejected);
            due.push(rejected);
        }
        due
    }

    /// Returns the time at which the next report is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Iterates over all rejections, whether they have been reported or not.
    pub fn all(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.all.iter().map(|(_, rejected)| rejected)
    }

    /// Returns the rejected endpoints of one node.
    pub fn of_owner(&self, owner: &NodeId) -> &[RejectedEndpoint] {
        self.all.items_of(owner)
    }

    pub fn reported(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.all().filter(|it| {
            !matches!(it.reason, RejectionReason::Replaced(_)) && !self.unreported.contains_key(*it)
        })
    }

    /// Iterates over the endpoints that have lost `address` to another endpoint, except those of
    /// `owner`.
    pub fn rivals(
        &self,
        owner: NodeId,
        vni: Vni,
        address: IpAddr,
    ) -> impl Iterator<Item = &RejectedEndpoint> {
        let candidates = self.all.candidates(LookupKey::Address(vni, address));
        let others = candidates.filter(move |(node, _)| **node != owner);
        let rejected = others.flat_map(|(_, rejected)| rejected);
        rejected.filter(move |it| it.vni == vni && it.reason.lost_address() == Some(address))
    }

    /// Iterates over the nodes that have a rejected endpoint with the given VNI and MAC address.
    pub fn claimants(&self, key: (Vni, MacAddr)) -> impl Iterator<Item = NodeId> {
        let candidates = self.all.candidates(LookupKey::Mac(key.0, key.1));
        candidates.filter_map(move |(owner, rejected)| {
            let found = rejected.binary_search_by_key(&key, RejectedEndpoint::key);
            found.ok().map(|_| *owner)
        })
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, id, ip, vni};

    use super::*;

    fn rejected(host: u8) -> RejectedEndpoint {
        RejectedEndpoint {
            owner: id(2),
            vni: vni(BLUE),
            mac: MacAddr([2, 0, 0, 0, 0, host]),
            reason: RejectionReason::NotLeased(ip(BLUE, 2, host)),
        }
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn rejected_endpoints_are_reported_only_if_persistent_and_only_once() {
        let mut rejections = PendingRejections::default();
        rejections.set(id(2), vec![rejected(1), rejected(2)], at(0));
        assert_eq!(rejections.take_due(at(1)), []);
        rejections.set(id(2), vec![rejected(2), rejected(3)], at(2));
        assert_eq!(rejections.deadline(), Some(at(10)));
        assert_eq!(rejections.take_due(at(10)), [rejected(2)]);
        assert_eq!(rejections.reported().collect::<Vec<_>>(), [&rejected(2)]);
        assert_eq!(rejections.take_due(at(20)), [rejected(3)]);
        assert_eq!(
            (rejections.take_due(at(30)), rejections.deadline()),
            (vec![], None)
        );
        assert!(rejections.claimants(rejected(3).key()).eq([id(2)]));
        let duplicate_mac = RejectedEndpoint {
            reason: RejectionReason::MacTaken(id(1)),
            ..rejected(4)
        };
        rejections.set(id(2), vec![duplicate_mac.clone()], at(40));
        assert_eq!(rejections.take_due(at(40)), [duplicate_mac]);
    }
}
