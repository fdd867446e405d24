//! API handlers that list, update and remove nodes.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use overlay_api::{
    ApiError, Code, Empty, Time,
    node::{ManagerStatus, Node, NodeStatus, NodeUpdate, RemoveQuery, Removed},
};
use overlay_cluster::{
    id::NodeId,
    identity::Role,
    member::{ClusterMember, Contact, Presence},
    names::{Labels, SoftwareVersion},
    replicated::{command::Command, state::ClusterState, view::ClusterView},
};
use overlay_managers::status::RaftStatus;
use overlay_node_runtime::{self as node, api_errors as errors, status::GossipStatus};
use tokio::time::{Instant, sleep};

use super::{
    introduce_root,
    manager_access::{no_cluster_state, require_manager},
};
use crate::{
    agent::{
        node::host_addresses,
        paths::problems::gossip_unreachable,
        system::{now, rng},
    },
    integration::Integrations,
};

/// How long a promotion waits for a route to a node that has just joined from another site.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(8);

/// Handles one API call about nodes.
pub struct NodeApi {
    pub(crate) runtime: Arc<node::NodeRuntime>,
    pub(crate) integrations: Integrations,
}

impl NodeApi {
    pub(crate) fn nodes(&self) -> Result<Vec<Node>, ApiError> {
        Ok(list(&self.runtime))
    }

    pub(crate) fn node(&self, name_or_id: String) -> Result<Node, ApiError> {
        let runtime = &self.runtime;
        find_node(runtime, &name_or_id)
    }

    pub(crate) async fn update_node(
        &self,
        name_or_id: String,
        update: NodeUpdate,
    ) -> Result<Node, ApiError> {
        let runtime = &self.runtime;
        let node = find_node(runtime, &name_or_id)?;
        let id = node.id;
        let NodeUpdate {
            name,
            role,
            availability,
            labels_add,
            labels_remove,
            advertise,
        } = update;
        if role == Some(Role::Manager) && node.role != Role::Manager {
            check_can_be_manager(runtime, &node).await?;
        }
        let mut commands = Vec::new();
        if let Some(name) = name {
            if name != node.name {
                for integration in self.integrations.iter() {
                    integration.check_rename(&node.name)?;
                }
            }
            commands.push(Command::Rename { node: id, name });
        }
        if !labels_remove.is_empty() || labels_add.iter().next().is_some() {
            let labels = apply_label_changes(&node.labels, &labels_add, &labels_remove)?;
            commands.push(Command::SetLabels { node: id, labels });
        }
        if let Some(availability) = availability {
            let availability = availability.into();
            commands.push(Command::SetAvailability {
                node: id,
                availability,
            });
        }
        if let Some(first) = advertise.first() {
            if node.is_self {
                host_addresses::check_assigned(&advertise).await?;
            }
            let software = SoftwareVersion::new(&node.software);
            let contact = Contact {
                vteps: host_addresses::vteps(&advertise)?,
                control: SocketAddr::new(*first, node.control.port()),
                software: software.map_err(|error| errors::internal(&error))?,
            };
            commands.push(Command::SetContact { node: id, contact });
        }
        // Change the role last, because a demoted node could not propose the other commands.
        if let Some(role) = role {
            commands.push(Command::SetRole { node: id, role });
        }
        for command in commands {
            runtime.upstream.propose(command).await?;
        }
        let _ignored = runtime.pull_view().await;
        find_node(runtime, &id.to_string())
    }

    pub(crate) async fn check_promotion(&self, name_or_id: String) -> Result<Empty, ApiError> {
        let node = find_node(&self.runtime, &name_or_id)?;
        check_can_be_manager(&self.runtime, &node).await?;
        Ok(Empty {})
    }

    pub(crate) async fn remove_node(
        &self,
        name_or_id: String,
        RemoveQuery { force }: RemoveQuery,
    ) -> Result<Removed, ApiError> {
        let node = find_node(&self.runtime, &name_or_id)?;
        for integration in self.integrations.iter() {
            integration.check_removal(node.id)?;
        }
        let removed = self.remove(node, force).await?;
        let _ignored = self.runtime.pull_view().await;
        Ok(removed)
    }

    /// Removes `node` from the cluster state, without waiting for this node's view to show that.
    pub(crate) async fn remove(&self, node: Node, force: bool) -> Result<Removed, ApiError> {
        let runtime = &self.runtime;
        let (now, mut rng) = (now()?, rng()?);
        let knows_ca_key = force
            && require_manager(runtime)?
                .with_log(|log| log.is_some_and(|log| log.knows_ca_key(&node.id)));
        let command = if force {
            let tokens = require_manager(runtime)?
                .with_log(|log| Some(log?.tokens().regenerate(log?.now(now), &mut rng)));
            Command::Evict {
                node: node.id,
                tokens: tokens.ok_or_else(no_cluster_state)?,
            }
        } else {
            Command::Remove {
                node: node.id,
                down: matches!(node.status, NodeStatus::Down | NodeStatus::Left),
            }
        };
        runtime.upstream.propose(command).await?;
        let no_joins_until = if knows_ca_key {
            let changed = introduce_root(runtime, false).await;
            changed.map_err(|error| {
                let message = format!(
                    "node {} was evicted, but it knows the root CA key and rotating the root CA \
                     failed: {}",
                    node.name, error.message
                );
                ApiError::new(error.code, message, "run `overlay ca rotate`")
            })?;
            // The delay starts with the new root. The eviction may have waited for an election.
            let introduced = crate::agent::system::now()?;
            Some(Time(
                introduced.saturating_add(ClusterState::ROOT_PROMOTION_TIME),
            ))
        } else {
            None
        };
        Ok(Removed {
            name: node.name,
            evicted: force,
            no_joins_until,
        })
    }
}

/// Lists all nodes, ordered by peer index.
pub(crate) fn list(runtime: &node::NodeRuntime) -> Vec<Node> {
    let mut nodes: Vec<Node> = NodeLister::new(runtime).nodes().collect();
    nodes.sort_by_key(|node| node.index);
    nodes
}

/// Combines the cluster view, the gossip status and the Raft status into the API's node list.
struct NodeLister<'a> {
    runtime: &'a node::NodeRuntime,
    view: Arc<ClusterView>,
    gossip: GossipStatus,
    raft: Option<RaftStatus>,
}

impl<'a> NodeLister<'a> {
    fn new(runtime: &'a node::NodeRuntime) -> Self {
        Self {
            runtime,
            view: runtime.view(),
            gossip: runtime.status().gossip,
            raft: runtime
                .manager
                .cluster_manager()
                .map(|manager| manager.status()),
        }
    }

    fn nodes(&self) -> impl Iterator<Item = Node> {
        let from_log: Option<Vec<Node>> =
            self.runtime.manager.cluster_manager().and_then(|manager| {
                manager.with_log(|log| {
                    let members = log?.member_list().iter();
                    Some(
                        members
                            .map(|(id, member)| self.describe_member(*id, member))
                            .collect(),
                    )
                })
            });
        let nodes = from_log.unwrap_or_else(|| {
            let peers = self.view.peers.iter();
            let describe =
                |(id, peer): (&NodeId, &overlay_cluster::replicated::view::ViewPeer)| Node {
                    id: *id,
                    is_self: *id == self.view.node,
                    name: peer.name.clone(),
                    index: peer.index,
                    role: peer.role,
                    status: self.status(id),
                    reason: gossip_unreachable::down_reason(&self.gossip, id, peer.contact.control),
                    availability: peer.availability.into(),
                    manager_status: self.manager_status(id, peer.role),
                    vteps: peer.contact.vteps.iter().collect(),
                    control: peer.contact.control,
                    software: peer.contact.software.to_string(),
                    labels: if *id == self.view.node {
                        self.view.labels.clone()
                    } else {
                        Labels::default()
                    },
                    joined: Time(peer.joined),
                };
            peers.map(describe).collect()
        });
        nodes.into_iter()
    }

    fn describe_member(&self, id: NodeId, member: &ClusterMember) -> Node {
        let status = match member.presence {
            Presence::Left { .. } => NodeStatus::Left,
            Presence::Present => self.status(&id),
        };
        Node {
            id,
            is_self: id == self.view.node,
            name: member.name.clone(),
            index: member.index,
            role: member.role,
            status,
            reason: gossip_unreachable::down_reason(&self.gossip, &id, member.contact.control),
            availability: member.availability.into(),
            manager_status: self.manager_status(&id, member.role),
            vteps: member.contact.vteps.iter().collect(),
            control: member.contact.control,
            software: member.contact.software.to_string(),
            labels: member.labels.clone(),
            joined: Time(member.joined),
        }
    }

    fn status(&self, node: &NodeId) -> NodeStatus {
        match *node == self.view.node {
            true => NodeStatus::Ready,
            false => gossip_status(&self.gossip, node),
        }
    }

    fn manager_status(&self, node: &NodeId, role: Role) -> Option<ManagerStatus> {
        if role != Role::Manager {
            return None;
        }
        let Some(status) = &self.raft else {
            return Some(ManagerStatus::Unknown);
        };
        let entry = status
            .managers
            .iter()
            .find(|entry| entry.node == Some(*node));
        Some(match entry {
            _ if status.leader == Some(*node) => ManagerStatus::Leader,
            Some(entry) if entry.is_reachable || *node == self.view.node => {
                ManagerStatus::Reachable
            }
            // Only the leader knows whether a manager is unreachable over Raft. A follower
            // exchanges Raft messages with the leader alone, so it falls back on gossip.
            Some(_) if status.is_leader => ManagerStatus::Unreachable,
            _ => match self.status(node) {
                NodeStatus::Ready => ManagerStatus::Reachable,
                _ => ManagerStatus::Unreachable,
            },
        })
    }
}

/// Finds a node by name, by ID, by a unique ID prefix of at least four characters, or by `self`.
pub(crate) fn find_node(runtime: &node::NodeRuntime, name_or_id: &str) -> Result<Node, ApiError> {
    // Node names are DNS labels, so accept uppercase letters and a trailing dot.
    let name_or_id = name_or_id.trim_end_matches('.').to_ascii_lowercase();
    let nodes: Vec<Node> = NodeLister::new(runtime).nodes().collect();
    let exact = |node: &&Node| {
        (name_or_id == "self" && node.is_self)
            || node.name.as_str() == name_or_id
            || node.id.to_string() == name_or_id
    };
    if let Some(node) = nodes.iter().find(exact) {
        return Ok(node.clone());
    }
    let has_prefix =
        |node: &&Node| name_or_id.len() >= 4 && node.id.to_string().starts_with(&name_or_id);
    let mut found = nodes.iter().filter(has_prefix);
    match (found.next(), found.next()) {
        (Some(node), None) => Ok(node.clone()),
        (Some(_), Some(_)) => Err(ApiError::new(
            Code::BadRequest,
            format!("more than one node ID starts with {name_or_id}"),
            "specify a longer prefix or the node name",
        )),
        (None, _) => Err(super::lookup::not_found("node", &name_or_id)),
    }
}

/// In a cluster with NAT, fails unless this node can open a TCP connection to `node`.
async fn check_can_be_manager(runtime: &node::NodeRuntime, node: &Node) -> Result<(), ApiError> {
    let client = runtime.upstream.client();
    let may_be_translated =
        runtime.read(|machine| machine.reachability().may_be_translated(&node.id));
    if node.is_self || !may_be_translated {
        return Ok(());
    }
    let started = Instant::now();
    loop {
        match client.check_accepts_tcp(node.control, node.id).await {
            Ok(()) => return Ok(()),
            Err(_) if started.elapsed() < ROUTE_TIMEOUT => sleep(Duration::from_secs(1)).await,
            Err(error) => {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!(
                        "node {} cannot become a manager, because it accepts no TCP connection \
                         from this node ({error})",
                        node.name
                    ),
                    format!(
                        "check that its agent is running; if it is behind NAT, forward TCP and \
                         UDP port {} to it, or promote another node",
                        node.control.port()
                    ),
                ));
            }
        }
    }
}

pub(crate) fn apply_label_changes(
    labels: &Labels,
    add: &Labels,
    remove: &[String],
) -> Result<Labels, ApiError> {
    let mut all: BTreeMap<String, String> = labels
        .iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    for key in remove {
        if all.remove(key).is_none() {
            return Err(ApiError::new(
                Code::NotFound,
                format!("the node has no label {key}"),
                "run `overlay node inspect` to list the node's labels",
            ));
        }
    }
    all.extend(
        add.iter()
            .map(|(key, value)| (key.to_owned(), value.to_owned())),
    );
    Labels::new(all).map_err(|error| ApiError::bad_request(&error))
}

/// Returns the status of another node according to gossip.
pub(crate) fn gossip_status(gossip: &GossipStatus, node: &NodeId) -> NodeStatus {
    if gossip.up.contains(node) {
        NodeStatus::Ready
    } else if gossip.down.contains(node) {
        NodeStatus::Down
    } else {
        NodeStatus::Unknown
    }
}
