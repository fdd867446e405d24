//! Decides which Kubernetes pod an endpoint belongs to.
//!
//! The name alone is ambiguous. A StatefulSet's new pod has the name of its predecessor, whose
//! sandbox may still exist, and an endpoint's label holds only the start of a long name.

use std::net::IpAddr;

use overlay_cluster::names::Labels;
use overlay_policy::Identity;
use overlay_primitives::shared_map::SharedMap;

use super::NamespacedName;

/// The relevant fields of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodInfo {
    /// The UID that the kubelet gives to the container runtime. For a mirror pod, this is the UID of
    /// its static pod.
    pub uid: String,
    /// The addresses in the pod's status. Empty until the kubelet has reported the pod's sandbox.
    pub addresses: Vec<IpAddr>,
    pub identity: Identity,
    /// `false` for a pod that has finished or uses the host's network.
    pub needs_network: bool,
    pub has_runtime_class: bool,
}

pub type Pods = SharedMap<NamespacedName, PodInfo>;

/// The facts that an endpoint has about its pod.
#[derive(Debug, Clone)]
pub struct Sandbox<'a> {
    /// The pod's namespace, and at most the first [`Labels::MAX_VALUE`] bytes of its name.
    pub name: NamespacedName,
    /// `None` if release 0.4 attached the endpoint, or if the UID was unavailable at that time.
    pub uid: Option<&'a str>,
    /// The endpoint's addresses. `None` for a secondary network, because a pod's status omits the
    /// addresses in those networks.
    pub addresses: Option<Vec<IpAddr>>,
}

impl Sandbox<'_> {
    /// Returns the sandbox's pod, or `None` unless exactly one of `pods` fits.
    pub fn find_pod<'p>(&self, pods: &'p Pods) -> Option<&'p PodInfo> {
        let (namespace, name) = &self.name;
        let may_be_truncated = name.len() >= Labels::MAX_VALUE;
        let named = pods.range(self.name.clone()..).take_while(|(key, _)| {
            key.0 == *namespace
                && (key.1 == *name || (may_be_truncated && key.1.starts_with(name.as_str())))
        });
        let mut fitting = named.map(|(_, pod)| pod).filter(|pod| self.fits(pod));
        fitting.next().filter(|_| fitting.next().is_none())
    }

    fn fits(&self, pod: &PodInfo) -> bool {
        match (self.uid, &self.addresses) {
            (Some(uid), _) => pod.uid == uid,
            (None, Some(addresses)) => addresses.iter().any(|it| pod.addresses.contains(it)),
            // A successor has no addresses until its own sandbox runs.
            (None, None) => !pod.addresses.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        [10, 244, 0, last].into()
    }

    /// Each entry has a pod's name, its UID, and the last byte of its address.
    fn pods(all: &[(&str, &str, Option<u8>)]) -> Pods {
        let pod = |&(name, uid, last): &(&str, &str, Option<u8>)| {
            let info = PodInfo {
                uid: uid.to_owned(),
                addresses: Vec::from_iter(last.map(address)),
                identity: Identity::from_labels([("app", "db")]),
                needs_network: true,
                has_runtime_class: false,
            };
            (("shop".to_owned(), name.to_owned()), info)
        };
        all.iter().map(pod).collect()
    }

    fn find<'p>(pods: &'p Pods, name: &str, uid: Option<&str>, last: Option<u8>) -> &'p str {
        let sandbox = Sandbox {
            name: ("shop".to_owned(), name.to_owned()),
            uid,
            addresses: last.map(|last| vec![address(last)]),
        };
        let found = sandbox.find_pod(pods);
        found.map_or("none", |pod| pod.uid.as_str())
    }

    #[test]
    fn successor_with_the_same_name_does_not_match_the_old_sandbox() {
        for successor_address in [None, Some(2)] {
            let pods = pods(&[("db-0", "new", successor_address)]);
            assert_eq!(find(&pods, "db-0", Some("old"), Some(1)), "none");
            assert_eq!(find(&pods, "db-0", None, Some(1)), "none");
            assert_eq!(find(&pods, "db-0", Some("new"), Some(2)), "new");
        }
        let starting = pods(&[("db-0", "new", None)]);
        assert_eq!(find(&starting, "db-0", None, None), "none");
    }

    #[test]
    fn sandbox_without_uid_matches_only_the_pod_with_its_exact_name() {
        let pods = pods(&[("db-1", "a", Some(1)), ("db-10", "b", Some(2))]);
        assert_eq!(find(&pods, "db-1", None, Some(1)), "a");
        assert_eq!(find(&pods, "db-1", None, None), "a");
        assert_eq!(find(&pods, "db-1", None, Some(2)), "none");
        assert_eq!(find(&pods, "db", Some("a"), Some(1)), "none");
    }

    #[test]
    fn truncated_name_is_resolved_by_uid_or_address_and_is_never_guessed() {
        let start = "p".repeat(Labels::MAX_VALUE);
        let (first, second) = (format!("{start}-a"), format!("{start}-b"));
        let pods = pods(&[
            (first.as_str(), "a", Some(1)),
            (second.as_str(), "b", Some(2)),
        ]);
        assert_eq!(find(&pods, &start, Some("b"), Some(9)), "b");
        assert_eq!(find(&pods, &start, None, Some(2)), "b");
        assert_eq!(find(&pods, &start, None, None), "none");
    }
}
