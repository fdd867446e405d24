//! A sliding anti-replay window (RFC 6479) for the datagram counters of one sender and boot nonce.

const WORDS: usize = 17;

/// Tracks which of the most recent counters were received. The window covers the highest counter
/// and at least 1,024 before it. Older counters are treated as already received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayWindow {
    /// The highest received counter plus one, or zero if nothing has been received.
    next: u64,
    /// A ring buffer with one bit per counter. The newest word may be only partly used, so
    /// [`Self::SPAN`] excludes one word.
    seen: [u64; WORDS],
}

impl ReplayWindow {
    /// Minimum number of counters below the highest one that the window tracks individually.
    pub const SPAN: u64 = 64 * (WORDS as u64 - 1);

    /// Returns whether `counter` has not been received yet and is not older than the window.
    pub fn is_new(&self, counter: u64) -> bool {
        if counter >= self.next {
            return true;
        }
        let oldest_word = ((self.next - 1) / 64).saturating_sub(WORDS as u64 - 1);
        if counter / 64 < oldest_word {
            return false;
        }
        self.seen[word_index(counter)] & bit_mask(counter) == 0
    }

    /// Marks `counter` as received. Call this only after authenticating the datagram, so that a
    /// forged datagram cannot advance the window.
    pub fn mark_received(&mut self, counter: u64) {
        if counter >= self.next {
            // Clear the words that the window advances into. Their bits belong to counters that
            // have left the window.
            let newest = match self.next {
                0 => None,
                next => Some((next - 1) / 64),
            };
            let passed = match newest {
                None => WORDS as u64,
                Some(newest) => (counter / 64 - newest).min(WORDS as u64),
            };
            for back in 0..passed {
                self.seen[((counter / 64).wrapping_sub(back) % WORDS as u64) as usize] = 0;
            }
            self.next = counter.saturating_add(1);
        }
        self.seen[word_index(counter)] |= bit_mask(counter);
    }
}

const _: () = assert!(ReplayWindow::SPAN >= 1024);

const fn word_index(counter: u64) -> usize {
    ((counter / 64) % WORDS as u64) as usize
}

const fn bit_mask(counter: u64) -> u64 {
    1 << (counter % 64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn replay_window_accepts_each_counter_only_once() {
        let mut window = ReplayWindow::default();
        for counter in 0..5000 {
            assert!(window.is_new(counter));
            window.mark_received(counter);
            assert!(!window.is_new(counter));
        }
        assert!(!window.is_new(0), "older than the window counts as seen");
    }

    #[test]
    fn replay_window_accepts_late_counters_within_its_span() {
        let mut window = ReplayWindow::default();
        window.mark_received(10_000);
        assert!(window.is_new(10_000 - ReplayWindow::SPAN));
        assert!(!window.is_new(10_000 - ReplayWindow::SPAN - 64));
    }

    #[test]
    fn replay_is_detected_at_the_maximum_counter() {
        let mut window = ReplayWindow::default();
        window.mark_received(u64::MAX - 1);
        assert!(!window.is_new(u64::MAX - 1));
        assert!(window.is_new(u64::MAX - 2));
    }

    proptest! {
        #[test]
        fn window_rejects_duplicates_and_accepts_recent_counters(
            steps in prop::collection::vec((0u64..3000, any::<bool>()), 1..400)
        ) {
            let mut window = ReplayWindow::default();
            let mut seen = BTreeSet::new();
            let mut newest = 0;
            for (step, forward) in steps {
                let counter = if forward { newest + step } else { newest.saturating_sub(step) };
                let new = window.is_new(counter);
                if seen.contains(&counter) {
                    prop_assert!(!new);
                } else if seen.is_empty() || counter + ReplayWindow::SPAN >= newest {
                    prop_assert!(new);
                }
                if new {
                    window.mark_received(counter);
                    seen.insert(counter);
                    newest = newest.max(counter);
                }
            }
        }
    }
}
