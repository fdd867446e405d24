//! Rows: extensible key-value entries, which let new releases add cluster data without breaking
//! older nodes.
//!
//! A row's key consists of a subject, a kind and a name. Its value is a JSON object. A node ignores
//! unknown fields, and preserves them when it rewrites the row. It also stores and forwards rows of
//! unknown kinds.
//!
//! | Writer | Distribution | Deleted with |
//! |---|---|---|
//! | Managers ([`ManagerRowValue`]) | Raft log and readers' views ([`log`]) | Its [`RowSubject`] |
//! | A node ([`NodeRowValue`]) | Signed gossip records ([`NodeRow`]) | The node's membership |

pub mod log;
pub mod network_row;

use std::fmt;

use compact_str::CompactString;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};

use super::id::NodeId;

/// The object that a row belongs to. The row is deleted together with this object.
///
/// Never add a variant. Represent a new type of object as a new row kind, and identify each object
/// by the row's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RowSubject {
    Cluster,
    Node(NodeId),
    Network(Vni),
    Endpoint { vni: Vni, mac: MacAddr },
}

impl fmt::Display for RowSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Node(node) => write!(f, "node {node}"),
            Self::Network(vni) => write!(f, "network {vni}"),
            Self::Endpoint { vni, mac } => write!(f, "endpoint {mac} of network {vni}"),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RowKey {
    pub of: RowSubject,
    pub kind: CompactString,
    /// Distinguishes rows that have the same kind and subject.
    pub name: CompactString,
}

impl RowKey {
    pub fn new<T: RowValue>(subject: RowSubject, name: &str) -> Self {
        Self {
            of: subject,
            kind: T::KIND.into(),
            name: name.into(),
        }
    }

    /// Returns the first 16 bytes of the SHA-256 hash of the encoded key.
    pub fn hash(&self) -> [u8; 16] {
        let bytes = postcard::to_vec(self).expect("a key has an encoding");
        let hash: [u8; 32] = Sha256::digest(bytes).into();
        let mut first = [0; 16];
        first.copy_from_slice(&hash[..16]);
        first
    }
}

impl fmt::Display for RowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind)?;
        if !self.name.is_empty() {
            write!(f, " {}", self.name)?;
        }
        write!(f, " of {}", self.of)
    }
}

/// The typed value of one kind of row.
///
/// An implementation must be a struct that serializes all its fields, and that uses a default for
/// each field missing on deserialization.
pub trait RowValue: Serialize + DeserializeOwned + Default {
    const KIND: &'static str;
}

/// A row value that managers write to the Raft log.
pub trait ManagerRowValue: RowValue {
    const READERS: RowReaders = RowReaders::Managers;
}

/// A row value that a node publishes about itself or its own endpoints. Gossip distributes it to all
/// members.
pub trait NodeRowValue: RowValue {}

/// Specifies which nodes may read a manager-written row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum RowReaders {
    #[default]
    Managers,
    /// Every node that is allowed to see the row's subject.
    Nodes,
}

/// The value of a row, stored as the text of a JSON object.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RowFields(String);

type Object = serde_json::Map<String, serde_json::Value>;

impl RowFields {
    pub fn from_value<T: RowValue>(value: &T) -> Self {
        Self::default().merged_with(value)
    }

    /// Returns a copy in which the fields of `value` are overwritten. Fields unknown to `T` are
    /// preserved.
    pub fn merged_with<T: RowValue>(&self, value: &T) -> Self {
        let mut object = self.object();
        match serde_json::to_value(value) {
            Ok(serde_json::Value::Object(known)) => object.extend(known),
            other => unreachable!("facts are a struct with text keys: {other:?}"),
        }
        Self(serde_json::Value::Object(object).to_string())
    }

    /// Deserializes the fields as `T`. If any field has an unexpected type, returns `T::default()`
    /// for the whole value.
    pub fn read<T: RowValue>(&self) -> T {
        serde_json::from_str(&self.0).unwrap_or_default()
    }

    fn object(&self) -> Object {
        serde_json::from_str(&self.0).unwrap_or_default()
    }

    pub const fn len(&self) -> usize {
        self.0.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A row that a node publishes through gossip.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub key: RowKey,
    pub fields: RowFields,
}

impl NodeRow {
    /// Deserializes the row's value, or returns `None` if the row is not of `T`'s kind.
    pub fn read<T: NodeRowValue>(&self) -> Option<T> {
        (self.key.kind == T::KIND).then(|| self.fields.read())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct CurrentSchema {
        text: String,
    }

    impl RowValue for CurrentSchema {
        const KIND: &'static str = "shop";
    }

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct FutureSchema {
        text: String,
        hours: Vec<u8>,
    }

    impl RowValue for FutureSchema {
        const KIND: &'static str = "shop";
    }

    #[test]
    fn unknown_fields_are_ignored_and_preserved() {
        let later = RowFields::from_value(&FutureSchema {
            text: "open".into(),
            hours: vec![9, 17],
        });
        assert_eq!(later.read::<CurrentSchema>().text, "open");
        let changed = later.merged_with(&CurrentSchema {
            text: "shut".into(),
        });
        let read: FutureSchema = changed.read();
        assert_eq!((read.text.as_str(), read.hours), ("shut", vec![9, 17]));
        let earlier = RowFields::from_value(&CurrentSchema::default());
        assert_eq!(earlier.read::<FutureSchema>(), FutureSchema::default());
    }

    #[test]
    fn invalid_json_reads_as_default_and_can_be_replaced() {
        for text in ["", "{", "7", r#"{"text": 7}"#, "[[[[", "\0"] {
            let fields = RowFields(text.into());
            assert_eq!(
                fields.read::<CurrentSchema>(),
                CurrentSchema::default(),
                "{text}"
            );
            let text = "new".to_owned();
            assert_eq!(
                fields
                    .merged_with(&CurrentSchema { text })
                    .read::<CurrentSchema>()
                    .text,
                "new"
            );
        }
    }
}
