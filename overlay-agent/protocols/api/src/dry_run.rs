//! Types of the call that tries a series of changes on a copy of the cluster state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    ApiError,
    host::AssignedHost,
    network::NetworkCreate,
    network_change::NetworkChangeRequest,
    node::{AllowedRelays, NodeUpdate},
    policy::{PolicyApply, PolicyRemove},
    routing::RouteChanges,
    service::{ServiceCreate, ServiceUpdate},
};

/// Request body of `POST /v1/dry-run`. The response is a [`DryRunOutcome`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DryRun {
    pub calls: Vec<ChangeCall>,
}

/// An API call and its arguments. A network name and a service name identify a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ChangeCall {
    /// A dry run checks only the labels.
    UpdateNode(String, NodeUpdate),
    CreateNetwork(NetworkCreate),
    RemoveNetwork(String),
    CreateService(ServiceCreate),
    /// A dry run does not check drains.
    UpdateService(String, String, ServiceUpdate),
    RemoveService(String, String),
    /// A dry run skips both policy calls. [`PolicyApply::dry_run`] checks a policy.
    ApplyPolicies(PolicyApply),
    RemovePolicies(PolicyRemove),
    AssignHost(AssignedHost),
    /// The node's name and the network's name. A dry run skips this call and the next.
    UnassignHost(String, String),
    SetRelays(AllowedRelays),
    /// A dry run does not run the check on the nodes.
    ChangeNetwork(String, NetworkChangeRequest),
    ApplyRoutes(RouteChanges),
    /// The network's name and the route's name.
    RemoveRoute(String, String),
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DryRunOutcome {
    /// The position and the error of the first call that would fail.
    pub rejected: Option<(usize, ApiError)>,
    /// Replacements for the calls at these positions. Each specifies the subnet or the addresses that
    /// the manager would otherwise allocate, because it might allocate those of a later call.
    pub completed: BTreeMap<usize, ChangeCall>,
}
