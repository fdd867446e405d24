//! Typed access to the longest-prefix-match tries, such as `prefixes` and `policy_rules`.

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use aya::maps::{LpmTrie, Map, MapData, MapError, lpm_trie::Key};
use bytemuck::Pod;
use overlay_dataplane::objects::Change;
use overlay_primitives::shared_map::SharedMap;

use super::{
    error::BpfError,
    pin_root::PinRoot,
    table::{errno, to_array},
};

/// Size of the prefix length with which every key starts.
pub(super) const LENGTH_SIZE: usize = size_of::<u32>();

macro_rules! trie {
    ($key:ty => $value:ty) => {
        Trie<$key, $value, { size_of::<$key>() - LENGTH_SIZE }, { size_of::<$value>() }>
    };
}

pub(super) use trie;

/// An LPM trie with values `V` of `VS` bytes. A key `K` consists of the prefix length and `KS`
/// bytes of data.
pub struct Trie<K, V, const KS: usize, const VS: usize> {
    name: &'static str,
    /// `None` for the data plane of an older release, which lacks the map but must still open so
    /// that the agent can take it over.
    map: Option<LpmTrie<MapData, [u8; KS], [u8; VS]>>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V, const KS: usize, const VS: usize> fmt::Debug for Trie<K, V, KS, VS> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Trie").field(&self.name).finish()
    }
}

impl<K: Pod + Ord, V: Pod, const KS: usize, const VS: usize> Trie<K, V, KS, VS> {
    pub(super) fn open(pins: &PinRoot, name: &'static str) -> Result<Self, BpfError> {
        const {
            assert!(size_of::<K>() == LENGTH_SIZE + KS && size_of::<V>() == VS);
        }
        let mut map = None;
        if pins.has_map(name) {
            let trie = Map::from_map_data(pins.open_map(name)?).and_then(LpmTrie::try_from);
            map = Some(trie.map_err(BpfError::map("open", name))?);
        }
        Ok(Self {
            name,
            map,
            types: PhantomData,
        })
    }

    pub fn read(&self) -> Result<BTreeMap<K, V>, BpfError> {
        self.entries().collect()
    }

    /// Reads all entries. The result shares the unchanged entries with `known`.
    pub fn read_reusing(&self, known: &SharedMap<K, V>) -> Result<SharedMap<K, V>, BpfError>
    where
        V: PartialEq,
    {
        let found: SharedMap<K, V> = self.entries().collect::<Result<_, _>>()?;
        if known.is_empty() {
            return Ok(found);
        }
        let mut entries = known.clone();
        entries.update_to(&found);
        Ok(entries)
    }

    /// Like [`Table::differs`](super::Table::differs). A trie has no exact lookup, so a shorter
    /// prefix with the same value can be mistaken for the entry.
    pub fn differs(&self, [before, observed, now]: [&SharedMap<K, V>; 3]) -> Result<bool, BpfError>
    where
        V: PartialEq,
    {
        for suspect in before.diff(observed) {
            let expected = now.get(suspect.key);
            if suspect.new == expected {
                continue;
            }
            let found = self.longest_match(suspect.key)?;
            let differs = match expected {
                Some(_) => found.as_ref() != expected,
                None => found.as_ref() == suspect.new,
            };
            if differs {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn longest_match(&self, key: &K) -> Result<Option<V>, BpfError> {
        let Some(trie) = &self.map else {
            return Ok(None);
        };
        match trie.get(&Self::encode(key), 0) {
            Ok(value) => Ok(Some(bytemuck::pod_read_unaligned(&value))),
            Err(MapError::KeyNotFound) => Ok(None),
            Err(error) => Err(BpfError::map("look up an entry in", self.name)(error)),
        }
    }

    fn encode(key: &K) -> Key<[u8; KS]> {
        let (length, bytes) = bytemuck::bytes_of(key).split_at(LENGTH_SIZE);
        let mut data = [0; KS];
        data.copy_from_slice(bytes);
        Key::new(bytemuck::pod_read_unaligned(length), data)
    }

    fn entries(&self) -> impl Iterator<Item = Result<(K, V), BpfError>> {
        self.map.iter().flat_map(LpmTrie::iter).map(move |entry| {
            let (prefix, value) = entry.map_err(BpfError::map("read", self.name))?;
            let mut key = K::zeroed();
            let (length, data) = bytemuck::bytes_of_mut(&mut key).split_at_mut(LENGTH_SIZE);
            length.copy_from_slice(&prefix.prefix_len().to_ne_bytes());
            data.copy_from_slice(&prefix.data());
            Ok((key, bytemuck::pod_read_unaligned(&value)))
        })
    }

    pub fn apply_change(&mut self, change: &Change<K, V>) -> Result<(), BpfError> {
        let name = self.name;
        let trie = (self.map.as_mut()).ok_or(BpfError::missing_map(name))?;
        let key = Self::encode(change.key());
        let result = match change.value() {
            Some(value) => trie.insert(&key, &to_array::<V, VS>(value), 0),
            None => trie.remove(&key),
        };
        match errno(&result) {
            Some(libc::ENOENT) => Ok(()),
            _ => result.map_err(BpfError::map("write to", name)),
        }
    }
}
