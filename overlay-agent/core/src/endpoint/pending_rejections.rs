//! Tracks rejected remote endpoints, and decides when to report them to the operator.
//!
//! Some reports are delayed, because a gossip record can arrive shortly before the view update that
//! makes it valid.

use std::time::Duration;

use overlay_ebpf::abi::{MacAddr, Vni};

use super::claims::{RejectedEndpoint, RejectionReason};
use crate::time::Instant;

/// How long an endpoint must stay rejected for an unleased address before the rejection is
/// reported.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct PendingRejections(Vec<PendingRejection>);

#[derive(Debug)]
struct PendingRejection {
    rejected: RejectedEndpoint,
    since: Instant,
    reported: bool,
}

impl PendingRejection {
    /// Returns the time at which the rejection should be reported.
    fn report_at(&self) -> Instant {
        match self.rejected.reason {
            RejectionReason::NotLeased(_) => self.since + GRACE_PERIOD,
            _ => self.since,
        }
    }
}

impl PendingRejections {
    /// Replaces the set of rejected endpoints. A rejection that was already known keeps its start
    /// time.
    pub fn set(&mut self, rejected: Vec<RejectedEndpoint>, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        let rejections = rejected.into_iter().map(|rejected| {
            let known = before.iter().position(|it| it.rejected == rejected);
            known.map_or(
                PendingRejection {
                    rejected,
                    since: now,
                    reported: false,
                },
                |at| before.swap_remove(at),
            )
        });
        self.0 = rejections.collect();
    }

    /// Returns the rejections that are due to be reported. Each rejection is returned only once.
    pub fn take_due(&mut self, now: Instant) -> Vec<RejectedEndpoint> {
        let due = self
            .0
            .iter_mut()
            .filter(|pending| !pending.reported && pending.report_at() <= now);
        due.map(|pending| {
            pending.reported = true;
            pending.rejected.clone()
        })
        .collect()
    }

    /// Returns the time at which the next report is due.
    pub fn deadline(&self) -> Option<Instant> {
        let unreported = self.0.iter().filter(|pending| !pending.reported);
        unreported.map(PendingRejection::report_at).min()
    }

    pub fn reported(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        let reported = self.0.iter().filter(|pending| pending.reported);
        reported.map(|pending| &pending.rejected)
    }

    pub fn contains(&self, vni: Vni, mac: MacAddr) -> bool {
        let mut all = self.0.iter();
        all.any(|pending| (pending.rejected.vni, pending.rejected.mac) == (vni, mac))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::plan::testing::{BLUE, id, ip, vni};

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
        rejections.set(vec![rejected(1), rejected(2)], at(0));
        assert_eq!(rejections.take_due(at(1)), []);
        rejections.set(vec![rejected(2), rejected(3)], at(2));
        assert_eq!(rejections.deadline(), Some(at(10)));
        assert_eq!(rejections.take_due(at(10)), [rejected(2)]);
        assert_eq!(rejections.reported().collect::<Vec<_>>(), [&rejected(2)]);
        assert_eq!(rejections.take_due(at(20)), [rejected(3)]);
        assert_eq!(
            (rejections.take_due(at(30)), rejections.deadline()),
            (vec![], None)
        );
        assert!(rejections.contains(vni(BLUE), rejected(3).mac));
        let duplicate_mac = RejectedEndpoint {
            reason: RejectionReason::MacTaken(id(1)),
            ..rejected(4)
        };
        rejections.set(vec![duplicate_mac.clone()], at(40));
        assert_eq!(rejections.take_due(at(40)), [duplicate_mac]);
    }
}
