//! Rows: facts of the cluster to which later releases can add.
//!
//! A row has a key, which names its kind and what it belongs to, and a value with named fields. Who does not know a field
//! skips it and keeps it when it writes the row again. Who does not know a kind stores its rows and passes them on.
//!
//! | written by | travels in | ends with |
//! |---|---|---|
//! | managers ([`ManagersFacts`]) | the log, and the views of those who may read it ([`log`]) | its [`Subject`] |
//! | a node, of its own endpoints ([`NodeFacts`]) | gossip, under the node's signature ([`NodeRow`]) | the node's membership |
//!
//! Releases before [`FIRST_RELEASE`] cannot read rows. So none is written or sent while such a node is a member.

pub mod log;

use std::fmt;

use compact_str::CompactString;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};

use super::{id::NodeId, names::SoftwareVersion};

/// The first release that reads rows, major and minor.
pub const FIRST_RELEASE: (u32, u32) = (0, 4);

/// Whether a node of this release reads rows.
pub fn are_known_to(software: &SoftwareVersion) -> bool {
    software
        .release()
        .is_some_and(|release| release >= FIRST_RELEASE)
}

/// What a row belongs to, and ends with. It never gets another variant: other things are rows of a kind with a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Subject {
    Cluster,
    Node(NodeId),
    Network(Vni),
    Endpoint { vni: Vni, mac: MacAddr },
}

impl fmt::Display for Subject {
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
    pub of: Subject,
    pub kind: CompactString,
    /// Tells the rows of one kind and subject apart.
    pub name: CompactString,
}

impl RowKey {
    pub fn new<T: Facts>(of: Subject, name: &str) -> Self {
        Self {
            of,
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
pub trait Facts: Serialize + DeserializeOwned + Default {
    const KIND: &'static str;
}

/// Facts that managers write.
pub trait ManagersFacts: Facts {
    const READERS: Readers = Readers::Managers;
}

/// Facts that a node writes of its own endpoints, for all members.
pub trait NodeFacts: Facts {}

/// Who may read a row of the managers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Readers {
    #[default]
    Managers,
    /// The nodes that may see what it belongs to.
    Nodes,
}

/// The value of a row: the text of a JSON object.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Fields(String);

type Object = serde_json::Map<String, serde_json::Value>;

impl Fields {
    pub fn of<T: Facts>(facts: &T) -> Self {
        Self::default().with(facts)
    }

    /// These fields with `facts` in place of what they said. Others stay as they are.
    pub fn with<T: Facts>(&self, facts: &T) -> Self {
        let mut object = self.object();
        match serde_json::to_value(facts) {
            Ok(serde_json::Value::Object(known)) => object.extend(known),
            other => unreachable!("facts are a struct with text keys: {other:?}"),
        }
        Self(serde_json::Value::Object(object).to_string())
    }

    /// What it says of this kind. Fields in another form than this release knows count as missing, all of them.
    pub fn read<T: Facts>(&self) -> T {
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
    pub fields: Fields,
}

impl NodeRow {
    /// What it says, if it is of this kind.
    pub fn read<T: NodeFacts>(&self) -> Option<T> {
        (self.key.kind == T::KIND).then(|| self.fields.read())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Today {
        text: String,
    }

    impl Facts for Today {
        const KIND: &'static str = "shop";
    }

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Tomorrow {
        text: String,
        hours: Vec<u8>,
    }

    impl Facts for Tomorrow {
        const KIND: &'static str = "shop";
    }

    #[test]
    fn a_field_of_a_later_release_is_skipped_and_stays() {
        let later = Fields::of(&Tomorrow {
            text: "open".into(),
            hours: vec![9, 17],
        });
        assert_eq!(later.read::<Today>().text, "open");
        let changed = later.with(&Today {
            text: "shut".into(),
        });
        let read: Tomorrow = changed.read();
        assert_eq!((read.text.as_str(), read.hours), ("shut", vec![9, 17]));
        let earlier = Fields::of(&Today::default());
        assert_eq!(earlier.read::<Tomorrow>(), Tomorrow::default());
    }

    #[test]
    fn what_is_no_object_says_nothing_and_can_be_replaced() {
        for text in ["", "{", "7", r#"{"text": 7}"#, "[[[[", "\0"] {
            let fields = Fields(text.into());
            assert_eq!(fields.read::<Today>(), Today::default(), "{text}");
            let text = "new".to_owned();
            assert_eq!(fields.with(&Today { text }).read::<Today>().text, "new");
        }
    }

    #[test]
    fn releases_before_the_first_do_not_know_rows() {
        let known = |text: &str| are_known_to(&SoftwareVersion::new(text).expect("a version"));
        assert!(
            ["0.4.0", "0.4.0+git3", "0.10.1", "1.0"]
                .into_iter()
                .all(known)
        );
        assert!(!["0.3.0", "0.2.9", "unknown"].into_iter().any(known));
    }
}
