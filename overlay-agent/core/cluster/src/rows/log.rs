//! The table of manager-written rows in the cluster state.
//!
//! Writes use optimistic concurrency. Each write lists the row versions that it is based on, and is
//! rejected if any of those rows has changed.

use std::collections::BTreeMap;

use compact_str::CompactString;
use overlay_primitives::{shared_map::SharedMap, text::visible::is_control};
use serde::{Deserialize, Serialize};

use super::{ManagerRowValue, RowFields, RowKey, RowReaders, RowSubject};

/// Maximum number of manager-written rows in a cluster.
pub const MAX_ROWS: usize = 65_536;
/// The maximum number of rows in releases before [`LARGE_TABLES_RELEASE`].
pub const SMALL_TABLE_ROWS: usize = 8192;
/// The first release that supports more than [`SMALL_TABLE_ROWS`] rows, and that can enlarge its BPF
/// maps.
pub const LARGE_TABLES_RELEASE: (u32, u32) = (0, 5);
/// Maximum size in bytes of a table with more than [`SMALL_TABLE_ROWS`] rows. A smaller table can
/// reach the same size, so views, snapshots and backups have room for it.
pub const MAX_TOTAL_LEN: usize = SMALL_TABLE_ROWS * MAX_VALUE_LEN;
/// Maximum length of a row's JSON value, in bytes.
pub const MAX_VALUE_LEN: usize = 4096;
/// Maximum length of a row's kind or name, in bytes.
pub const MAX_NAME_LEN: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The revision of the cluster state at which the row was last written.
    pub version: u64,
    pub readers: RowReaders,
    pub fields: RowFields,
}

pub type Rows = SharedMap<RowKey, Row>;

/// A set of row changes that is applied atomically.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RowWrite {
    /// The row versions that this write is based on. Version 0 means that the row must not exist.
    /// Every row that the write changes must be listed.
    pub expected_versions: BTreeMap<RowKey, u64>,
    /// The new content of each changed row. `None` deletes the row.
    pub rows: BTreeMap<RowKey, Option<(RowReaders, RowFields)>>,
}

impl RowWrite {
    /// Builds a write that stores `value` in one row, conditional on that row's current version in
    /// `rows`. Fields unknown to `T` are preserved.
    pub fn set<T: ManagerRowValue>(
        rows: &Rows,
        subject: RowSubject,
        name: &str,
        value: &T,
    ) -> Self {
        let key = RowKey::new::<T>(subject, name);
        let row = rows.get(&key);
        let fields = match row {
            Some(row) => row.fields.merged_with(value),
            None => RowFields::from_value(value),
        };
        Self {
            expected_versions: [(key.clone(), row.map_or(0, |row| row.version))].into(),
            rows: [(key, Some((T::READERS, fields)))].into(),
        }
    }

    /// Returns the number of rows that this write adds to `rows`.
    pub fn added_to(&self, rows: &Rows) -> usize {
        let written = self.rows.iter();
        let added = written.filter(|(key, row)| row.is_some() && !rows.contains_key(*key));
        added.count()
    }
}

/// Returns the number of bytes that a row counts toward [`MAX_TOTAL_LEN`].
fn row_len(key: &RowKey, fields: &RowFields) -> usize {
    /// An upper bound for the encoded subject, version and readers of a row.
    const OVERHEAD: usize = 40;
    OVERHEAD + key.kind.len() + key.name.len() + fields.len()
}

fn total_len<'a>(rows: impl Iterator<Item = (&'a RowKey, &'a Row)>) -> usize {
    rows.map(|(key, row)| row_len(key, &row.fields)).sum()
}

/// The rows of the cluster state with their total size, so that a write need not visit every row.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowStore {
    rows: Rows,
    total_len: usize,
}

impl RowStore {
    pub fn new(rows: Rows) -> Self {
        let total_len = total_len(rows.iter());
        Self { rows, total_len }
    }

    pub const fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Like [`write()`], but also enforces [`MAX_TOTAL_LEN`].
    pub fn write(
        &mut self,
        version: u64,
        change: RowWrite,
        exists: impl Fn(&RowSubject) -> bool,
    ) -> Result<Vec<(RowKey, bool)>, RowStoreError> {
        let mut len = self.total_len;
        for (key, row) in &change.rows {
            len += row.as_ref().map_or(0, |(_, fields)| row_len(key, fields));
            len -= self
                .rows
                .get(key)
                .map_or(0, |row| row_len(key, &row.fields));
        }
        let count = self.rows.len() + change.added_to(&self.rows);
        if count > SMALL_TABLE_ROWS && len > self.total_len.max(MAX_TOTAL_LEN) {
            return Err(RowStoreError::Full);
        }
        let keys = write(&mut self.rows, version, change, exists)?;
        self.total_len = len;
        Ok(keys)
    }

    /// Removes all rows that belong to `subject`.
    pub fn remove_subject(&mut self, subject: RowSubject) {
        self.total_len -= total_len(for_subject(&self.rows, subject));
        let keys = for_subject(&self.rows, subject).map(|(key, _)| key.clone());
        for key in keys.collect::<Vec<_>>() {
            self.rows.remove(&key);
        }
    }
}

/// Reads the row of kind `T` with the given subject and name. Returns the default value if the row
/// does not exist.
pub fn read<T: ManagerRowValue>(rows: &Rows, subject: RowSubject, name: &str) -> T {
    let row = rows.get(&RowKey::new::<T>(subject, name));
    row.map_or_else(T::default, |row| row.fields.read())
}

/// The reason why [`write()`] rejected a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowStoreError {
    /// The row's current version differs from the version that the write expects.
    Conflict(Box<RowKey>),
    /// The node, network or other subject of a row does not exist in the cluster state.
    UnknownSubject(RowSubject),
    /// The write lists no version for the row, or the row's kind or name is invalid.
    Malformed(Box<RowKey>),
    /// The value of the row has `len` bytes, which is more than [`MAX_VALUE_LEN`].
    TooLong { key: Box<RowKey>, len: usize },
    /// The write would exceed [`MAX_ROWS`] or [`MAX_TOTAL_LEN`].
    Full,
}

fn is_valid_name(name: &CompactString) -> bool {
    name.len() <= MAX_NAME_LEN && !name.contains(is_control)
}

/// Applies `write` atomically, and stamps the written rows with `version`. `exists` reports whether
/// a subject exists in the cluster state.
///
/// Returns the key of each changed row, with a flag that is set if the row was readable by
/// [`RowReaders::Nodes`] before or after the write.
pub fn write(
    rows: &mut Rows,
    version: u64,
    write: RowWrite,
    exists: impl Fn(&RowSubject) -> bool,
) -> Result<Vec<(RowKey, bool)>, RowStoreError> {
    for (key, expected) in &write.expected_versions {
        if rows.get(key).map_or(0, |row| row.version) != *expected {
            return Err(RowStoreError::Conflict(Box::new(key.clone())));
        }
    }
    for (key, row) in &write.rows {
        if !write.expected_versions.contains_key(key)
            || ![&key.kind, &key.name].into_iter().all(is_valid_name)
        {
            return Err(RowStoreError::Malformed(Box::new(key.clone())));
        }
        if row.is_some() && !exists(&key.of) {
            return Err(RowStoreError::UnknownSubject(key.of));
        }
        let len = row.as_ref().map_or(0, |(_, fields)| fields.len());
        if len > MAX_VALUE_LEN {
            let key = Box::new(key.clone());
            return Err(RowStoreError::TooLong { key, len });
        }
    }
    if rows.len() + write.added_to(rows) > MAX_ROWS {
        return Err(RowStoreError::Full);
    }
    let changed = write.rows.into_iter().map(|(key, row)| {
        let after = row.as_ref().map(|(readers, _)| *readers);
        let before = match row {
            Some((readers, fields)) => {
                let row = Row {
                    version,
                    readers,
                    fields,
                };
                rows.insert(key.clone(), row)
            }
            None => rows.remove(&key),
        };
        let readers = [before.map(|row| row.readers), after];
        (key, readers.contains(&Some(RowReaders::Nodes)))
    });
    Ok(changed.collect())
}

/// Iterates over all rows that belong to `subject`.
pub fn for_subject(rows: &Rows, subject: RowSubject) -> impl Iterator<Item = (&RowKey, &Row)> {
    rows.group(subject, |key| key.of)
}

/// Checks the invariants that [`write()`] maintains, and returns a description of the first
/// violation.
pub fn find_inconsistency(
    rows: &Rows,
    revision: u64,
    exists: impl Fn(&RowSubject) -> bool,
) -> Option<String> {
    let is_valid = |(key, row): &(&RowKey, &Row)| {
        exists(&key.of)
            && is_valid_name(&key.kind)
            && is_valid_name(&key.name)
            && row.fields.len() <= MAX_VALUE_LEN
            && (1..=revision).contains(&row.version)
    };
    let invalid = rows.iter().find(|row| !is_valid(row));
    let invalid = invalid.map(|(key, _)| format!("{key:?} is not a valid record"));
    invalid.or_else(|| (rows.len() > MAX_ROWS).then(|| "there are too many records".into()))
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::{replicated::row_error::RowWriteError, rows::RowValue};

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Text {
        text: String,
    }

    impl RowValue for Text {
        const KIND: &'static str = "text";
    }

    impl ManagerRowValue for Text {}

    fn text_value(text: &str) -> Text {
        Text { text: text.into() }
    }

    #[test]
    fn write_with_stale_version_is_rejected() {
        let mut rows = Rows::new();
        let first = RowWrite::set(&rows, RowSubject::Cluster, "", &text_value("first"));
        let other = RowWrite::set(&rows, RowSubject::Cluster, "", &text_value("other"));
        assert!(write(&mut rows, 7, first.clone(), |_| true).is_ok());
        let changed = first.rows.into_keys().next().expect("a row");
        assert_eq!(
            write(&mut rows, 8, other, |_| true),
            Err(RowStoreError::Conflict(Box::new(changed.clone())))
        );
        let again = RowWrite::set(&rows, RowSubject::Cluster, "", &text_value("again"));
        let expected = Ok(vec![(changed, false)]);
        assert_eq!(write(&mut rows, 9, again, |_| true), expected);
        assert_eq!(
            read::<Text>(&rows, RowSubject::Cluster, ""),
            text_value("again")
        );
    }

    #[test]
    fn total_size_of_the_rows_follows_every_change() {
        let mut store = RowStore::default();
        let network = RowSubject::Network(overlay_ebpf::abi::Vni::new(4096).expect("a VNI"));
        for (subject, name, text) in [
            (RowSubject::Cluster, "a", Some("first")),
            (network, "a", Some("other")),
            (RowSubject::Cluster, "a", Some("a longer text")),
            (RowSubject::Cluster, "b", Some("")),
            (RowSubject::Cluster, "a", None),
        ] {
            let value = text_value(text.unwrap_or_default());
            let mut change = RowWrite::set(store.rows(), subject, name, &value);
            if text.is_none() {
                change.rows.values_mut().for_each(|row| *row = None);
            }
            store.write(1, change, |_| true).expect("a valid write");
            assert_eq!(store, RowStore::new(store.rows().clone()));
        }
        store.remove_subject(network);
        assert_eq!(store.rows().len(), 1);
        assert_eq!(store, RowStore::new(store.rows().clone()));
    }

    #[test]
    fn replicated_rows_are_readable_only_by_managers_by_default() {
        let write = RowWrite::set(&Rows::new(), RowSubject::Cluster, "", &text_value(""));
        let readers = write.rows.into_values().flatten().map(|(of, _)| of);
        assert_eq!(readers.collect::<Vec<_>>(), [RowReaders::Managers]);
    }

    #[test]
    fn invalid_writes_to_replicated_rows_change_nothing() {
        let mut rows = Rows::new();
        let write_error = |rows: &Rows, text: &str, exists| {
            let change = RowWrite::set(rows, RowSubject::Cluster, text, &text_value(text));
            let mut store = RowStore::new(rows.clone());
            let error = store
                .write(1, change, |_| exists)
                .expect_err("must be rejected");
            assert_eq!(store, RowStore::new(rows.clone()));
            error
        };
        let error = write_error(&rows, "a", false);
        assert_eq!(error, RowStoreError::UnknownSubject(RowSubject::Cluster));
        let error = write_error(&rows, "\u{7}", true);
        assert!(matches!(error, RowStoreError::Malformed(_)), "{error:?}");
        let long = RowWrite::set(
            &rows,
            RowSubject::Cluster,
            "",
            &text_value(&"x".repeat(MAX_VALUE_LEN)),
        );
        let error = write(&mut rows, 1, long, |_| true).expect_err("too long");
        let message = RowWriteError::from(error).to_string();
        assert!(message.contains("shorten"), "{message}");
        let fill = |count: usize, text: &str| -> Rows {
            let row = Row {
                version: 1,
                readers: Text::READERS,
                fields: RowFields::from_value(&text_value(text)),
            };
            let key = |n: usize| RowKey::new::<Text>(RowSubject::Cluster, &format!("{n:05}"));
            (0..count).map(|n| (key(n), row.clone())).collect()
        };
        let change = RowWrite::set(&rows, RowSubject::Cluster, "fits", &text_value(""));
        write(&mut fill(MAX_ROWS - 1, ""), 1, change, |_| true).expect("has room");
        let large = fill(SMALL_TABLE_ROWS, &"x".repeat(MAX_VALUE_LEN - 16));
        assert_eq!(write_error(&large, "one more", true), RowStoreError::Full);
        rows = fill(MAX_ROWS, "");
        assert_eq!(write_error(&rows, "one more", true), RowStoreError::Full);
    }
}
