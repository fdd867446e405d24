//! Generic types for comparing two tables of kernel objects and for changing a single object.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, ptr,
};

use overlay_primitives::shared_map::{SharedMap, SharedSet};

/// A change to the kernel object with key `K`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change<K, V = ()> {
    /// Creates the object, or updates it to this value.
    Set(K, V),
    Remove(K),
}

impl<K, V> Change<K, V> {
    pub const fn key(&self) -> &K {
        match self {
            Self::Set(key, _) | Self::Remove(key) => key,
        }
    }

    /// Returns the object's new value, or `None` if the object is removed.
    pub const fn value(&self) -> Option<&V> {
        match self {
            Self::Set(_, value) => Some(value),
            Self::Remove(_) => None,
        }
    }
}

/// A change that other software has made to an object since the agent last updated it.
#[derive(Debug, Clone, Copy)]
pub enum Drift<'a, V> {
    Removed(&'a V),
    /// The expected value and the observed value.
    Changed(&'a V, &'a V),
    Appeared(&'a V),
}

impl<V> fmt::Display for Drift<'_, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Removed(_) => "was removed",
            Self::Changed(..) => "was changed",
            Self::Appeared(_) => "appeared",
        })
    }
}

/// A collection of the kernel objects of one kind, indexed by key.
pub trait ObjectTable: PartialEq {
    type Key: PartialEq + Clone;
    type Value: PartialEq + Clone;

    fn value(&self, key: &Self::Key) -> Option<&Self::Value>;

    fn entries(&self) -> impl Iterator<Item = (&Self::Key, &Self::Value)>;

    fn apply(&mut self, change: &Change<Self::Key, Self::Value>);

    /// Returns the entries of `self` that are missing from `current` or have a different value
    /// there.
    fn entries_to_set(&self, current: &Self) -> Vec<(Self::Key, Self::Value)> {
        // Fast path: the large tables rarely differ, and comparing them takes at most one pass.
        if ptr::eq(self, current) || self == current {
            return Vec::new();
        }
        self.entries()
            .filter(|(key, value)| current.value(key) != Some(value))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    /// Returns the keys that are in `current` but not in `self`.
    fn keys_to_remove(&self, current: &Self) -> Vec<Self::Key> {
        let keys = self.entries().map(|(key, _)| key);
        let others = || current.entries().map(|(key, _)| key);
        if ptr::eq(self, current) || keys.eq(others()) {
            return Vec::new();
        }
        others()
            .filter(|key| self.value(key).is_none())
            .cloned()
            .collect()
    }

    /// Calls `alarm` for each object that differs between `self` (the expected state) and
    /// `observed`, and collects the returned messages.
    fn alarms(
        &self,
        observed: &Self,
        alarm: impl Fn(&Self::Key, Drift<'_, Self::Value>) -> Option<String>,
    ) -> Vec<String> {
        if ptr::eq(self, observed) || self == observed {
            return Vec::new();
        }
        let changed = self.entries().filter_map(|(key, value)| {
            let drift = match observed.value(key) {
                None => Drift::Removed(value),
                Some(now) if now != value => Drift::Changed(value, now),
                Some(_) => return None,
            };
            alarm(key, drift)
        });
        let appeared = observed
            .entries()
            .filter(|(key, _)| self.value(key).is_none())
            .filter_map(|(key, value)| alarm(key, Drift::Appeared(value)));
        changed.chain(appeared).collect()
    }
}

impl<K: Ord + Clone, V: PartialEq + Clone> ObjectTable for BTreeMap<K, V> {
    type Key = K;
    type Value = V;

    fn value(&self, key: &K) -> Option<&V> {
        self.get(key)
    }

    fn entries(&self) -> impl Iterator<Item = (&K, &V)> {
        self.iter()
    }

    fn apply(&mut self, change: &Change<K, V>) {
        match change {
            Change::Set(key, value) => self.insert(key.clone(), value.clone()),
            Change::Remove(key) => self.remove(key),
        };
    }
}

impl<K: Ord + Clone> ObjectTable for BTreeSet<K> {
    type Key = K;
    type Value = ();

    fn value(&self, key: &K) -> Option<&()> {
        self.contains(key).then_some(&())
    }

    fn entries(&self) -> impl Iterator<Item = (&K, &())> {
        self.iter().map(|key| (key, &()))
    }

    fn apply(&mut self, change: &Change<K>) {
        match change {
            Change::Set(key, ()) => self.insert(key.clone()),
            Change::Remove(key) => self.remove(key),
        };
    }
}

impl<K: Ord + Clone, V: PartialEq + Clone> ObjectTable for SharedMap<K, V> {
    type Key = K;
    type Value = V;

    fn value(&self, key: &K) -> Option<&V> {
        self.get(key)
    }

    fn entries(&self) -> impl Iterator<Item = (&K, &V)> {
        self.iter()
    }

    fn apply(&mut self, change: &Change<K, V>) {
        self.set(change.key().clone(), change.value().cloned());
    }

    fn entries_to_set(&self, current: &Self) -> Vec<(K, V)> {
        let changed = current.diff(self);
        changed
            .filter_map(|it| Some((it.key.clone(), it.new?.clone())))
            .collect()
    }

    fn keys_to_remove(&self, current: &Self) -> Vec<K> {
        let removed = current.diff(self).filter(|it| it.new.is_none());
        removed.map(|it| it.key.clone()).collect()
    }
}

impl<K: Ord + Clone> ObjectTable for SharedSet<K> {
    type Key = K;
    type Value = ();

    fn value(&self, key: &K) -> Option<&()> {
        self.contains(key).then_some(&())
    }

    fn entries(&self) -> impl Iterator<Item = (&K, &())> {
        self.iter().map(|key| (key, &()))
    }

    fn apply(&mut self, change: &Change<K>) {
        match change {
            Change::Set(key, ()) => self.insert(key.clone()),
            Change::Remove(key) => self.remove(key),
        };
    }

    fn entries_to_set(&self, current: &Self) -> Vec<(K, ())> {
        let added = current.diff(self).filter(|(_, is_added)| *is_added);
        added.map(|(key, _)| (key.clone(), ())).collect()
    }

    fn keys_to_remove(&self, current: &Self) -> Vec<K> {
        let removed = current.diff(self).filter(|(_, is_added)| !is_added);
        removed.map(|(key, _)| key.clone()).collect()
    }
}

/// A table for a kind of object that exists at most once.
impl<V: PartialEq + Clone> ObjectTable for Option<V> {
    type Key = ();
    type Value = V;

    fn value(&self, (): &()) -> Option<&V> {
        self.as_ref()
    }

    fn entries(&self) -> impl Iterator<Item = (&(), &V)> {
        self.iter().map(|value| (&(), value))
    }

    fn apply(&mut self, change: &Change<(), V>) {
        *self = change.value().cloned();
    }
}
