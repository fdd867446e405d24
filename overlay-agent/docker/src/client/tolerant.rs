//! Parses Docker's objects even if some of their values have an unexpected format.
//!
//! Such a value counts as absent, and its object stays in the listing. Dropping the object would
//! make it look removed, and the agent would then remove the network or service that belongs to it.
//! A listing whose absent values could cause harm, such as the role of a node, must not use this
//! module.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// The keys without which an object does not parse.
const IDENTITY_KEYS: [&str; 3] = ["Id", "ID", "Name"];
/// The keys that say whether a network is encrypted or internal.
const PROTECTION_KEYS: [&str; 2] = ["Options", "Internal"];

/// Parses `object` without the values that `T` rejects. Fails only if the object has no valid
/// identity.
pub fn parse<T: DeserializeOwned>(object: &Value) -> serde_json::Result<T> {
    let error = match T::deserialize(object) {
        Ok(parsed) => return Ok(parsed),
        Err(error) => error,
    };
    let Some(fields) = object.as_object() else {
        return Err(error);
    };
    let identity = IDENTITY_KEYS.into_iter().filter_map(|key| {
        let value = fields.get(key).filter(|it| it.is_string())?;
        Some((key.to_owned(), value.clone()))
    });
    let mut kept = Value::Object(identity.collect::<Map<_, _>>());
    tracing::debug!(object = %kept, %error, "ignoring a value of a Docker object");
    T::deserialize(&kept)?;
    copy_accepted::<T>(&mut kept, "", object);
    let is_changed = |key: &&str| kept[*key] != object[*key];
    if PROTECTION_KEYS.iter().any(is_changed) {
        // The agent creates no cluster network for a network without subnets.
        kept["IPAM"] = Value::Null;
    }
    T::deserialize(&kept)
}

/// Copies the children of `source` to the container at the JSON pointer `at`, as far as `kept` still
/// parses.
fn copy_accepted<T: DeserializeOwned>(kept: &mut Value, at: &str, source: &Value) {
    let fields = source.as_object().into_iter().flatten();
    let items = source.as_array().into_iter().flatten();
    let fields = fields.map(|(key, child)| (key.as_str(), child));
    for (key, child) in fields.chain(items.map(|child| ("", child))) {
        let empty = match child {
            _ if try_insert::<T>(kept, at, key, child.clone()).is_some() => continue,
            Value::Object(_) => json!({}),
            Value::Array(_) => json!([]),
            _ => continue,
        };
        if let Some(token) = try_insert::<T>(kept, at, key, empty) {
            copy_accepted::<T>(kept, &format!("{at}/{token}"), child);
        }
    }
}

/// Adds `child` to the container at `at`, unless `T` rejects the result. Returns the child's token
/// for a JSON pointer (RFC 6901). An array ignores `key`.
fn try_insert<T: DeserializeOwned>(
    kept: &mut Value,
    at: &str,
    key: &str,
    child: Value,
) -> Option<String> {
    let token = match kept.pointer_mut(at)? {
        Value::Array(items) => {
            items.push(child);
            (items.len() - 1).to_string()
        }
        container => {
            container.as_object_mut()?.insert(key.to_owned(), child);
            key.replace('~', "~0").replace('/', "~1")
        }
    };
    if T::deserialize(&*kept).is_ok() {
        return Some(token);
    }
    match kept.pointer_mut(at)? {
        Value::Array(items) => items.pop(),
        container => container.as_object_mut()?.remove(key),
    };
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{ContainerSummary, DockerNetwork, swarm_queries::SwarmService};

    #[test]
    fn network_keeps_everything_but_its_odd_values() {
        let config = json!([
            {"Subnet": "", "IPRange": "", "Gateway": ""},
            {"Subnet": "10.0.9.0/24", "AuxiliaryAddresses": {"a/b": "", "c": "10.0.9.9"}},
            7,
        ]);
        let object = json!({
            "Name": "blue", "Id": "0b", "Scope": "swarm", "Ingress": "no",
            "Options": {"encrypted": ""}, "IPAM": {"Config": config},
        });
        let network: DockerNetwork = parse(&object).unwrap();
        assert!(network.is_swarm() && network.options.contains_key("encrypted"));
        assert_eq!(network.subnets().count(), 1);
        assert_eq!(network.ipam.config[1].aux_addresses.len(), 1);
    }

    #[test]
    fn network_with_unreadable_protection_is_listed_without_subnets() {
        for (key, value) in [
            ("Options", json!({"encrypted": true})),
            ("Internal", json!("yes")),
        ] {
            let ipam = json!({"Config": [{"Subnet": "10.0.9.0/24"}]});
            let object = json!({"Name": "blue", "Id": "0b", "IPAM": ipam, key: value});
            let network: DockerNetwork = parse(&object).unwrap();
            assert_eq!((network.id.as_str(), network.subnets().count()), ("0b", 0));
        }
    }

    #[test]
    fn container_and_service_keep_their_readable_values() {
        let object = json!({"Id": "1", "Labels": {"a": null, "b": "c"}, "NetworkSettings": null});
        let container: ContainerSummary = parse(&object).unwrap();
        assert_eq!(Vec::from_iter(container.labels.keys()), ["b"]);
        let object = json!({"ID": "s", "Version": {"Index": -1}, "Spec": {"Name": "web"}});
        let service: SwarmService = parse(&object).unwrap();
        assert_eq!([service.id, service.spec.name], ["s", "web"]);
    }

    #[test]
    fn object_without_an_identity_is_rejected() {
        for object in [json!(null), json!(7), json!({"Name": "blue", "Id": ""})] {
            assert!(parse::<DockerNetwork>(&object).is_err(), "{object}");
        }
    }
}
