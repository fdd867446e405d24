//! What the leader writes to the log for a command that was proposed.
//!
//! A command does the same in every release, because managers of two releases must get the same state. What this release
//! decides in another way, its leader therefore writes as other commands, which all releases know.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;

use crate::{
    address::{family::Family, subnet::Subnet},
    cluster::{
        id::NodeId,
        member::{Availability, Contact, Role},
    },
    endpoint::owned,
    network::{
        blocks::{AddressBlocks, BlockError, has_usable_address},
        networks::{NetworkError, NetworkRequest},
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        row_error::{RowWriteError, check_releases},
        state::ClusterState,
    },
    service,
};

/// What the leader does for a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreparedCommand {
    /// Write these commands, one directly after the other. The outcome of the last one is the answer.
    Write(Vec<Command>),
    /// Write nothing: the state is as the command wants it.
    AlreadyApplied(CommandOutcome),
}

/// Why the leader writes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareError {
    pub error: LogCommandError,
    /// Whether addresses are free only after a rotation, so that it must begin now.
    pub needs_rotation: bool,
}

impl<R: Into<LogCommandError>> From<R> for PrepareError {
    fn from(error: R) -> Self {
        Self {
            error: error.into(),
            needs_rotation: false,
        }
    }
}

/// What the leader has heard by gossip.
#[derive(Debug, Clone, Default)]
pub struct GossipObservations {
    /// The addresses that endpoints of the command's network have. They are leased to nobody else, even if their lease is
    /// missing.
    pub used_addresses: BTreeSet<IpAddr>,
    /// The nodes that are alive; `None` while the leader cannot know.
    pub live_nodes: Option<BTreeSet<NodeId>>,
}

/// Prepares a command for the log.
pub fn prepare(
    log: &ClusterState,
    command: Command,
    observed: &GossipObservations,
) -> Result<PreparedCommand, PrepareError> {
    let former_manager = departing_manager(&command).and_then(|it| log.record_former_manager(it));
    let commands = match command {
        Command::LeaseBlock {
            network,
            node,
            family,
            known,
        } => return prepare_lease(log, network, &node, family, known, &observed.used_addresses),
        Command::ClaimBlock {
            network,
            node,
            block,
        } => {
            service::admission::check_block(log, network, block).map_err(RowWriteError::from)?;
            prepare_claim(log, network, node, block)
        }
        Command::Leave { node } => prepare_leave(log, node),
        Command::SetContact { node, contact } => {
            prepare_set_contact(log, node, contact, observed.live_nodes.as_ref())
        }
        Command::WriteRows(write) => {
            let members = log.member_list().iter().map(|(_, member)| member);
            let members = members.filter(|member| member.is_present());
            check_releases(members.map(|member| (&member.name, &member.contact.software)))?;
            owned::check_write(log, &write)?;
            service::admission::check_write(log, &write).map_err(RowWriteError::from)?;
            vec![Command::WriteRows(write)]
        }
        Command::CreateNetwork(request) => {
            check_network_name(log, &request)?;
            vec![Command::CreateNetwork(request)]
        }
        command => vec![command],
    };
    let commands = former_manager.into_iter().chain(commands);
    Ok(PreparedCommand::Write(commands.collect()))
}

/// The node that is no longer a manager after the command, if it was one.
pub const fn departing_manager(command: &Command) -> Option<&NodeId> {
    match command {
        Command::SetRole {
            node,
            role: Role::Worker,
        }
        | Command::Leave { node }
        | Command::Remove { node, .. }
        | Command::Evict { node, .. } => Some(node),
        _ => None,
    }
}

/// Whether [`prepare`] looks at more than the command. Such commands are prepared and written one at a time.
pub const fn depends_on_log(command: &Command) -> bool {
    departing_manager(command).is_some()
        || matches!(
            command,
            Command::LeaseBlock { .. }
                | Command::ClaimBlock { .. }
                | Command::SetContact { .. }
                | Command::CreateNetwork(_)
                | Command::WriteRows(_)
        )
}

/// Chooses the block, and how large it is.
fn prepare_lease(
    log: &ClusterState,
    vni: Vni,
    node: &NodeId,
    family: Family,
    known: u32,
    used: &BTreeSet<IpAddr>,
) -> Result<PreparedCommand, PrepareError> {
    let network = log.check_may_lease(vni, node)?;
    let blocks = log.blocks().held_in(vni, family, node);
    if !log
        .blocks()
        .needs_another_block(network, family, blocks.len(), known)?
    {
        return Ok(PreparedCommand::AlreadyApplied(CommandOutcome::Leased {
            blocks,
        }));
    }
    let members = log.member_list().iter().filter(|(_, it)| it.is_present());
    let services = service::row::service_addresses(log.rows(), vni).map(|(address, _)| address);
    let used = used.iter().copied().chain(services).collect();
    let chosen = log
        .blocks()
        .choose_next_block(network, family, &blocks, members.count(), &used);
    match chosen {
        Some(block) => Ok(PreparedCommand::Write(vec![Command::ClaimBlock {
            network: vni,
            node: *node,
            block,
        }])),
        None => {
            let error = log.blocks().no_free_address_error(network, family);
            Err(PrepareError {
                needs_rotation: matches!(error, BlockError::Closing { .. }),
                error: error.into(),
            })
        }
    }
}

/// A node that claims a part of its own block wants it to be a block of its own, so that it can return the rest.
fn prepare_claim(log: &ClusterState, network: Vni, node: NodeId, block: IpNet) -> Vec<Command> {
    let claim = |block| Command::ClaimBlock {
        network,
        node,
        block,
    };
    let pieces = log.networks().get(network).ok().and_then(|known| {
        let family = Family::from_address(block.addr());
        let subnet = known.subnets.get(&family)?;
        let leased = log.blocks().held_in(network, family, &node);
        let parent = *leased
            .iter()
            .find(|parent| **parent != block && parent.contains(&block))?;
        let pieces = split_block(subnet, parent, block);
        let fits =
            leased.len() + pieces.len() <= AddressBlocks::MAX_PER_NODE && is_active(log, &node);
        fits.then_some((parent, pieces))
    });
    let Some((parent, pieces)) = pieces else {
        return vec![claim(block)];
    };
    let parent = Command::ReturnBlock {
        network,
        node,
        block: parent,
    };
    let pieces = pieces.into_iter().chain([block]).map(claim);
    std::iter::once(parent).chain(pieces).collect()
}

/// The fewest blocks that make up `whole` without `part`.
fn split_block(subnet: &Subnet, parent: IpNet, part: IpNet) -> Vec<IpNet> {
    let mut pieces = Vec::new();
    let mut rest = parent;
    while rest != part
        && let Ok(halves) = rest.subnets(rest.prefix_len() + 1)
    {
        for half in halves {
            let (first, last) = crate::address::family::bounds(&half);
            if half.contains(&part) {
                rest = half;
            } else if has_usable_address(subnet, first, last) {
                pieces.push(half);
            }
        }
    }
    pieces
}

/// Whether the node takes new endpoints. The log refuses single addresses to one that does not, so its blocks stay whole.
fn is_active(log: &ClusterState, node: &NodeId) -> bool {
    let member = log.member_list().present_member(node);
    member.is_ok_and(|member| member.availability == Availability::Active)
}

/// A node that leaves in order uses nothing any more: its addresses need not wait for an epoch to retire.
fn prepare_leave(log: &ClusterState, node: NodeId) -> Vec<Command> {
    let leased = log.blocks().held_by(&node).into_iter();
    let blocks = leased.flat_map(|(network, blocks)| {
        let returned = move |block| Command::ReturnBlock {
            network,
            node,
            block,
        };
        blocks.into_iter().map(returned)
    });
    blocks.chain([Command::Leave { node }]).collect()
}

/// An address belongs to the host that has it: a node that has moved there takes it from one that is down, as when two
/// hosts have exchanged theirs. The other one gets an address that no host has, and asks for its present one when it is
/// back.
fn prepare_set_contact(
    log: &ClusterState,
    node: NodeId,
    contact: Contact,
    alive: Option<&BTreeSet<NodeId>>,
) -> Vec<Command> {
    let requested: Vec<IpAddr> = contact.addresses().collect();
    let down_holders = log.member_list().iter().filter(|(other, member)| {
        let has_one = member
            .contact
            .addresses()
            .any(|address| requested.contains(&address));
        let is_down = alive.is_some_and(|alive| !alive.contains(*other));
        **other != node && member.is_present() && has_one && is_down
    });
    let displaced = down_holders.map(|(other, member)| Command::SetContact {
        node: *other,
        contact: member.contact.to_placeholder(other),
    });
    displaced
        .chain([Command::SetContact { node, contact }])
        .collect()
}

/// Names that differ in letter case only are one name to DNS and to people. Networks of earlier releases may have such.
fn check_network_name(log: &ClusterState, request: &NetworkRequest) -> Result<(), NetworkError> {
    let requested = request.name.as_str();
    let existing = log
        .networks()
        .iter()
        .find(|network| network.name.as_str().eq_ignore_ascii_case(requested));
    match existing {
        None => Ok(()),
        Some(existing) => Err(NetworkError::NameTaken {
            name: existing.name.clone(),
            holder: existing.vni,
        }),
    }
}

#[cfg(test)]
mod tests;
