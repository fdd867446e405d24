use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use proptest::prelude::*;

use super::*;

type Model = BTreeMap<u8, u8>;

fn to_model(map: &SharedMap<u8, u8>) -> Model {
    map.iter().map(|(key, value)| (*key, *value)).collect()
}

fn assert_diff(old: &(SharedMap<u8, u8>, Model), new: &(SharedMap<u8, u8>, Model)) {
    let keys: BTreeSet<_> = old.1.keys().chain(new.1.keys()).collect();
    let expected = keys.into_iter().map(|key| Difference {
        key,
        old: old.1.get(key),
        new: new.1.get(key),
    });
    let expected: Vec<_> = expected.filter(|it| it.old != it.new).collect();
    assert_eq!(old.0.diff(&new.0).collect::<Vec<_>>(), expected);
}

proptest! {
    #[test]
    fn behaves_like_a_btree_map_and_leaves_clones_unchanged(
        initial in prop::collection::vec((0..48_u8, 0..3_u8), 0..60),
        changes in prop::collection::vec((0..48_u8, prop::option::weighted(0.5, 0..3_u8)), 0..120),
        (first, last) in (0..24_u8, 24..48_u8),
        uses_set: bool,
    ) {
        let mut now: (SharedMap<_, _>, Model) =
            (initial.iter().copied().collect(), initial.into_iter().collect());
        let start = now.clone();
        for (key, value) in changes {
            let before = now.clone();
            let (map, model) = &mut now;
            match value {
                _ if uses_set => {
                    let known = match value {
                        Some(value) => model.insert(key, value),
                        None => model.remove(&key),
                    };
                    assert_eq!(map.set(key, value), known != value);
                    assert_eq!(map.ptr_eq(&before.0), known == value);
                }
                Some(value) => assert_eq!(map.insert(key, value), model.insert(key, value)),
                None => assert_eq!(map.remove(&key), model.remove(&key)),
            }
            assert!(map.iter().eq(model.iter()));
            assert_eq!((map.len(), map.get(&key)), (model.len(), model.get(&key)));
            assert!(map.range(first..last).eq(model.range(first..last)));
            assert!(map.range(first..=last).eq(model.range(first..=last)));
            assert!(map.group(2, |key| key / 8).eq(model.range(16..24)));
            assert!(map.group(key / 2, |key| key / 2).eq(model.range((key & !1)..=(key | 1))));
            for (last, section) in map.sections.iter() {
                assert!((1..=SECTION).contains(&section.len()));
                assert_eq!(*last, section[section.len() - 1].0);
                for (last, chunk) in section.iter() {
                    assert!((1..=CHUNK).contains(&chunk.len()));
                    assert_eq!(*last, chunk[chunk.len() - 1].0);
                }
            }
            assert_eq!(to_model(&before.0), before.1);
            assert_diff(&before, &now);
            assert_diff(&now, &start);
        }
        let bytes = postcard::to_vec(&now.0).unwrap();
        assert_eq!(bytes, postcard::to_vec(&now.1).unwrap());
        let mut updated = start.0;
        updated.update_to(&postcard::from_bytes(&bytes).unwrap());
        assert_eq!(to_model(&updated), now.1);
    }
}

#[test]
fn diff_compares_only_the_entries_of_modified_chunks() {
    #[derive(Clone)]
    struct Counted<'a>(&'a Cell<usize>);
    impl PartialEq for Counted<'_> {
        fn eq(&self, _: &Self) -> bool {
            self.0.set(self.0.get() + 1);
            true
        }
    }

    let comparisons = Cell::new(0);
    let entries = (0..1000).map(|key| (key * 2, Counted(&comparisons)));
    let old: SharedMap<_, _> = entries.collect();
    let mut new = old.clone();
    new.insert(501, Counted(&comparisons));
    new.remove(&1500);
    let changed: Vec<_> = old.diff(&new).map(|it| *it.key).collect();
    assert_eq!(changed, [501, 1500]);
    assert!(comparisons.get() <= 2 * CHUNK, "{}", comparisons.get());
}

#[test]
fn change_after_a_clone_leaves_the_chunks_of_other_sections_untouched() {
    let mut old = SharedMap::new();
    old.extend((0..1000).map(|key| (key * 2, ())));
    let mut new = old.clone();
    new.insert(501, ());
    let chunks = old.sections.iter().flat_map(|(_, section)| section.iter());
    let counted_twice = chunks.filter(|it| Arc::strong_count(&it.1) > 1).count();
    assert!(counted_twice < SECTION, "{counted_twice}");
    for key in 0..2000 {
        new.remove(&key);
    }
    assert!(new.sections.is_empty());
    assert!(old.keys().copied().eq((0..2000).step_by(2)));
}

#[test]
fn insertion_into_a_shared_chunk_leaves_no_spare_capacity() {
    let old = SharedMap::from([(1, ()), (3, ())]);
    let mut new = old.clone();
    new.insert(2, ());
    assert_eq!((old.len(), new.sections[0].1[0].1.capacity()), (2, 3));
}
