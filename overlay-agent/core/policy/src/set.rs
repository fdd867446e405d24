//! The policies that one node enforces, and everything that their selectors are matched against.

use std::{borrow::Cow, cell::LazyCell, collections::BTreeMap, fmt, sync::Arc};

use compact_str::CompactString;
use overlay_cluster::{
    id::ClusterId,
    replicated::view::{ClusterView, ViewVersion},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_primitives::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

use super::{
    Identity, LabelSelector, LabelSet, NetworkPolicy, PolicyDirection, PolicyNode, RuleAction,
    Tier,
    identity::{DEFAULT_NAMESPACE, NAMESPACE_NAME_LABEL},
};

/// Identifies a policy. Policies are ordered by namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PolicyId {
    /// Empty for a ClusterNetworkPolicy.
    pub namespace: CompactString,
    pub name: CompactString,
    /// The only network to which the policy applies. If `None`, it applies to every network.
    pub network: Option<Vni>,
    pub source: PolicySource,
}

/// The start of the name under which commands and reports show a ClusterNetworkPolicy.
const CLUSTER_PREFIX: &str = "cluster:";

/// Returns `NAMESPACE/NAME`, or `cluster:NAME` if the namespace is empty.
pub fn full_policy_name(namespace: &str, name: &str) -> String {
    match namespace {
        "" => format!("{CLUSTER_PREFIX}{name}"),
        _ => format!("{namespace}/{name}"),
    }
}

/// Returns the remedy for a policy that does not exist. `cluster_wide` is the requested name, if a
/// ClusterNetworkPolicy has that name.
pub fn missing_policy_remedy(cluster_wide: Option<&str>) -> String {
    match cluster_wide {
        Some(name) => format!("write {CLUSTER_PREFIX}{name} for the ClusterNetworkPolicy"),
        None => "run `overlay policy ls` to list the policies".to_owned(),
    }
}

/// Reverses [`full_policy_name`]. The namespace defaults to [`DEFAULT_NAMESPACE`].
pub fn split_policy_name(text: &str) -> (&str, &str) {
    match (text.strip_prefix(CLUSTER_PREFIX), text.split_once('/')) {
        (Some(name), _) => ("", name),
        // An empty variable in a script must not turn `$NAMESPACE/NAME` into a cluster's policy.
        (None, Some((namespace, name))) if !namespace.is_empty() => (namespace, name),
        (None, _) => (DEFAULT_NAMESPACE, text),
    }
}

impl PolicyId {
    /// The first release that enforces ClusterNetworkPolicies. Earlier releases ignore them.
    pub const CLUSTER_WIDE_RELEASE: (u32, u32) = (0, 8);

    pub fn is_cluster_wide(&self) -> bool {
        self.namespace.is_empty()
    }

    pub fn applies_to(&self, vni: Vni) -> bool {
        self.network.is_none_or(|it| it == vni)
    }
}

impl fmt::Display for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&full_policy_name(&self.namespace, &self.name))
    }
}

/// Where a policy is stored.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum PolicySource {
    /// In the Raft log, by `overlay policy apply`.
    #[default]
    Cluster,
    /// In the Kubernetes API server.
    Kubernetes,
}

/// The treatment of a connection that the policies deny.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyMode {
    /// The connection's packets are dropped and reported.
    #[default]
    Enforce,
    /// The connection is only reported.
    Audit,
}

impl fmt::Display for PolicyMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Enforce => "enforce",
            Self::Audit => "audit",
        })
    }
}

/// The configured modes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyModes {
    /// Each key has a network and a namespace, and `None` stands for all.
    pub scopes: BTreeMap<(Option<Vni>, Option<CompactString>), PolicyMode>,
    /// Whether egress rules are enforced on the *host paths*: connections to the endpoint's own
    /// node, and the queries that the agent's resolver forwards. Release 0.5 exempted those paths,
    /// so a cluster from that release audits them until an administrator enforces them.
    pub enforces_host_paths: bool,
}

impl PolicyModes {
    /// Returns the mode of an endpoint. A namespace's mode takes precedence over a network's.
    ///
    /// `namespace` is `None` if the endpoint's identity is unknown. Such an endpoint may be in any
    /// namespace, so it is audited only if all namespaces of its network are.
    pub fn of(&self, vni: Vni, namespace: Option<&str>) -> PolicyMode {
        let mut configured = self.scopes.keys().filter_map(|(_, name)| name.as_deref());
        let is_enforced = |name: &str| self.most_specific(vni, Some(name)) == PolicyMode::Enforce;
        match namespace.is_none() && configured.any(is_enforced) {
            true => PolicyMode::Enforce,
            false => self.most_specific(vni, namespace),
        }
    }

    /// Like [`Self::of`], for the endpoint's [host paths](Self::enforces_host_paths).
    pub fn of_host_paths(&self, vni: Vni, namespace: Option<&str>) -> PolicyMode {
        match self.enforces_host_paths {
            true => self.of(vni, namespace),
            false => PolicyMode::Audit,
        }
    }

    fn most_specific(&self, vni: Vni, namespace: Option<&str>) -> PolicyMode {
        let namespace = namespace.map(CompactString::from);
        let keys = [
            (Some(vni), namespace.clone()),
            (None, namespace),
            (Some(vni), None),
            (None, None),
        ];
        let mode = keys.iter().find_map(|key| self.scopes.get(key));
        mode.copied().unwrap_or_default()
    }
}

/// Identifies the view from which a node took its stored policies and modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyOrigin {
    cluster: ClusterId,
    version: ViewVersion,
}

impl PolicyOrigin {
    pub const fn of(view: &ClusterView) -> Self {
        Self {
            cluster: view.cluster,
            version: view.version,
        }
    }

    pub fn is_newer_than(&self, view: &ClusterView) -> bool {
        self.cluster == view.cluster && self.version > view.version
    }
}

/// The input of policy enforcement on one node. Clones are cheap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicySet {
    pub policies: SharedMap<PolicyId, Arc<NetworkPolicy>>,
    /// The labels of the Kubernetes namespaces. Read them with [`Self::namespace_labels`].
    pub namespaces: SharedMap<CompactString, Arc<LabelSet>>,
    /// The identities of the local and remote endpoints. It may be empty while there is no policy.
    ///
    /// An endpoint without an entry has an unknown identity, which no selector matches. If it is
    /// local and not a gateway, it is isolated in every direction that a policy of its network
    /// isolates, and no rule applies to it.
    pub identities: SharedMap<(Vni, MacAddr), Arc<Identity>>,
    /// The nodes by name. It is empty while no policy has a `nodes` peer.
    pub nodes: SharedMap<CompactString, Arc<PolicyNode>>,
    pub modes: PolicyModes,
    /// The view in which the stored policies or modes last changed. It does not affect enforcement,
    /// and the data plane file omits it.
    pub origin: Option<PolicyOrigin>,
}

/// The labels of one namespace, as far as this node knows them.
#[derive(Debug)]
pub struct NamespaceLabels<'a> {
    pub labels: Cow<'a, LabelSet>,
    /// Whether a label that `labels` lacks is certain to be absent.
    is_complete: bool,
}

impl NamespaceLabels<'_> {
    /// Whether a requirement on this key can be decided. If not, its selector must not match.
    pub fn knows(&self, key: &str) -> bool {
        self.is_complete || key == NAMESPACE_NAME_LABEL
    }

    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }

    fn decides(&self, selector: &LabelSelector) -> bool {
        selector.0.iter().all(|it| self.knows(&it.key))
    }

    pub fn is_selected_by(&self, selector: &LabelSelector) -> bool {
        self.decides(selector) && selector.matches(&self.labels)
    }
}

impl PolicySet {
    /// Returns a namespace's labels. A namespace without an entry has its name as a label. If
    /// Kubernetes supplies the namespaces, its other labels are unknown, because a remote pod can
    /// arrive before its namespace does. Otherwise it has no other labels.
    pub fn namespace_labels(&self, namespace: &str) -> NamespaceLabels<'_> {
        if let Some(labels) = self.namespaces.get(namespace) {
            return NamespaceLabels {
                labels: Cow::Borrowed(labels),
                is_complete: true,
            };
        }
        // The name is already in its stored form, and must not be hashed again.
        let label = (
            CompactString::from(NAMESPACE_NAME_LABEL),
            CompactString::from(namespace),
        );
        NamespaceLabels {
            labels: Cow::Owned(LabelSet::from(BTreeMap::from([label]))),
            is_complete: self.namespaces.is_empty(),
        }
    }

    /// Whether selectors match the link-local addresses of a network's endpoints. In Kubernetes,
    /// only a network that `replicates` multicast has this feature, because each link-local address
    /// needs an entry on every node.
    pub fn selects_link_local(&self, replicates: bool) -> bool {
        replicates || self.namespaces.is_empty()
    }

    /// Iterates over the policies that select an endpoint with this identity in network `vni`.
    pub fn selecting<'a>(
        &'a self,
        vni: Vni,
        identity: &'a Identity,
    ) -> impl Iterator<Item = (&'a PolicyId, &'a Arc<NetworkPolicy>)> {
        let own = (self.policies).group(identity.namespace.clone(), |id| id.namespace.clone());
        let own = own.filter(move |(id, it)| {
            it.cluster.is_none() && id.applies_to(vni) && it.endpoints.matches(&identity.labels)
        });
        self.selecting_cluster_wide(vni, identity).chain(own)
    }

    /// Iterates over the ClusterNetworkPolicies.
    pub fn cluster_wide(&self) -> impl Iterator<Item = (&PolicyId, &Arc<NetworkPolicy>)> {
        self.policies.iter().take_while(|it| it.0.is_cluster_wide())
    }

    pub fn has_name_rules(&self) -> bool {
        self.cluster_wide()
            .any(|it| it.1.domains().next().is_some())
    }

    /// Like [`Self::selecting`], for only the ClusterNetworkPolicies.
    pub fn selecting_cluster_wide<'a>(
        &'a self,
        vni: Vni,
        identity: &'a Identity,
    ) -> impl Iterator<Item = (&'a PolicyId, &'a Arc<NetworkPolicy>)> {
        let labels = LazyCell::new(|| self.namespace_labels(&identity.namespace));
        self.cluster_wide().filter(move |(id, it)| {
            id.applies_to(vni)
                && it.endpoints.matches(&identity.labels)
                && (it.cluster.as_ref()).is_some_and(|it| labels.is_selected_by(&it.namespaces))
        })
    }

    /// Returns the policies of one tier that select an endpoint, in the order of their precedence.
    pub fn tier<'a>(
        &'a self,
        tier: Tier,
        vni: Vni,
        identity: &'a Identity,
    ) -> Vec<(&'a PolicyId, &'a Arc<NetworkPolicy>)> {
        let mut policies = Vec::from_iter(self.selecting_cluster_wide(vni, identity));
        policies.retain(|(_, it)| it.cluster.as_ref().is_some_and(|it| it.tier == tier));
        policies.sort_by_key(|(_, it)| it.cluster.as_ref().map(|it| it.priority));
        policies
    }

    /// Whether enough is known about an endpoint's namespace to find the policies that select the
    /// endpoint. If not, the endpoint is treated as if its identity were unknown.
    pub fn can_select(&self, vni: Vni, identity: &Identity) -> bool {
        let labels = LazyCell::new(|| self.namespace_labels(&identity.namespace));
        let policies = self.cluster_wide().filter(|it| it.0.applies_to(vni));
        let mut scopes = policies.filter_map(|it| it.1.cluster.as_ref());
        self.namespaces.is_empty()
            || self.namespaces.contains_key(&identity.namespace)
            || scopes.all(|it| labels.decides(&it.namespaces))
    }

    /// Whether any policy affects an endpoint of network `vni` in `direction`. If the endpoint's
    /// identity is unknown, any policy of the network could select it.
    pub fn isolates(
        &self,
        vni: Vni,
        identity: Option<&Identity>,
        direction: PolicyDirection,
    ) -> bool {
        self.has_policy(vni, identity, |policy| policy.rules(direction).is_some())
    }

    /// Like [`Self::isolates`], without the ClusterNetworkPolicies that have no `Deny` rule.
    pub fn restricts(
        &self,
        vni: Vni,
        identity: Option<&Identity>,
        direction: PolicyDirection,
    ) -> bool {
        self.has_policy(vni, identity, |policy| {
            policy.rules(direction).is_some_and(|rules| {
                policy.cluster.is_none() || rules.iter().any(|it| it.action == RuleAction::Deny)
            })
        })
    }

    /// Whether a policy that `is_wanted` selects the endpoint, or could select it.
    pub fn has_policy(
        &self,
        vni: Vni,
        identity: Option<&Identity>,
        is_wanted: impl Fn(&NetworkPolicy) -> bool,
    ) -> bool {
        match identity.filter(|it| self.can_select(vni, it)) {
            Some(identity) => self.selecting(vni, identity).any(|(_, it)| is_wanted(it)),
            None => (self.policies.iter()).any(|(id, it)| id.applies_to(vni) && is_wanted(it)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Operator, Requirement, identity::NAMESPACE_LABEL};

    fn vni(number: u32) -> Vni {
        Vni::new(number).unwrap()
    }

    #[test]
    fn most_specific_mode_applies() {
        let (network, namespace) = (Some(vni(4096)), Some(CompactString::from("shop")));
        let mut modes = PolicyModes::default();
        assert_eq!(modes.of(vni(4096), Some("shop")), PolicyMode::Enforce);
        for (key, mode) in [
            ((None, None), PolicyMode::Audit),
            ((network, None), PolicyMode::Enforce),
            ((None, namespace.clone()), PolicyMode::Audit),
            ((network, namespace), PolicyMode::Enforce),
        ] {
            modes.scopes.insert(key, mode);
            assert_eq!(modes.of(vni(4096), Some("shop")), mode);
        }
        assert_eq!(modes.of(vni(4096), None), PolicyMode::Enforce);
        assert_eq!(modes.of(vni(4097), Some("other")), PolicyMode::Audit);
    }

    #[test]
    fn policy_selects_only_in_its_namespace_and_network() {
        let mut set = PolicySet::default();
        for (namespace, name, network, app) in [
            ("a", "earlier-namespace", None, "db"),
            ("b", "every-network", None, "db"),
            ("b", "other-labels", None, "web"),
            ("b", "other-network", Some(vni(4097)), "db"),
            ("b", "this-network", Some(vni(4096)), "db"),
            ("bb", "later-namespace", None, "db"),
        ] {
            let id = PolicyId {
                namespace: namespace.into(),
                name: name.into(),
                network,
                source: PolicySource::Cluster,
            };
            let endpoints = LabelSelector::from_labels([("app", app)]);
            set.policies.insert(
                id,
                Arc::new(NetworkPolicy {
                    endpoints,
                    ..NetworkPolicy::default()
                }),
            );
        }
        let identity = Identity::from_labels([(NAMESPACE_LABEL, "b"), ("app", "db")]);
        let selecting = set
            .selecting(vni(4096), &identity)
            .map(|(id, _)| id.to_string());
        assert_eq!(
            Vec::from_iter(selecting),
            ["b/every-network", "b/this-network"]
        );
    }

    #[test]
    fn unknown_identity_is_isolated_by_every_policy_of_its_network() {
        use crate::testing::{allow, id};

        let mut set = PolicySet::default();
        let db = PolicyId {
            network: Some(vni(4096)),
            ..id("db")
        };
        set.policies.insert(db, Arc::new(allow("web", "db", 1)));
        let other = Identity::from_labels([("app", "other")]);
        assert!(set.isolates(vni(4096), None, PolicyDirection::Ingress));
        assert!(!set.isolates(vni(4096), None, PolicyDirection::Egress));
        assert!(!set.isolates(vni(4097), None, PolicyDirection::Ingress));
        assert!(!set.isolates(vni(4096), Some(&other), PolicyDirection::Ingress));
    }

    #[test]
    fn namespace_without_an_entry_is_selected_by_its_name() {
        let mut set = PolicySet::default();
        for name in ["shop", "two words"] {
            let identity = Identity::from_labels([(NAMESPACE_LABEL, name)]);
            let selector = LabelSelector::from_labels([(NAMESPACE_NAME_LABEL, name)]);
            assert!(
                set.namespace_labels(&identity.namespace)
                    .is_selected_by(&selector),
                "{name}"
            );
        }
        set.namespaces
            .insert("shop".into(), Arc::new(LabelSet::new([("team", "a")])));
        assert_eq!(set.namespace_labels("shop").labels.get("team"), Some("a"));
    }

    #[test]
    fn namespace_that_kubernetes_has_not_reported_is_selected_only_by_its_name() {
        let not_in = |key: &str| Requirement {
            key: key.into(),
            operator: Operator::NotIn,
            values: ["other".into()].into(),
        };
        let selectors = [
            LabelSelector::default(),
            LabelSelector([not_in(NAMESPACE_NAME_LABEL)].into()),
            LabelSelector([not_in("team")].into()),
            LabelSelector([not_in(NAMESPACE_NAME_LABEL), not_in("team")].into()),
        ];
        let selected = |set: &PolicySet| {
            let labels = set.namespace_labels("shop");
            selectors.each_ref().map(|it| labels.is_selected_by(it))
        };
        let mut set = PolicySet::default();
        assert_eq!(selected(&set), [true; 4], "without Kubernetes");
        set.namespaces.insert("default".into(), Arc::default());
        assert_eq!(selected(&set), [true, true, false, false]);
        set.namespaces.insert("shop".into(), Arc::default());
        assert_eq!(selected(&set), [true; 4]);
    }

    #[test]
    fn unknown_identity_is_audited_only_if_all_namespaces_of_its_network_are() {
        let shop = Some(CompactString::from("shop"));
        let mut modes = PolicyModes::default();
        for (key, mode, expected) in [
            ((None, None), PolicyMode::Audit, PolicyMode::Audit),
            (
                (Some(vni(4097)), shop.clone()),
                PolicyMode::Enforce,
                PolicyMode::Audit,
            ),
            (
                (None, shop.clone()),
                PolicyMode::Enforce,
                PolicyMode::Enforce,
            ),
            (
                (Some(vni(4096)), shop),
                PolicyMode::Audit,
                PolicyMode::Audit,
            ),
        ] {
            modes.scopes.insert(key, mode);
            assert_eq!(modes.of(vni(4096), None), expected, "{modes:?}");
        }
        assert_eq!(modes.of(vni(4097), None), PolicyMode::Enforce);
    }
}
