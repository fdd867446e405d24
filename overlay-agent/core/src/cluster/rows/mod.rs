//! Rows: facts of the cluster to which later releases can add.
//!
//! A row has a key, which names its kind and what it belongs to, and a value with named fields. Who does not know a field
//! skips it and keeps it when it writes the row again. Who does not know a kind stores its rows and passes them on.
//!
//! | written by | travels in | ends with |
//! |---|---|---|
//! | managers ([`ManagerRowValue`]) | the log, and the views of those who may read it ([`log`]) | its [`RowSubject`] |
//! | a node, of its own endpoints ([`NodeRowValue`]) | gossip, under the node's signature ([`NodeRow`]) | the node's membership |
//!
//! Releases before [`MIN_RELEASE`] cannot read rows. So none is written or sent while such a node is a member.

pub mod log;

use std::fmt;

use compact_str::CompactString;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};

use super::{id::NodeId, names::SoftwareVersion};

/// The first release that reads rows, major and minor.
pub const MIN_RELEASE: (u32, u32) = (0, 4);

/// Whether a node of this release reads rows.
pub fn supported_by(software: &SoftwareVersion) -> bool {
    software
        .release()
        .is_some_and(|release| release >= MIN_RELEASE)
}

/// What a row belongs to, and ends with. It never gets another variant: other things are rows of a kind with a name.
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
    /// Tells the rows of one kind and subject apart.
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

    /// The first 16 bytes of the SHA-256 of the key.
    pub fn hash(&self) -> [u8; 16] {
        let bytes = postcard::to_stdvec(self).expect("a key has an encoding");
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

/// What this release knows of one kind of rows: a struct that writes each of its fields, and has a default for each that is
/// missing.
pub trait RowValue: Serialize + DeserializeOwned + Default {
    const KIND: &'static str;
}

/// Facts that managers write.
pub trait ManagerRowValue: RowValue {
    const READERS: RowReaders = RowReaders::Managers;
}

/// Facts that a node writes of its own endpoints, for all members.
pub trait NodeRowValue: RowValue {}

/// Who may read a row of the managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum RowReaders {
    #[default]
    Managers,
    /// The nodes that may see what it belongs to.
    Nodes,
}

/// The value of a row: the text of a JSON object.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RowFields(String);

type Object = serde_json::Map<String, serde_json::Value>;

impl RowFields {
    pub fn from_value<T: RowValue>(value: &T) -> Self {
        Self::default().merged_with(value)
    }

    /// These fields with `facts` in place of what they said. Others stay as they are.
    pub fn merged_with<T: RowValue>(&self, value: &T) -> Self {
        let mut object = self.object();
        match serde_json::to_value(value) {
            Ok(serde_json::Value::Object(known)) => object.extend(known),
            other => unreachable!("facts are a struct with text keys: {other:?}"),
        }
        Self(serde_json::Value::Object(object).to_string())
    }

    /// What it says of this kind. Fields in another form than this release knows count as missing, all of them.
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

/// A row that a node writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    pub key: RowKey,
    pub fields: RowFields,
}

impl NodeRow {
    /// What it says, if it is of this kind.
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

    #[test]
    fn old_releases_do_not_support_rows() {
        let known = |text: &str| supported_by(&SoftwareVersion::new(text).expect("a version"));
        assert!(
            ["0.4.0", "0.4.0+git3", "0.10.1", "1.0"]
                .into_iter()
                .all(known)
        );
        assert!(!["0.3.0", "0.2.9", "unknown"].into_iter().any(known));
    }
}
