//! The events of a node, for the operator.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
};

use overlay_core::{
    cluster::{
        id::{EpochName, NodeId},
        rows::{RowKey, RowSubject, RowValue as _},
    },
    dataplane::dropped::Flow,
    diagnostic::Message,
    key::epochs::RotationPhase,
    network::networks::ClusterNetwork,
    replicated::view::ClusterView,
    service::row::ServiceAttributes,
    time::Timestamp,
};
use overlay_ebpf::abi::{Direction, DropReason};
use overlay_protocols::docker::is_unnamed;
use tokio::sync::broadcast;

use crate::{api::service::Connections, finding::Finding};

/// How many events are kept for readers that start late or are slow, and beside them how many drops: a flood of these
/// shall not take the others away.
const KEPT: usize = 512;

/// An event. The numbers begin with 1 at each start of the agent and have no gaps, so a reader sees
/// when it has missed some.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEvent {
    pub number: u64,
    pub time: Timestamp,
    pub what: What,
}

/// What happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum What {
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
    /// The node left, was removed, or was evicted.
    NodeGone {
        node: NodeId,
        name: String,
    },
    /// This node is not a member any more.
    Evicted {
        reason: Message,
    },
    NetworkCreated {
        name: String,
    },
    NetworkRemoved {
        name: String,
        /// Whether the network had constraints, which hid it from some workers.
        constrained: bool,
    },
    Service {
        action: ServiceAction,
        network: String,
        name: String,
    },
    Backend(Box<BackendChange>),
    EpochStaged {
        epoch: EpochName,
    },
    EpochActivated {
        epoch: EpochName,
    },
    EpochRetired {
        epoch: EpochName,
    },
    /// The operator must act.
    Alarm(Finding),
    /// A record of another node was not accepted.
    Rejected(Finding),
    /// Other software changed our objects in the kernel, or added conflicting ones.
    Tampered {
        text: String,
    },
    /// The agent restored one of its objects in the kernel.
    Repaired {
        text: String,
    },
    /// The underlay changed.
    Underlay {
        text: String,
    },
    /// Something does not work as it should.
    Problem(Finding),
    /// A problem is solved.
    Solved(Finding),
    /// Packets of a sample were dropped for the same reason.
    Dropped(Box<Dropped>),
}

/// What happened to a service.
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

/// A backend that has come or gone, or has another state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendChange {
    pub service: String,
    pub network: String,
    pub endpoint: String,
    pub node: String,
    /// The name of its state, or `gone`.
    pub state: &'static str,
    pub connections: Connections,
}

/// Dropped packets that have all this in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dropped {
    pub reason: DropReason,
    pub direction: Direction,
    pub network: Option<String>,
    pub peer: Option<String>,
    pub flow: Option<Flow>,
    /// How many packets of the sample.
    pub packets: u32,
}

impl What {
    /// Writes it to the log: what needs a person as an error or a warning, and what every container brings only if asked.
    pub fn log(&self) {
        match self {
            Self::Alarm(_) | Self::Tampered { .. } | Self::Evicted { .. } => {
                tracing::error!("{self}")
            }
            Self::Rejected(_) | Self::Problem(_) => tracing::warn!("{self}"),
            Self::EndpointAttached { .. }
            | Self::EndpointDetached { .. }
            | Self::Backend(_)
            | Self::Dropped(_) => {
                tracing::debug!("{self}");
            }
            _ => tracing::info!("{self}"),
        }
    }

    /// The kind of the event, in one word.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::EndpointAttached { .. } => "endpoint-attached",
            Self::EndpointDetached { .. } => "endpoint-detached",
            Self::NodeJoined { .. } => "node-joined",
            Self::NodeGone { .. } => "node-gone",
            Self::Evicted { .. } => "evicted",
            Self::NetworkCreated { .. } => "network-created",
            Self::NetworkRemoved { .. } => "network-removed",
            Self::Service { .. } => "service",
            Self::Backend(_) => "backend",
            Self::EpochStaged { .. } => "epoch-staged",
            Self::EpochActivated { .. } => "epoch-activated",
            Self::EpochRetired { .. } => "epoch-retired",
            Self::Alarm(_) | Self::Tampered { .. } => "alarm",
            Self::Rejected(_) => "doubt",
            Self::Repaired { .. } | Self::Underlay { .. } => "drift",
            Self::Problem(_) => "problem",
            Self::Solved(_) => "solved",
            Self::Dropped(_) => "dropped",
        }
    }
}

impl fmt::Display for What {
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
            Self::NodeGone { node, name } => {
                write!(f, "node {name} was removed from the cluster ({node})")
            }
            Self::Evicted { reason } => {
                write!(f, "this node is no longer a cluster member: {reason}")
            }
            Self::NetworkCreated { name } => write!(f, "network {name} created"),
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
            Self::Problem(text) => write!(f, "problem: {text}"),
            Self::Solved(text) => write!(f, "resolved: {text}"),
            Self::Dropped(dropped) => write!(f, "dropped: {}", dropped.reason.text()),
        }
    }
}

/// Numbers events and passes them on. A reader that is too slow misses some, and learns that it
/// has.
#[derive(Debug)]
pub struct NodeEvents {
    sender: broadcast::Sender<NodeEvent>,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    last: u64,
    events: VecDeque<NodeEvent>,
    drops: VecDeque<NodeEvent>,
}

impl Default for NodeEvents {
    fn default() -> Self {
        Self {
            sender: broadcast::channel(KEPT).0,
            kept: Mutex::default(),
        }
    }
}

impl NodeEvents {
    pub fn add(&self, time: Timestamp, what: What) {
        let mut kept = self.kept();
        kept.last += 1;
        let number = kept.last;
        let event = NodeEvent { number, time, what };
        let events = match event.what {
            What::Dropped(_) => &mut kept.drops,
            _ => &mut kept.events,
        };
        if events.len() == KEPT {
            events.pop_front();
        }
        events.push_back(event.clone());
        // There may be no reader.
        let _heard = self.sender.send(event);
    }

    /// The events that are kept, and the receiver of those that come.
    pub fn follow(&self) -> (Vec<NodeEvent>, broadcast::Receiver<NodeEvent>) {
        let kept = self.kept();
        let mut events: Vec<_> = kept.events.iter().chain(&kept.drops).cloned().collect();
        events.sort_by_key(|event| event.number);
        (events, self.sender.subscribe())
    }

    /// So many of the last events, the newest first, without drops.
    pub fn newest(&self, most: usize) -> Vec<NodeEvent> {
        self.kept()
            .events
            .iter()
            .rev()
            .take(most)
            .cloned()
            .collect()
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The events that lead from the view `before` to the view `now`.
pub fn changes(before: &ClusterView, now: &ClusterView) -> Vec<What> {
    let mut out = Vec::new();
    let names = |view: &ClusterView| -> BTreeMap<NodeId, String> {
        let peers = view.peers.iter();
        peers
            .map(|(id, peer)| (*id, peer.name.to_string()))
            .collect()
    };
    let (old, new) = (names(before), names(now));
    for (node, name) in new.iter().filter(|(id, _)| !old.contains_key(id)) {
        out.push(What::NodeJoined {
            node: *node,
            name: name.clone(),
        });
    }
    for (node, name) in old.iter().filter(|(id, _)| !new.contains_key(id)) {
        out.push(What::NodeGone {
            node: *node,
            name: name.clone(),
        });
    }
    // The network of an engine takes its place as soon as its name is known.
    let is_named = |network: &&ClusterNetwork| !is_unnamed(network);
    for network in now.networks.values().filter(is_named) {
        let before = before.networks.get(&network.vni).filter(is_named);
        if before.is_none() {
            let name = network.name.to_string();
            out.push(What::NetworkCreated { name });
        }
    }
    for network in before.networks.values().filter(is_named) {
        if !now.networks.contains_key(&network.vni) {
            let name = network.name.to_string();
            let constrained = !network.rules.is_empty();
            out.push(What::NetworkRemoved { name, constrained });
        }
    }
    out.extend(service_changes(before, now));
    let staged = |view: &ClusterView| match view.epochs.phase {
        RotationPhase::Staging { next, .. } => Some(next),
        _ => None,
    };
    if let Some(epoch) = staged(now).filter(|epoch| staged(before) != Some(*epoch)) {
        out.push(What::EpochStaged { epoch });
    }
    if before.epochs.current != now.epochs.current {
        let epoch = now.epochs.current;
        out.push(What::EpochActivated { epoch });
    }
    for epoch in &before.epochs.live {
        if !now.epochs.live.contains(epoch) {
            out.push(What::EpochRetired { epoch: *epoch });
        }
    }
    out
}

fn service_changes(before: &ClusterView, now: &ClusterView) -> Vec<What> {
    let mut out = Vec::new();
    let mut tell = |action, view: &ClusterView, key: &RowKey| {
        if let RowSubject::Network(vni) = key.of
            && let Some(network) = view
                .networks
                .get(&vni)
                .filter(|_| key.kind == ServiceAttributes::KIND)
        {
            let (network, name) = (network.name.to_string(), key.name.to_string());
            out.push(What::Service {
                action,
                network,
                name,
            });
        }
    };
    for (key, row) in &now.rows {
        match before.rows.get(key) {
            None => tell(ServiceAction::Create, now, key),
            Some(old) if old.fields != row.fields => tell(ServiceAction::Update, now, key),
            Some(_) => {}
        }
    }
    for key in before.rows.keys().filter(|key| !now.rows.contains_key(key)) {
        tell(ServiceAction::Remove, before, key);
    }
    out
}

#[cfg(test)]
mod tests {
    use overlay_core::node::plan::testing;

    use super::*;

    const TIME: Timestamp = Timestamp::from_secs(1);

    fn problem(number: usize) -> What {
        What::Problem(Finding::error(crate::api::ProblemCode::NO_QUORUM, number))
    }

    #[test]
    fn events_are_numbered_kept_up_to_a_bound_and_passed_on() {
        let events = NodeEvents::default();
        for number in 0..KEPT + 5 {
            events.add(TIME, problem(number));
        }
        let (kept, mut coming) = events.follow();
        assert_eq!(kept.len(), KEPT);
        assert_eq!(kept[0].number, 6);
        assert_eq!(kept.last().map(|event| event.number), Some(KEPT as u64 + 5));
        events.add(TIME, problem(0));
        assert_eq!(
            coming.try_recv().map(|event| event.number),
            Ok(KEPT as u64 + 6)
        );
    }

    #[test]
    fn a_flood_of_drops_takes_no_other_event_away() {
        let events = NodeEvents::default();
        events.add(TIME, problem(0));
        let dropped = Dropped {
            reason: DropReason::ALL[0],
            direction: Direction::FromEndpoint,
            network: None,
            peer: None,
            flow: None,
            packets: 1,
        };
        for _ in 0..2 * KEPT {
            events.add(TIME, What::Dropped(Box::new(dropped.clone())));
        }
        events.add(TIME, problem(1));
        let (kept, _) = events.follow();
        assert_eq!(kept.len(), KEPT + 2);
        assert_eq!((&kept[0].what, kept[0].number), (&problem(0), 1));
        assert_eq!(kept.last().map(|event| &event.what), Some(&problem(1)));
        assert!(kept.is_sorted_by_key(|event| event.number));
    }

    #[test]
    fn views_tell_who_came_and_who_went() {
        let before = testing::view();
        assert_eq!(changes(&before, &before), []);
        let mut now = before.clone();
        let (gone, _) = now.peers.pop_last().unwrap();
        now.networks.pop_first();
        let seen = changes(&before, &now);
        assert!(
            matches!(&seen[..], [What::NodeGone { node, .. }, What::NetworkRemoved { .. }] if *node == gone),
            "{seen:?}"
        );
        let back = changes(&now, &before);
        assert!(
            matches!(
                &back[..],
                [What::NodeJoined { .. }, What::NetworkCreated { .. }]
            ),
            "{back:?}"
        );
    }
}
