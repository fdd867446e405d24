//! Types of the calls with which a cluster follows the nodes of an orchestrator.

use overlay_cluster::{id::ClusterId, names::NodeName};
use serde::{Deserialize, Serialize};

use super::SecretText;

/// Response to `POST` and `GET /v1/orchestrator`: how far the cluster matches the Docker Swarm that
/// it follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Following {
    pub cluster: ClusterId,
    /// Whether this call has created the cluster.
    pub is_new: bool,
    /// The members that have proven to run on a node of the swarm.
    pub members: Vec<NodeName>,
    /// The other members. The swarm neither changes their roles nor evicts them.
    pub outside: Vec<NodeName>,
    /// The host names of the swarm's nodes that are not members yet, or have not reported the plugin.
    pub pending: Vec<String>,
    /// The pending nodes that run a member, which has yet to prove its node or to install the plugin.
    #[serde(default)]
    pub joined: Vec<String>,
    /// The pending nodes whose member has the plugin. Docker has yet to report that to the swarm.
    #[serde(default)]
    pub installed: Vec<String>,
    /// The pending nodes on which the administrator has disabled the plugin.
    #[serde(default)]
    pub disabled: Vec<String>,
    /// The nodes that Docker reports as down, or whose member is down. They are not pending.
    #[serde(default)]
    pub down: Vec<String>,
    pub warnings: Vec<String>,
    /// See [`Initialised::unlock_key`](super::cluster::Initialised::unlock_key).
    pub unlock_key: Option<SecretText>,
    /// See [`Initialised::cluster_key`](super::cluster::Initialised::cluster_key).
    pub cluster_key: Option<SecretText>,
}

impl Following {
    pub const fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            is_new: false,
            members: Vec::new(),
            outside: Vec::new(),
            pending: Vec::new(),
            joined: Vec::new(),
            installed: Vec::new(),
            disabled: Vec::new(),
            down: Vec::new(),
            warnings: Vec::new(),
            unlock_key: None,
            cluster_key: None,
        }
    }
}
