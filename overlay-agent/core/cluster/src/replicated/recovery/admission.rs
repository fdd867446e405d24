//! Disaster recovery: makes a host a manager of the state from a backup, after the cluster's
//! managers have been lost.

use rand::CryptoRng;

use super::{
    command::Command,
    error::LogCommandError,
    rejoin::expect_rejoins_command,
    state::{ClusterState, LogState},
    view::ClusterView,
};
use crate::{
    id::{EpochName, NodeId},
    key::epochs::NewEpoch,
    log::tokens::Token,
    member::{Contact, Role},
    member_list::{JoinCandidate, MemberList, MemberListError},
    names::NodeName,
};

/// Makes `host` a manager in the state from a backup. The other nodes must then
/// [rejoin](super::rejoin).
///
/// A host that is already a member keeps its index. Any other host joins as a new node, using
/// `token`. Members that have the host's name or address are assumed to be lost, and get a
/// different name or a placeholder address.
pub fn admit_manager(
    state: &mut LogState,
    host: JoinCandidate,
    token: Token,
) -> Result<(), LogCommandError> {
    let log = state.cluster().ok_or(LogCommandError::NotInitialised)?;
    let (at, node) = (log.time(), host.key.id());
    let expect_rejoins = expect_rejoins_command(log);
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
    for command in commands {
        state.apply(at, command)?;
    }
    // A full table of rows must not prevent the restore. The nodes then have one grace period.
    let _unwritten = state.apply(at, expect_rejoins);
    Ok(())
}

/// Raises the incarnation of the state from a backup to that of `seen`, the newest epoch that this
/// host knows. A [takeover](super::takeover) skips too many incarnations to repeat them one by one.
pub fn skip_to_incarnation(
    state: &mut LogState,
    seen: EpochName,
    rng: &mut impl CryptoRng,
) -> Result<(), LogCommandError> {
    let log = state.cluster().ok_or(LogCommandError::NotInitialised)?;
    let number = log.epochs().newest().max(seen.number).saturating_add(1);
    state.skip_indices(MemberList::RESTORE_GAP);
    state.start_incarnation(NewEpoch::random(seen.incarnation, number, rng))
}

/// Records in the state from a backup that the later managers of `view` know the CA's key, so that
/// their eviction replaces the root.
pub fn record_later_managers(
    state: &mut LogState,
    view: &ClusterView,
) -> Result<(), LogCommandError> {
    let log = state.cluster().ok_or(LogCommandError::NotInitialised)?;
    for (node, name) in log.later_managers(view) {
        let log = state.cluster().ok_or(LogCommandError::NotInitialised)?;
        let (at, record) = (log.time(), log.record_key_holder(&node, &name));
        state.apply(at, record)?;
    }
    Ok(())
}

fn displace_address_holders(log: &ClusterState, node: NodeId, contact: &Contact) -> Vec<Command> {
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

fn rename_name_holder(log: &ClusterState, node: NodeId, name: &NodeName) -> Option<Command> {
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
