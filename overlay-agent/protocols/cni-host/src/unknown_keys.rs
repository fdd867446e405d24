//! Reports the keys of a CNI configuration, or the options of a Podman network, that have no effect.
//!
//! Runtimes and Multus add their own keys, so an unknown key is usually only a warning. It is an error if
//! it was meant to be `network`, because the container would then join the wrong network.

use overlay_primitives::{
    diagnostic::Message,
    text::mistake::{closest_word, normalize_word},
};
use serde_json::{Map, Value};

/// Maximum number of unknown keys that are reported as warnings.
const MAX_WARNINGS: usize = 8;
/// Maximum number of characters of a key or value that a message quotes.
const MAX_QUOTED: usize = 64;

const NETWORK_KEY: &str = "network";

/// The keys of a CNI configuration that the plugin, the specification, runtimes or Multus define.
const CNI_KEYS: &[&str] = &[
    NETWORK_KEY,
    "socket",
    "chainedPlugins",
    "args",
    "capabilities",
    "cniVersion",
    "cniVersions",
    "deviceID",
    "disableCheck",
    "disableGC",
    "dns",
    "loadOnlyInlinedPlugins",
    "name",
    "nerdctlID",
    "nerdctlLabels",
    "pciBusID",
    "prevResult",
    "runtimeConfig",
    "type",
];
const NETAVARK_KEYS: &[&str] = &[NETWORK_KEY, "socket", "dns"];

/// Keys that other network plugins accept, each with the overlay's way to get the same effect.
const FOREIGN_KEYS: [(&str, &str); 3] = [
    (
        "ipam",
        "the cluster assigns addresses, so use `overlay network create --subnet`",
    ),
    (
        "ipMasq",
        "use `overlay network update --opt egress NETWORK`",
    ),
    (
        "mtu",
        "use `overlay network update --opt mtu=BYTES NETWORK`",
    ),
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnknownKeys {
    /// The kind and name of the configuration, for messages.
    origin: String,
    known: &'static [&'static str],
    /// Each unknown key, with its value if that is a string.
    keys: Vec<(String, Option<String>)>,
    /// Whether the configuration selects its network explicitly.
    has_network: bool,
}

impl UnknownKeys {
    pub(super) fn in_cni_configuration(name: &str, entries: &Map<String, Value>) -> Self {
        Self::find(
            format!("CNI configuration {}", quote(name)),
            CNI_KEYS,
            entries,
        )
    }

    pub(super) fn in_podman_options(name: &str, entries: &Map<String, Value>) -> Self {
        Self::find(
            format!("Podman network {}", quote(name)),
            NETAVARK_KEYS,
            entries,
        )
    }

    fn find(origin: String, known: &'static [&'static str], entries: &Map<String, Value>) -> Self {
        let unknown = entries.iter().filter(|(key, value)| {
            // By convention, these are comments and keys in another project's namespace.
            let is_reserved = key.starts_with(['_', '#']) || key.contains('/');
            // Go programs write empty values for the fields that they do not use.
            let is_empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
            !(known.contains(&key.as_str()) || is_reserved || is_empty)
        });
        let keys = unknown.map(|(key, value)| (key.clone(), value.as_str().map(str::to_owned)));
        Self {
            origin,
            known,
            keys: keys.collect(),
            has_network: entries.get(NETWORK_KEY).is_some_and(Value::is_string),
        }
    }

    /// Returns a warning for each unknown key. `selected` is the network that the container would
    /// join, and `is_network` returns whether an overlay network of a given name exists.
    ///
    /// # Errors
    ///
    /// If an unknown key was evidently meant to select a network other than `selected`.
    pub fn review(
        &self,
        selected: &str,
        is_network: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>, Message> {
        for (key, value) in self.keys.iter().filter(|_| !self.has_network) {
            if let Some(meant) = value
                .as_deref()
                .filter(|it| !it.is_empty() && *it != selected)
                && (is_misspelled_network(key) || (mentions_network(key) && is_network(meant)))
            {
                let message = format!(
                    "{} has the unknown key {}, so containers would join network {} instead of {}",
                    self.origin,
                    quote(key),
                    quote(selected),
                    quote(meant)
                );
                let remedy = format!("did you mean \"{NETWORK_KEY}\"?");
                return Err(Message::from(message).with_remedy(remedy));
            }
        }
        let keys = self.keys.iter().take(MAX_WARNINGS);
        Ok(keys.map(|(key, _)| self.warning(key)).collect())
    }

    fn warning(&self, key: &str) -> String {
        let foreign = FOREIGN_KEYS.iter().find(|(name, _)| *name == key);
        let remedy = match (foreign, closest_word(key, self.known)) {
            (Some((_, remedy)), _) => (*remedy).to_owned(),
            (None, Some(meant)) => format!("did you mean \"{meant}\"?"),
            (None, None) => "remove it, unless other software reads it".to_owned(),
        };
        format!(
            "{} has the unknown key {}, which is ignored: {remedy}",
            self.origin,
            quote(key)
        )
    }
}

/// Whether `key` can only mean `network`. A longer word, such as `networkID`, can mean something
/// else.
fn is_misspelled_network(key: &str) -> bool {
    match normalize_word(key).strip_prefix(NETWORK_KEY) {
        Some(suffix) => suffix.len() <= 1 || suffix == "name",
        None => closest_word(key, &[NETWORK_KEY]).is_some(),
    }
}

fn mentions_network(key: &str) -> bool {
    let key = normalize_word(key);
    key.contains("net") || key.contains("overlay")
}

fn quote(text: &str) -> String {
    format!("{:?}", format!("{text:.MAX_QUOTED$}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn review(configuration: &Value) -> Result<Vec<String>, Message> {
        let keys = UnknownKeys::in_cni_configuration("blue", configuration.as_object().unwrap());
        keys.review("blue", |name| ["blue", "red"].contains(&name))
    }

    #[test]
    fn key_that_was_meant_to_select_another_network_is_an_error() {
        for configuration in [
            json!({"netwrok": "red"}),
            json!({"netwrok": "missing"}),
            json!({"Network": "red"}),
            json!({"networks": "red"}),
            json!({"network\u{200b}": "red"}),
            json!({"network_name": "missing"}),
            json!({"overlayNet": "red"}),
        ] {
            let error = review(&configuration).unwrap_err().to_string();
            assert!(error.contains("did you mean \"network\""), "{error}");
        }
    }

    #[test]
    fn harmless_key_is_a_warning() {
        for (configuration, expected) in [
            (json!({"netwrok": "blue"}), "did you mean \"network\""),
            (json!({"netwrok": "red", "network": "blue"}), "netwrok"),
            (json!({"networkID": "42"}), "networkID"),
            (json!({"description": "red"}), "remove it"),
            (json!({"capabilites": {"ips": true}}), "\"capabilities\""),
            (json!({"mtu": 1400}), "--opt mtu="),
        ] {
            let warnings = review(&configuration).unwrap();
            assert!(
                matches!(&warnings[..], [it] if it.contains(expected)),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn keys_of_other_software_are_accepted() {
        let configuration = json!({
            "ipam": {}, "deviceID": "0000:04:00.5", "cni.dev/attachments": [], "_comment": "red",
        });
        assert_eq!(review(&configuration).unwrap(), [""; 0]);
    }

    proptest! {
        #[test]
        fn messages_contain_no_control_characters(key in "(?s).{0,9}", value in "(?s).{0,9}") {
            let configuration = json!({ key: &value, "netwrok": &value });
            let text = review(&configuration).map_or_else(|it| it.to_string(), |it| it.concat());
            prop_assert!(!text.contains(char::is_control), "{text}");
        }
    }
}
