//! The labels that identify an endpoint's container and pod.
//!
//! The pod and namespace labels have a colon in their keys. Kubernetes forbids colons in label
//! keys, so a pod cannot use its own labels to pose as a pod of another namespace.

use std::collections::BTreeMap;

use overlay_cluster::names::{Labels, check_label, is_bidi_override};

/// Label with the container ID. Together with [`CONFIGURATION_LABEL`], it identifies the endpoint
/// in later CNI calls.
pub(super) const CONTAINER_LABEL: &str = "cni.container";
pub(super) const CONFIGURATION_LABEL: &str = "cni.configuration";
/// Label with the container's own upstream DNS servers, separated by commas.
pub(super) const DNS_LABEL: &str = "cni.dns";

/// Returns whether only the agent may set the label `key`.
fn is_reserved(key: &str) -> bool {
    [
        CONTAINER_LABEL,
        CONFIGURATION_LABEL,
        DNS_LABEL,
        NAMESPACE_LABEL,
        POD_LABEL,
    ]
    .contains(&key)
}

const NAMESPACE_LABEL: &str = "kubernetes:namespace";
const POD_LABEL: &str = "kubernetes:pod";
const NAMESPACE_LABEL_PREFIX: &str = "namespace:";

/// Returns whether a CNI call may request the label `key`. With Multus, a pod's author writes that
/// request, and must not be able to forge the labels of the pod's namespace.
fn may_request(key: &str) -> bool {
    !is_reserved(key) && !key.starts_with(NAMESPACE_LABEL_PREFIX)
}

/// Returns the label that a CNI call gets for the one that it requests, if any. Bidirectional
/// overrides become U+FFFD, because an error or a missing label could stop the container's start.
pub(super) fn accept_requested(key: &str, value: &str) -> Option<(String, String)> {
    let value = value.replace(is_bidi_override, "\u{fffd}");
    (may_request(key) && check_label(key, &value).is_ok()).then(|| (key.to_owned(), value))
}

/// Truncates a pod name to the maximum length of a label value.
pub fn truncate_pod_name(pod: &str) -> &str {
    &pod[..pod.floor_char_boundary(Labels::MAX_VALUE)]
}

/// Returns the labels that record a pod's namespace and name.
pub fn pod_identity_labels(namespace: &str, pod: &str) -> [(String, String); 2] {
    [
        (NAMESPACE_LABEL, namespace),
        (POD_LABEL, truncate_pod_name(pod)),
    ]
    .map(|(key, value)| (key.into(), value.into()))
}

/// Reads the pod's namespace and name from an endpoint's labels. The name may have been shortened
/// by [`truncate_pod_name`].
pub fn pod_of(endpoint: &Labels) -> Option<(String, String)> {
    Some((
        endpoint.get(NAMESPACE_LABEL)?.into(),
        endpoint.get(POD_LABEL)?.into(),
    ))
}

/// Computes an endpoint's labels from its pod's and namespace's labels, keeping the identity labels
/// from `current`. Labels that are invalid or exceed the limit on their number are dropped.
pub fn desired_endpoint_labels(
    current: &Labels,
    pod: &BTreeMap<String, String>,
    namespace: &BTreeMap<String, String>,
) -> Labels {
    let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    let reserved = current
        .iter()
        .filter(|(key, _)| is_reserved(key))
        .map(owned);
    let pod_labels = pod.clone().into_iter().filter(|(key, _)| !is_reserved(key));
    let namespace_labels = namespace.iter();
    let namespace_labels =
        namespace_labels.map(|(key, it)| (format!("{NAMESPACE_LABEL_PREFIX}{key}"), it.clone()));
    let all = reserved.chain(pod_labels).chain(namespace_labels);
    let fitting = all.filter(|(key, value)| check_label(key, value).is_ok());
    Labels::new(fitting.take(Labels::MAX).collect()).unwrap_or_else(|_| current.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
        owned.collect()
    }

    #[test]
    fn cni_call_cannot_request_identity_or_namespace_labels() {
        assert!(may_request("tier"));
        for key in [DNS_LABEL, NAMESPACE_LABEL, "namespace:team"] {
            assert!(!may_request(key), "{key}");
        }
    }

    #[test]
    fn requested_label_keeps_its_marks_and_loses_its_overrides() {
        assert_eq!(
            accept_requested("tier", "a\u{200f}\u{202e}b"),
            Some(("tier".into(), "a\u{200f}\u{fffd}b".into()))
        );
        assert_eq!(accept_requested("tier", "a\n"), None);
        assert_eq!(accept_requested(DNS_LABEL, "a"), None);
    }

    #[test]
    fn endpoint_gets_pod_and_namespace_labels_and_keeps_cni_identity_labels() {
        let mut current = map(&[("cni.container", "c1"), ("old", "1")]);
        current.extend(pod_identity_labels("shop", &"p".repeat(253)));
        let current = Labels::new(current).unwrap();
        let long = "k".repeat(65);
        let pod = map(&[("app", "web"), ("cni.container", "c2"), (&long, "1")]);
        let labels = desired_endpoint_labels(&current, &pod, &map(&[("team", "a")]));
        assert_eq!(pod_of(&labels), Some(("shop".into(), "p".repeat(128))));
        let others: Vec<_> = labels.iter().filter(|it| it.0 != POD_LABEL).collect();
        assert_eq!(
            others,
            [
                ("app", "web"),
                ("cni.container", "c1"),
                (NAMESPACE_LABEL, "shop"),
                ("namespace:team", "a")
            ]
        );

        let many = (0..100).map(|n| (format!("a{n}"), String::new())).collect();
        let labels = desired_endpoint_labels(&current, &many, &many);
        assert_eq!(labels.iter().count(), Labels::MAX);
        assert_eq!(labels.get("cni.container"), Some("c1"));
    }
}
