//! Read-only access to the parts of the state machine.

use std::collections::BTreeSet;

use overlay_cluster::{
    id::{EpochName, NodeId},
    key::rotation::Rotation,
    replicated::{
        row_error::OwnedSubnetError,
        shared_secrets::SharedSecrets,
        view::{ClusterView, EpochsView},
    },
    rows::NodeRowValue,
};
use overlay_dataplane::routing::OrchestratorServices;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    attach::{LocalEndpoints, leases::lacks_lease},
    claims::{AcceptedEndpoints, RejectedEndpoint},
    floating::claims::FloatingClaims,
    owned::SubnetGrant,
};
use overlay_gossip::engine::Gossip;
use overlay_paths::probe::PathId;
use overlay_policy::PolicySet;
use overlay_primitives::{shared_map::SharedSet, time::Instant};
use overlay_service::backends::ServiceBackends;

use super::NodeMachine;
use crate::{
    ingress::PublishedPorts,
    local_endpoints::OwnEndpoints,
    policies::{EndpointLookup, has_policies},
    reachability::Reachability,
    resume::ResumeEvidence,
    services::BackendLookup,
    shared::Members,
};

impl NodeMachine {
    pub const fn view(&self) -> &ClusterView {
        &self.shared.view
    }

    pub const fn gossip(&self) -> &Gossip<Members> {
        &self.shared.gossip
    }

    /// Returns the other nodes that gossip reports as up, as a set that is cheap to clone.
    pub const fn up_nodes(&self) -> &SharedSet<NodeId> {
        &self.shared.up_nodes
    }

    /// Returns the row that `node` has published about itself.
    pub fn node_row<T: NodeRowValue>(&self, node: NodeId) -> Option<T> {
        self.shared.node_row(node)
    }

    pub const fn reachability(&self) -> Reachability<'_> {
        Reachability {
            shared: &self.shared,
            routes: &self.routes,
            topology: &self.topology,
        }
    }

    pub const fn lookup(&self) -> EndpointLookup<'_> {
        EndpointLookup {
            shared: &self.shared,
            local: &self.local,
            remote: &self.remote,
            policies: &self.policies,
            floating: &self.floating,
        }
    }

    pub const fn backends(&self) -> BackendLookup<'_> {
        BackendLookup {
            shared: &self.shared,
            local: &self.local,
            remote: &self.remote,
            services: &self.services,
            floating: &self.floating,
        }
    }

    pub const fn ports(&self) -> PublishedPorts<'_> {
        let (view, endpoints) = (&self.shared.view, &self.local.endpoints);
        self.host_ports
            .published(view, endpoints, &self.services.backends)
    }

    pub const fn local(&self) -> &OwnEndpoints {
        &self.local
    }

    pub const fn endpoints(&self) -> &LocalEndpoints {
        &self.local.endpoints
    }

    /// Returns the networks in which this node has endpoints.
    pub fn hosted_networks(&self) -> BTreeSet<Vni> {
        self.local.hosted_networks(&self.shared.view)
    }

    pub const fn accepted_endpoints(&self) -> &AcceptedEndpoints {
        &self.remote.accepted
    }

    /// Returns the rejected remote endpoints that have been reported to the operator.
    pub fn rejected_endpoints(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.remote.rejections.reported()
    }

    /// Whether [`Self::accepted_endpoints`] reflects everything that other nodes had published when
    /// this agent started. Once true, the value never changes.
    pub const fn is_synced(&self) -> bool {
        self.remote.is_synced
    }

    pub const fn services(&self) -> &ServiceBackends {
        &self.services.backends
    }

    pub const fn orchestrator_services(&self) -> Option<&OrchestratorServices> {
        self.services.orchestrated.as_ref()
    }

    pub const fn floating(&self) -> &FloatingClaims {
        &self.floating.claims
    }

    /// Returns the policies and modes that this node applies. The set has identities only while it
    /// has a policy, and only for the networks in which this node has endpoints.
    pub const fn policy_set(&self) -> &PolicySet {
        &self.policies.set
    }

    /// Returns the network for which an orchestrator supplies policies and services, if any.
    pub fn pod_network(&self) -> Option<Vni> {
        let of_services = self
            .orchestrator_services()
            .map(|it| it.cluster_ip_rules.vni);
        self.policies.pod_network.or(of_services)
    }

    /// Whether any policy applies to network `vni`.
    pub fn has_policies(&self, vni: Vni) -> bool {
        has_policies(&self.policies.set, vni)
    }

    pub const fn rotation(&self) -> &Rotation {
        &self.keys.rotation
    }

    /// Returns the epochs that this node uses. They can be newer than those in its view.
    pub fn epochs(&self) -> &EpochsView {
        self.keys.epochs(&self.shared.view)
    }

    /// Returns the epochs whose secrets this node needs but lacks, oldest first.
    pub fn missing_secrets(&self) -> Vec<EpochName> {
        self.keys.missing_secrets()
    }

    /// Returns the secrets for `caller`, which the control connection must have authenticated.
    pub fn share_secrets(&self, caller: &NodeId) -> SharedSecrets {
        self.keys.share_secrets(&self.shared.view, caller)
    }

    /// Returns when and how this node last found that its encrypted traffic may have reused nonces.
    pub const fn last_nonce_exposure(&self) -> Option<(Instant, ResumeEvidence)> {
        self.resume.exposure
    }

    /// Whether `path`'s peer rejects all endpoints of this node in the networks that use the path. The
    /// peer then has no entry for this node, and drops its probes.
    pub fn is_rejected_on(&self, path: PathId) -> bool {
        let shared = self.topology.networks_on(path);
        let mut endpoints = (self.local.endpoints.iter()).filter(|it| shared.contains(&it.vni));
        !shared.is_empty() && endpoints.all(|it| lacks_lease(&self.shared.view, it))
    }

    /// Returns a grant in one of this node's networks that this node does not route, and the reason.
    pub fn refused_grant(&self) -> Option<(SubnetGrant, OwnedSubnetError)> {
        let subnets = &self.planner.subnets;
        subnets.grants.iter().find_map(|(holder, grant)| {
            let error = subnets
                .filter
                .check(&self.shared.view, *holder, grant.subnet)
                .err()?;
            let is_hosted = self
                .local
                .endpoints
                .iter()
                .any(|it| it.vni == grant.network);
            is_hosted.then(|| (grant.clone(), error))
        })
    }
}
