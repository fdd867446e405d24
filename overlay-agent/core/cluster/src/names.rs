//! Validated string types for the cluster state: node names, network names, labels and software
//! versions.
//!
//! Each value is validated when it is constructed or deserialized, so the Raft state machine can
//! rely on its format.

use std::{collections::BTreeMap, fmt};

use overlay_primitives::{diagnostic::REMEDY, text::visible::is_control};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

/// The reason why a name, label or version string is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The node name is not a lower-case DNS label (RFC 1123 section 2.1).
    #[error(
        "`{0}` is not a valid node name{REMEDY}use 1 to 63 lower-case letters (`a` to `z`), \
         digits and `-`, with no `-` at the start or end"
    )]
    NodeName(String),
    /// The network name does not follow the rules of `docker network create`.
    #[error(
        "`{0}` is not a valid network name{REMEDY}use 1 to {max} letters, digits, `_`, `.` and \
         `-`, starting with a letter or digit",
        max = NetworkName::MAX
    )]
    NetworkName(String),
    /// The label key is empty, is too long, or contains a forbidden character.
    #[error(
        "`{0}` is not a valid label key{REMEDY}use 1 to {max} printable characters other than \
         spaces, `=` and `!`",
        max = Labels::MAX_KEY
    )]
    LabelKey(String),
    /// The value of a label is too long or has control characters.
    #[error(
        "the value of label `{0}` is longer than {max} bytes or contains control \
         characters{REMEDY}shorten the value and remove any control characters and \
         bidirectional overrides",
        max = Labels::MAX_VALUE
    )]
    LabelValue(String),
    /// A node or network has more than [`Labels::MAX`] labels.
    #[error("{0} labels exceed the limit of {max}{REMEDY}use fewer labels", max = Labels::MAX)]
    TooManyLabels(usize),
    /// The software version is empty, is too long, or is not printable ASCII.
    #[error("`{0}` is not a valid version{REMEDY}use 1 to {max} printable characters", max = SoftwareVersion::MAX)]
    Version(String),
}

/// Prepares untrusted text for quoting in an error: truncates it to 80 characters and replaces
/// control characters.
pub fn sanitize_for_error(text: &str) -> String {
    text.chars()
        .take(80)
        .map(|c| if is_control(c) { '\u{fffd}' } else { c })
        .collect()
}

macro_rules! text {
    ($(#[$doc:meta])* $name:ident, $error:ident, $is:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl $name {
            pub fn new(text: impl Into<String>) -> Result<Self, NameError> {
                let text = text.into();
                if $is(&text) {
                    Ok(Self(text))
                } else {
                    Err(NameError::$error(sanitize_for_error(&text)))
                }
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;

            fn try_from(text: String) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl std::str::FromStr for $name {
            type Err = NameError;

            fn from_str(text: &str) -> Result<Self, NameError> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "`{}`", self.0)
            }
        }
    };
}

text! {
    /// The name of a node, which is a lower-case DNS label (RFC 1123 section 2.1).
    NodeName, NodeName, is_dns_label
}

text! {
    /// The name of a network. It follows the rules of `docker network create` and has at most 128
    /// bytes.
    NetworkName, NetworkName, is_network_name
}

text! {
    /// The version of a node's software, as printed by `overlay --version`.
    SoftwareVersion, Version, is_version
}

impl NetworkName {
    pub const MAX: usize = 128;
}

impl SoftwareVersion {
    pub const MAX: usize = 64;
    /// The oldest release that can run in one cluster with this release.
    pub const OLDEST_COMPATIBLE: (u32, u32) = (0, 5);

    pub fn is_compatible(&self) -> bool {
        self.release() >= Some(Self::OLDEST_COMPATIBLE)
    }

    /// Returns the major and minor version numbers, or `None` if the string does not start with
    /// them.
    pub fn release(&self) -> Option<(u32, u32)> {
        let mut numbers = self.as_str().split('.').map(str::parse);
        Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

/// Whether `text` is a lower-case DNS label (RFC 1123 section 2.1).
pub fn is_dns_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

fn is_network_name(text: &str) -> bool {
    (1..=NetworkName::MAX).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-'))
        && text.as_bytes()[0].is_ascii_alphanumeric()
}

fn is_version(text: &str) -> bool {
    (1..=SoftwareVersion::MAX).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic())
}

/// The key-value labels of a node or network, validated for number, length and characters.
///
/// The labels are a list sorted by key, because a B-tree takes over 500 bytes even for one label.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(
    try_from = "BTreeMap<String, String>",
    into = "BTreeMap<String, String>"
)]
pub struct Labels(Box<[(String, String)]>);

impl Labels {
    /// Maximum number of labels per node or network.
    pub const MAX: usize = 32;
    /// Maximum length of a label key, in bytes.
    pub const MAX_KEY: usize = 64;
    /// Maximum length of a label value, in bytes.
    pub const MAX_VALUE: usize = 128;

    pub fn new(labels: BTreeMap<String, String>) -> Result<Self, NameError> {
        if labels.len() > Self::MAX {
            return Err(NameError::TooManyLabels(labels.len()));
        }
        for (key, value) in &labels {
            check_label(key, value)?;
        }
        Ok(Self(labels.into_iter().collect()))
    }

    /// Applies [`check_new_label`] to labels that a user has just given.
    pub fn check_new(self) -> Result<Self, NameError> {
        for (key, value) in self.iter() {
            check_new_label(key, value)?;
        }
        Ok(self)
    }

    /// Deserializes `Labels` or `Option<Labels>`, and applies [`Self::check_new`].
    pub fn deserialize_new<'de, D, T>(deserializer: D) -> Result<T, D::Error>
    where
        D: Deserializer<'de>,
        T: Deserialize<'de> + Clone + Into<Option<Self>>,
    {
        let given = T::deserialize(deserializer)?;
        let labels: Option<Self> = given.clone().into();
        let checked = labels.unwrap_or_default().check_new();
        checked.map(|_| given).map_err(D::Error::custom)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        let at = self.0.binary_search_by(|(it, _)| it.as_str().cmp(key));
        Some(self.0[at.ok()?].1.as_str())
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let map: BTreeMap<_, _> = self.iter().collect();
        f.debug_tuple("Labels").field(&map).finish()
    }
}

/// Checks the length and the characters of a label's key and value.
pub fn check_label(key: &str, value: &str) -> Result<(), NameError> {
    let is_key = (1..=Labels::MAX_KEY).contains(&key.len())
        && key
            .bytes()
            .all(|b| b.is_ascii_graphic() && !matches!(b, b'=' | b'!'));
    if !is_key {
        return Err(NameError::LabelKey(sanitize_for_error(key)));
    }
    if value.len() > Labels::MAX_VALUE || value.chars().any(char::is_control) {
        return Err(NameError::LabelValue(sanitize_for_error(key)));
    }
    Ok(())
}

/// Returns whether `character` starts or ends a bidirectional embedding, override or isolate (UAX 9
/// section 2). The implicit marks, such as U+200F, are part of ordinary Hebrew and Arabic text.
pub const fn is_bidi_override(character: char) -> bool {
    matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Checks a label that a user has just given. Its value must not contain bidirectional overrides,
/// which [`check_label`] accepts because stored labels may contain them.
pub fn check_new_label(key: &str, value: &str) -> Result<(), NameError> {
    check_label(key, value)?;
    match value.contains(is_bidi_override) {
        true => Err(NameError::LabelValue(sanitize_for_error(key))),
        false => Ok(()),
    }
}

impl TryFrom<BTreeMap<String, String>> for Labels {
    type Error = NameError;

    fn try_from(labels: BTreeMap<String, String>) -> Result<Self, NameError> {
        Self::new(labels)
    }
}

impl From<Labels> for BTreeMap<String, String> {
    fn from(labels: Labels) -> Self {
        labels.0.into_vec().into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_before_the_previous_one_are_incompatible() {
        let is_compatible = |text| SoftwareVersion::new(text).unwrap().is_compatible();
        assert!(
            ["0.5.0", "0.5.0+git3", "0.10.1", "1.0"]
                .into_iter()
                .all(is_compatible)
        );
        assert!(!["0.4.9", "0.2.0", "unknown"].into_iter().any(is_compatible));
    }

    #[test]
    fn node_names_are_dns_labels() {
        for name in ["a", "node-1", "0", &"x".repeat(63)] {
            assert!(NodeName::new(name).is_ok(), "{name}");
        }
        for name in ["", "-a", "a-", "A", "a.b", "a_b", "é", &"x".repeat(64)] {
            let error = NodeName::new(name).expect_err(name).to_string();
            assert!(error.contains(&sanitize_for_error(name)), "{error}");
        }
    }

    #[test]
    fn network_names_follow_docker() {
        for name in [
            "a",
            "my-multi-host-network",
            "A_b.c-d",
            "0",
            &"x".repeat(128),
        ] {
            assert!(NetworkName::new(name).is_ok(), "{name}");
        }
        for name in ["", "-a", "_a", ".a", "a b", "a/b", "é", &"x".repeat(129)] {
            assert!(NetworkName::new(name).is_err(), "{name}");
        }
    }

    #[test]
    fn labels_are_bounded_in_number_and_size() {
        let labels = |pairs: &[(&str, &str)]| {
            Labels::new(
                pairs
                    .iter()
                    .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                    .collect(),
            )
        };
        let valid = labels(&[("zone", "a b"), ("com.example/x", "")]).expect("valid");
        let values = ["zone", "com.example/x", "rack"].map(|key| valid.get(key));
        assert_eq!(values, [Some("a b"), Some(""), None]);
        assert!(labels(&[("", "a")]).is_err());
        assert!(labels(&[("a=b", "a")]).is_err());
        assert!(labels(&[("a!", "a")]).is_err());
        assert!(labels(&[("a", "\n")]).is_err());
        let stored = labels(&[("a", "b\u{202e}")]).expect("readable");
        assert!(stored.check_new().is_err() && valid.check_new().is_ok());
        assert!(labels(&[("a", &"x".repeat(129))]).is_err());
        let many = (0..=Labels::MAX).map(|n| (n.to_string(), String::new()));
        assert_eq!(
            Labels::new(many.collect()),
            Err(NameError::TooManyLabels(Labels::MAX + 1))
        );
    }

    #[test]
    fn new_label_may_contain_directional_marks_and_joiners_but_no_overrides() {
        for mark in "\u{61c}\u{200c}\u{200d}\u{200e}\u{200f}".chars() {
            assert_eq!(check_new_label("a", &format!("b{mark}")), Ok(()));
        }
        for control in ('\u{202a}'..='\u{202e}').chain('\u{2066}'..='\u{2069}') {
            assert!(check_new_label("a", &format!("b{control}")).is_err());
        }
    }

    #[test]
    fn invalid_name_fails_to_deserialize() {
        let bytes = postcard::to_vec("Not A Label").expect("encodes");
        assert!(postcard::from_bytes::<NodeName>(&bytes).is_err());
        let bytes = postcard::to_vec("web").expect("encodes");
        assert_eq!(postcard::from_bytes(&bytes), Ok(NodeName("web".into())));
    }
}
