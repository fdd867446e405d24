//! Describes the policies and modes that this node may see.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_api::policy::{PolicyDetail, PolicyModeEntry};
use overlay_cluster::{
    network::networks::ClusterNetwork, replicated::view::ClusterView, rows::log::Rows,
};
use overlay_diagnostics::policy_report::{
    selection::count_selected,
    summary::{describe_endpoints, describe_rule},
};
use overlay_ebpf::abi::Vni;
use overlay_manifests::to_manifest;
use overlay_policy::{
    Identity, NetworkPolicy, PolicyDirection, PolicyId, PolicyMode, PolicySet, PolicySource,
    row::{self, StoredPolicies},
};

/// The policies and modes of the networks that this node may see. A manager sees all networks, even
/// those that it may not host.
pub(super) struct Catalog {
    pub rows: Rows,
    pub set: PolicySet,
    networks: BTreeMap<Vni, ClusterNetwork>,
    /// The networks that this node may not host. It does not know their endpoints.
    unhosted: BTreeSet<Vni>,
}

impl Catalog {
    /// `enforced` contributes Kubernetes' policies and the default modes.
    pub fn new(enforced: PolicySet, rows: Rows, networks: BTreeMap<Vni, ClusterNetwork>) -> Self {
        let mut stored = StoredPolicies::default();
        stored.sync_with_rows(&rows);
        let is_visible = |network: Option<Vni>| network.is_none_or(|it| networks.contains_key(&it));
        let kubernetes = enforced.policies.iter();
        let kubernetes = kubernetes.filter(|(id, _)| id.source == PolicySource::Kubernetes);
        let policies = (kubernetes.chain(stored.policies()))
            .filter(|(id, _)| is_visible(id.network))
            .map(|(id, policy)| (id.clone(), policy.clone()))
            .collect();
        let mut set = PolicySet {
            policies,
            ..enforced
        };
        set.modes.scopes.extend(stored.modes().scopes.clone());
        set.modes
            .scopes
            .retain(|(network, _), _| is_visible(*network));
        Self {
            rows,
            set,
            networks,
            unhosted: BTreeSet::new(),
        }
    }

    /// Records that this node knows the endpoints only of the networks in its cluster view.
    pub fn with_view(mut self, view: &ClusterView) -> Self {
        let all = self.networks.keys().copied();
        self.unhosted = all.filter(|it| !view.networks.contains_key(it)).collect();
        self
    }

    /// Whether this node knows all endpoints that the policy could select.
    pub fn knows_endpoints_of(&self, id: &PolicyId) -> bool {
        !self.unhosted.iter().any(|vni| id.applies_to(*vni))
    }

    pub fn network_name(&self, vni: Vni) -> String {
        let network = self.networks.get(&vni);
        network.map_or_else(|| vni.to_string(), |it| it.name.to_string())
    }

    /// Returns the names of the networks in which the policy applies, but is not enforced.
    pub fn audit_networks(&self, id: &PolicyId) -> Vec<String> {
        let namespace = Some(id.namespace.as_str());
        (self.networks_of(id))
            .filter(|it| self.set.modes.of(it.vni, namespace) == PolicyMode::Audit)
            .map(|it| it.name.to_string())
            .collect()
    }

    /// Describes all policies, or those that apply to `network`. `identities` is called only if
    /// there is a policy.
    pub fn describe(
        &self,
        network: Option<Vni>,
        identities: impl FnOnce() -> Vec<(Vni, Arc<Identity>)>,
    ) -> Vec<PolicyDetail> {
        let policies: Vec<(&PolicyId, &NetworkPolicy)> = (self.set.policies.iter())
            .filter(|(id, _)| network.is_none_or(|vni| id.applies_to(vni)))
            .map(|(id, policy)| (id, &**policy))
            .collect();
        if policies.is_empty() {
            return Vec::new();
        }
        let mut endpoints = identities();
        endpoints.retain(|(vni, _)| network.is_none_or(|it| it == *vni));
        let counts = count_selected(&policies, &endpoints);
        (policies.into_iter().zip(counts))
            .map(|((id, policy), count)| self.describe_one(id, policy, count))
            .collect()
    }

    /// Lists the stored and the default modes. The entry for all networks and namespaces is always
    /// present, and comes first.
    pub fn modes(&self) -> Vec<PolicyModeEntry> {
        let mut modes = self.set.modes.scopes.clone();
        modes.entry((None, None)).or_default();
        let mut entries = Vec::new();
        for ((network, namespace), mode) in modes {
            entries.push(PolicyModeEntry {
                default: row::stored_mode(&self.rows, network, namespace.as_deref()).is_none(),
                network: network.map(|vni| self.network_name(vni)),
                namespace: namespace.map(String::from),
                mode,
            });
        }
        entries
    }

    fn networks_of(&self, id: &PolicyId) -> impl Iterator<Item = &ClusterNetwork> {
        let only = id.network;
        let networks = self.networks.values();
        networks.filter(move |it| only.is_none_or(|vni| vni == it.vni))
    }

    fn describe_one(
        &self,
        id: &PolicyId,
        policy: &NetworkPolicy,
        endpoints: usize,
    ) -> PolicyDetail {
        let summaries = |direction: PolicyDirection| {
            let rules = policy.rules(direction)?.iter();
            Some(Vec::from_iter(rules.map(|it| describe_rule(it, direction))))
        };
        let audit_networks = self.audit_networks(id);
        let audited = audit_networks.len();
        PolicyDetail {
            namespace: id.namespace.to_string(),
            name: id.name.to_string(),
            source: id.source,
            network: id.network.map(|vni| self.network_name(vni)),
            mode: match audited > 0 && audited == self.networks_of(id).count() {
                true => PolicyMode::Audit,
                false => PolicyMode::Enforce,
            },
            audit_networks,
            endpoints,
            selector: describe_endpoints(&policy.endpoints),
            ingress: summaries(PolicyDirection::Ingress),
            egress: summaries(PolicyDirection::Egress),
            undecodable: row::is_undecodable(&self.rows, id, policy),
            manifest: to_manifest(&id.namespace, &id.name, policy),
        }
    }
}
