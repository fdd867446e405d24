//! Sorted collections for tables that grow with the cluster.
//!
//! A clone shares its entries with the original, and a change copies only the chunk that it
//! touches. Each stage between a gossip record and the kernel can therefore pass on a complete
//! table, while the next stage finds the changed entries with [`SharedMap::diff`].
//!
//! The chunks are grouped into sections. With a single list of chunks, the first change after a
//! clone would update thousands of reference counts in a large table. The last key of each chunk or
//! section is copied beside the pointer, so a search follows only one pointer per level.

mod diff;
mod iter;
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

pub use self::{diff::Difference, iter::Iter, set::SharedSet};

/// The usual limit for the number of entries in a chunk. Tests use small chunks, so that small tables
/// have several of them.
const CHUNK: usize = if cfg!(test) { 4 } else { 128 };
/// The largest number of chunks in a section.
const SECTION: usize = if cfg!(test) { 4 } else { 32 };
/// The largest number of entries at which a map can afford the memory for shorter chunks.
const SMALL_MAP: usize = 16_384;
/// The number of entries by which a chunk's allocation grows. Doubling would waste too much memory.
const GROWTH: usize = 4;
/// The number of entries that [`SharedMap::group`] scans before it searches for a group's end.
const SMALL_GROUP: usize = 8;

#[cfg(any(test, feature = "testing"))]
thread_local! {
    /// The number of lookups plus the number of iterated entries. Tests use it to measure work.
    pub static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    /// Makes this thread use tiny chunks, so that [`VISITS`] does not depend on chunk boundaries.
    pub static USES_TINY_CHUNKS: std::cell::Cell<bool> = const { std::cell::Cell::new(cfg!(test)) };
}

/// Items that are sorted by key.
type List<K, T> = Arc<Vec<(K, T)>>;
/// A chunk or a section, with its last key.
type Part<K, T> = (K, List<K, T>);
type Chunk<K, V> = List<K, V>;
type Section<K, V> = List<K, Chunk<K, V>>;
/// The indices of a section, of a chunk in that section, and of an entry in that chunk. The end of
/// the map is the start of the section after the last one.
type Position = (usize, usize, usize);

/// A sorted map whose clones share unchanged entries. Its methods work like those of `BTreeMap`.
pub struct SharedMap<K, V> {
    /// The entries in key order. No section or chunk is empty.
    sections: List<K, Section<K, V>>,
    len: usize,
}

impl<K, V> SharedMap<K, V> {
    pub fn new() -> Self {
        Self {
            sections: Arc::default(),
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
        Arc::ptr_eq(&self.sections, &other.sections)
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        self.iter_between((0, 0, 0), (self.sections.len(), 0, 0))
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the number of entries at which a chunk is full, in a map of `len` entries.
    ///
    /// Copying or freeing a list costs a cache miss for each pointer in it. Chunks are therefore
    /// short if their entries own memory. Tiny entries get long chunks, which need fewer pointers.
    fn chunk_len(len: usize) -> usize {
        #[cfg(any(test, feature = "testing"))]
        if USES_TINY_CHUNKS.get() {
            return 4;
        }
        match std::mem::needs_drop::<(K, V)>() {
            true if len <= SMALL_MAP => CHUNK / 4,
            false if size_of::<(K, V)>() <= size_of::<u64>() => CHUNK * 4,
            _ => CHUNK,
        }
    }

    fn iter_between(&self, next: Position, end: Position) -> Iter<'_, K, V> {
        Iter::new(self.sections.as_slice(), next, end)
    }

    /// Returns the entry at a position, or `None` at the end of the map.
    fn entry_at(&self, (section, chunk, entry): Position) -> Option<&(K, V)> {
        Some(&self.sections.get(section)?.1[chunk].1[entry])
    }

    /// Returns the position of the first entry whose key is not `is_before` the wanted one.
    fn partition_point(&self, is_before: impl Fn(&K) -> bool) -> Position {
        #[cfg(any(test, feature = "testing"))]
        VISITS.set(VISITS.get() + 1);
        let section = self.sections.partition_point(|(last, _)| is_before(last));
        let Some((_, chunks)) = self.sections.get(section) else {
            return (section, 0, 0);
        };
        // The last chunk is known not to end before the key.
        let chunk = chunks[..chunks.len() - 1].partition_point(|(last, _)| is_before(last));
        let entry = chunks[chunk].1.partition_point(|(key, _)| is_before(key));
        (section, chunk, entry)
    }

    /// Returns the position of `key`, or else the position at which it belongs.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let position = self.partition_point(|it| it.borrow() < key);
        match self.entry_at(position) {
            Some(entry) if entry.0.borrow() == key => Ok(position),
            _ => Err(position),
        }
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.entry_at(self.search(key).ok()?)?.1)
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
        let is_member = |entry: &(K, V)| locate(&entry.0) == wanted;
        if !self.entry_at(start).is_some_and(is_member) {
            return self.iter_between(start, start);
        }
        // Most groups are small and end in the same chunk, which saves the second search.
        let (section, chunk, entry) = start;
        let rest = &self.sections[section].1[chunk].1[entry..];
        let end = match rest.iter().take(SMALL_GROUP).position(|it| !is_member(it)) {
            Some(len) => (section, chunk, entry + len),
            None => self.partition_point(|key| locate(key) <= wanted),
        };
        self.iter_between(start, end)
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    fn section_mut(&mut self, section: usize) -> &mut Vec<Part<K, V>> {
        Arc::make_mut(&mut Arc::make_mut(&mut self.sections)[section].1)
    }

    fn value_mut(&mut self, (section, chunk, entry): Position) -> &mut V {
        &mut Arc::make_mut(&mut self.section_mut(section)[chunk].1)[entry].1
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let position = self.search(key).ok()?;
        Some(self.value_mut(position))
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
        let sections = Arc::make_mut(&mut self.sections).iter_mut();
        let chunks = sections.flat_map(|(_, section)| Arc::make_mut(section).iter_mut());
        chunks.flat_map(|(_, chunk)| Arc::make_mut(chunk).iter_mut().map(|(_, value)| value))
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(position) => Some(std::mem::replace(self.value_mut(position), value)),
            Err(position) => {
                self.insert_at(position, key, value);
                None
            }
        }
    }

    fn insert_at(&mut self, (mut section, mut chunk, entry): Position, key: K, value: V) {
        let sections = Arc::make_mut(&mut self.sections);
        if sections.is_empty() {
            *sections = vec![(key.clone(), Arc::default())];
        } else if section == sections.len() {
            section -= 1;
            chunk = sections[section].1.len();
        }
        let chunks = Arc::make_mut(&mut sections[section].1);
        let (chunk, entry) = make_room(chunks, (chunk, entry), &key, Self::chunk_len(self.len));
        reserve_one(&mut chunks[chunk].1).insert(entry, (key, value));
        update_last_key(&mut chunks[chunk]);
        update_last_key(&mut sections[section]);
        if sections[section].1.len() > SECTION {
            split(sections, section);
        }
        self.len += 1;
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let position = self.search(key).ok()?;
        Some(self.remove_at(position))
    }

    fn remove_at(&mut self, (section, chunk, entry): Position) -> V {
        let sections = Arc::make_mut(&mut self.sections);
        let chunks = Arc::make_mut(&mut sections[section].1);
        let entries = Arc::make_mut(&mut chunks[chunk].1);
        let (_, value) = entries.remove(entry);
        if entries.capacity() > entries.len() + 2 * GROWTH {
            entries.shrink_to_fit();
        }
        after_removal(chunks, chunk, Self::chunk_len(self.len));
        after_removal(sections, section, SECTION);
        self.len -= 1;
        value
    }

    /// Removes the entries that `keep` rejects. Chunks without such an entry stay shared.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let rejected = self.iter().filter(|(key, value)| !keep(key, value));
        for key in rejected.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }
}

/// Returns the indices of a chunk with room for `key` and of an entry in it, which are equivalent to
/// the given ones.
fn make_room<K: Ord + Clone, V: Clone>(
    chunks: &mut Vec<Part<K, V>>,
    (chunk, entry): (usize, usize),
    key: &K,
    max_len: usize,
) -> (usize, usize) {
    if chunk == chunks.len() {
        // Keys that arrive in order fill one chunk after another.
        return match chunks.last() {
            Some((_, last)) if last.len() < max_len => (chunk - 1, last.len()),
            _ => {
                chunks.push((key.clone(), Arc::default()));
                (chunk, 0)
            }
        };
    }
    if chunks[chunk].1.len() < max_len {
        return (chunk, entry);
    }
    split(chunks, chunk);
    match entry.checked_sub(chunks[chunk].1.len()) {
        Some(entry) => (chunk + 1, entry),
        None => (chunk, entry),
    }
}

/// Returns the entries of a chunk for modification, with capacity for one more.
fn reserve_one<T: Clone>(chunk: &mut Arc<Vec<T>>) -> &mut Vec<T> {
    if Arc::strong_count(chunk) > 1 {
        // The chunk is usually shared again before its next change, so spare capacity would never
        // be used.
        let mut copy = Vec::with_capacity(chunk.len() + 1);
        copy.extend_from_slice(chunk.as_slice());
        *chunk = Arc::new(copy);
    }
    let entries = Arc::make_mut(chunk);
    if entries.len() == entries.capacity() {
        entries.reserve_exact(GROWTH);
    }
    entries
}

/// Returns a chunk or a section with the given items, of which there must be at least one.
fn new_part<K: Clone, T>(items: Vec<(K, T)>) -> Part<K, T> {
    (items[items.len() - 1].0.clone(), Arc::new(items))
}

/// Corrects the last key of a chunk or a section whose items have changed.
fn update_last_key<K: Ord + Clone, T>((last, items): &mut Part<K, T>) {
    if let Some((key, _)) = items.last()
        && *key != *last
    {
        last.clone_from(key);
    }
}

/// Splits a chunk or a section in half.
fn split<K: Ord + Clone, T: Clone>(parts: &mut Vec<Part<K, T>>, index: usize) {
    let middle = parts[index].1.len() / 2;
    let first = Arc::make_mut(&mut parts[index].1);
    let second = first.split_off(middle);
    first.shrink_to_fit();
    update_last_key(&mut parts[index]);
    parts.insert(index + 1, new_part(second));
}

/// Updates a chunk or a section that has lost an item. An empty part is removed, and small neighbors
/// are merged. This keeps the number of parts proportional to the number of entries.
fn after_removal<K: Ord + Clone, T: Clone>(
    parts: &mut Vec<Part<K, T>>,
    index: usize,
    max_len: usize,
) {
    if parts[index].1.is_empty() {
        parts.remove(index);
        return;
    }
    update_last_key(&mut parts[index]);
    let is_small_pair = |first: &usize| {
        let second = parts.get(first + 1);
        second.is_some_and(|(_, second)| parts[*first].1.len() + second.len() <= max_len / 2)
    };
    if let Some(first) = (index.saturating_sub(1)..=index).find(is_small_pair) {
        let (last, second) = parts.remove(first + 1);
        parts[first].0 = last;
        Arc::make_mut(&mut parts[first].1).extend(Arc::unwrap_or_clone(second));
    }
}

/// Divides `items` into chunks or sections of `max_len` items. The last one can be shorter.
fn divide<K: Clone, T>(items: Vec<(K, T)>, max_len: usize) -> Vec<Part<K, T>> {
    let count = items.len().div_ceil(max_len);
    let mut items = items.into_iter();
    let parts = (0..count).map(|_| items.by_ref().take(max_len).collect::<Vec<_>>());
    parts.map(new_part).collect()
}

impl<K: Ord + Clone, V: Clone + PartialEq> SharedMap<K, V> {
    /// Inserts `value`, or removes the entry if `value` is `None`. Copies nothing if the entry is
    /// already as requested. Returns whether the map has changed.
    pub fn set(&mut self, key: K, value: Option<V>) -> bool {
        let found = self.search(&key);
        let known = found.ok().and_then(|position| self.entry_at(position));
        if known.map(|(_, known)| known) == value.as_ref() {
            return false;
        }
        match (found, value) {
            (Ok(position), Some(value)) => *self.value_mut(position) = value,
            (Ok(position), None) => drop(self.remove_at(position)),
            (Err(position), Some(value)) => self.insert_at(position, key, value),
            (Err(_), None) => {}
        }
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
            sections: self.sections.clone(),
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
impl<K: Ord + Clone, V> FromIterator<(K, V)> for SharedMap<K, V> {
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
        Self {
            len,
            sections: Arc::new(divide(divide(entries, Self::chunk_len(len)), SECTION)),
        }
    }
}

impl<K: Ord + Clone, V, const N: usize> From<[(K, V); N]> for SharedMap<K, V> {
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

impl<'de, K: Deserialize<'de> + Ord + Clone, V: Deserialize<'de>> Deserialize<'de>
    for SharedMap<K, V>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = std::collections::BTreeMap::<K, V>::deserialize(deserializer)?;
        Ok(entries.into_iter().collect())
    }
}
