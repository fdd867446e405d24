//! Decides which pod endpoints to attach again, and which pods are disconnected.
//!
//! A host that leaves the overlay cluster deletes its endpoints, but the kubelet does not notice that,
//! and never repeats a CNI call for a running pod.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ipnet::IpNet;
use overlay_cluster::id::NodeId;
use overlay_cni_host::labels::pod_of;
use overlay_dataplane::desired::{Exposure, LocalEndpoint};
use overlay_endpoint::attach::EndpointRequest;
use overlay_policy::EndpointIdentity;
use overlay_primitives::time::Instant;
use serde::{Deserialize, Serialize};

use super::{
    NamespacedName,
    pods::{Pods, Sandbox},
};

/// Time for which a pod must be disconnected before it is reported. A pod's status lags behind the
/// removal of its sandbox.
const REPORT_DELAY: Duration = Duration::from_secs(15);

/// The endpoint of a pod, with the facts that are needed to attach it again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodEndpoint {
    /// The member that attached the endpoint. A host gets a new ID when it joins again.
    pub member: NodeId,
    /// The network's name, because a new cluster can assign another VNI.
    pub network: String,
    /// The inode of the network namespace, because a path with a PID can be reused.
    pub netns_inode: u64,
    #[serde(with = "overlay_storage::endpoints")]
    pub endpoint: LocalEndpoint,
}

impl PodEndpoint {
    pub fn is_same_interface(&self, other: &Self) -> bool {
        let (own, other) = (&self.endpoint, &other.endpoint);
        own.interface == other.interface
            && own.exposed.pod_uid == other.exposed.pod_uid
            && pod_of(&own.labels) == pod_of(&other.labels)
    }

    /// Returns the request that restores the endpoint. The addresses must be the same, because the
    /// container runtime keeps reporting them as the pod's.
    pub fn to_request(&self) -> EndpointRequest {
        let endpoint = self.endpoint.clone();
        EndpointRequest {
            network: self.network.clone(),
            name: endpoint.name,
            netns: endpoint.netns,
            interface: endpoint.interface,
            mac: Some(endpoint.mac),
            addresses: endpoint.addresses.iter().map(|it| it.0).collect(),
            all_addresses: true,
            routes: endpoint.routes,
            labels: endpoint.labels,
            exposed: Exposure {
                // The pod's labels may have changed.
                identity: EndpointIdentity::Pending,
                ..endpoint.exposed
            },
            managed: true,
        }
    }
}

/// Returns those of the `known` endpoints that were lost with an earlier membership, and have not
/// been replaced. If `member` itself lacks an endpoint, a runtime or an administrator has detached it.
pub fn lost_endpoints(
    known: &[PodEndpoint],
    member: NodeId,
    attached: &[PodEndpoint],
) -> Vec<PodEndpoint> {
    let earlier = known.iter().filter(|it| it.member != member);
    let lost = earlier.filter(|old| !attached.iter().any(|it| it.is_same_interface(old)));
    lost.cloned().collect()
}

/// The state of the pod network on a Node.
#[derive(Debug)]
pub struct Interfaces<'a> {
    /// The pod subnets. A pod with other addresses belongs to another CNI plugin.
    pub subnets: Vec<IpNet>,
    /// The endpoints in the pod network.
    pub attached: Vec<Sandbox<'a>>,
    /// The lost and the faulty endpoints in all networks.
    pub broken: Vec<Sandbox<'a>>,
}

/// Tracks the pods that run without a working interface.
#[derive(Debug, Default)]
pub struct DisconnectionTracker {
    /// The time since which each pod is disconnected, by UID.
    since: BTreeMap<String, Instant>,
}

impl DisconnectionTracker {
    /// Returns the name and the UID of each pod to report.
    pub fn update<'p>(
        &mut self,
        pods: &'p Pods,
        interfaces: &Interfaces<'_>,
        now: Instant,
    ) -> Vec<(&'p NamespacedName, &'p str)> {
        let uids = |all: &[Sandbox<'_>]| -> BTreeSet<&'p str> {
            let found = all.iter().filter_map(|it| it.find_pod(pods));
            found.map(|pod| pod.uid.as_str()).collect()
        };
        let (attached, broken) = (uids(&interfaces.attached), uids(&interfaces.broken));
        let before = std::mem::take(&mut self.since);
        let mut reported = Vec::new();
        for (name, pod) in pods.iter().filter(|it| it.1.needs_network) {
            let uid = pod.uid.as_str();
            let mut subnets = interfaces.subnets.iter();
            let is_own = subnets.any(|net| pod.addresses.iter().any(|it| net.contains(it)));
            if broken.contains(uid) || (is_own && !attached.contains(uid)) {
                let since = before.get(uid).copied().unwrap_or(now);
                self.since.insert(pod.uid.clone(), since);
                if now.since(since) >= REPORT_DELAY {
                    reported.push((name, uid));
                }
            }
        }
        reported
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use overlay_dataplane::testing::local;
    use overlay_policy::Identity;

    use super::*;
    use crate::decisions::pods::PodInfo;

    /// Returns the IDs of an earlier and of the current member.
    fn members() -> (NodeId, NodeId) {
        let ids = Vec::from_iter(view().peers.keys().copied());
        (ids[0], ids[1])
    }

    fn record(member: NodeId, pod: u8) -> PodEndpoint {
        let mut endpoint = local(4096, 1);
        endpoint.exposed.pod_uid = Some(pod.to_string());
        PodEndpoint {
            member,
            network: "pods".into(),
            netns_inode: 7,
            endpoint,
        }
    }

    #[test]
    fn only_endpoints_of_an_earlier_membership_are_lost_until_they_are_replaced() {
        let (old, new) = members();
        let known = [record(old, 1), record(old, 2), record(new, 3)];
        let lost = lost_endpoints(&known, new, &[record(new, 2)]);
        assert_eq!(lost, [record(old, 1)]);
    }

    #[test]
    fn stored_pod_endpoint_is_restored_with_its_addresses_but_not_its_identity() {
        let mut stored = record(members().0, 1);
        let identity = Identity::from_labels([("app", "db")]);
        stored.endpoint.exposed.identity = EndpointIdentity::Known(identity);
        let read = serde_json::from_str::<PodEndpoint>(&serde_json::to_string(&stored).unwrap());
        let request = read.unwrap().to_request();
        assert_eq!(request.addresses[0], stored.endpoint.addresses[0].0);
        assert_eq!(request.exposed.identity, EndpointIdentity::Pending);
    }

    #[test]
    fn running_pod_without_a_working_interface_is_reported_after_a_delay() {
        let key = |name: &str| ("shop".to_owned(), name.to_owned());
        let pod = |(name, subnet, needs_network): (&str, u8, bool)| {
            let info = PodInfo {
                uid: name.into(),
                addresses: vec![[10, subnet, 0, 2].into()],
                identity: Identity::from_labels([("app", "db")]),
                needs_network,
                has_runtime_class: false,
            };
            (key(name), info)
        };
        let pods = Pods::from_iter(
            [
                ("attached", 244, true),
                ("detached", 244, true),
                ("faulty", 244, true),
                ("finished", 244, false),
                ("former", 42, true),
            ]
            .map(pod),
        );
        let sandbox = |name: &'static str| Sandbox {
            name: key(name),
            uid: Some(name),
            addresses: None,
        };
        let mut tracker = DisconnectionTracker::default();
        let mut reported = |seconds: u64, broken: &'static str| {
            let interfaces = Interfaces {
                subnets: vec!["10.244.0.0/16".parse().unwrap()],
                attached: vec![sandbox("attached"), sandbox("faulty")],
                broken: vec![sandbox(broken)],
            };
            let now = Instant::from_start(Duration::from_secs(seconds));
            let reported = tracker.update(&pods, &interfaces, now);
            Vec::from_iter(reported.iter().map(|it| it.1)).join(" ")
        };
        assert_eq!(reported(0, "faulty"), "");
        assert_eq!(reported(15, "faulty"), "detached faulty");
        assert_eq!(reported(16, "finished"), "detached");
        assert_eq!(reported(17, "faulty"), "detached", "the delay starts again");
    }
}
