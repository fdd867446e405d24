//! API types for changing the settings of an existing network.

use overlay_cluster::names::Labels;
pub use overlay_cluster::network_change::ChangePhase;
use serde::{Deserialize, Serialize};

use crate::network::SubnetSpec;

/// Request body of `POST /v1/networks/{network}/change`. Omitted settings are unchanged. The response
/// is a [`NetworkChangeStatus`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NetworkChangeRequest {
    /// `false` is refused for an encrypted network.
    pub encrypted: Option<bool>,
    pub attachable: Option<bool>,
    pub replicate: Option<bool>,
    /// If omitted, [`Egress::On`] also turns the gateways on.
    pub gateway: Option<bool>,
    pub egress: Option<Egress>,
    /// The MTU in bytes, or 0 to derive it from the underlay's MTU.
    pub mtu: Option<u32>,
    /// Whether `mtu` has the meaning of Docker's option, and may describe the underlay.
    pub link_mtu: bool,
    #[serde(deserialize_with = "Labels::deserialize_new")]
    pub labels_add: Labels,
    pub labels_remove: Vec<String>,
    /// The subnets to add. A subnet that contains existing ones widens them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subnets_add: Vec<SubnetSpec>,
    /// The names of the nodes for which an encryption does not wait.
    pub cut_off: Vec<String>,
    /// Whether to run only the check on the nodes.
    pub dry_run: bool,
    /// Whether the change may close what [`NetworkChangePreview::closed`] lists.
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Egress {
    On,
    Off,
    /// The network has no option `egress`.
    Default,
}

impl From<Option<bool>> for Egress {
    fn from(option: Option<bool>) -> Self {
        match option {
            Some(true) => Self::On,
            Some(false) => Self::Off,
            None => Self::Default,
        }
    }
}

/// Response to `POST /v1/networks/{network}/change/preview`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NetworkChangePreview {
    /// The published ports and attached hosts that the change would close.
    pub closed: Vec<String>,
    /// The limits of the change, such as a setting that applies only to new containers.
    pub notes: Vec<String>,
}

/// The progress or the result of a network's change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NetworkChangeStatus {
    /// Identifies the change. `None` if the change needed no phases, or if there is none.
    pub id: Option<String>,
    pub phase: ChangePhase,
    pub encrypts: bool,
    pub dry_run: bool,
    /// The number of nodes that have not confirmed the phase.
    pub pending: usize,
    /// The first few of these nodes, starting with those that are down.
    pub delayed: Vec<DelayedNode>,
    /// The nodes that may still send cleartext, which all other nodes drop.
    pub cut_off: Vec<String>,
    /// Why the check has failed.
    pub failures: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DelayedNode {
    pub name: String,
    pub down: bool,
    pub reason: String,
}

/// Request body of `PUT /v1/require-encryption`, and the response to that call and to `GET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RequireEncryption {
    /// Whether the managers refuse new unencrypted networks.
    pub enabled: bool,
}

impl RequireEncryption {
    pub const fn new(enabled: bool) -> Self {
        Self { enabled }
    }
}

/// Response to `GET /v1/retained-encryption`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RetainedNetworks {
    /// The names under which a new Swarm network is encrypted regardless of its options.
    pub networks: Vec<String>,
}
