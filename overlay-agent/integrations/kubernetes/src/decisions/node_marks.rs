//! Decides which parts of a Node the overlay may overwrite. The Node itself is never the overlay's.

use overlay_cluster::id::NodeId;
use overlay_primitives::ownership::{Owned, Ownership};

use super::members::{KubernetesNode, NetworkCondition, ROLE_LABEL, STANDBY_LABEL};

/// The Node annotation that holds the member ID of the Node's agent. See [`KubernetesNode::agent`].
pub const MEMBER_ID_ANNOTATION: &str = "overlay/member-id";

/// The reasons with which other software leaves `NetworkUnavailable` for the pod network to clear:
/// none, those of the kubelet and of cloud controllers on a new Node, and that of a stopped Calico.
const HANDOVER_REASONS: [&str; 4] = ["", "NoRouteCreated", "NodeInitialization", "CalicoIsDown"];

/// A label or an annotation that the overlay writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MarkKey {
    Role,
    Standby,
    MemberId,
}

impl MarkKey {
    pub const ALL: [Self; 3] = [Self::Role, Self::Standby, Self::MemberId];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Role => ROLE_LABEL,
            Self::Standby => STANDBY_LABEL,
            Self::MemberId => MEMBER_ID_ANNOTATION,
        }
    }

    pub const fn is_label(self) -> bool {
        !matches!(self, Self::MemberId)
    }
}

/// The current value of one [`MarkKey`] on one Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeMark {
    pub node: String,
    pub uid: String,
    pub key: MarkKey,
    value: Option<String>,
}

impl NodeMark {
    pub fn check(name: &str, node: &KubernetesNode, key: MarkKey) -> Result<Owned<Self>, Self> {
        let mark = Self {
            node: name.to_owned(),
            uid: node.uid.clone(),
            key,
            value: node.marks.get(&key).cloned(),
        };
        Owned::check(mark, ())
    }
}

impl Ownership for NodeMark {
    type Evidence<'a> = ();

    /// The key must be unused, or have a value that the overlay writes.
    fn is_ours(&self, (): ()) -> bool {
        self.value.as_deref().is_none_or(|value| match self.key {
            MarkKey::Role => matches!(value, "manager" | "worker"),
            MarkKey::Standby => value == "true",
            MarkKey::MemberId => value.parse::<NodeId>().is_ok(),
        })
    }
}

/// The current condition `NetworkUnavailable` of the Node with this UID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCondition {
    pub uid: String,
    current: NetworkCondition,
}

impl NodeCondition {
    pub fn check(node: &KubernetesNode, uses_former_network: bool) -> Option<Owned<Self>> {
        let condition = Self {
            uid: node.uid.clone(),
            current: node.network.clone(),
        };
        Owned::check(condition, uses_former_network).ok()
    }
}

impl Ownership for NodeCondition {
    /// Whether the Node's new pods still use the former pod network of a migration.
    type Evidence<'a> = bool;

    /// Kubernetes assigns this condition to the Node's pod network. Even so, the overlay never clears a
    /// fault that an administrator or a monitor has reported.
    fn is_ours(&self, uses_former_network: bool) -> bool {
        let current = &self.current;
        let is_handed_over =
            !current.is_unavailable || HANDOVER_REASONS.contains(&&*current.reason);
        *current == NetworkCondition::default()
            || current.has_own_reason()
            || (is_handed_over && !uses_former_network)
    }
}
