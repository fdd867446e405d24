//! The labels that identify an endpoint's container and pod.
//!
//! Kubernetes allows no colon in a key, so no pod passes for one of another namespace.

use std::collections::BTreeMap;

use overlay_core::{
    cluster::names::{Labels, check_label},
    kubernetes::NamespacedName,
};

/// Labels by which the endpoints of runtimes are found again.
pub(super) const CONTAINER: &str = "cni.container";
pub(super) const CONFIGURATION: &str = "cni.configuration";

/// Whether a label is one of these.
fn is_label(key: &str) -> bool {
    [CONTAINER, CONFIGURATION].contains(&key)
}

const NAMESPACE: &str = "kubernetes:namespace";
const POD: &str = "kubernetes:pod";
const OF_NAMESPACE: &str = "namespace:";

/// The beginning of a pod's name that a label has room for.
pub fn shortened(pod: &str) -> &str {
    &pod[..pod.floor_char_boundary(Labels::MAX_VALUE)]
}

/// Those that say which pod it is.
pub fn naming(namespace: &str, pod: &str) -> [(String, String); 2] {
    [(NAMESPACE, namespace), (POD, shortened(pod))].map(|(key, value)| (key.into(), value.into()))
}

/// The pod of an endpoint, by its [`shortened`] name.
pub fn pod_of(endpoint: &Labels) -> Option<NamespacedName> {
    Some((endpoint.get(NAMESPACE)?.into(), endpoint.get(POD)?.into()))
}

/// What an endpoint shall have in place of its `present` ones. Those that are too long or too many are left out.
pub fn of_endpoint(
    present: &Labels,
    pod: &BTreeMap<String, String>,
    namespace: &BTreeMap<String, String>,
) -> Labels {
    let is_ours = |key: &str| [NAMESPACE, POD].contains(&key) || is_label(key);
    let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
    let ours = present.iter().filter(|(key, _)| is_ours(key)).map(owned);
    let of_pod = pod.clone().into_iter().filter(|(key, _)| !is_ours(key));
    let of_namespace = namespace.iter();
    let of_namespace = of_namespace.map(|(key, it)| (format!("{OF_NAMESPACE}{key}"), it.clone()));
    let all = ours.chain(of_pod).chain(of_namespace);
    let fitting = all.filter(|(key, value)| check_label(key, value).is_ok());
    Labels::new(fitting.take(Labels::MAX).collect()).unwrap_or_else(|_| present.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = pairs.iter().map(|&(key, value)| (key.into(), value.into()));
        owned.collect()
    }

    #[test]
    fn an_endpoint_follows_pod_and_namespace_and_keeps_what_it_is_found_by() {
        let mut present = map(&[("cni.container", "c1"), ("old", "1")]);
        present.extend(naming("shop", &"p".repeat(253)));
        let present = Labels::new(present).unwrap();
        let long = "k".repeat(65);
        let pod = map(&[("app", "web"), ("cni.container", "c2"), (&long, "1")]);
        let labels = of_endpoint(&present, &pod, &map(&[("team", "a")]));
        assert_eq!(pod_of(&labels), Some(("shop".into(), "p".repeat(128))));
        let others: Vec<_> = labels.iter().filter(|it| it.0 != POD).collect();
        assert_eq!(
            others,
            [
                ("app", "web"),
                ("cni.container", "c1"),
                (NAMESPACE, "shop"),
                ("namespace:team", "a")
            ]
        );

        let many = (0..100).map(|n| (format!("a{n}"), String::new())).collect();
        let labels = of_endpoint(&present, &many, &many);
        assert_eq!(labels.iter().count(), Labels::MAX);
        assert_eq!(labels.get("cni.container"), Some("c1"));
    }
}
