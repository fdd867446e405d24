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
    let identity = Map::from_iter(identity);
    tracing::debug!(object = ?identity, %error, "ignoring a value of a Docker object");
    let parse_part = |part: Map<String, Value>| {
        T::deserialize(Value::from_iter(identity.clone().into_iter().chain(part)))
    };
    parse_part(Map::new())?;
    let accepts = |part: Value| match part {
        Value::Object(part) => parse_part(part).is_ok(),
        _ => false,
    };
    let mut kept = prune(object, &accepts).ok_or(error)?;
    let is_changed = |key: &&str| kept[*key] != object[*key];
    if PROTECTION_KEYS.iter().any(is_changed) {
        // The agent creates no cluster network for a network without subnets.
        kept["IPAM"] = Value::Null;
    }
    T::deserialize(&kept)
}

/// Parses the entries of a listing, and skips those without a valid identity.
pub fn parse_all<T: DeserializeOwned>(objects: &[Value]) -> Vec<T> {
    objects.iter().filter_map(|it| parse(it).ok()).collect()
}

/// Returns `value` without the parts that `accepts` rejects. Each child is checked without its
/// siblings, so the work is proportional to the size of `value`.
fn prune(value: &Value, accepts: &dyn Fn(Value) -> bool) -> Option<Value> {
    if accepts(value.clone()) {
        return Some(value.clone());
    }
    let kept: Value = match value {
        Value::Object(fields) if accepts(json!({})) => {
            let kept = fields.iter().filter_map(|(key, child)| {
                let accepts_field = |it: Value| accepts(Value::from_iter([(key.as_str(), it)]));
                Some((key.as_str(), prune(child, &accepts_field)?))
            });
            kept.collect()
        }
        Value::Array(items) if accepts(json!([])) => {
            let accepts_item = |it: Value| accepts(Value::Array(vec![it]));
            let kept = items.iter().filter_map(|it| prune(it, &accepts_item));
            kept.collect()
        }
        _ => return None,
    };
    accepts(kept.clone()).then_some(kept)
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
    fn odd_value_does_not_make_the_work_quadratic() {
        let mut labels = Value::from_iter((0..1000).map(|it| (it.to_string(), "text")));
        labels["odd"] = 7.into();
        let visited = std::cell::Cell::new(0);
        let accepts = |part: Value| {
            let fields = part.as_object().unwrap();
            visited.set(visited.get() + fields.len());
            fields.values().all(Value::is_string)
        };
        let kept = prune(&labels, &accepts).unwrap();
        assert_eq!(kept.as_object().unwrap().len(), 1000);
        assert!(visited.get() < 4000, "{visited:?}");
    }

    #[test]
    fn object_without_an_identity_is_rejected() {
        for object in [json!(null), json!(7), json!({"Name": "blue", "Id": ""})] {
            assert!(parse::<DockerNetwork>(&object).is_err(), "{object}");
        }
    }
}
