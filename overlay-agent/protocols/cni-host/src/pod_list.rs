//! Maintains the `ovl` entry in the CNI configuration list of the pod network.
//!
//! Service meshes and administrators edit the same file without a lock. Their entries and keys are
//! kept, and a list that already has the entry is never rewritten. A rewrite would make a mesh
//! react with a write of its own.

use std::time::Duration;

use serde_json::{Value, json};

pub const POD_NETWORK_NAME: &str = "pods";

/// How long an invalid list must stay unchanged before it is replaced. Until then, another program
/// may still be writing it.
pub const INVALID_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// With CNI version 1.1.0, runtimes would call `STATUS`, and the Node would become not ready
/// whenever its agent is down.
const CNI_VERSION: &str = "1.0.0";
const PLUGIN: &str = "ovl";
const CAPABILITIES: [&str; 2] = ["bandwidth", "portMappings"];

/// Decides when to write the list, and what to write.
#[derive(Debug)]
pub struct PodList {
    socket: String,
    /// The last valid list, from which a deleted or damaged file is restored.
    last_valid: Value,
    /// The invalid content of the file, and the time at which it was first seen.
    invalid: Option<(Vec<u8>, Duration)>,
}

impl PodList {
    /// `socket` is the path of the agent's socket.
    pub fn new(socket: String) -> Self {
        Self {
            socket,
            last_valid: json!({"plugins": []}),
            invalid: None,
        }
    }

    /// Returns the text that must replace the file's content `found`, or `None` to leave the file
    /// alone. `now` is a monotonic time.
    ///
    /// A restored list omits the plugins for which `is_installed` returns `false`, because no pod
    /// could start with them.
    pub fn update(
        &mut self,
        found: Option<&[u8]>,
        now: Duration,
        is_installed: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let valid = found.and_then(parse);
        if let (Some(content), None) = (found, &valid) {
            self.invalid.take_if(|(seen, _)| seen != content);
            let (_, since) = self.invalid.get_or_insert_with(|| (content.to_vec(), now));
            if now.saturating_sub(*since) < INVALID_LIST_TIMEOUT {
                return None;
            }
        } else {
            self.invalid = None;
        }
        match (&valid, self.last_valid["plugins"].as_array_mut()) {
            (Some(list), _) => self.last_valid = list.clone(),
            (None, Some(entries)) => entries.retain(|entry| {
                (entry["type"].as_str()).is_some_and(|name| name == PLUGIN || is_installed(name))
            }),
            (None, None) => {}
        }
        add_own_entry(&mut self.last_valid, &self.socket);
        (valid.as_ref() != Some(&self.last_valid)).then(|| format!("{:#}\n", self.last_valid))
    }
}

/// Returns whether `content` is a valid list that starts with the plugin `ovl`.
pub fn starts_with_own_entry(content: &[u8]) -> bool {
    parse(content).is_some_and(|list| list["plugins"][0]["type"] == PLUGIN)
}

/// Parses a list. It is valid if every entry names its plugin.
fn parse(content: &[u8]) -> Option<Value> {
    let list: Value = serde_json::from_slice(content).ok()?;
    let mut entries = list["plugins"].as_array()?.iter();
    let is_valid = entries.all(|entry| entry["type"].is_string());
    is_valid.then_some(list)
}

/// Sets the keys that the overlay needs in a valid list.
fn add_own_entry(list: &mut Value, socket: &str) {
    // An administrator may have lowered the version for an old chained plugin.
    if !list["cniVersion"].is_string() {
        list["cniVersion"] = json!(CNI_VERSION);
    }
    list["name"] = json!(POD_NETWORK_NAME);
    let Some(entries) = list["plugins"].as_array_mut() else {
        return;
    };
    let position = entries.iter().position(|entry| entry["type"] == PLUGIN);
    let position = position.unwrap_or_else(|| {
        entries.insert(0, json!({"type": PLUGIN}));
        0
    });
    entries[position]["socket"] = json!(socket);
    for capability in CAPABILITIES {
        // An administrator may have moved the capability to another plugin, or set it to `false`.
        let is_set = |(at, entry): (usize, &Value)| {
            let value = &entry["capabilities"][capability];
            *value == true || (at == position && *value == false)
        };
        if !entries.iter().enumerate().any(is_set) {
            let capabilities = &mut entries[position]["capabilities"];
            if !capabilities.is_object() {
                *capabilities = json!({});
            }
            capabilities[capability] = json!(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SOCKET: &str = "/run/overlay/agent.sock";

    fn own() -> Value {
        json!({"type": "ovl", "socket": SOCKET, "capabilities": {"bandwidth": true, "portMappings": true}})
    }

    fn list(entries: &[Value]) -> Value {
        json!({"cniVersion": "1.0.0", "name": "pods", "plugins": entries})
    }

    fn update(state: &mut PodList, found: Option<&str>, seconds: u64) -> Option<Value> {
        let now = Duration::from_secs(seconds);
        let text = state.update(found.map(str::as_bytes), now, |name| name != "removed");
        text.map(|text| serde_json::from_str(&text).unwrap())
    }

    fn after_restart(found: &Value) -> Option<Value> {
        update(
            &mut PodList::new(SOCKET.into()),
            Some(&found.to_string()),
            0,
        )
    }

    #[test]
    fn list_with_the_own_entry_is_not_rewritten() {
        let mesh = json!({"type": "istio-cni", "exclude_namespaces": ["kube-system"]});
        let limiter = json!({"type": "bandwidth", "capabilities": {"bandwidth": true}});
        assert_eq!(after_restart(&list(&[own()])), None);
        assert_eq!(after_restart(&list(&[own(), limiter, mesh])), None);

        let mut moved = own();
        moved["capabilities"] = json!({"bandwidth": false});
        let portmap = json!({"type": "portmap", "capabilities": {"portMappings": true}});
        let mut edited = list(&[moved, portmap]);
        edited["cniVersion"] = json!("0.4.0");
        assert_eq!(after_restart(&edited), None);
    }

    #[test]
    fn update_of_the_own_entry_keeps_other_entries_and_keys() {
        let others = [json!({"type": "linkerd-cni"}), json!({"type": "a", "b": 1})];
        let with = |mut entry: Value| {
            entry["chainedPlugins"] = json!([]);
            let mut list = list(&[&[entry], &others[..]].concat());
            list["disableCheck"] = json!(true);
            list
        };
        let old = json!({"type": "ovl", "socket": "/old", "capabilities": {"portMappings": true}});
        assert_eq!(after_restart(&with(old)), Some(with(own())));
        let restored = list(&[&[own()], &others[..]].concat());
        assert_eq!(after_restart(&list(&others)), Some(restored));
    }

    #[test]
    fn deleted_list_is_restored_with_the_plugins_that_are_still_installed() {
        let mut state = PodList::new(SOCKET.into());
        assert_eq!(update(&mut state, None, 0), Some(list(&[own()])));
        let mesh = json!({"type": "istio-cni"});
        let chained = list(&[own(), json!({"type": "removed"}), mesh.clone()]);
        assert_eq!(update(&mut state, Some(&chained.to_string()), 1), None);
        assert_eq!(update(&mut state, None, 2), Some(list(&[own(), mesh])));

        // An entry that its owner has removed stays removed.
        assert_eq!(
            update(&mut state, Some(&list(&[own()]).to_string()), 3),
            None
        );
        assert_eq!(update(&mut state, None, 4), Some(list(&[own()])));
    }

    #[test]
    fn invalid_list_is_replaced_only_after_it_has_stopped_changing() {
        let mut state = PodList::new(SOCKET.into());
        let chained = list(&[own(), json!({"type": "istio-cni"})]);
        let text = chained.to_string();
        assert_eq!(update(&mut state, Some(&text), 0), None);
        assert_eq!(update(&mut state, Some(""), 10), None);
        assert_eq!(update(&mut state, Some(&text[..9]), 14), None);
        assert_eq!(update(&mut state, Some(&text[..9]), 18), None);
        assert_eq!(update(&mut state, Some(&text[..9]), 19), Some(chained));
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let word = || prop::sample::select(vec!["ovl", "type", "capabilities", "bandwidth"]);
        let leaf = prop_oneof![
            word().prop_map(Value::from),
            any::<bool>().prop_map(Value::from)
        ];
        leaf.prop_recursive(3, 16, 3, move |inner| {
            prop::collection::vec((word(), inner), 0..4).prop_map(Value::from_iter)
        })
    }

    proptest! {
        #[test]
        fn any_list_settles_after_one_write(entries in prop::collection::vec(any_json(), 0..3)) {
            let mut state = PodList::new(SOCKET.into());
            let found = json!({"plugins": entries}).to_string();
            let written = update(&mut state, Some(&found), 0)
                .or_else(|| update(&mut state, Some(&found), INVALID_LIST_TIMEOUT.as_secs()));
            prop_assert_eq!(after_restart(&written.unwrap()), None);
        }
    }
}
