//! A table of items, such as endpoints, that is replaced one owning node at a time and can be
//! searched by MAC address, IP address or name.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    net::IpAddr,
    sync::Arc,
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_primitives::shared_map::SharedMap;

/// A value in a network by which items can be found.
#[derive(Debug, Clone, Copy)]
pub enum LookupKey<'a> {
    Mac(Vni, MacAddr),
    Address(Vni, IpAddr),
    /// A DNS name. Its case is ignored.
    Name(Vni, &'a str),
}

impl LookupKey<'_> {
    /// Returns a 32-bit hash, in halves so that an entry of the index needs no padding.
    fn digest(self) -> Digest {
        let mut hasher = DefaultHasher::new();
        match self {
            Self::Mac(vni, mac) => (vni, mac).hash(&mut hasher),
            Self::Address(vni, address) => (vni, address).hash(&mut hasher),
            Self::Name(vni, name) => (vni, name.to_ascii_lowercase()).hash(&mut hasher),
        }
        let [a, b, c, d, ..] = hasher.finish().to_le_bytes();
        (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]))
    }
}

type Digest = (u16, u16);

/// An item of an [`OwnerTable`].
pub trait Indexed: Ord {
    fn lookup_keys(&self) -> impl Iterator<Item = LookupKey<'_>>;
}

/// The sorted items of each node. No list is empty.
pub type OwnerLists<T> = SharedMap<NodeId, Arc<Vec<T>>>;

/// The items of each node, with an index of their [`LookupKey`]s. A clone shares both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerTable<T> {
    lists: OwnerLists<T>,
    /// The number of items for each digest of a key and prefix of an owner's ID. Complete keys and
    /// IDs would need several times the memory. A collision, even a crafted one, only adds a node
    /// to the [candidates](Self::candidates). So does a count that has reached the maximum, where it
    /// stays.
    index: SharedMap<(Digest, u16), u16>,
    len: usize,
}

fn id_prefix(owner: &NodeId) -> u16 {
    let [a, b, ..] = *owner.as_bytes();
    u16::from_be_bytes([a, b])
}

impl<T: Indexed> OwnerTable<T> {
    pub const fn lists(&self) -> &OwnerLists<T> {
        &self.lists
    }

    /// Returns the total number of items.
    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over all items, sorted by owner.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeId, &T)> {
        let lists = self.lists.iter();
        lists.flat_map(|(owner, items)| items.iter().map(move |item| (owner, item)))
    }

    /// Returns the sorted items of one node.
    pub fn items_of(&self, owner: &NodeId) -> &[T] {
        self.lists.get(owner).map_or(&[], |items| items.as_slice())
    }

    /// Iterates over the nodes that may have an item with `key`, each with all its items. The caller
    /// must check the items.
    pub fn candidates<'a>(
        &'a self,
        key: LookupKey<'_>,
    ) -> impl Iterator<Item = (&'a NodeId, &'a [T])> + use<'a, T> {
        let entries = self.index.group(key.digest(), |(digest, _)| *digest);
        let owners = entries.flat_map(|((_, prefix), _)| self.lists.group(*prefix, id_prefix));
        owners.map(|(owner, items)| (owner, items.as_slice()))
    }

    /// Replaces the items of `owner`. Copies nothing if they are unchanged.
    pub fn set(&mut self, owner: NodeId, mut items: Vec<T>) {
        items.sort_unstable();
        items.dedup();
        if self.items_of(&owner) == items {
            return;
        }
        let old = self.lists.get(&owner).cloned().unwrap_or_default();
        let entry = |key: LookupKey<'_>| (key.digest(), id_prefix(&owner));
        for key in missing_from(&items, &old).flat_map(T::lookup_keys) {
            let entry = entry(key);
            let count = self.index.get(&entry).map(|count| match *count {
                u16::MAX => u16::MAX,
                count => count - 1,
            });
            self.index.set(entry, count.filter(|count| *count > 0));
        }
        for key in missing_from(&old, &items).flat_map(T::lookup_keys) {
            let entry = entry(key);
            let count = self
                .index
                .get(&entry)
                .map_or(1, |count| count.saturating_add(1));
            self.index.insert(entry, count);
        }
        self.len = self.len - old.len() + items.len();
        items.shrink_to_fit();
        match items.is_empty() {
            true => self.lists.remove(&owner),
            false => self.lists.insert(owner, Arc::new(items)),
        };
    }
}

/// Iterates over the `items` that are not in the sorted list `known`.
pub fn missing_from<'a, T: Ord>(known: &'a [T], items: &'a [T]) -> impl Iterator<Item = &'a T> {
    items.iter().filter(|it| known.binary_search(it).is_err())
}

impl<T> Default for OwnerTable<T> {
    fn default() -> Self {
        Self {
            lists: SharedMap::new(),
            index: SharedMap::new(),
            len: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use overlay_cluster::testing::{BLUE, vni};
    use proptest::prelude::*;

    use super::*;

    /// An item whose key is its first field, so that one owner can have a key several times.
    impl Indexed for (u8, u8) {
        fn lookup_keys(&self) -> impl Iterator<Item = LookupKey<'_>> {
            [LookupKey::Mac(vni(BLUE), MacAddr([self.0; 6]))].into_iter()
        }
    }

    /// Returns IDs of which every two have the same prefix.
    fn owner(n: u8) -> NodeId {
        let mut id = [n / 2; 16];
        id[15] = n;
        NodeId::from_bytes(id)
    }

    /// An item that has the same key as many times as its value specifies.
    impl Indexed for usize {
        fn lookup_keys(&self) -> impl Iterator<Item = LookupKey<'_>> {
            std::iter::repeat_n(LookupKey::Name(vni(BLUE), "web"), *self)
        }
    }

    #[test]
    fn owner_that_overflows_a_count_does_not_hide_another_owner() {
        let mut table = OwnerTable::<usize>::default();
        table.set(owner(0), vec![1]);
        table.set(owner(1), vec![usize::from(u16::MAX)]);
        table.set(owner(1), Vec::new());
        let found = table.candidates(LookupKey::Name(vni(BLUE), "web"));
        assert_eq!(Vec::from_iter(found.map(|(it, _)| *it)), [owner(0)]);
    }

    proptest! {
        #[test]
        fn index_finds_every_owner_of_a_key_and_keeps_no_stale_entry(
            changes in prop::collection::vec(
                (0..6_u8, prop::collection::vec((0..5_u8, 0..2_u8), 0..4)),
                0..40,
            ),
        ) {
            let mut table = OwnerTable::default();
            let mut model = BTreeMap::new();
            for (n, items) in changes {
                table.set(owner(n), items.clone());
                model.insert(n, items);
            }
            let mut rebuilt = OwnerTable::default();
            for (n, items) in &model {
                rebuilt.set(owner(*n), items.clone());
                for key in items.iter().flat_map(Indexed::lookup_keys) {
                    let found: BTreeSet<_> = table.candidates(key).map(|(it, _)| *it).collect();
                    prop_assert!(found.contains(&owner(*n)));
                }
            }
            prop_assert_eq!(table.len(), table.iter().count());
            prop_assert_eq!(table, rebuilt);
        }
    }
}
