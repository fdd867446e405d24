//! Merges adjacent used addresses into runs, so that the search for free addresses visits the gaps
//! between them instead of every address or block.

use crate::shared_map::SharedSet;

/// The runs of used addresses in each address space `G`. A clone shares its contents with the
/// original.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Runs<G: Ord = ()> {
    /// The first address of each run, and the address after it.
    edges: SharedSet<(G, u128)>,
}

impl<G: Ord> Default for Runs<G> {
    fn default() -> Self {
        Self {
            edges: SharedSet::default(),
        }
    }
}

impl<G: Ord + Copy> Runs<G> {
    /// Returns the first and the last address of each run.
    pub fn iter(&self, space: G) -> impl Iterator<Item = (u128, u128)> {
        let mut edges = self.edges.group(space, |it| it.0).map(|it| it.1);
        std::iter::from_fn(move || {
            Some((
                edges.next()?,
                edges.next().map_or(u128::MAX, |after| after - 1),
            ))
        })
    }

    /// Marks a wholly unused range as used, or a wholly used range as unused.
    pub fn toggle(&mut self, space: G, (first, last): (u128, u128)) {
        for number in std::iter::once(first).chain(last.checked_add(1)) {
            if !self.edges.remove(&(space, number)) {
                self.edges.insert((space, number));
            }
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
                if !blocks.insert(first) {
                    blocks.remove(&first);
                }
                runs.toggle((), (first, first + 3));
                let blocks = Vec::from_iter(blocks.iter().copied());
                let expected = blocks.chunk_by(|a, b| b - a == 4);
                let expected = expected.map(|run| (run[0], run[run.len() - 1] + 3));
                prop_assert_eq!(Vec::from_iter(runs.iter(())), Vec::from_iter(expected));
            }
        }
    }
}
