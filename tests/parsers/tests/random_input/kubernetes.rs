//! The fuzz targets for the responses of the Kubernetes API, and for the reports of other agents.

use std::fmt::Debug;

use overlay_cluster::rows::{RowFields, RowValue};
use overlay_kubernetes::{
    DisconnectedPods, Health, PolicyOverflows, kube_api::list_response, parse_namespace, parse_pod,
    parse_policy, parse_routes,
};
use serde_json::Value;

pub fn list(bytes: &[u8]) -> bool {
    list_response::read(bytes, drop::<Value>).is_ok()
}

/// Parses an object as a pod, a namespace and a NetworkPolicy.
pub fn object(bytes: &[u8]) -> bool {
    let Ok(object) = serde_json::from_slice::<Value>(bytes) else {
        return false;
    };
    let pod = serde_json::from_slice(bytes).map(|it| parse_pod(&it));
    let namespace = serde_json::from_slice(bytes).map(|it| parse_namespace(&it));
    let policy = serde_json::from_slice(bytes).map(|it| parse_policy(&it));
    // One rejected object would fail a whole list, so the content of `spec` must not matter.
    assert_eq!([namespace.is_ok(), policy.is_ok()], [pod.is_ok(); 2]);
    let Ok(pod) = pod else {
        return false;
    };
    if object["spec"]["hostNetwork"].as_bool() == Some(true) {
        assert!(!pod.needs_network);
    }
    true
}

/// Parses the routes in the ConfigMap.
pub fn routes(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|it| parse_routes(it).is_ok())
}

/// Parses a gossip row as each kind of report.
pub fn report(bytes: &[u8]) -> bool {
    let parsed = [
        round_trip::<DisconnectedPods>(bytes),
        round_trip::<Health>(bytes),
        round_trip::<PolicyOverflows>(bytes),
    ];
    parsed.contains(&true)
}

fn round_trip<T: RowValue + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let Ok(value) = serde_json::from_slice::<T>(bytes) else {
        return false;
    };
    assert_eq!(RowFields::from_value(&value).read::<T>(), value);
    true
}

/// A pod and a NetworkPolicy.
const OBJECTS: [&str; 2] = [
    r#"{"metadata":{"name":"a","namespace":"shop","uid":"1","labels":{"app":"db"}},"spec":{"hostNetwork":true,"containers":[{"ports":[{"name":"http","containerPort":80}]}]},"status":{"podIPs":[{"ip":"10.244.0.2"}]}}"#,
    r#"{"metadata":{"name":"a"},"spec":{"podSelector":{"matchLabels":{"app":"db"}},"policyTypes":["Ingress"],"ingress":[{"from":[{"ipBlock":{"cidr":"10.0.0.0/8"}}],"ports":[{"port":80,"endPort":90}]}]}}"#,
];

const REPORTS: [&str; 3] = [
    r#"{"uid_prefixes":["0a1b2c3d","ffffffff"]}"#,
    r#"{"state":"not_ready","message":"cause","is_isolated":true}"#,
    r#"{"policies":[["policy_rules_full",["shop","db"]]]}"#,
];

const ROUTES: &str = "[{name: a, to: [198.51.100.0/24], podSelector: {matchLabels: {app: db}}, via: [{node: n, addresses: [203.0.113.7]}]}]";

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let list = r#"{"kind":"PodList","metadata":{"resourceVersion":"7"},"items":[{"metadata":{"name":"a"}}]}"#;
    let mut seeds: Vec<(&'static str, Vec<u8>)> = vec![("kubernetes_list", list.into())];
    seeds.extend(OBJECTS.map(|it| ("kubernetes_object", it.as_bytes().to_vec())));
    seeds.extend(REPORTS.map(|it| ("kubernetes_report", it.as_bytes().to_vec())));
    seeds.push(("kubernetes_routes", ROUTES.into()));
    seeds
}
