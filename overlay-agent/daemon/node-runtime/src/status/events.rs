//! Defines the events that a node reports to the operator, and stores and broadcasts them.

use std::{collections::VecDeque, fmt, net::IpAddr};

use overlay_api::service::Connections;
use overlay_cluster::{
    id::{EpochName, NodeId},
    key::epochs::RotationPhase,
    network::networks::ClusterNetwork,
    replicated::view::ClusterView,
    rows::{RowKey, RowSubject, RowValue as _},
};
use overlay_control::prepare::placeholder::is_unnamed;
use overlay_dataplane::dropped::Flow;
use overlay_ebpf::abi::{Direction, DropReason};
use overlay_node::{
    denial::{Denial, throttle::OmittedDenials},
    routers::RouterChange,
};
use overlay_primitives::{
    diagnostic::{Finding, Message},
    time::Timestamp,
};
use overlay_service::{row::ServiceAttributes, selection::BackendReason};
use parking_lot::Mutex;
use tokio::sync::broadcast;

/// Number of events kept for subscribers that connect late or read slowly. Packet drops and policy
/// denials each have a separate history of the same size, so that a flood cannot evict other events.
const HISTORY_CAPACITY: usize = 512;

/// A timestamped event. `number` starts at 1 each time the node starts and has no gaps, so a
/// subscriber can detect missed events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEvent {
    pub number: u64,
    pub time: Timestamp,
    pub kind: NodeEventKind,
}

/// The type and details of a [`NodeEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeEventKind {
    EndpointAttached {
        network: String,
        name: String,
        addresses: Vec<IpAddr>,
    },
    EndpointDetached {
        network: String,
        name: String,
    },
    NodeJoined {
        node: NodeId,
        name: String,
    },
    /// A node left the cluster, was removed, or was evicted.
    NodeRemoved {
        node: NodeId,
        name: String,
    },
    /// The managers have removed this node from the cluster.
    Evicted {
        reason: Message,
    },
    NetworkCreated {
        name: String,
    },
    NetworkUpdated {
        name: String,
    },
    NetworkRemoved {
        name: String,
        /// Whether the network had constraints on the nodes that may host it. Constraints hide a
        /// network from the workers that do not satisfy them.
        constrained: bool,
    },
    Service {
        action: ServiceAction,
        network: String,
        name: String,
    },
    Backend(Box<BackendChange>),
    Router(Box<RouterChange>),
    EpochStaged {
        epoch: EpochName,
    },
    EpochActivated {
        epoch: EpochName,
    },
    EpochRetired {
        epoch: EpochName,
    },
    /// A condition that requires action by the operator.
    Alarm(Finding),
    /// This node rejected an endpoint that another node announced.
    Rejected(Finding),
    /// Other software changed the overlay's objects in the kernel, or added conflicting ones.
    Tampered {
        text: String,
    },
    /// The agent restored one of its objects in the kernel.
    Repaired {
        text: String,
    },
    /// The host's underlay network configuration changed.
    Underlay {
        text: String,
    },
    /// A new problem was detected.
    Problem(Finding),
    /// A previously reported problem has been resolved.
    Resolved(Finding),
    /// The BPF programs dropped packets. One event summarizes similar sampled packets.
    Dropped(Box<DropSummary>),
    /// Network policies denied `count` packets, or would have denied `count` connections.
    Denied {
        denial: Box<Denial>,
        count: u64,
    },
    /// There were too many different denials to report each of them.
    DenialsOmitted(OmittedDenials),
}

/// The kind of change that a [`NodeEventKind::Service`] event reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceAction {
    Create,
    Update,
    Remove,
}

impl ServiceAction {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Remove => "remove",
        }
    }
}

/// Describes a service backend that was added, was removed or changed state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendChange {
    pub service: String,
    pub network: String,
    pub endpoint: String,
    pub node: String,
    /// The name of the backend's new state, or `gone` if the backend was removed.
    pub state: &'static str,
    pub reason: Option<BackendReason>,
    pub connections: Connections,
}

/// Describes sampled dropped packets that share a reason, direction, network, peer and flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DropSummary {
    pub reason: DropReason,
    pub direction: Direction,
    pub network: Option<String>,
    pub peer: Option<String>,
    pub flow: Option<Flow>,
    /// The number of sampled packets that match this summary.
    pub packets: u32,
}

impl NodeEventKind {
    /// Logs the event. Events that need the operator's attention are errors or warnings. Frequent
    /// events, such as those for each container, are logged at debug level.
    pub fn log(&self) {
        match self {
            Self::Alarm(_) | Self::Tampered { .. } | Self::Evicted { .. } => {
                tracing::error!("{self}")
            }
            Self::Rejected(_) | Self::Problem(_) => tracing::warn!("{self}"),
            Self::EndpointAttached { .. }
            | Self::EndpointDetached { .. }
            | Self::Backend(_)
            | Self::Dropped(_)
            | Self::Denied { .. }
            | Self::DenialsOmitted(_) => {
                tracing::debug!("{self}");
            }
            _ => tracing::info!("{self}"),
        }
    }

    /// Returns a short, hyphenated name for the event type.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::EndpointAttached { .. } => "endpoint-attached",
            Self::EndpointDetached { .. } => "endpoint-detached",
            Self::NodeJoined { .. } => "node-joined",
            Self::NodeRemoved { .. } => "node-gone",
            Self::Evicted { .. } => "evicted",
            Self::NetworkCreated { .. } => "network-created",
            Self::NetworkUpdated { .. } => "network-updated",
            Self::NetworkRemoved { .. } => "network-removed",
            Self::Service { .. } => "service",
            Self::Backend(_) => "backend",
            Self::Router(_) => "router",
            Self::EpochStaged { .. } => "epoch-staged",
            Self::EpochActivated { .. } => "epoch-activated",
            Self::EpochRetired { .. } => "epoch-retired",
            Self::Alarm(_) | Self::Tampered { .. } => "alarm",
            Self::Rejected(_) => "doubt",
            Self::Repaired { .. } | Self::Underlay { .. } => "drift",
            Self::Problem(_) => "problem",
            Self::Resolved(_) => "solved",
            Self::Dropped(_) => "dropped",
            Self::Denied { .. } | Self::DenialsOmitted(_) => "denied",
        }
    }
}

impl fmt::Display for NodeEventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EndpointAttached {
                network,
                name,
                addresses,
            } => {
                write!(f, "endpoint {name} attached to network {network}")?;
                addresses.iter().try_for_each(|ip| write!(f, " {ip}"))
            }
            Self::EndpointDetached { network, name } => {
                write!(f, "endpoint {name} detached from network {network}")
            }
            Self::NodeJoined { node, name } => write!(f, "node {name} joined ({node})"),
            Self::NodeRemoved { node, name } => {
                write!(f, "node {name} was removed from the cluster ({node})")
            }
            Self::Evicted { reason } => {
                write!(f, "this node is no longer a cluster member: {reason}")
            }
            Self::NetworkCreated { name } => write!(f, "network {name} created"),
            Self::NetworkUpdated { name } => write!(f, "network {name} updated"),
            Self::NetworkRemoved { name, .. } => write!(f, "network {name} removed"),
            Self::Service {
                action,
                network,
                name,
            } => write!(f, "service {name} in network {network} {}d", action.name()),
            Self::Backend(it) => write!(
                f,
                "backend {} of service {} is {}",
                it.endpoint, it.service, it.state
            ),
            Self::EpochStaged { epoch } => write!(f, "epoch {epoch} staged"),
            Self::EpochActivated { epoch } => write!(f, "epoch {epoch} activated"),
            Self::EpochRetired { epoch } => write!(f, "epoch {epoch} retired"),
            Self::Alarm(text) => write!(f, "alarm: {text}"),
            Self::Tampered { text } => write!(f, "alarm: {text}"),
            Self::Rejected(text) => write!(f, "rejected endpoint: {text}"),
            Self::Repaired { text } | Self::Underlay { text } => f.write_str(text),
            Self::Router(change) => write!(f, "{change}"),
            Self::Problem(text) => write!(f, "problem: {text}"),
            Self::Resolved(finding) => write!(f, "resolved: {}", finding.description()),
            Self::Dropped(dropped) => write!(f, "dropped: {}", dropped.reason.text()),
            Self::Denied { denial, .. } => write!(f, "{denial}"),
            Self::DenialsOmitted(omitted) if omitted.was_map_full => f.write_str(
                "too many different connections were denied to record all of them, so events and \
                 the metric of denials are incomplete",
            ),
            Self::DenialsOmitted(_) => {
                f.write_str("too many different connections were denied to report each of them")
            }
        }
    }
}

/// Numbers events, keeps a bounded history of them, and broadcasts them. A slow subscriber misses
/// events and receives a `Lagged` error.
#[derive(Debug)]
pub struct NodeEvents {
    sender: broadcast::Sender<NodeEvent>,
    history: Mutex<EventHistory>,
}

#[derive(Debug, Default)]
struct EventHistory {
    last_number: u64,
    events: VecDeque<NodeEvent>,
    drops: VecDeque<NodeEvent>,
    denials: VecDeque<NodeEvent>,
}

impl Default for NodeEvents {
    fn default() -> Self {
        Self {
            sender: broadcast::channel(HISTORY_CAPACITY).0,
            history: Mutex::default(),
        }
    }
}

impl NodeEvents {
    pub fn push(&self, time: Timestamp, kind: NodeEventKind) {
        let mut history = self.history.lock();
        history.last_number += 1;
        let number = history.last_number;
        let event = NodeEvent { number, time, kind };
        let events = match event.kind {
            NodeEventKind::Dropped(_) => &mut history.drops,
            NodeEventKind::Denied { .. } | NodeEventKind::DenialsOmitted(_) => &mut history.denials,
            _ => &mut history.events,
        };
        if events.len() == HISTORY_CAPACITY {
            events.pop_front();
        }
        events.push_back(event.clone());
        // Sending fails only when no client is subscribed.
        let _ignored = self.sender.send(event);
    }

    /// Returns the event history, oldest first, and a receiver for all later events.
    pub fn subscribe(&self) -> (Vec<NodeEvent>, broadcast::Receiver<NodeEvent>) {
        let history = self.history.lock();
        let mut events: Vec<_> = history
            .events
            .iter()
            .chain(&history.drops)
            .chain(&history.denials)
            .cloned()
            .collect();
        events.sort_by_key(|event| event.number);
        (events, self.sender.subscribe())
    }

    /// Returns up to `limit` of the latest events, newest first, excluding packet-drop events. At
    /// most a quarter of `limit` are policy denials.
    pub fn newest(&self, limit: usize) -> Vec<NodeEvent> {
        let history = self.history.lock();
        let denials = history.denials.iter().rev().take(limit / 4);
        let others = history.events.iter().rev().take(limit);
        let mut events: Vec<_> = others.chain(denials).collect();
        events.sort_by_key(|event| std::cmp::Reverse(event.number));
        events.into_iter().take(limit).cloned().collect()
    }
}

/// Compares two cluster views and returns events for the changes to nodes, networks, services and
/// epochs.
pub fn view_events(before: &ClusterView, now: &ClusterView) -> Vec<NodeEventKind> {
    let mut out = Vec::new();
    for change in before.peers.diff(&now.peers) {
        let node = *change.key;
        match (change.old, change.new) {
            (None, Some(peer)) => {
                let name = peer.name.to_string();
                out.push(NodeEventKind::NodeJoined { node, name });
            }
            (Some(peer), None) => {
                let name = peer.name.to_string();
                out.push(NodeEventKind::NodeRemoved { node, name });
            }
            _ => {}
        }
    }
    // Skip Docker networks that still have a placeholder name. They are reported once their real
    // name is known.
    let is_named = |network: &&ClusterNetwork| !is_unnamed(network);
    for network in now.networks.values().filter(is_named) {
        let before = before.networks.get(&network.vni).filter(is_named);
        if before.is_none() {
            let name = network.name.to_string();
            out.push(NodeEventKind::NetworkCreated { name });
        } else if before.is_some_and(|old| old.created == network.created && old != network) {
            let name = network.name.to_string();
            out.push(NodeEventKind::NetworkUpdated { name });
        }
    }
    for network in before.networks.values().filter(is_named) {
        if !now.networks.contains_key(&network.vni) {
            let name = network.name.to_string();
            let constrained = !network.rules.is_empty();
            out.push(NodeEventKind::NetworkRemoved { name, constrained });
        }
    }
    out.extend(service_events(before, now));
    let staged = |view: &ClusterView| match view.epochs.phase {
        RotationPhase::Staging { next, .. } => Some(next),
        _ => None,
    };
    if let Some(epoch) = staged(now).filter(|epoch| staged(before) != Some(*epoch)) {
        out.push(NodeEventKind::EpochStaged { epoch });
    }
    if before.epochs.current != now.epochs.current {
        let epoch = now.epochs.current;
        out.push(NodeEventKind::EpochActivated { epoch });
    }
    for epoch in &before.epochs.live {
        if !now.epochs.live.contains(epoch) {
            out.push(NodeEventKind::EpochRetired { epoch: *epoch });
        }
    }
    out
}

fn service_events(before: &ClusterView, now: &ClusterView) -> Vec<NodeEventKind> {
    let mut out = Vec::new();
    let mut emit = |action, view: &ClusterView, key: &RowKey| {
        if let RowSubject::Network(vni) = key.of
            && let Some(network) = view
                .networks
                .get(&vni)
                .filter(|_| key.kind == ServiceAttributes::KIND)
        {
            let (network, name) = (network.name.to_string(), key.name.to_string());
            out.push(NodeEventKind::Service {
                action,
                network,
                name,
            });
        }
    };
    for change in before.rows.diff(&now.rows) {
        match (change.old, change.new) {
            (None, _) => emit(ServiceAction::Create, now, change.key),
            (_, None) => emit(ServiceAction::Remove, before, change.key),
            (Some(old), Some(new)) if old.fields != new.fields => {
                emit(ServiceAction::Update, now, change.key);
            }
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing;

    use super::*;

    const TIME: Timestamp = Timestamp::from_secs(1);

    fn problem(number: usize) -> NodeEventKind {
        NodeEventKind::Problem(Finding::new(overlay_api::ProblemCode::NO_QUORUM, number))
    }

    #[test]
    fn node_events_are_numbered_kept_in_bounded_history_and_broadcast() {
        let events = NodeEvents::default();
        for number in 0..HISTORY_CAPACITY + 5 {
            events.push(TIME, problem(number));
        }
        let (history, mut receiver) = events.subscribe();
        assert_eq!(history.len(), HISTORY_CAPACITY);
        assert_eq!(history[0].number, 6);
        assert_eq!(
            history.last().map(|event| event.number),
            Some(HISTORY_CAPACITY as u64 + 5)
        );
        events.push(TIME, problem(0));
        assert_eq!(
            receiver.try_recv().map(|event| event.number),
            Ok(HISTORY_CAPACITY as u64 + 6)
        );
    }

    #[test]
    fn drop_flood_does_not_evict_other_events() {
        let events = NodeEvents::default();
        events.push(TIME, problem(0));
        let dropped = DropSummary {
            reason: DropReason::ALL[0],
            direction: Direction::FromEndpoint,
            network: None,
            peer: None,
            flow: None,
            packets: 1,
        };
        for _ in 0..2 * HISTORY_CAPACITY {
            events.push(TIME, NodeEventKind::Dropped(Box::new(dropped.clone())));
        }
        events.push(TIME, problem(1));
        let (history, _) = events.subscribe();
        assert_eq!(history.len(), HISTORY_CAPACITY + 2);
        assert_eq!((&history[0].kind, history[0].number), (&problem(0), 1));
        assert_eq!(history.last().map(|event| &event.kind), Some(&problem(1)));
        assert!(history.is_sorted_by_key(|event| event.number));
    }

    #[test]
    fn denial_flood_neither_evicts_nor_hides_other_events() {
        let events = NodeEvents::default();
        let denied = NodeEventKind::Denied {
            denial: Box::new(overlay_node::denial::testing::denial()),
            count: 1,
        };
        events.push(TIME, problem(0));
        for _ in 0..2 * HISTORY_CAPACITY {
            events.push(TIME, denied.clone());
        }
        let (history, _) = events.subscribe();
        assert_eq!(history.len(), HISTORY_CAPACITY + 1);
        let newest = |limit| Vec::from_iter(events.newest(limit).into_iter().map(|it| it.kind));
        assert_eq!(newest(8), [denied.clone(), denied, problem(0)]);
        for _ in 0..8 {
            events.push(TIME, problem(1));
        }
        assert_eq!(newest(8), vec![problem(1); 8]);
    }

    #[test]
    fn cluster_view_diff_reports_added_and_removed_nodes_and_networks() {
        let before = testing::view();
        assert_eq!(view_events(&before, &before), []);
        let mut now = before.clone();
        let removed = *now.peers.keys().last().unwrap();
        now.peers.remove(&removed);
        now.networks.pop_first();
        let seen = view_events(&before, &now);
        assert!(
            matches!(&seen[..], [NodeEventKind::NodeRemoved { node, .. }, NodeEventKind::NetworkRemoved { .. }] if *node == removed),
            "{seen:?}"
        );
        let back = view_events(&now, &before);
        assert!(
            matches!(
                &back[..],
                [
                    NodeEventKind::NodeJoined { .. },
                    NodeEventKind::NetworkCreated { .. }
                ]
            ),
            "{back:?}"
        );
    }
}
