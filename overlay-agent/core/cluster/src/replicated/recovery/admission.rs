//! Makes the recovering host a manager of the recovered state.

use super::{apply, cluster};
use crate::{
    id::NodeId,
    log::tokens::Token,
    member::{ClusterMember, Contact, Role},
    member_list::{JoinCandidate, MemberListError},
    names::NodeName,
    replicated::{
        command::Command,
        error::LogCommandError,
        state::{ClusterState, LogState},
        view::ClusterView,
    },
};

/// Returns the entry of the node that has `view`, if `log` lists that node as a manager. The other
/// nodes follow a restore on such a host without a [rejoin](crate::replicated::rejoin).
pub fn listed_manager<'a>(
    log: &'a ClusterState,
    view: Option<&ClusterView>,
) -> Option<&'a ClusterMember> {
    let own = view?.node;
    let mut managers = log.member_list().managers();
    managers.find(|(node, _)| **node == own).map(|it| it.1)
}

/// Gives a listed manager the addresses of `host`.
pub(super) fn update_contact(
    state: &mut LogState,
    host: JoinCandidate,
) -> Result<(), LogCommandError> {
    let (node, contact) = (host.key.id(), host.contact);
    if cluster(state)?.member_list().member(&node)?.contact == contact {
        return Ok(());
    }
    apply(state, Command::SetContact { node, contact })
}

/// Makes `host` a manager.
///
/// A host that is already a member keeps its index. Any other host joins as a new node, using
/// `token`. Members that have the host's name or address are assumed to be lost, and get a
/// different name or a placeholder address.
pub(super) fn admit_manager(
    state: &mut LogState,
    host: JoinCandidate,
    token: Token,
) -> Result<(), LogCommandError> {
    let (log, node) = (cluster(state)?, host.key.id());
    let mut commands = displace_address_holders(log, node, &host.contact);
    match log.member_list().present_member(&node) {
        Ok(_) => commands.extend([
            Command::SetContact {
                node,
                contact: host.contact,
            },
            Command::SetRole {
                node,
                role: Role::Manager,
            },
        ]),
        Err(error @ MemberListError::Evicted { .. }) => return Err(error.into()),
        Err(_) => {
            commands.extend(rename_name_holder(log, node, &host.name));
            let role = Role::Manager;
            let hash = token.hash(log.id());
            commands.push(Command::RotateToken { role, token });
            commands.push(Command::Join {
                token: hash,
                applicant: host,
            });
        }
    }
    commands.into_iter().try_for_each(|it| apply(state, it))
}

pub(super) fn displace_address_holders(
    log: &ClusterState,
    node: NodeId,
    contact: &Contact,
) -> Vec<Command> {
    let requested: Vec<_> = contact.addresses().collect();
    let members = log.member_list().iter();
    let others = members.filter(|(other, member)| **other != node && member.is_present());
    others
        .filter(|(_, member)| {
            member
                .contact
                .addresses()
                .any(|address| requested.contains(&address))
        })
        .map(|(other, member)| Command::SetContact {
            node: *other,
            contact: member.contact.to_placeholder(other),
        })
        .collect()
}

pub(super) fn rename_name_holder(
    log: &ClusterState,
    node: NodeId,
    name: &NodeName,
) -> Option<Command> {
    let (holder, member) = log.member_list().by_name(name)?;
    if *holder == node || !member.is_present() {
        return None;
    }
    let mut former: String = name.as_str().chars().take(54).collect();
    former.extend(["-", &holder.to_string()[..8]]);
    Some(Command::Rename {
        node: *holder,
        name: NodeName::new(former).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::fixtures::{applicant, contact, initial_state, join, node, tokens};

    fn admit(state: &mut LogState, n: u8, name: u8, address: u8) -> Result<(), LogCommandError> {
        let host = JoinCandidate {
            name: applicant(name).name,
            contact: contact(address),
            ..applicant(n)
        };
        admit_manager(state, host, tokens(40).manager)
    }

    #[test]
    fn new_host_takes_over_name_and_address_of_a_lost_manager() {
        let mut state = initial_state();
        join(&mut state, 2);
        admit(&mut state, 9, 1, 1).expect("admitted");
        let log = state.cluster().expect("a cluster");
        let new = log
            .member_list()
            .present_member(&node(9))
            .expect("a member");
        assert!(new.is_manager());
        assert_eq!(new.name, applicant(1).name);
        assert_eq!(new.contact, contact(1));
        let old = log
            .member_list()
            .present_member(&node(1))
            .expect("a member still");
        assert!(old.name.as_str().starts_with("node-1-"), "{}", old.name);
        assert!(old.contact.is_placeholder(&node(1)));
        assert_ne!(old.index, new.index);
    }

    #[test]
    fn promoted_worker_keeps_its_index_and_evicted_node_is_rejected() {
        let mut state = initial_state();
        join(&mut state, 2);
        let index = |state: &LogState| {
            let member = state.cluster()?.member_list().get(&node(2))?;
            Some((member.index, member.is_manager()))
        };
        let (before, _) = index(&state).expect("a member");
        admit(&mut state, 2, 2, 7).expect("promoted");
        assert_eq!(index(&state), Some((before, true)));
        let evict = Command::Evict {
            node: node(2),
            tokens: tokens(9),
        };
        let at = state.cluster().expect("a cluster").time();
        state.apply(at, evict).expect("evicted");
        let error = admit(&mut state, 2, 2, 7).expect_err("the node's key is revoked");
        assert!(error.to_string().contains("was evicted"), "{error}");
    }
}
