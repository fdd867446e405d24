//! The set that corresponds to [`SharedMap`].

use std::{borrow::Borrow, fmt, iter::Map};

use super::{Iter, SharedMap};

/// A sorted set whose clones share unchanged items. Its methods work like those of `BTreeSet`.
pub struct SharedSet<T>(SharedMap<T, ()>);

/// An iterator over the items of a [`SharedSet`], in order.
pub type Items<'a, T> = Map<Iter<'a, T, ()>, fn((&'a T, &'a ())) -> &'a T>;

fn items<T>(entries: Iter<'_, T, ()>) -> Items<'_, T> {
    entries.map(|(item, ())| item)
}

impl<T> SharedSet<T> {
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Whether one set is an unmodified clone of the other.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }

    pub fn iter(&self) -> Items<'_, T> {
        items(self.0.iter())
    }

    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.0.contains_key(item)
    }

    /// See [`SharedMap::group`].
    pub fn group<G: Ord>(&self, wanted: G, locate: impl Fn(&T) -> G) -> Items<'_, T> {
        items(self.0.group(wanted, locate))
    }
}

impl<T: Ord + Clone> SharedSet<T> {
    /// Returns whether the item is new. Copies nothing if it is not.
    pub fn insert(&mut self, item: T) -> bool {
        self.0.set(item, Some(()))
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.0.remove(item).is_some()
    }

    /// Inserts or removes the item. Returns whether the set has changed.
    pub fn set(&mut self, item: T, is_member: bool) -> bool {
        self.0.set(item, is_member.then_some(()))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.0.retain(|item, ()| keep(item));
    }

    /// See [`SharedMap::update_to`].
    pub fn update_to(&mut self, new: &Self) {
        self.0.update_to(&new.0);
    }

    /// Iterates over the items that are in only one of the sets, each with `true` if it is in `new`.
    /// See [`SharedMap::diff`] for the cost.
    pub fn diff<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = (&'a T, bool)> {
        self.0.diff(&new.0).map(|it| (it.key, it.new.is_some()))
    }
}

impl<'a, T> IntoIterator for &'a SharedSet<T> {
    type Item = &'a T;
    type IntoIter = Items<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<T> Default for SharedSet<T> {
    fn default() -> Self {
        Self(SharedMap::new())
    }
}

impl<T> Clone for SharedSet<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Ord> PartialEq for SharedSet<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Ord> Eq for SharedSet<T> {}

impl<T: fmt::Debug> fmt::Debug for SharedSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self).finish()
    }
}

impl<T: Ord + Clone> FromIterator<T> for SharedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self(items.into_iter().map(|item| (item, ())).collect())
    }
}

impl<T: Ord + Clone> Extend<T> for SharedSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            self.insert(item);
        }
    }
}
