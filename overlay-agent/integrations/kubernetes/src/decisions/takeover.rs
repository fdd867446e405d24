//! Decides when a Node takes the cluster over from a leader that shows no sign of life.
//!
//! A mistaken takeover is safe, because the saved state fences the former leader. It only restarts the
//! control plane of every node.

use std::time::Duration;

use overlay_primitives::time::Instant;

/// Interval at which the leader renews the Lease.
pub const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// After this inactivity, the leader has missed a renewal. Its managers are then not worth contacting.
pub const SUSPICION_DELAY: Duration = Duration::from_secs(12);

/// The contact between the current managers and a Node that may take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManagerContact {
    /// The Node is a manager without a quorum, or its state is outdated.
    StrandedManager,
    /// The Node reaches no working manager.
    Stranded,
    /// The managers work, but their leader may be cut off from the API server.
    Connected,
}

impl ManagerContact {
    /// Returns the inactivity after which the Node takes over. A manager goes first, because it can
    /// have a newer state than the saved one.
    ///
    /// `has_failed` is set if this Node has changed the saved state in a takeover that then failed.
    /// That change restarts every Node's timer, so the other Nodes must get the next turn.
    pub const fn takeover_delay(self, has_failed: bool) -> Duration {
        Duration::from_secs(match self {
            _ if has_failed => 70,
            Self::StrandedManager => 18,
            Self::Stranded => 22,
            // The leader's request to an API server that has failed can take 30 seconds.
            Self::Connected => 60,
        })
    }
}

/// Measures how long the leader's objects have been unchanged, on this host's clock.
#[derive(Debug, Default)]
pub struct InactivityTimer<T>(Option<(T, Instant)>);

impl<T: PartialEq> InactivityTimer<T> {
    /// Records the objects' `revisions`, and returns for how long this host has seen them.
    pub fn observe(&mut self, revisions: T, now: Instant) -> Duration {
        self.0.take_if(|(known, _)| *known != revisions);
        now.since(self.0.get_or_insert((revisions, now)).1)
    }

    /// Starts again. The leader cannot write while the API server is down, so that time must not count.
    pub fn reset(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_or_outage_restarts_the_inactivity() {
        let mut inactivity = InactivityTimer::default();
        let observe = |inactivity: &mut InactivityTimer<u8>, revision, at| {
            inactivity
                .observe(revision, Instant::from_start(Duration::from_secs(at)))
                .as_secs()
        };
        let seen =
            [(1, 0), (1, 9), (2, 10), (2, 25)].map(|(it, at)| observe(&mut inactivity, it, at));
        assert_eq!(seen, [0, 9, 0, 15]);
        inactivity.reset();
        assert_eq!(observe(&mut inactivity, 2, 100), 0);
    }
}
