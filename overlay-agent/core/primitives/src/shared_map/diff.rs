//! Finds the differences between two [`SharedMap`]s without visiting the chunks that they share.

use std::{cmp::Ordering, iter};

use super::{Iter, SharedMap};

/// An entry that was added, removed or changed.
#[derive(Debug, PartialEq, Eq)]
pub struct Difference<'a, K, V> {
    pub key: &'a K,
    /// The earlier value, or `None` if the entry was added.
    pub old: Option<&'a V>,
    /// The later value, or `None` if the entry was removed.
    pub new: Option<&'a V>,
}

impl<K: Ord, V: PartialEq> SharedMap<K, V> {
    /// Iterates over the entries that differ between this map and `new`, in key order.
    ///
    /// If one map was derived from the other, this compares pointers, and the entries of the
    /// modified chunks. Unrelated maps are compared entry by entry.
    pub fn diff<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = Difference<'a, K, V>> {
        let is_same = self.ptr_eq(new);
        let (mut old, mut new) = (self.iter(), new.iter());
        iter::from_fn(move || match is_same {
            true => None,
            false => next_difference(&mut old, &mut new),
        })
    }
}

fn next_difference<'a, K: Ord, V: PartialEq>(
    old: &mut Iter<'a, K, V>,
    new: &mut Iter<'a, K, V>,
) -> Option<Difference<'a, K, V>> {
    loop {
        old.skip_shared(new);
        let (key, order) = match (old.peek_key(), new.peek_key()) {
            (None, None) => return None,
            (Some(key), None) => (key, Ordering::Less),
            (None, Some(key)) => (key, Ordering::Greater),
            (Some(first), Some(second)) => match first.cmp(second) {
                Ordering::Greater => (second, Ordering::Greater),
                order => (first, order),
            },
        };
        let take = |entries: &mut Iter<'a, K, V>, has_key: bool| match has_key {
            true => entries.next().map(|(_, value)| value),
            false => None,
        };
        let (old, new) = (take(old, order.is_le()), take(new, order.is_ge()));
        if old != new {
            return Some(Difference { key, old, new });
        }
    }
}
