//! API handlers that probe and describe the data paths to other nodes.

pub mod problems;
pub(crate) mod relays;

use std::{collections::BTreeMap, sync::Arc};

use overlay_api::{
    ApiError, Code,
    node::{Node, Ping, PingedPath},
    route::Route,
    status::{PeerPath, Problem},
};
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_ebpf::abi::PeerIndex;
use overlay_node_runtime::{self as node, PathPingResult};
use overlay_paths::probe::{PathId, PathKind, PathReport};
use overlay_primitives::diagnostic::{ProblemCode, Subject};

use super::cluster::nodes::find_node;

/// Describes the encrypted and unencrypted paths to `node` from the probe results in `reports`.
pub(super) fn peer_paths(
    runtime: &node::NodeRuntime,
    node: &NodeId,
    peer: PeerIndex,
    reports: &BTreeMap<PathId, PathReport>,
) -> Vec<PeerPath> {
    let kinds = runtime
        .read(|machine| machine.reachability().shared_path_kinds(node))
        .into_iter();
    let path = |kind: PathKind| {
        let report = reports.get(&PathId { peer, kind });
        PeerPath {
            network: kind.into(),
            answers: report.and_then(|report| report.reachable),
            loss_percent: report.and_then(|report| report.loss),
            latency_microseconds: report.and_then(|report| micros(report.latency?)),
            mtu: report.and_then(|report| report.mtu),
        }
    };
    kinds.map(path).collect()
}

/// Returns this node's route to each member of `view`.
pub(super) fn routes(
    runtime: &node::NodeRuntime,
    view: &ClusterView,
) -> BTreeMap<PeerIndex, Route> {
    runtime.read(|machine| {
        let members = view.peers.iter();
        members
            .filter_map(|(id, peer)| Some((peer.index, route(machine, id)?)))
            .collect()
    })
}

fn route(machine: &overlay_node::NodeMachine, node: &NodeId) -> Option<Route> {
    let reachability = machine.reachability();
    match reachability.relayed_routes().get(node) {
        Some(it) => {
            let relay = machine.view().peers.get(&it.relay)?;
            Some(Route::through_relay(relay.name.as_str(), it.address))
        }
        None => reachability.peer_route(node).map(Route::from),
    }
}

/// Returns the problem of a pair whose route has no path.
pub(super) fn no_path_problem(own: &str, peer: &str) -> Problem {
    Problem::of(
        ProblemCode::PEER_BEHIND_NAT,
        format!("{peer} does not respond to {own} at any of its addresses"),
    )
    .with_subjects([Subject::node(peer)])
}

pub(super) fn micros(latency: std::time::Duration) -> Option<u64> {
    u64::try_from(latency.as_micros()).ok()
}

/// Handles one API call about the data path to another node.
pub struct PathApi {
    pub(super) runtime: Arc<node::NodeRuntime>,
}

impl PathApi {
    pub(super) async fn ping(&self, name_or_id: String) -> Result<Ping, ApiError> {
        let runtime = &self.runtime;
        let node = find_node(runtime, &name_or_id)?;
        let kinds = runtime.read(|machine| machine.reachability().shared_path_kinds(&node.id));
        let reject = |message, remedy| {
            Err(ApiError::new(
                Code::Conflict,
                format!("{} {message}", node.name),
                remedy,
            ))
        };
        if node.is_self {
            return reject(
                "is the local node",
                "specify another node; `overlay node ls` lists the nodes",
            );
        }
        if kinds.is_empty() {
            return reject(
                "shares no network with this node, so there is no path to probe",
                "attach a container on each node to the same network",
            );
        }
        let pinged = runtime.probing.ping_peer(node.index, &kinds).await;
        let route = runtime.read(|machine| route(machine, &node.id));
        let has_no_path = route.as_ref().is_some_and(Route::has_no_path);
        let paths = kinds.into_iter().map(|kind| {
            let found = pinged.iter().find(|pinged| pinged.kind == kind);
            let mut path = pinged_path(runtime, &node, kind, found);
            if has_no_path && path.latency_microseconds.is_none() {
                path.problem = Some(no_path_problem("this node", node.name.as_str()));
            }
            path
        });
        Ok(Ping {
            node: node.name.clone(),
            paths: paths.collect(),
            route,
        })
    }
}

fn pinged_path(
    runtime: &node::NodeRuntime,
    node: &Node,
    kind: PathKind,
    pinged: Option<&PathPingResult>,
) -> PingedPath {
    let latency = pinged.and_then(|pinged| pinged.latency);
    let problem = match pinged {
        Some(_) if latency.is_some() => None,
        Some(_) => runtime
            .probing
            .diagnose_path(PathId {
                peer: node.index,
                kind,
            })
            .map(Problem::from),
        None => Some(
            Problem::of(
                ProblemCode::PATH_CLOSED,
                format!(
                    "the path to {} is closed, so traffic to that node is dropped",
                    node.name
                ),
            )
            .with_subjects([Subject::node(&node.name)]),
        ),
    };
    PingedPath {
        network: kind.into(),
        latency_microseconds: latency.and_then(micros),
        mtu: pinged.and_then(|pinged| pinged.mtu),
        problem,
    }
}
