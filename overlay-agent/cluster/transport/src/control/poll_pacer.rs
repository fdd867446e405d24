//! Delays the responses to long polls as [`ResponsePacer`] decides, unless a response reports an
//! eviction. A node keeps exchanging traffic with an evicted node until that response arrives.
//!
//! The pacer also groups the timeouts of long polls, so that an idle manager rarely wakes up.

use std::time::Duration;

use overlay_cluster::replicated::view::ViewVersion;
use overlay_control::pacing::ResponsePacer;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// Long polls time out only at multiples of this interval.
const TIMEOUT_GRANULARITY: Duration = Duration::from_millis(250);

pub struct PollPacer {
    pacer: Mutex<ResponsePacer>,
    started: Instant,
    evictions: watch::Sender<Evictions>,
}

#[derive(Default)]
struct Evictions {
    count: usize,
    /// The version of the cluster state in which the latest eviction was first observed.
    observed_in: Option<ViewVersion>,
}

impl Default for PollPacer {
    fn default() -> Self {
        Self {
            pacer: Mutex::default(),
            started: Instant::now(),
            evictions: watch::Sender::new(Evictions::default()),
        }
    }
}

impl PollPacer {
    /// Records the number of evicted nodes in the cluster state at `version`. A new eviction ends
    /// the delay of all responses to older views.
    pub fn observe_evictions(&self, count: usize, version: ViewVersion) {
        self.evictions.send_if_modified(|known| {
            let is_new = count != known.count;
            if is_new {
                (known.count, known.observed_in) = (count, Some(version));
            }
            is_new
        });
    }

    /// Waits until the response to a node whose view has the version `have` may be sent.
    pub async fn wait_for_turn(&self, have: ViewVersion) {
        let delay = self.pacer.lock().reserve(self.started.elapsed());
        if delay.is_zero() {
            return;
        }
        let mut evictions = self.evictions.subscribe();
        let lacks_eviction = |known: &Evictions| known.observed_in.is_some_and(|it| have < it);
        drop(timeout(delay, evictions.wait_for(lacks_eviction)).await);
    }

    /// Returns the last shared timeout that is not after `latest`.
    pub fn shared_deadline(&self, latest: Instant) -> Instant {
        let elapsed = latest.duration_since(self.started);
        let steps = elapsed.as_millis() / TIMEOUT_GRANULARITY.as_millis();
        u32::try_from(steps).map_or(latest, |steps| self.started + TIMEOUT_GRANULARITY * steps)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn eviction_ends_the_delay_only_for_views_that_lack_it() {
        let version = |revision: u64| ViewVersion {
            incarnation: 0,
            revision,
        };
        let pacer = PollPacer::default();
        // A reservation in the future gives the next responses the longest delay.
        pacer.pacer.lock().reserve(Duration::from_secs(3600));
        pacer.observe_evictions(0, version(6));
        let mut waiting = pin!(pacer.wait_for_turn(version(5)));
        assert!(waiting.as_mut().now_or_never().is_none());

        pacer.observe_evictions(1, version(7));
        assert!(waiting.now_or_never().is_some());
        assert!(pacer.wait_for_turn(version(6)).now_or_never().is_some());

        pacer.observe_evictions(1, version(8));
        assert!(pacer.wait_for_turn(version(7)).now_or_never().is_none());
    }

    #[test]
    fn long_polls_share_deadlines_and_never_wait_longer() {
        let pacer = PollPacer::default();
        let at = |millis| pacer.started + Duration::from_millis(millis);
        let deadlines = [5000, 5001, 5249, 5250].map(|it| pacer.shared_deadline(at(it)));
        assert_eq!(deadlines, [5000, 5000, 5000, 5250].map(at));
    }
}
