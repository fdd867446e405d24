//! Builds a table from a kernel dump without copying the entries that are already known. A large
//! cluster has tens of thousands of SAs, and a dump rarely finds a difference.

use overlay_primitives::shared_map::SharedMap;

/// An entry of a dump.
pub(super) enum Dumped<'a, K, V> {
    Known(&'a K, &'a V),
    Changed(Box<(K, V)>),
}

impl<'a, K: Ord, V: PartialEq> Dumped<'a, K, V> {
    pub(super) fn new(known: &'a SharedMap<K, V>, (key, value): (K, V)) -> Self {
        match known.range(&key..).next() {
            Some(entry) if entry == (&key, &value) => Self::Known(entry.0, entry.1),
            _ => Self::Changed(Box::new((key, value))),
        }
    }

    fn entry(&self) -> (&K, &V) {
        match self {
            Self::Known(key, value) => (*key, *value),
            Self::Changed(entry) => (&entry.0, &entry.1),
        }
    }
}

/// Returns the table of the `dumped` entries, which shares its unchanged entries with `known`. If a
/// key occurs more than once, its first value is kept and passed to `on_duplicate`.
pub(super) fn into_table<K: Ord + Clone, V: Clone + PartialEq>(
    known: &SharedMap<K, V>,
    mut dumped: Vec<Dumped<'_, K, V>>,
    on_duplicate: impl Fn(&mut V),
) -> SharedMap<K, V> {
    dumped.sort_by(|one, other| one.entry().0.cmp(other.entry().0));
    let mut table = known.clone();
    table.retain(|key, _| dumped.binary_search_by(|it| it.entry().0.cmp(key)).is_ok());
    for same in dumped.chunk_by(|one, other| one.entry().0 == other.entry().0) {
        if matches!(same, [Dumped::Known(..)]) {
            continue;
        }
        let (key, value) = same[0].entry();
        let mut value = value.clone();
        if same.len() > 1 {
            on_duplicate(&mut value);
        }
        table.set(key.clone(), Some(value));
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(known: &SharedMap<u8, i8>, dump: &[(u8, i8)]) -> SharedMap<u8, i8> {
        let dumped = dump.iter().map(|entry| Dumped::new(known, *entry));
        into_table(known, dumped.collect(), |value| *value = -*value)
    }

    #[test]
    fn unchanged_dump_shares_the_known_table() {
        let known = SharedMap::from([(1, 1), (2, 2)]);
        assert!(table(&known, &[(2, 2), (1, 1)]).ptr_eq(&known));
    }

    #[test]
    fn dump_adds_changes_and_removes_entries_and_marks_duplicates() {
        let known = SharedMap::from([(1, 1), (2, 2), (3, 3), (4, 4)]);
        let dump = [(4, 4), (0, 5), (2, 6), (4, 7), (3, 3)];
        let expected = SharedMap::from([(0, 5), (2, 6), (3, 3), (4, -4)]);
        assert_eq!(table(&known, &dump), expected);
    }
}
