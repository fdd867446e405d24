//! Builds the [`PolicySet`] of the data plane from the Raft log, Kubernetes and gossip.
//!
//! - [`publish`] gossips the identities of this node's endpoints.
//! - [`identities`] tracks the identities that the policies are matched against.
//! - [`lookup`] finds endpoints for commands and reports.
//! - [`fresh_mac`] separates the endpoints that have the same address one after another.

mod fresh_mac;
mod identities;
mod lookup;
mod publish;

use std::sync::Arc;

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;
use rand::CryptoRng;

use self::{identities::IdentityTable, publish::UnpublishedIdentities};
pub use self::{lookup::PolicyEndpoint, publish::IdentityPublishError};
use overlay_cluster::replicated::view::ClusterView;
use overlay_policy::{
    LabelSet, NetworkPolicy, PolicyId, PolicyMode, PolicyModes, PolicySet, PolicySource,
    row::StoredPolicies, set::PolicyOrigin,
};
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use super::NodeMachine;

type Policies = SharedMap<PolicyId, Arc<NetworkPolicy>>;

/// The NetworkPolicies and the namespaces of a Kubernetes cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrchestratorPolicies {
    /// The pod network.
    pub vni: Vni,
    pub policies: SharedMap<PolicyId, Arc<NetworkPolicy>>,
    pub namespaces: SharedMap<CompactString, Arc<LabelSet>>,
}

/// The stored policies and modes that the previous agent process applied.
#[derive(Debug)]
struct RestoredPolicies {
    policies: Policies,
    /// `None` if the node had no policy, because the data plane then has no modes.
    modes: Option<PolicyModes>,
}

/// The inputs of the [`PolicySet`], and its latest value.
#[derive(Debug, Default)]
pub(super) struct PolicyTracker {
    set: PolicySet,
    stored: StoredPolicies,
    /// Takes the place of `stored` while the view is older than `origin`.
    restored: Option<RestoredPolicies>,
    origin: Option<PolicyOrigin>,
    orchestrated: Policies,
    namespaces: SharedMap<CompactString, Arc<LabelSet>>,
    pod_network: Option<Vni>,
    /// The stored policies and those of Kubernetes, as they were last merged into `set`.
    merged: [Policies; 2],
    identities: IdentityTable,
    unpublished: UnpublishedIdentities,
}

impl PolicyTracker {
    /// Returns the time at which [`NodeMachine::advance_policies`] has work to do.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.unpublished.deadline()
    }

    fn sync_with_view(&mut self, view: &ClusterView) {
        let has_changed = self.stored.sync_with_view(view);
        if self.origin.is_some_and(|it| it.is_newer_than(view)) {
            return;
        }
        if self.restored.take().is_some() || has_changed {
            self.origin = Some(PolicyOrigin::of(view));
        }
    }

    fn stored_modes(&self) -> &PolicyModes {
        let restored = self.restored.as_ref().and_then(|it| it.modes.as_ref());
        restored.unwrap_or(self.stored.modes())
    }

    fn merge_policies(&mut self) {
        let restored = self.restored.as_ref().map(|it| &it.policies);
        let stored = restored.unwrap_or(self.stored.policies());
        let sources = [stored.clone(), self.orchestrated.clone()];
        for (old, new) in self.merged.iter().zip(&sources) {
            for change in old.diff(new) {
                let policy = change.new.cloned();
                self.set.policies.set(change.key.clone(), policy);
            }
        }
        self.merged = sources;
    }
}

/// Adds the default mode of the pod network to the stored modes. A pod network without a stored mode
/// is replacing another one, or was created by a release that ignored NetworkPolicies. Enforcing the
/// policies could cut off traffic in both cases.
fn effective_modes(stored: &PolicyModes, pod_network: Option<Vni>) -> PolicyModes {
    let mut modes = stored.clone();
    if pod_network.is_some() && !modes.scopes.contains_key(&(None, None)) {
        let mode = modes.scopes.entry((pod_network, None));
        mode.or_insert(PolicyMode::Audit);
    }
    modes
}

impl NodeMachine {
    /// Returns the policies and modes that this node applies. The set has identities only while it
    /// has a policy, and only for the networks in which this node has endpoints.
    pub const fn policy_set(&self) -> &PolicySet {
        &self.policies.set
    }

    /// Returns the pod network, if this is a Kubernetes node.
    pub fn pod_network(&self) -> Option<Vni> {
        let of_services = self.orchestrated.as_ref().map(|it| it.cluster_ip_rules.vni);
        self.policies.pod_network.or(of_services)
    }

    /// Whether any policy applies to network `vni`.
    pub fn has_policies(&self, vni: Vni) -> bool {
        let mut ids = self.policies.set.policies.keys();
        ids.any(|id| id.applies_to(vni))
    }

    /// Replaces the policies and namespaces of Kubernetes, including restored ones.
    pub fn set_orchestrator_policies(
        &mut self,
        new: OrchestratorPolicies,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let tracker = &mut self.policies;
        self.plan_changed |= tracker.pod_network != Some(new.vni)
            || tracker.orchestrated != new.policies
            || tracker.namespaces != new.namespaces;
        tracker.pod_network = Some(new.vni);
        tracker.orchestrated = new.policies;
        tracker.namespaces = new.namespaces;
        self.recompute(now, rng);
    }

    /// Restores the previous agent process's policy set. Must be called before [`Self::announce`].
    ///
    /// The stored policies and modes stay until the view is at least as new as their origin.
    /// The policies and namespaces of Kubernetes stay until the API server has been read. Remote
    /// identities stay until gossip replaces them, and at most as long as the restored endpoints.
    pub fn restore_policies(&mut self, restored: PolicySet) {
        let tracker = &mut self.policies;
        tracker.origin = restored.origin;
        if tracker.origin.is_some() {
            let mut policies = restored.policies.clone();
            let modes = (!policies.is_empty()).then_some(restored.modes);
            policies.retain(|id, _| id.source == PolicySource::Cluster);
            tracker.restored = Some(RestoredPolicies { policies, modes });
        }
        tracker.orchestrated = restored.policies;
        tracker
            .orchestrated
            .retain(|id, _| id.source == PolicySource::Kubernetes);
        tracker.pod_network = tracker.orchestrated.keys().find_map(|id| id.network);
        tracker.namespaces = restored.namespaces;
        tracker.identities = IdentityTable::restored(&restored.identities);
        self.plan_changed = true;
    }

    /// Runs the timers that have expired at `now`.
    pub(super) fn advance_policies(&mut self, now: Instant) {
        self.retry_unpublished_identities(now);
    }

    /// Applies the changes of all inputs, and returns the policy set for the data plane. That set has
    /// only its origin while there is no policy.
    pub(super) fn update_policies(&mut self) -> PolicySet {
        let pod_network = self.pod_network();
        let tracker = &mut self.policies;
        tracker.sync_with_view(&self.view);
        tracker.set.origin = tracker.origin;
        tracker.merge_policies();
        tracker.set.namespaces = tracker.namespaces.clone();
        tracker.set.modes = effective_modes(tracker.stored_modes(), pod_network);
        if tracker.set.policies.is_empty() {
            tracker.identities = IdentityTable::default();
            tracker.set.identities.clear();
            return PolicySet {
                origin: tracker.origin,
                ..PolicySet::default()
            };
        }
        self.update_identities();
        self.policies.set.clone()
    }

    /// Discards the policy set, so that the next data plane computes it from all inputs. Remote
    /// identities stay, because they are an input while the rows of a new version are incomplete.
    #[cfg(test)]
    pub(super) fn discard_policy_set(&mut self) {
        let tracker = &mut self.policies;
        tracker.set = PolicySet::default();
        tracker.stored = StoredPolicies::default();
        tracker.stored.sync_with_view(&self.view);
        tracker.merged = Default::default();
        tracker.identities.mark_all();
    }
}

#[cfg(test)]
pub(super) mod tests;
