//! The rows that managers write, as the log holds them.
//!
//! A write names the rows that it was decided on with their versions, and the log refuses it if one of them has changed.

use std::collections::BTreeMap;

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use super::{Fields, ManagersFacts, Readers, RowKey, Subject};
use crate::{cluster::id::NodeId, text::visible::is_control};

/// Most rows of a cluster.
pub const MAX_ROWS: usize = 8192;
/// Longest value of a row in bytes.
pub const MAX_FIELDS: usize = 4096;
/// Longest kind or name in bytes.
const MAX_NAME: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The revision of the log that wrote it.
    pub version: u64,
    pub readers: Readers,
    pub fields: Fields,
}

pub type Rows = BTreeMap<RowKey, Row>;

/// A change of rows, all or none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RowWrite {
    /// The versions on which it was decided; 0 is a row that was not there. Each row that changes is among them.
    pub decided_on: BTreeMap<RowKey, u64>,
    /// `None` removes the row.
    pub rows: BTreeMap<RowKey, Option<(Readers, Fields)>>,
}

impl RowWrite {
    /// Writes `facts` in place of what a row of `rows` says.
    pub fn set<T: ManagersFacts>(rows: &Rows, of: Subject, name: &str, facts: &T) -> Self {
        let key = RowKey::new::<T>(of, name);
        let row = rows.get(&key);
        let fields = match row {
            Some(row) => row.fields.with(facts),
            None => Fields::of(facts),
        };
        Self {
            decided_on: [(key.clone(), row.map_or(0, |row| row.version))].into(),
            rows: [(key, Some((T::READERS, fields)))].into(),
        }
    }
}

/// What the rows of the managers say of `of`.
pub fn read<T: ManagersFacts>(rows: &Rows, of: Subject, name: &str) -> T {
    let row = rows.get(&RowKey::new::<T>(of, name));
    row.map_or_else(T::default, |row| row.fields.read())
}

/// Why [`write()`] rejected a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowWriteError {
    /// The row has another version than the one that the write is based on.
    Changed(Box<RowKey>),
    /// The subject of a row is not in the log.
    Subject(Subject),
    /// The write lists no version for the row, or the row's kind or name is invalid.
    Malformed(Box<RowKey>),
    /// The value of the row has `len` bytes, which is more than [`MAX_FIELDS`].
    TooLong { key: Box<RowKey>, len: usize },
    /// The write would exceed [`MAX_ROWS`].
    Full,
}

fn is_proper(name: &CompactString) -> bool {
    name.len() <= MAX_NAME && !name.contains(is_control)
}

/// Applies a write in the given revision. Returns the keys of the rows that it changes, and whether nodes could read each
/// before or after. `exists` says whether a subject is in the log.
pub fn write(
    rows: &mut Rows,
    version: u64,
    write: RowWrite,
    exists: impl Fn(&Subject) -> bool,
) -> Result<Vec<(RowKey, bool)>, RowWriteError> {
    for (key, decided_on) in &write.decided_on {
        if rows.get(key).map_or(0, |row| row.version) != *decided_on {
            return Err(RowWriteError::Changed(Box::new(key.clone())));
        }
    }
    for (key, row) in &write.rows {
        if !write.decided_on.contains_key(key) || ![&key.kind, &key.name].into_iter().all(is_proper)
        {
            return Err(RowWriteError::Malformed(Box::new(key.clone())));
        }
        if row.is_some() && !exists(&key.of) {
            return Err(RowWriteError::Subject(key.of));
        }
        let len = row.as_ref().map_or(0, |(_, fields)| fields.len());
        if len > MAX_FIELDS {
            let key = Box::new(key.clone());
            return Err(RowWriteError::TooLong { key, len });
        }
    }
    let added = write.rows.iter();
    let added = added.filter(|(key, row)| row.is_some() && !rows.contains_key(*key));
    if rows.len() + added.count() > MAX_ROWS {
        return Err(RowWriteError::Full);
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
        (key, readers.contains(&Some(Readers::Nodes)))
    });
    Ok(changed.collect())
}

/// The rows of one subject.
pub fn of(rows: &Rows, of: Subject) -> impl Iterator<Item = (&RowKey, &Row)> {
    let first = RowKey {
        of,
        kind: CompactString::default(),
        name: CompactString::default(),
    };
    rows.range(first..).take_while(move |(key, _)| key.of == of)
}

/// Describes a row that no write makes.
pub fn fault(rows: &Rows, revision: u64, exists: impl Fn(&Subject) -> bool) -> Option<String> {
    let is_sound = |(key, row): &(&RowKey, &Row)| {
        exists(&key.of)
            && is_proper(&key.kind)
            && is_proper(&key.name)
            && row.fields.len() <= MAX_FIELDS
            && (1..=revision).contains(&row.version)
    };
    let unsound = rows.iter().find(|row| !is_sound(row));
    let unsound = unsound.map(|(key, _)| format!("{key:?} is not a valid record"));
    unsound.or_else(|| (rows.len() > MAX_ROWS).then(|| "there are too many records".into()))
}

/// Removes what belongs to a network that ends.
pub fn network_ends(rows: &mut Rows, vni: Vni) {
    rows.retain(|key, _| key.of != Subject::Network(vni));
}

/// Removes what belongs to a node that is no member any more.
pub fn node_ends(rows: &mut Rows, node: NodeId) {
    rows.retain(|key, _| key.of != Subject::Node(node));
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::{cluster::rows::Facts, replicated::row_error::RowRefusal};

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Text {
        text: String,
    }

    impl Facts for Text {
        const KIND: &'static str = "text";
    }

    impl ManagersFacts for Text {}

    fn of(text: &str) -> Text {
        Text { text: text.into() }
    }

    #[test]
    fn a_write_that_was_decided_on_what_has_changed_is_refused() {
        let mut rows = Rows::new();
        let first = RowWrite::set(&rows, Subject::Cluster, "", &of("first"));
        let other = RowWrite::set(&rows, Subject::Cluster, "", &of("other"));
        assert!(write(&mut rows, 7, first.clone(), |_| true).is_ok());
        let changed = first.rows.into_keys().next().expect("a row");
        assert_eq!(
            write(&mut rows, 8, other, |_| true),
            Err(RowWriteError::Changed(Box::new(changed.clone())))
        );
        let again = RowWrite::set(&rows, Subject::Cluster, "", &of("again"));
        let told = Ok(vec![(changed, false)]);
        assert_eq!(write(&mut rows, 9, again, |_| true), told);
        assert_eq!(read::<Text>(&rows, Subject::Cluster, ""), of("again"));
    }

    #[test]
    fn who_names_no_readers_writes_for_managers_alone() {
        let write = RowWrite::set(&Rows::new(), Subject::Cluster, "", &of(""));
        let readers = write.rows.into_values().flatten().map(|(of, _)| of);
        assert_eq!(readers.collect::<Vec<_>>(), [Readers::Managers]);
    }

    #[test]
    fn what_is_too_long_or_too_many_or_of_nothing_changes_nothing() {
        let mut rows = Rows::new();
        let refused = |rows: &mut Rows, text: &str, exists| {
            let change = RowWrite::set(rows, Subject::Cluster, text, &of(text));
            let before = rows.clone();
            let refusal = write(rows, 1, change, |_| exists).expect_err("refused");
            assert_eq!(*rows, before);
            refusal
        };
        let refusal = refused(&mut rows, "a", false);
        assert_eq!(refusal, RowWriteError::Subject(Subject::Cluster));
        let refusal = refused(&mut rows, "\u{7}", true);
        assert!(
            matches!(refusal, RowWriteError::Malformed(_)),
            "{refusal:?}"
        );
        let long = RowWrite::set(&rows, Subject::Cluster, "", &of(&"x".repeat(MAX_FIELDS)));
        let refusal = write(&mut rows, 1, long, |_| true).expect_err("too long");
        let message = RowRefusal::from(refusal).to_string();
        assert!(message.contains("shorten"), "{message}");
        for n in 0..MAX_ROWS {
            let change = RowWrite::set(&rows, Subject::Cluster, &n.to_string(), &of(""));
            write(&mut rows, 1, change, |_| true).expect("has room");
        }
        assert_eq!(refused(&mut rows, "one more", true), RowWriteError::Full);
    }
}
