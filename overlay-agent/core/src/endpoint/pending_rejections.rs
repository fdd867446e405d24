//! Endpoints of other nodes that are not accepted, and which of them the operator hears of: a record may come shortly before
//! the view that makes it valid.

use std::time::Duration;

use overlay_ebpf::abi::{MacAddr, Vni};

use super::claims::{RejectedEndpoint, RejectionReason};
use crate::time::Instant;

/// How long an endpoint is refused for its address before that is told.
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
    /// When it is to be told.
    fn report_at(&self) -> Instant {
        match self.rejected.reason {
            RejectionReason::NotLeased(_) => self.since + GRACE_PERIOD,
            _ => self.since,
        }
    }
}

impl PendingRejections {
    /// Replaces those before.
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

    /// Those to tell now, each once.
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

    /// When the next one is to be told.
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
    fn only_persistent_rejections_are_reported_and_only_once() {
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
