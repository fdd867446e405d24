//! Reference counts for values that several owners share.

use std::collections::{BTreeMap, btree_map::Entry};

/// A set in which a value stays until it has been removed as often as it was added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counts<T>(BTreeMap<T, u32>);

impl<T: Ord> Counts<T> {
    /// Adds one reference to `value`, or removes one if `is_added` is `false`.
    pub fn count(&mut self, value: T, is_added: bool) {
        match (self.0.entry(value), is_added) {
            (entry, true) => *entry.or_default() += 1,
            (Entry::Occupied(mut entry), false) if *entry.get() > 1 => *entry.get_mut() -= 1,
            (Entry::Occupied(entry), false) => {
                entry.remove();
            }
            (Entry::Vacant(_), false) => {}
        }
    }

    pub fn contains(&self, value: &T) -> bool {
        self.0.contains_key(value)
    }

    /// Iterates over the distinct values, in order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.keys()
    }
}

impl<T> Default for Counts<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}
