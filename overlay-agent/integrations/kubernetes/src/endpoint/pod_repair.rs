//! Attaches running pods again after this host has rejoined the overlay cluster, and reports the pods
//! that stay disconnected. [`crate::decisions::pod_repair`] selects the pods.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use overlay_api::network::Network;
use overlay_cluster::id::NodeId;
use overlay_cni_host::labels::pod_of;
use overlay_dataplane::desired::{LocalEndpoint, NetnsRef};
use overlay_primitives::{diagnostic::ProblemCode, text::name_list::abbreviate};
use overlay_storage::atomic_file;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::pod_labels::{PodIdentities, sandbox_of};
use crate::{
    POLL_INTERVAL,
    agent::pod_repair::AttachedEndpoint,
    context::Context,
    decisions::{
        health::Progress,
        pod_events::DisconnectedPods,
        pod_repair::{DisconnectionTracker, Interfaces, PodEndpoint, lost_endpoints},
    },
    problem_error,
};

/// The file with the known endpoints, relative to the run directory. A reboot removes it together
/// with the pods' network namespaces.
const FILE_NAME: &str = "pod-endpoints.json";
const TRACK_INTERVAL: Duration = Duration::from_secs(1);
/// Upper limit of the pause after a failed repair. Each attempt can send a request to the managers.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum number of pod names in a status problem.
const MAX_NAMES: usize = 5;

pub(crate) struct PodRepair {
    context: Arc<Context>,
    identities: Arc<PodIdentities>,
    path: PathBuf,
    /// The attached and the lost endpoints, as in the file.
    known: Mutex<Vec<PodEndpoint>>,
    /// The endpoints to attach again.
    lost: Mutex<Vec<PodEndpoint>>,
    /// The endpoint that is being attached. The node already lists it, but may still roll it back.
    attaching: Mutex<Option<PodEndpoint>>,
}

impl PodRepair {
    pub(crate) fn new(identities: Arc<PodIdentities>, run_directory: &Path) -> Self {
        Self {
            context: identities.context.clone(),
            identities,
            path: run_directory.join(FILE_NAME),
            known: Mutex::default(),
            lost: Mutex::default(),
            attaching: Mutex::default(),
        }
    }

    /// A repair can wait long for an address, so it must not delay the reports.
    pub(crate) async fn sync_pod_interfaces(&self) {
        tokio::join!(self.track_endpoints(), self.repair_endpoints());
    }

    async fn track_endpoints(&self) {
        let stored = atomic_file::read_json(&self.path, "no action is needed");
        let stored = stored.inspect_err(|error| {
            tracing::warn!(%error, "ignoring the stored endpoints of the pods");
        });
        *self.known.lock() = stored.ok().flatten().unwrap_or_default();
        let mut tracker = DisconnectionTracker::default();
        loop {
            let mut result = Ok(());
            if let Some((member, attached)) = self.context.agent.member_endpoints() {
                self.update_known(member, &attached);
                result = self.report_disconnected(&mut tracker, &attached);
            } else {
                tracker = DisconnectionTracker::default();
            }
            self.context.report("pod interfaces", result);
            sleep(TRACK_INTERVAL).await;
        }
    }

    fn update_known(&self, member: NodeId, attached: &[AttachedEndpoint]) {
        let mut known = self.known.lock();
        let of_pods = attached
            .iter()
            .filter(|it| pod_of(&it.endpoint.labels).is_some());
        let mut current = Vec::from_iter(of_pods.filter_map(|it| {
            Some(PodEndpoint {
                member,
                network: it.network.clone(),
                netns_inode: netns_inode(&it.endpoint)?,
                endpoint: it.endpoint.clone(),
            })
        }));
        if let Some(attaching) = &*self.attaching.lock() {
            current.retain(|it| !it.is_same_interface(attaching));
        }
        let mut lost = lost_endpoints(&known, member, &current);
        lost.retain(has_netns);
        self.lost.lock().clone_from(&lost);
        current.extend(lost);
        if current != *known {
            if let Err(error) = atomic_file::replace_json(&self.path, &current) {
                tracing::warn!(%error, "cannot store the endpoints of the pods");
            }
            *known = current;
        }
    }

    /// Publishes the disconnected pods for the leader, and returns them as a status problem.
    fn report_disconnected(
        &self,
        tracker: &mut DisconnectionTracker,
        attached: &[AttachedEndpoint],
    ) -> Result<()> {
        let (Some(network), Some(pods)) = (self.usable_network(), self.identities.pods.snapshot())
        else {
            return Ok(());
        };
        let lost = self.lost.lock().clone();
        let endpoints = attached.iter().map(|it| &it.endpoint);
        let primary = endpoints.filter(|it| it.vni == network.vni);
        let faulty = attached.iter().filter(|it| it.is_faulty);
        let broken = (faulty.map(|it| &it.endpoint)).chain(lost.iter().map(|it| &it.endpoint));
        let sandbox = |endpoint| sandbox_of(endpoint, network.vni);
        // An outdated list of pods includes those that have ended, which rightly have no endpoint.
        let is_current = self.identities.pods.check_health().is_ok();
        let subnets = network.subnets.iter().filter(|_| is_current);
        let interfaces = Interfaces {
            subnets: subnets.map(|it| it.subnet).collect(),
            attached: primary.filter_map(sandbox).collect(),
            broken: broken.filter_map(sandbox).collect(),
        };
        let now = self.context.now();
        let disconnected = tracker.update(&pods, &interfaces, now);
        let uids = Vec::from_iter(disconnected.iter().map(|it| it.1));
        let report = DisconnectedPods::new(&uids, now);
        self.context.agent.publish_disconnected_pods(&report);
        if disconnected.is_empty() {
            return Ok(());
        }
        let names = disconnected.iter();
        let names = Vec::from_iter(names.map(|((namespace, pod), _)| format!("{namespace}/{pod}")));
        Err(problem_error(
            ProblemCode::KUBERNETES_POD_DISCONNECTED,
            format!(
                "these pods run without a working network interface: {}",
                abbreviate(&names, MAX_NAMES)
            ),
        ))
    }

    /// Returns the pod network if it would protect a new pod's traffic with the policies and the
    /// rules for ClusterIPs.
    fn usable_network(&self) -> Option<Network> {
        let (agent, network) = (&self.context.agent, self.context.pod_network()?);
        let is_usable = agent.cluster_ip_rules()?.vni == network.vni
            && self.identities.policies.publish_policies()
            && agent.data_path(network.vni) == Progress::Done;
        is_usable.then_some(network)
    }

    async fn repair_endpoints(&self) {
        let mut pause = POLL_INTERVAL;
        loop {
            let lost = self.lost.lock().clone();
            let mut has_failed = false;
            // One repair runs at a time, so that new pods get their turn to lease addresses.
            for record in lost.iter().filter(|it| self.can_repair(it)) {
                let name = &record.endpoint.name;
                *self.attaching.lock() = Some(record.clone());
                let attached = self.context.agent.attach_pod(record.to_request()).await;
                *self.attaching.lock() = None;
                match attached {
                    Ok(()) => {
                        self.record_repair(record);
                        tracing::info!(endpoint = %name, "restored the interface of a running pod");
                    }
                    Err(error) => {
                        has_failed = true;
                        tracing::warn!(endpoint = %name, %error, "failed to restore the interface of a running pod; retrying");
                    }
                }
            }
            pause = match has_failed {
                true => MAX_RETRY_DELAY.min(2 * pause),
                false => POLL_INTERVAL,
            };
            sleep(pause).await;
        }
    }

    /// Replaces the record of the earlier membership at once. While that record exists, an endpoint
    /// that an administrator detaches counts as lost, and would be attached again.
    fn record_repair(&self, repaired: &PodEndpoint) {
        self.known.lock().retain(|it| it != repaired);
        self.lost.lock().retain(|it| it != repaired);
        if let Some((member, attached)) = self.context.agent.member_endpoints() {
            self.update_known(member, &attached);
        }
    }

    /// A sandbox such as gVisor or Kata Containers takes over the interface only when it starts, so a
    /// pod with a RuntimeClass could stay disconnected unnoticed.
    fn can_repair(&self, record: &PodEndpoint) -> bool {
        let (Some(network), Some(pods)) = (self.usable_network(), self.identities.pods.snapshot())
        else {
            return false;
        };
        let pod = sandbox_of(&record.endpoint, network.vni).and_then(|it| it.find_pod(&pods));
        pod.is_some_and(|it| it.needs_network && !it.has_runtime_class)
            && has_netns(record)
            && self.lost.lock().contains(record)
    }
}

fn has_netns(record: &PodEndpoint) -> bool {
    netns_inode(&record.endpoint) == Some(record.netns_inode)
}

/// A CNI call always specifies the network namespace as a path.
fn netns_inode(endpoint: &LocalEndpoint) -> Option<u64> {
    match &endpoint.netns {
        NetnsRef::Path(path) => Some(fs::metadata(path).ok()?.ino()),
        _ => None,
    }
}
