//! Sorted collections for tables that grow with the cluster.
//!
//! A clone shares its entries with the original, and a change copies only the chunk that it
//! touches. Each stage between a gossip record and the kernel can therefore pass on a complete
//! table, while the next stage finds the changed entries with [`SharedMap::diff`].

mod diff;
mod set;
#[cfg(test)]
mod tests;

use std::{
    borrow::Borrow,
    fmt,
    ops::{Bound, Index, RangeBounds},
    sync::Arc,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeMap as _};

pub use self::{diff::Difference, set::SharedSet};

/// The largest number of entries in a chunk. Tests use small chunks, so that small tables have
/// several of them.
const CHUNK: usize = if cfg!(test) { 4 } else { 128 };
/// The number of entries by which a chunk's allocation grows. Doubling would waste too much memory.
const GROWTH: usize = 8;

#[cfg(test)]
thread_local! {
    /// The number of lookups plus the number of iterated entries. Tests use it to measure work.
    pub(crate) static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

type Chunk<K, V> = Arc<Vec<(K, V)>>;
/// The index of a chunk, and the index of an entry in that chunk.
type Position = (usize, usize);

/// A sorted map whose clones share unchanged entries. Its methods work like those of `BTreeMap`.
pub struct SharedMap<K, V> {
    /// The entries in key order. No chunk is empty.
    chunks: Arc<Vec<Chunk<K, V>>>,
    len: usize,
}

impl<K, V> SharedMap<K, V> {
    pub fn new() -> Self {
        Self {
            chunks: Arc::default(),
            len: 0,
        }
    }

    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// Whether one map is an unmodified clone of the other.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.chunks, &other.chunks)
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        self.iter_between((0, 0), (self.chunks.len(), 0))
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    fn iter_between(&self, next: Position, end: Position) -> Iter<'_, K, V> {
        let chunks = self.chunks.as_slice();
        Iter { chunks, next, end }
    }

    /// Returns the position of the first entry whose key is not `is_before` the wanted one.
    fn partition_point(&self, is_before: impl Fn(&K) -> bool) -> Position {
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        let ends_before = |chunk: &Chunk<K, V>| chunk.last().is_some_and(|it| is_before(&it.0));
        let chunk = self.chunks.partition_point(ends_before);
        let entries = self.chunks.get(chunk);
        let entry = entries.map_or(0, |it| it.partition_point(|(key, _)| is_before(key)));
        (chunk, entry)
    }

    /// Returns the position of `key`, or else the position at which it belongs.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let (chunk, entry) = self.partition_point(|it| it.borrow() < key);
        match self.chunks.get(chunk) {
            Some(entries) if entries[entry].0.borrow() == key => Ok((chunk, entry)),
            _ => Err((chunk, entry)),
        }
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, entry) = self.search(key).ok()?;
        Some(&self.chunks[chunk][entry].1)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V>
    where
        K: Ord,
    {
        let start = self.partition_point(|key| match range.start_bound() {
            Bound::Included(first) => key < first,
            Bound::Excluded(before) => key <= before,
            Bound::Unbounded => false,
        });
        let end = self.partition_point(|key| match range.end_bound() {
            Bound::Included(last) => key <= last,
            Bound::Excluded(after) => key < after,
            Bound::Unbounded => true,
        });
        self.iter_between(start, end)
    }

    /// Iterates over the entries whose keys `locate` maps to `wanted`. The order of the keys must
    /// agree with the order of their results, as it does for the first fields of a key.
    pub fn group<G: Ord>(&self, wanted: G, locate: impl Fn(&K) -> G) -> Iter<'_, K, V> {
        let start = self.partition_point(|key| locate(key) < wanted);
        let end = self.partition_point(|key| locate(key) <= wanted);
        self.iter_between(start, end)
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    fn chunk_mut(&mut self, chunk: usize) -> &mut Vec<(K, V)> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.chunks)[chunk])
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (chunk, entry) = self.search(key).ok()?;
        Some(&mut self.chunk_mut(chunk)[entry].1)
    }

    /// Returns the value for `key`, after inserting the default value if the key is missing.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        self.get_mut(&key).expect("the key was inserted")
    }

    /// Iterates over the values for modification. This copies every shared chunk, so prefer
    /// [`Self::get_mut`] if only a few values change.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let chunks = Arc::make_mut(&mut self.chunks).iter_mut();
        chunks.flat_map(|chunk| Arc::make_mut(chunk).iter_mut().map(|(_, value)| value))
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (chunk, entry) = match self.search(&key) {
            Ok((chunk, entry)) => {
                let known = &mut self.chunk_mut(chunk)[entry].1;
                return Some(std::mem::replace(known, value));
            }
            Err(position) => self.make_room(position),
        };
        let entries = self.chunk_mut(chunk);
        if entries.len() == entries.capacity() {
            entries.reserve_exact(GROWTH);
        }
        entries.insert(entry, (key, value));
        self.len += 1;
        None
    }

    /// Returns a position that is equivalent to the given one, in a chunk that is not full.
    fn make_room(&mut self, (chunk, entry): Position) -> Position {
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunk == chunks.len() {
            // Keys that arrive in order fill one chunk after another.
            return match chunks.last() {
                Some(last) if last.len() < CHUNK => (chunk - 1, last.len()),
                _ => {
                    chunks.push(Arc::default());
                    (chunk, 0)
                }
            };
        }
        if chunks[chunk].len() < CHUNK {
            return (chunk, entry);
        }
        let first = Arc::make_mut(&mut chunks[chunk]);
        let second = first.split_off(CHUNK / 2);
        first.shrink_to_fit();
        chunks.insert(chunk + 1, Arc::new(second));
        match entry.checked_sub(CHUNK / 2) {
            Some(entry) => (chunk + 1, entry),
            None => (chunk, entry),
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (chunk, entry) = self.search(key).ok()?;
        let entries = self.chunk_mut(chunk);
        let (_, value) = entries.remove(entry);
        if entries.capacity() > entries.len() + 2 * GROWTH {
            entries.shrink_to_fit();
        }
        self.len -= 1;
        self.merge_if_small(chunk);
        Some(value)
    }

    /// Removes the chunk if it is empty, and merges it with a neighbor if both are small. This keeps
    /// the number of chunks proportional to the number of entries.
    fn merge_if_small(&mut self, chunk: usize) {
        let chunks = Arc::make_mut(&mut self.chunks);
        if chunks[chunk].is_empty() {
            chunks.remove(chunk);
            return;
        }
        let is_small_pair = |first: &usize| {
            let second = chunks.get(first + 1);
            second.is_some_and(|second| chunks[*first].len() + second.len() <= CHUNK / 2)
        };
        if let Some(first) = (chunk.saturating_sub(1)..=chunk).find(is_small_pair) {
            let second = Arc::unwrap_or_clone(chunks.remove(first + 1));
            Arc::make_mut(&mut chunks[first]).extend(second);
        }
    }

    /// Removes the entries that `keep` rejects. Chunks without such an entry stay shared.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let rejected = self.iter().filter(|(key, value)| !keep(key, value));
        for key in rejected.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> SharedMap<K, V> {
    /// Inserts `value`, or removes the entry if `value` is `None`. Copies nothing if the entry is
    /// already as requested. Returns whether the map has changed.
    pub fn set(&mut self, key: K, value: Option<V>) -> bool {
        if self.get(&key) == value.as_ref() {
            return false;
        }
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove(&key),
        };
        true
    }

    /// Makes this map equal to `new` by changing only the entries that differ. Unlike an assignment,
    /// this keeps the other entries shared with earlier clones, so later diffs stay fast.
    pub fn update_to(&mut self, new: &Self) {
        let old = self.clone();
        for Difference { key, new, .. } in old.diff(new) {
            self.set(key.clone(), new.cloned());
        }
    }
}

/// An iterator over the entries of a [`SharedMap`], in key order.
pub struct Iter<'a, K, V> {
    chunks: &'a [Chunk<K, V>],
    next: Position,
    end: Position,
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.next >= self.end {
            return None;
        }
        let (chunk, entry) = self.next;
        let entries = &self.chunks[chunk];
        self.next = match entry + 1 < entries.len() {
            true => (chunk, entry + 1),
            false => (chunk + 1, 0),
        };
        let (key, value) = &entries[entry];
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        Some((key, value))
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<'a, K, V> IntoIterator for &'a SharedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Clone for SharedMap<K, V> {
    fn clone(&self) -> Self {
        Self {
            chunks: self.chunks.clone(),
            len: self.len,
        }
    }
}

impl<K: Ord, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.diff(other).next().is_none()
    }
}

impl<K: Ord, V: Eq> Eq for SharedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SharedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map contains the key")
    }
}

/// If a key occurs more than once, its last value is kept.
impl<K: Ord, V> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut entries: Vec<_> = entries.into_iter().collect();
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        entries.dedup_by(|later, kept| {
            let is_same_key = later.0 == kept.0;
            if is_same_key {
                std::mem::swap(later, kept);
            }
            is_same_key
        });
        let len = entries.len();
        let mut entries = entries.into_iter();
        let chunks = (0..len.div_ceil(CHUNK)).map(|_| entries.by_ref().take(CHUNK).collect());
        Self {
            chunks: Arc::new(chunks.map(Arc::new).collect()),
            len,
        }
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for SharedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

/// The serialized form is the same as that of a `BTreeMap`.
impl<K: Serialize, V: Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Postcard needs the length in advance.
        let mut map = serializer.serialize_map(Some(self.len))?;
        for (key, value) in self {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for SharedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = std::collections::BTreeMap::<K, V>::deserialize(deserializer)?;
        Ok(entries.into_iter().collect())
    }
}
