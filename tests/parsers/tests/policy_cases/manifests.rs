//! Reads the namespaces, workloads and policies of a case, as an API server would store them.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use overlay_manifests::{from_kubernetes_spec, parse_file};
use overlay_policy::{
    Identity, LabelSet, NamedPort, NetworkPolicy, PolicyId, PolicySet, PolicySource,
    identity::{DEFAULT_NAMESPACE, NAMESPACE_NAME_LABEL},
};
use serde_json::{Value, json};

use crate::expected::parse_protocol;

/// The fields that occur in a policy's `spec`, at any level.
const SPEC_FIELDS: &str = "podSelector policyTypes ingress egress from to ports port endPort protocol \
    namespaceSelector ipBlock cidr except matchLabels matchExpressions key operator values";

pub struct Pod {
    /// The pod's workload, in the form `NAMESPACE/NAME[KIND]`.
    pub workload: String,
    pub identity: Arc<Identity>,
}

#[derive(Default)]
pub struct Cluster {
    /// The policies and namespaces.
    pub set: PolicySet,
    /// One pod for each Pod object and each pod template, by the object's namespace, name and kind.
    pub pods: BTreeMap<String, Pod>,
}

impl Cluster {
    pub fn add_file(&mut self, path: &Path, text: &str) {
        let text = text.trim_start_matches('\u{feff}');
        let documents: Result<Vec<Value>, String> =
            if path.extension().is_some_and(|it| it == "json") {
                let stream = serde_json::Deserializer::from_str(text).into_iter::<Value>();
                stream
                    .map(|it| it.map_err(|error| error.to_string()))
                    .collect()
            } else {
                serde_saphyr::from_multiple(text).map_err(|error| error.to_string())
            };
        for document in documents.unwrap_or_else(|error| panic!("{}: {error}", path.display())) {
            self.add_object(&document, "");
        }
        // `overlay policy apply` accepts only files that have nothing but valid policies.
        for document in parse_file(text.as_bytes()).unwrap_or_default() {
            let stored = self
                .set
                .policies
                .get(&policy_id(&document.namespace, &document.name));
            assert_eq!(
                stored.map(Arc::as_ref),
                Some(&document.policy),
                "{}",
                path.display()
            );
        }
    }

    /// `implied_kind` is the kind of the items of the enclosing list.
    fn add_object(&mut self, object: &Value, implied_kind: &str) {
        let kind = object["kind"].as_str().unwrap_or(implied_kind);
        let name = text_of(&object["metadata"]["name"]);
        let mut namespace = text_of(&object["metadata"]["namespace"]);
        if namespace.is_empty() {
            namespace = DEFAULT_NAMESPACE.to_owned();
        }
        let template = match kind {
            "Pod" => object,
            "Deployment"
            | "ReplicaSet"
            | "StatefulSet"
            | "DaemonSet"
            | "Job"
            | "ReplicationController" => &object["spec"]["template"],
            "CronJob" => &object["spec"]["jobTemplate"]["spec"]["template"],
            "Namespace" => {
                let mut labels = labels_of(object);
                labels.insert(NAMESPACE_NAME_LABEL.to_owned(), name.clone());
                self.set
                    .namespaces
                    .insert(name.into(), Arc::new(LabelSet::new(labels)));
                return;
            }
            "NetworkPolicy" => {
                let policy = Arc::new(read_policy(&name, &object["spec"]));
                self.set
                    .policies
                    .insert(policy_id(&namespace, &name), policy);
                return;
            }
            _ => {
                assert!(
                    !kind.ends_with("NetworkPolicy"),
                    "{name} has the unsupported kind {kind}"
                );
                for item in items(&object["items"]) {
                    self.add_object(item, kind.strip_suffix("List").unwrap_or_default());
                }
                return;
            }
        };
        let own_name = format!("{namespace}/{name}[{kind}]");
        // A static pod is owned by its node, which is not a workload.
        let mut owners = items(&object["metadata"]["ownerReferences"]).iter();
        let workload = match owners.find(|it| it["controller"] == true) {
            Some(owner) if kind == "Pod" && owner["kind"] != "Node" => {
                let owner_kind = owner["kind"].as_str().unwrap_or(kind);
                format!("{namespace}/{}[{owner_kind}]", text_of(&owner["name"]))
            }
            _ => own_name.clone(),
        };
        // An API server has an object for each namespace with a pod, even if the case omits it.
        if self.set.namespaces.get(namespace.as_str()).is_none() {
            let labels = Arc::new(LabelSet::new([(NAMESPACE_NAME_LABEL, &namespace)]));
            (self.set.namespaces).insert(namespace.as_str().into(), labels);
        }
        let identity = Arc::new(Identity {
            namespace: namespace.into(),
            labels: LabelSet::new(labels_of(template)),
            ports: named_ports(template),
        });
        self.pods.insert(own_name, Pod { workload, identity });
    }
}

fn policy_id(namespace: &str, name: &str) -> PolicyId {
    PolicyId {
        namespace: namespace.into(),
        name: name.into(),
        network: None,
        source: PolicySource::Kubernetes,
    }
}

fn read_policy(name: &str, spec: &Value) -> NetworkPolicy {
    let (policy, warnings) = from_kubernetes_spec(&as_stored(spec));
    assert!(warnings.is_empty(), "policy {name}: {warnings:?}");
    policy
}

/// Removes unknown fields and turns null list items into empty objects, as the API server does.
fn as_stored(value: &Value) -> Value {
    match value {
        Value::Array(items) => {
            let item = |it: &Value| {
                if it.is_null() {
                    json!({})
                } else {
                    as_stored(it)
                }
            };
            Value::Array(items.iter().map(item).collect())
        }
        Value::Object(fields) => {
            let known = fields
                .iter()
                .filter(|(key, _)| SPEC_FIELDS.split(' ').any(|it| it == key.as_str()));
            let stored = known.map(|(key, value)| match key.as_str() {
                "matchLabels" => (key.clone(), value.clone()),
                _ => (key.clone(), as_stored(value)),
            });
            Value::Object(stored.collect())
        }
        _ => value.clone(),
    }
}

fn named_ports(pod: &Value) -> Vec<NamedPort> {
    let ports = items(&pod["spec"]["containers"])
        .iter()
        .flat_map(|it| items(&it["ports"]));
    let mut named = Vec::from_iter(ports.filter_map(|port| {
        Some(NamedPort {
            name: port["name"].as_str()?.into(),
            protocol: parse_protocol(port["protocol"].as_str().unwrap_or("TCP"))?,
            port: port["containerPort"].as_u64()?.try_into().ok()?,
        })
    }));
    named.sort();
    named
}

fn labels_of(object: &Value) -> BTreeMap<String, String> {
    let labels = object["metadata"]["labels"]
        .as_object()
        .into_iter()
        .flatten();
    labels
        .map(|(key, value)| (key.clone(), text_of(value)))
        .collect()
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        _ => value.to_string(),
    }
}
