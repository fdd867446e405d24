//! A manager's knowledge of one network's change: which nodes it waits for, and how a request alters
//! it.

use std::collections::BTreeSet;

use overlay_cluster::{
    id::NodeId,
    names::{NetworkName, NodeName},
    network::{
        edit::{MIN_RELEASE, NetworkEdit, NetworkEditCommand},
        networks::ClusterNetwork,
        origin::is_orchestrated,
    },
    network_change::{ChangePhase, ChangeReport, NetworkChange, NodeProgress},
    replicated::{command::Command, state::ClusterState, view::ViewVersion},
    rows::log::{RowWrite, Rows},
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{diagnostic::REMEDY, text::visible::escape_line};

use super::tracker::shorten;
use crate::NodeMachine;

/// The part of the cluster state that concerns the change of one network.
#[derive(Debug, Clone)]
pub struct ChangeState {
    pub network: ClusterNetwork,
    pub change: NetworkChange,
    pub(super) version: ViewVersion,
    /// Why the subnets of the change no longer fit into the cluster.
    pub(super) conflict: Option<String>,
    rows: Rows,
    /// The members that may host the network, and whether each may hold addresses in it.
    members: Vec<(NodeId, NodeName, bool)>,
    /// The members of an earlier release. They have joined after the change began.
    outdated: BTreeSet<NodeId>,
}

/// A node that has not confirmed the current phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingNode {
    pub name: NodeName,
    pub obstacle: Obstacle,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("its agent is down")]
    Down,
    #[error("its agent has not reported its progress; see `overlay status` there")]
    Unreported,
    #[error("{0}")]
    Waiting(String),
    #[error("{0}")]
    Blocked(String),
}

#[derive(Debug, Clone, Default)]
pub struct ChangeRequest {
    pub edit: NetworkEdit,
    pub cut_off: BTreeSet<NodeId>,
    pub is_dry_run: bool,
}

/// The result of an accepted [`ChangeRequest`].
#[derive(Debug, Default)]
pub struct Proposal {
    pub command: Option<Command>,
    /// The change that completes the request, unless the command alone does.
    pub change: Option<NetworkChange>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRequestError {
    #[error(
        "the managers are still changing network {0}{REMEDY}try again when they have finished; \
         `overlay network update --encrypted {0}` shows the progress of an encryption"
    )]
    Busy(NetworkName),
    #[error(
        "at most {} nodes can be cut off{REMEDY}remove lost nodes with `overlay node rm`",
        NetworkChange::MAX_CUT_OFF
    )]
    TooManyCutOff,
    #[error(
        "network {0} cannot grow without a node, because that node's containers would send \
         cleartext to the new subnet{REMEDY}start the node's agent, or remove the node with \
         `overlay node rm`"
    )]
    GrowthCutsOff(NetworkName),
}

impl ChangeState {
    /// Returns `None` if the network does not exist.
    pub fn read(log: &ClusterState, vni: Vni) -> Option<Self> {
        let network = log.networks().get(vni).ok()?.clone();
        let holders = BTreeSet::from_iter(log.blocks().holders(vni));
        let members = log.member_list().iter();
        let members =
            members.filter(|(_, it)| it.is_present() && network.may_host(&it.labels).is_ok());
        // Docker Swarm assigns addresses without the managers.
        let may_have_endpoints = |id| holders.contains(id) || is_orchestrated(&network);
        let members = members.map(|(id, it)| (*id, it.name.clone(), may_have_endpoints(id)));
        let outdated = (log.member_list().iter())
            .filter(|(_, it)| it.contact.software.release() < Some(MIN_RELEASE));
        let change = NetworkChange::from_rows(log.rows(), vni);
        let conflict = overlay_endpoint::growth::check_edit(log, &network, &change.edit).err();
        Some(Self {
            conflict: conflict.map(|it| shorten(&it.to_string())),
            members: members.collect(),
            outdated: outdated.map(|(id, _)| *id).collect(),
            network,
            change,
            version: log.version(),
            rows: log.rows().clone(),
        })
    }

    /// Returns the names of those of `nodes` that are still members.
    pub fn names<'a>(&'a self, nodes: &'a BTreeSet<NodeId>) -> impl Iterator<Item = &'a NodeName> {
        let members = self.members.iter();
        members.filter(|it| nodes.contains(&it.0)).map(|it| &it.1)
    }

    /// Returns what `node` reports about the current phase.
    fn progress_of(&self, node: NodeId, machine: &NodeMachine) -> Option<NodeProgress> {
        let key = ChangeReport::key(node, self.network.vni);
        let report = machine.shared.row(node, &key)?.read::<ChangeReport>()?;
        let is_current = (report.id, report.phase) == (self.change.id, self.change.phase);
        report.progress.filter(|_| is_current)
    }

    /// Returns the nodes for which an active change waits.
    ///
    /// Every running node must confirm, because it could attach an endpoint at any time. A node that is
    /// down matters only if it may have endpoints, and only if they could send cleartext: after an
    /// encryption, or as egress to a new subnet of an encrypted network.
    pub fn pending_nodes(&self, machine: &NodeMachine) -> Vec<PendingNode> {
        let (change, vni) = (&self.change, self.network.vni);
        let grows = change.edit.added_subnets().next().is_some();
        let risks_cleartext = change.edit.encrypts || (grows && self.network.encrypted);
        let obstacle = |node: NodeId, holds_addresses: bool| {
            let is_up =
                node == machine.view().node || machine.reachability().up_nodes().contains(&node);
            // The reasons come from other nodes.
            let clean = |reason: &str| shorten(&escape_line(reason));
            match self.progress_of(node, machine) {
                // Its peers cannot finish the check while a node is down.
                Some(NodeProgress::Ready) if is_up || change.phase != ChangePhase::Checking => None,
                _ if !is_up => {
                    let known = || {
                        machine
                            .lookup()
                            .all_endpoints_of(node)
                            .any(|it| it.vni == vni)
                    };
                    (risks_cleartext && (holds_addresses || known())).then_some(Obstacle::Down)
                }
                _ if self.outdated.contains(&node) => Some(Obstacle::Blocked(
                    "its release cannot change a network; upgrade it".into(),
                )),
                Some(NodeProgress::Waiting(reason)) => Some(Obstacle::Waiting(clean(&reason))),
                Some(NodeProgress::Blocked(reason)) => Some(Obstacle::Blocked(clean(&reason))),
                Some(NodeProgress::Ready) | None => Some(Obstacle::Unreported),
            }
        };
        let members = self.members.iter();
        let awaited =
            members.filter(|it| change.phase.is_active() && !change.cut_off.contains(&it.0));
        let pending = awaited.filter_map(|(node, name, holds_addresses)| {
            Some(PendingNode {
                obstacle: obstacle(*node, *holds_addresses)?,
                name: name.clone(),
            })
        });
        let mut pending = Vec::from_iter(pending);
        pending.sort_by(|a, b| a.name.cmp(&b.name));
        pending
    }

    /// Returns the nodes that the encryption of this network has cut off, and that have not confirmed
    /// it since.
    pub fn still_cut_off(&self, machine: &NodeMachine) -> BTreeSet<NodeId> {
        let members = self.members.iter().map(|it| it.0);
        let listed =
            members.filter(|it| self.network.encrypted && self.change.cut_off.contains(it));
        let has_confirmed = |node| {
            !self.change.phase.is_active()
                && self.progress_of(node, machine) == Some(NodeProgress::Ready)
        };
        listed.filter(|it| !has_confirmed(*it)).collect()
    }

    /// Returns the command that ends an encryption during its check. Afterwards, it is too late.
    pub fn cancellation(&self) -> Option<Command> {
        let cancelled = NetworkChange {
            phase: ChangePhase::Failed,
            failures: vec!["an administrator has cancelled the change".into()],
            ..self.change.clone()
        };
        (self.change.is_encrypting() && self.change.phase == ChangePhase::Checking)
            .then(|| self.command(&cancelled, NetworkEdit::default()))
    }

    /// Decides how to carry out `request`. A request for an active change joins that change.
    pub fn request(
        &self,
        request: ChangeRequest,
        machine: &NodeMachine,
    ) -> Result<Proposal, ChangeRequestError> {
        let ChangeRequest {
            edit,
            mut cut_off,
            is_dry_run,
        } = request;
        if !edit.needs_check() {
            let is_needed = !edit.is_empty() && !is_dry_run;
            let command = is_needed.then(|| self.edit_command(edit, RowWrite::default()));
            return Ok(Proposal {
                command,
                change: None,
            });
        }
        let needs_all_nodes = self.network.encrypted && edit.added_subnets().next().is_some();
        let busy = || Err(ChangeRequestError::Busy(self.network.name.clone()));
        let current = &self.change;
        let mut immediate = NetworkEdit::default();
        let mut change = NetworkChange {
            id: Some(self.version),
            phase: ChangePhase::Checking,
            edit: edit.clone(),
            is_dry_run,
            ..NetworkChange::default()
        };
        if !current.phase.is_active() || current.is_dry_run {
            cut_off.extend(self.still_cut_off(machine));
        } else if is_dry_run {
            return busy();
        } else {
            cut_off.extend(&current.cut_off);
            if current.phase == ChangePhase::Checking {
                change.edit = current.edit.clone().followed_by(edit);
            } else {
                change.edit = current.edit.clone();
                immediate = NetworkEdit {
                    encrypts: false,
                    ..edit
                };
            }
            if immediate.needs_check() {
                return busy();
            } else if change.edit == current.edit {
                change = current.clone();
            }
        }
        if needs_all_nodes && !cut_off.is_empty() {
            return Err(ChangeRequestError::GrowthCutsOff(self.network.name.clone()));
        }
        if cut_off.len() > NetworkChange::MAX_CUT_OFF {
            return Err(ChangeRequestError::TooManyCutOff);
        }
        change.cut_off = cut_off;
        let is_needed = change != *current || !immediate.is_empty();
        Ok(Proposal {
            command: is_needed.then(|| self.command(&change, immediate)),
            change: Some(change),
        })
    }

    /// Returns the command that stores `change` and applies `edit`. It fails if the stored change has
    /// been modified in the meantime.
    pub(super) fn command(&self, change: &NetworkChange, edit: NetworkEdit) -> Command {
        let rows = change.to_row_write(&self.rows, self.network.vni);
        match edit.is_empty() {
            true => Command::WriteRows(rows),
            false => self.edit_command(edit, rows),
        }
    }

    fn edit_command(&self, edit: NetworkEdit, rows: RowWrite) -> Command {
        Command::EditNetwork(Box::new(NetworkEditCommand {
            vni: self.network.vni,
            created: self.network.created,
            edit,
            rows,
        }))
    }
}
