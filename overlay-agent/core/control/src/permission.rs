//! Authorizes the commands that members propose.
//!
//! This is the only check of the proposer. The Raft state machine checks only that a command is
//! valid for the current state.

use overlay_cluster::{id::NodeId, identity::Role, replicated::command::Command};
use overlay_endpoint::owned;
use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Serialize};

/// The reason why a member is not permitted to propose a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum PermissionError {
    /// A worker tried to change another node. Workers may change only themselves.
    #[error(
        "worker {node} may not {what} of another node{REMEDY}run the command on that node or on \
         a manager"
    )]
    OtherNode { node: NodeId, what: CommandKind },
    /// The command affects the whole cluster, so only managers may propose it.
    #[error("worker {node} may not {what}{REMEDY}run the command on a manager")]
    ManagersOnly { node: NodeId, what: CommandKind },
    /// The command is accepted only locally on a manager's host, never over the network.
    #[error(
        "node {node} may not {what} over the network{REMEDY}run the command on the manager's own \
         host"
    )]
    LocalOnly { node: NodeId, what: CommandKind },
}

/// The category of a command, which a [`PermissionError`] uses to describe the denied action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandKind {
    CreateCluster,
    RestoreState,
    ConfirmTime,
    AdmitNode,
    ChangeContact,
    ChangeNode,
    Leave,
    RemoveNode,
    ChangeTokens,
    ChangeAuthority,
    ChangeNetworks,
    ChangeAddresses,
    RotateKeys,
    ChangeSettings,
}

impl std::fmt::Display for CommandKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::CreateCluster => "create a cluster",
            Self::RestoreState => "restore the cluster state",
            Self::ConfirmTime => "confirm the cluster time",
            Self::AdmitNode => "admit nodes",
            Self::ChangeContact => "change the addresses",
            Self::ChangeNode => "change the name, role, labels or availability of a node",
            Self::Leave => "announce the departure",
            Self::RemoveNode => "remove or evict nodes",
            Self::ChangeTokens => "change join tokens",
            Self::ChangeAuthority => "change the cluster's certificate authority",
            Self::ChangeNetworks => "create, change or remove networks",
            Self::ChangeAddresses => "lease or release addresses",
            Self::RotateKeys => "rotate keys",
            Self::ChangeSettings => "change settings",
        })
    }
}

/// Checks that `node`, whose effective role is `role`, may propose `command`.
pub fn check_permission(
    node: NodeId,
    role: Role,
    command: &Command,
) -> Result<(), PermissionError> {
    let (what, scope) = required_permission(command);
    match (scope, role) {
        (PermissionScope::Host, _) => Err(PermissionError::LocalOnly { node, what }),
        (PermissionScope::Own(_) | PermissionScope::Cluster, Role::Manager) => Ok(()),
        (PermissionScope::Own(target), Role::Worker) if target == node => Ok(()),
        (PermissionScope::Own(_), Role::Worker) => Err(PermissionError::OtherNode { node, what }),
        (PermissionScope::Cluster, Role::Worker) => {
            Err(PermissionError::ManagersOnly { node, what })
        }
    }
}

/// The set of nodes that may propose a command.
enum PermissionScope {
    /// No remote node. The command creates or replaces the cluster state, so it must be issued
    /// locally on a manager.
    Host,
    /// The given node, which the command changes, and all managers.
    Own(NodeId),
    /// Only managers.
    Cluster,
}

fn required_permission(command: &Command) -> (CommandKind, PermissionScope) {
    use PermissionScope::{Cluster, Host, Own};
    match command {
        Command::Initialise(_) => (CommandKind::CreateCluster, Host),
        Command::Restore { .. } => (CommandKind::RestoreState, Host),
        Command::ConfirmTime => (CommandKind::ConfirmTime, Cluster),
        Command::Join { .. } => (CommandKind::AdmitNode, Cluster),
        Command::SetContact { node, .. } => (CommandKind::ChangeContact, Own(*node)),
        Command::Leave { node } => (CommandKind::Leave, Own(*node)),
        Command::Rename { .. }
        | Command::SetRole { .. }
        | Command::SetAvailability { .. }
        | Command::SetLabels { .. } => (CommandKind::ChangeNode, Cluster),
        Command::Remove { .. } | Command::Evict { .. } => (CommandKind::RemoveNode, Cluster),
        Command::RotateToken { .. } => (CommandKind::ChangeTokens, Cluster),
        Command::IntroduceRoot { .. }
        | Command::PromoteRoot { .. }
        | Command::RetireRoot { .. } => (CommandKind::ChangeAuthority, Cluster),
        Command::CreateNetwork(_)
        | Command::RemoveNetwork { .. }
        | Command::EditNetwork(_)
        | Command::PruneNetworks { .. } => (CommandKind::ChangeNetworks, Cluster),
        Command::LeaseBlock { node, .. }
        | Command::ClaimBlock { node, .. }
        | Command::ReturnBlock { node, .. } => (CommandKind::ChangeAddresses, Own(*node)),
        Command::StageEpoch { .. }
        | Command::ActivateEpoch { .. }
        | Command::RetireEpoch { .. }
        | Command::SetRotationPolicy(_) => (CommandKind::RotateKeys, Cluster),
        Command::SetSettings(_) => (CommandKind::ChangeSettings, Cluster),
        Command::WriteRows(write) => match owned::affected_node(write) {
            Some(node) => (CommandKind::ChangeAddresses, Own(node)),
            None => (CommandKind::ChangeSettings, Cluster),
        },
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        network::row::NetworkAttributes,
        rows::{RowKey, RowSubject, log::RowWrite},
    };
    use overlay_endpoint::owned::OwnedSubnetAttributes;

    use super::*;

    #[test]
    fn worker_may_write_subnet_ownership_grants_only_for_its_own_node() {
        let [own, other] = [1, 2].map(|byte| NodeId::from_bytes([byte; 16]));
        let grant = |node| RowKey::new::<OwnedSubnetAttributes>(RowSubject::Node(node), "");
        let may = |keys: &[RowKey]| {
            let rows = keys.iter().map(|key| (key.clone(), None)).collect();
            let write = Command::WriteRows(RowWrite {
                rows,
                ..RowWrite::default()
            });
            check_permission(own, Role::Worker, &write).is_ok()
        };
        assert!(may(&[grant(own)]));
        assert!(!may(&[]) && !may(&[grant(other)]) && !may(&[grant(own), grant(other)]));
        assert!(!may(&[
            grant(own),
            RowKey::new::<NetworkAttributes>(RowSubject::Node(own), "")
        ]));
    }
}
