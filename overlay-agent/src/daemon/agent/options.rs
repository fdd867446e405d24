//! The settings with which the agent starts.

use std::{net::IpAddr, sync::Arc};

use overlay_core::{cluster::names::NodeName, key::rotation, node::plan::HostSettings};

use crate::{daemon::control::request_handler::JoinPolicy, kernel::host::Directories};

/// The settings of the host for its agent.
#[derive(Debug, Clone)]
pub struct Options {
    pub directories: Directories,
    pub host: HostSettings,
    pub rotation: rotation::RotationSettings,
    /// The name of this node if the operator gives none.
    pub name: NodeName,
    /// The address that listens for other nodes; `None` means the node's control address.
    pub listen: Option<IpAddr>,
    /// The TCP and UDP port of a node that joins or creates a cluster without naming one.
    pub port: u16,
    /// Set in Kubernetes, where only the hosts of Nodes may join.
    pub join_policy: Option<Arc<dyn JoinPolicy>>,
}
