//! The attributes by which a policy selects an endpoint.

use std::collections::BTreeMap;

use compact_str::CompactString;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::PolicyProtocol;

/// The namespace of an endpoint or a policy that names none.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The label that puts an endpoint other than a pod into a namespace.
pub const NAMESPACE_LABEL: &str = "overlay.namespace";
/// The label in which every namespace has its own name.
pub const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Maximum length of a label value in Kubernetes, in bytes.
const MAX_PLAIN_VALUE: usize = 63;
/// Maximum length of a label key in Kubernetes, in bytes: a prefix, a slash and a name.
const MAX_PLAIN_KEY: usize = 253 + 1 + 63;

/// The complete labels of an endpoint or a namespace.
///
/// A key or value that Kubernetes would reject for its length or its characters is stored as its
/// hash. Selectors only test for equality, so they still match such a label exactly.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(
    from = "BTreeMap<CompactString, CompactString>",
    into = "BTreeMap<CompactString, CompactString>"
)]
pub struct LabelSet(Box<[(CompactString, CompactString)]>);

impl LabelSet {
    /// Builds the set from labels as the user wrote them.
    pub fn new<K: AsRef<str>, V: AsRef<str>>(labels: impl IntoIterator<Item = (K, V)>) -> Self {
        let stored =
            |(key, value): (K, V)| (stored_key(key.as_ref()), stored_value(value.as_ref()));
        Self::from(labels.into_iter().map(stored).collect::<BTreeMap<_, _>>())
    }

    /// Returns the [stored value](stored_value) of the label with this [stored key](stored_key).
    pub fn get(&self, key: &str) -> Option<&str> {
        let at = self.0.binary_search_by(|(it, _)| it.as_str().cmp(key));
        Some(self.0[at.ok()?].1.as_str())
    }

    /// Iterates over the stored keys and values, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        (self.0.iter()).map(|(key, value)| (key.as_str(), value.as_str()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Takes keys and values that are already in their stored form.
impl From<BTreeMap<CompactString, CompactString>> for LabelSet {
    fn from(labels: BTreeMap<CompactString, CompactString>) -> Self {
        Self(labels.into_iter().collect())
    }
}

impl From<LabelSet> for BTreeMap<CompactString, CompactString> {
    fn from(labels: LabelSet) -> Self {
        labels.0.into_iter().collect()
    }
}

/// Returns the form in which a [`LabelSet`] stores a label's key.
pub fn stored_key(key: &str) -> CompactString {
    stored(key, MAX_PLAIN_KEY)
}

/// Returns the form in which a [`LabelSet`] stores a label's value.
pub fn stored_value(value: &str) -> CompactString {
    stored(value, MAX_PLAIN_VALUE)
}

/// Whether a stored key or value is a hash instead of the user's text.
pub fn is_hashed(stored: &str) -> bool {
    stored.starts_with('#')
}

fn stored(text: &str, max_length: usize) -> CompactString {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if text.len() <= max_length && text.bytes().all(is_plain) {
        return text.into();
    }
    let hash = data_encoding::BASE64URL_NOPAD.encode(&Sha256::digest(text)[..16]);
    format!("#{hash}").into()
}

/// A container port that has a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NamedPort {
    pub name: CompactString,
    pub protocol: PolicyProtocol,
    pub port: u16,
}

/// Everything that policies need to know about an endpoint. A gateway has no identity.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Identity {
    pub namespace: CompactString,
    #[serde(default, skip_serializing_if = "LabelSet::is_empty")]
    pub labels: LabelSet,
    /// The named ports of all of the pod's containers, sorted. A name may occur more than once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NamedPort>,
}

impl Identity {
    /// Returns the identity of an endpoint that is not a pod.
    pub fn from_labels<K: AsRef<str>, V: AsRef<str>>(
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        let labels = LabelSet::new(labels);
        Self {
            namespace: labels
                .get(NAMESPACE_LABEL)
                .filter(|it| !it.is_empty())
                .unwrap_or(DEFAULT_NAMESPACE)
                .into(),
            labels,
            ports: Vec::new(),
        }
    }

    /// Iterates over the numbers of the ports with this name and protocol.
    pub fn port_numbers(&self, name: &str, protocol: PolicyProtocol) -> impl Iterator<Item = u16> {
        let is_named = move |it: &&NamedPort| it.name == name && it.protocol == protocol;
        self.ports.iter().filter(is_named).map(|it| it.port)
    }
}

/// The source of a local endpoint's [`Identity`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointIdentity {
    /// The endpoint's own labels are complete. See [`Identity::from_labels`].
    #[default]
    FromLabels,
    /// The container runtime has not reported the container's labels yet.
    Pending,
    /// The identity that Kubernetes or the container runtime has reported.
    Known(Identity),
}

impl EndpointIdentity {
    pub const fn is_from_labels(&self) -> bool {
        matches!(self, Self::FromLabels)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_text_that_kubernetes_would_reject_is_hashed() {
        for value in ["", "web", "A-b_c.d/1", &"a".repeat(63)] {
            assert_eq!(stored_value(value), value);
        }
        for value in ["a b", "é", "#", "a\n", &"a".repeat(64)] {
            assert!(is_hashed(&stored_value(value)), "{value}");
        }
        assert!(!is_hashed(&stored_key(&"a".repeat(317))));
        assert!(is_hashed(&stored_key(&"a".repeat(318))));
    }

    /// Nodes of different releases compare these hashes.
    #[test]
    fn hash_of_a_label_does_not_change() {
        assert_eq!(stored_value("two words"), "#oD8dYRZF61OtFsGvVGygeQ");
    }

    #[test]
    fn label_cannot_imitate_the_hash_of_another_label() {
        let hash = stored_value("two words");
        assert_ne!(stored_value(&hash), hash);
    }

    #[test]
    fn namespace_comes_from_its_label_or_is_the_default() {
        let namespace = |key: &str, value: &str| Identity::from_labels([(key, value)]).namespace;
        assert_eq!(namespace(NAMESPACE_LABEL, "shop"), "shop");
        assert_eq!(namespace(NAMESPACE_LABEL, ""), DEFAULT_NAMESPACE);
        assert_eq!(namespace("namespace", "shop"), DEFAULT_NAMESPACE);
    }

    #[test]
    fn port_name_resolves_to_all_of_its_numbers_for_one_protocol() {
        let ports = [
            ("dns", PolicyProtocol::Tcp, 53),
            ("dns", PolicyProtocol::Udp, 54),
            ("dns", PolicyProtocol::Udp, 55),
            ("ntp", PolicyProtocol::Udp, 123),
        ];
        let identity = Identity {
            ports: Vec::from(ports.map(|(name, protocol, port)| NamedPort {
                name: name.into(),
                protocol,
                port,
            })),
            ..Identity::from_labels([("app", "dns")])
        };
        assert_eq!(
            Vec::from_iter(identity.port_numbers("dns", PolicyProtocol::Udp)),
            [54, 55]
        );
    }

    proptest! {
        #[test]
        fn every_label_is_found_after_serialization(labels: BTreeMap<String, String>) {
            let json = serde_json::to_string(&LabelSet::new(&labels)).unwrap();
            let set: LabelSet = serde_json::from_str(&json).unwrap();
            prop_assert_eq!(set.iter().count(), labels.len());
            for (key, value) in &labels {
                let (key, value) = (stored_key(key), stored_value(value));
                prop_assert_eq!(set.get(&key), Some(value.as_str()));
            }
        }
    }
}
