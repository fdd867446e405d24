//! The operations that a running node offers to the agent.
//!
//! Most methods forward to the feature that owns the state. See that feature's method for details.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use overlay_api::service::Service;
use overlay_cluster::{id::NodeId, identity::unlock::UnlockKey, replicated::view::ClusterView};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_endpoint::attach::reservation::Reservation;
use overlay_gossip::record::EndpointRecord;
use overlay_kernel::bpf::BpfError;
use overlay_node::NodeMachine;
use overlay_paths::probe::{PathId, PathKind, cause::PathProblem};
use overlay_primitives::{
    diagnostic::{Message, ProblemCode},
    time::{Instant, Timestamp},
};
use overlay_reconciler::ApplyOutcome;
use overlay_service::row::ClusterService;
use overlay_transport::random::KernelRng;
use tokio::sync::watch;

use super::{
    NodeRuntime, backends::ConnectionCounts, error::StartError, overview_fanout::OverviewError,
    probing::PathPingResult, upstream::UpstreamError,
};

/// Access to the state machine, the cluster view and the manager role.
impl NodeRuntime {
    pub fn read<T>(&self, read: impl FnOnce(&NodeMachine) -> T) -> T {
        self.machine.read(read)
    }

    pub fn update<T>(
        &self,
        work: impl FnOnce(&mut NodeMachine, Instant, &mut KernelRng) -> T,
    ) -> T {
        self.machine.update(work)
    }

    pub fn outcomes(&self) -> watch::Receiver<Arc<ApplyOutcome>> {
        self.machine.outcomes()
    }

    pub fn view(&self) -> Arc<ClusterView> {
        self.machine.view()
    }

    pub fn subscribe_views(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.machine.subscribe_views()
    }

    pub fn endpoints(&self) -> Vec<LocalEndpoint> {
        self.machine.endpoints()
    }

    pub fn cluster_endpoints(&self) -> Vec<(NodeId, EndpointRecord)> {
        self.machine.cluster_endpoints()
    }

    pub fn endpoint_counts(&self) -> BTreeMap<Vni, u32> {
        self.machine.endpoint_counts()
    }

    pub fn endpoint_problem(&self, vni: Vni, device: &str) -> Option<Message> {
        self.machine.endpoint_problem(vni, device)
    }

    pub fn live_nodes(&self) -> BTreeSet<NodeId> {
        self.machine.live_nodes()
    }

    pub fn reservations(&self) -> Vec<Reservation> {
        self.machine.reservations()
    }

    pub fn is_evicted(&self) -> bool {
        self.machine.is_evicted()
    }

    pub async fn pull_view(&self) -> Result<(), UpstreamError> {
        self.views.pull_view().await
    }

    pub async fn wait_for_view(&self, predicate: impl Fn(&ClusterView) -> bool) -> bool {
        self.views.wait_for_view(predicate).await
    }

    pub fn problem_message(&self, code: &ProblemCode) -> Option<Message> {
        self.reporter.problem_message(code)
    }

    pub fn set_problem(&self, code: ProblemCode, error: Option<Message>) {
        self.reporter.set_problem(code, error);
    }

    pub async fn unlock(&self, key: &UnlockKey) -> Result<(), StartError> {
        self.role.unlock(key).await
    }

    pub fn has_lost_managers(&self) -> bool {
        self.role.has_lost_managers() || (!self.is_evicted() && self.upstream.lockout().is_some())
    }
}

/// Operations on address leases.
impl NodeRuntime {
    pub async fn lease_ahead(&self) -> Result<(), UpstreamError> {
        self.leaser.lease_ahead().await
    }

    pub async fn reclaim_address(&self, network: Vni, address: IpAddr) {
        self.leaser.reclaim(network, address).await;
    }
}

/// Operations for path probing, services and overview requests.
impl NodeRuntime {
    pub async fn ping(&self, peer: PeerIndex, kinds: &BTreeSet<PathKind>) -> Vec<PathPingResult> {
        self.probing.ping_peer(peer, kinds).await
    }

    pub fn diagnose_path(&self, path: PathId) -> Option<PathProblem> {
        self.probing.diagnose_path(path)
    }

    pub fn count_connections(&self) -> Result<ConnectionCounts, BpfError> {
        self.backends.count_connections()
    }

    pub fn services<T: From<Service>>(
        &self,
        counts: &ConnectionCounts,
        filter: impl Fn(&ClusterService) -> bool,
    ) -> Vec<T> {
        self.backends.services(counts, filter)
    }

    pub fn cluster_ip_services(
        &self,
        counts: &ConnectionCounts,
        filter: impl Fn(&str) -> bool,
    ) -> Result<Vec<Service>, BpfError> {
        self.backends.cluster_ip_services(counts, filter)
    }

    pub async fn query_overview(
        &self,
        live: bool,
        request: impl Fn(&NodeId) -> Option<Vec<u8>>,
    ) -> BTreeMap<NodeId, Result<Vec<u8>, OverviewError>> {
        self.overview.query_overview(live, request).await
    }

    pub fn last_seen(&self, node: &NodeId) -> Option<Timestamp> {
        self.overview.last_seen(node)
    }
}
