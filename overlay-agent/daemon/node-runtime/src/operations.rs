//! The operations that a running node offers to the agent.
//!
//! Most methods forward to the feature that owns the state. See that feature's method for details.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_cluster::{id::NodeId, identity::unlock::UnlockKey, replicated::view::ClusterView};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::reservation::Reservation;
use overlay_gossip::record::{EndpointRecord, RecordBody};
use overlay_node::NodeMachine;
use overlay_primitives::{
    diagnostic::{Message, ProblemCode},
    time::Instant,
};
use overlay_reconciler::ApplyOutcome;
use overlay_transport::random::KernelRng;
use tokio::sync::watch;

use super::{NodeRuntime, error::StartError};
use crate::cluster::upstream::UpstreamError;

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

    /// Returns the accepted endpoints of all nodes, including this node. A local endpoint is
    /// included only after it has been announced through gossip.
    pub fn cluster_endpoints(&self) -> Vec<(NodeId, EndpointRecord)> {
        let mut endpoints = Vec::new();
        self.for_each_cluster_endpoint(|_, node, it| endpoints.push((*node, it.clone())));
        endpoints
    }

    /// Counts the [`Self::cluster_endpoints`] of each network that has any, without the gateways that
    /// are removed together with their network.
    pub fn endpoint_counts(&self) -> BTreeMap<Vni, u32> {
        let mut counts = BTreeMap::<Vni, u32>::new();
        self.for_each_cluster_endpoint(|machine, node, endpoint| {
            if machine.lookup().keeps_network(*node, endpoint) {
                *counts.entry(endpoint.vni).or_default() += 1;
            }
        });
        counts
    }

    fn for_each_cluster_endpoint(
        &self,
        mut visit: impl FnMut(&NodeMachine, &NodeId, &EndpointRecord),
    ) {
        self.read(|machine| {
            let view = machine.view();
            for signed in machine.gossip().store().records_of(view.node) {
                if let Some(RecordBody::Endpoint(endpoint)) = signed.record().content.into_body() {
                    visit(machine, &view.node, &endpoint);
                }
            }
            for (node, endpoint) in machine.remote().accepted().endpoints() {
                visit(machine, node, endpoint);
            }
        });
    }

    /// Returns the reason why the endpoint with the host device `device` cannot carry traffic: its
    /// setup failed, or this host drops all traffic of its network. Returns `None` if the endpoint
    /// works.
    pub fn endpoint_problem(&self, vni: Vni, device: &str) -> Option<Message> {
        let outcome = self.machine.outcome();
        let failure = outcome.failed_endpoints.get(device);
        failure.or_else(|| outcome.closed.get(&vni)).cloned()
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
