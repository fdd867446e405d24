//! Merges adjacent leased blocks into runs, so that the search for free addresses visits the gaps
//! between them instead of every block.

use std::collections::BTreeMap;

/// The first and the last address of each run. The runs are derived from the leases, and are not
/// stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Runs(BTreeMap<u128, u128>);

impl Runs {
    pub fn iter(&self) -> impl Iterator<Item = (u128, u128)> {
        self.0.iter().map(|(first, last)| (*first, *last))
    }

    /// Adds a range that overlaps no run.
    pub fn add(&mut self, (first, last): (u128, u128)) {
        let following = last.checked_add(1).and_then(|next| self.0.remove(&next));
        let preceding = self.0.range(..first).next_back();
        let preceding = preceding.filter(|(_, end)| **end == first - 1);
        let first = preceding.map_or(first, |(start, _)| *start);
        self.0.insert(first, following.unwrap_or(last));
    }

    /// Removes a range that was added.
    pub fn remove(&mut self, (first, last): (u128, u128)) {
        let Some((&start, &end)) = self.0.range(..=first).next_back() else {
            return;
        };
        self.0.remove(&start);
        if start < first {
            self.0.insert(start, first - 1);
        }
        if last < end {
            self.0.insert(last + 1, end);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_are_the_maximal_ranges_of_the_added_blocks(
            toggles in prop::collection::vec(0_u128..16, 0..64),
            base in prop::sample::select(vec![0, u128::MAX - 63]),
        ) {
            let (mut runs, mut blocks) = (Runs::default(), BTreeSet::new());
            for first in toggles.into_iter().map(|number| base + 4 * number) {
                if blocks.insert(first) {
                    runs.add((first, first + 3));
                } else {
                    blocks.remove(&first);
                    runs.remove((first, first + 3));
                }
                let blocks = Vec::from_iter(blocks.iter().copied());
                let expected = blocks.chunk_by(|a, b| b - a == 4);
                let expected = expected.map(|run| (run[0], run[run.len() - 1] + 3));
                prop_assert_eq!(Vec::from_iter(runs.iter()), Vec::from_iter(expected));
            }
        }
    }
}
