//! Checks a proposed command on the leader, and translates it into the commands to append to the
//! Raft log.
//!
//! A logged command must have the same effect in every release, because managers that run different
//! releases must reach the same state. New behaviour is therefore implemented here: the leader
//! expresses it as a sequence of commands that all releases understand.

mod further_subnets;
pub mod placeholder;

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::{
    encryption::EncryptionRequirement,
    id::NodeId,
    member::{Availability, Contact, Role},
    network::{
        blocks::{AddressBlocks, BlockError, has_usable_address},
        edit::{self, LastNetworkEdit},
        floating::floating_addresses,
        networks::{NetworkError, NetworkRequest},
        origin::{SWARM_LABEL, is_orchestrated},
        retained_encryption::RetainedEncryption,
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        row_error::{self, RowWriteError},
        state::ClusterState,
    },
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{floating, growth, owned, owned_limits::HostNetworks, route};
use overlay_policy as policy;
pub use overlay_policy::retained as retained_policies;
use overlay_primitives::address::{family::Family, subnet::Subnet};
use overlay_service::{self as service, index::ServiceIndex};

/// The action that the leader must take for a proposed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreparedCommand {
    /// Append these commands consecutively. The proposer receives the outcome of the last one.
    Write(Vec<Command>),
    /// Append nothing and return this outcome, because the cluster state already satisfies the
    /// command.
    AlreadyApplied(CommandOutcome),
}

/// The reason why the leader rejected a command without appending it to the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareError {
    pub error: LogCommandError,
    /// Whether the leader must start a key rotation now, because the requested addresses become
    /// free only after a rotation.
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

/// Information, mostly from gossip, that the leader uses in addition to the cluster state.
#[derive(Debug, Clone, Default)]
pub struct GossipObservations {
    /// The IP addresses that endpoints use in the command's network. The leader avoids these
    /// addresses when it chooses a block to lease, even if the cluster state lists them as free.
    pub used_addresses: BTreeSet<IpAddr>,
    /// The nodes that gossip considers up. `None` while the leader has no reliable liveness
    /// information.
    pub live_nodes: Option<BTreeSet<NodeId>>,
    /// The nodes that no longer answer the leader's connections. It is empty unless the command
    /// claims an address that an endpoint of the claimant uses.
    pub absent_nodes: BTreeSet<NodeId>,
    /// The index of a recent version of the rows. It only saves the work of decoding every service.
    pub services: ServiceIndex,
    /// The hosts' networks, which an owned subnet must not overlap.
    pub hosts: HostNetworks,
}

/// Validates `command` against the cluster state, and returns the commands to append in its place.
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
        } => return prepare_lease(log, network, &node, family, known, observed),
        Command::ClaimBlock {
            network,
            node,
            block,
        } => {
            let services = observed.services.for_rows(log.rows());
            service::admission::check_block(log, &services, network, block)
                .map_err(RowWriteError::from)?;
            prepare_takeover(log, network, node, block, &observed.absent_nodes)
                .unwrap_or_else(|| prepare_claim(log, network, node, block))
        }
        Command::Leave { node } => prepare_leave(log, node),
        Command::SetContact { node, contact } => {
            prepare_set_contact(log, node, contact, observed.live_nodes.as_ref())
        }
        Command::WriteRows(write) => {
            policy::row::check_write(log, &write)?;
            owned::check_write(log, &observed.hosts, &write)?;
            route::admission::check_write(log, &write)?;
            let services = observed.services.for_rows(log.rows());
            floating::admission::check_write(log, &services, &write)?;
            service::admission::check_write(log, &services, &write)?;
            service::publication::check_write(log, &services, &write)?;
            vec![Command::WriteRows(owned::complete_write(log, write))]
        }
        Command::CreateNetwork(request) => {
            check_network_name(log, &request)?;
            route::admission::check_new_network(log, &request)?;
            // The proposing manager may lag behind, or run a release that does not know this row.
            let is_retained = request.labels.get(SWARM_LABEL).is_some()
                && RetainedEncryption::read(log.rows(), request.name.as_str()).is_some();
            let is_required = is_retained || EncryptionRequirement::from_rows(log.rows()).enabled;
            if !request.encrypted && is_required {
                return Err(NetworkError::EncryptionRequired.into());
            }
            placeholder::creation_commands(log, further_subnets::move_to_labels(log, request)?)
        }
        Command::EditNetwork(mut command) => {
            // Only managers decode the command. A worker must not be able to block a change.
            let members = log.member_list().iter().map(|(_, member)| member);
            let managers = members.filter(|it| it.is_present() && it.role == Role::Manager);
            let releases = managers.map(|it| (&it.name, &it.contact.software));
            row_error::check_min_release(releases, edit::MIN_RELEASE)?;
            let network = log.networks().get(command.vni)?;
            growth::check_edit(log, network, &command.edit)?;
            route::admission::check_edit(log.rows(), network, &command.edit)?;
            LastNetworkEdit::add_to(&mut command.rows, log.rows());
            vec![Command::EditNetwork(command)]
        }
        command => vec![command],
    };
    let commands = former_manager.into_iter().chain(commands);
    Ok(PreparedCommand::Write(commands.collect()))
}

/// Returns the node that `command` demotes or removes, which may be a manager.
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

/// Returns whether the result of [`prepare`] or [`retained_policies::writes_before`] depends on the
/// cluster state. Such commands must be prepared and committed one at a time.
pub const fn depends_on_log(command: &Command) -> bool {
    departing_manager(command).is_some()
        || matches!(
            command,
            Command::LeaseBlock { .. }
                | Command::ClaimBlock { .. }
                | Command::SetContact { .. }
                | Command::SetRole { .. }
                | Command::CreateNetwork(_)
                | Command::EditNetwork(_)
                | Command::RemoveNetwork { .. }
                | Command::PruneNetworks { .. }
                | Command::WriteRows(_)
        )
}

/// Chooses the position and size of the next address block for `node`, and turns the lease request
/// into a claim of that block.
fn prepare_lease(
    log: &ClusterState,
    vni: Vni,
    node: &NodeId,
    family: Family,
    known: u32,
    observed: &GossipObservations,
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
    let services = observed.services.for_rows(log.rows());
    let floating = floating_addresses(log.rows(), vni).map(|(address, _)| address);
    let used = observed
        .used_addresses
        .iter()
        .copied()
        .chain(floating)
        .collect();
    let (members, reserved) = (log.peers().len(), services.address_runs(vni, family));
    let chosen = log
        .blocks()
        .choose_next_block(network, family, &blocks, members, &used, &reserved);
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

/// Translates a node's claim of an address block into Raft commands. If the node claims part of a
/// block that it already holds, the larger block is split, so that the node can give back the other
/// parts separately.
fn prepare_claim(log: &ClusterState, network: Vni, node: NodeId, block: IpNet) -> Vec<Command> {
    let claim = |block| Command::ClaimBlock {
        network,
        node,
        block,
    };
    let pieces = log.networks().get(network).ok().and_then(|known| {
        let family = Family::from_address(block.addr());
        let subnet = known.subnet_of(block)?;
        let leased = log.blocks().held_in(network, family, &node);
        let parent = *leased
            .iter()
            .find(|parent| **parent != block && parent.contains(&block))?;
        let pieces = split_block(&subnet, parent, block);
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

/// Moves the lease of one address from an absent node to `node`, in a network whose addresses an
/// orchestrator assigns. The absent node keeps the rest of its block.
fn prepare_takeover(
    log: &ClusterState,
    network: Vni,
    node: NodeId,
    block: IpNet,
    absent: &BTreeSet<NodeId>,
) -> Option<Vec<Command>> {
    let (leased, holder) = log.blocks().block_containing(network, block.addr())?;
    let is_allowed = absent.contains(&holder)
        && holder != node
        && block.prefix_len() == block.max_prefix_len()
        && log.networks().get(network).is_ok_and(is_orchestrated)
        && is_active(log, &node);
    if !is_allowed {
        return None;
    }
    let split = match leased == block {
        true => Vec::new(),
        // A single command means that the block cannot be split.
        false => Some(prepare_claim(log, network, holder, block)).filter(|it| it.len() > 1)?,
    };
    let returned = Command::ReturnBlock {
        network,
        node: holder,
        block,
    };
    let claimed = Command::claim_address(network, node, block.addr());
    Some(split.into_iter().chain([returned, claimed]).collect())
}

/// Returns the fewest CIDR blocks that cover `parent` except for `part`. Blocks without a usable
/// address are omitted.
fn split_block(subnet: &Subnet, parent: IpNet, part: IpNet) -> Vec<IpNet> {
    let mut pieces = Vec::new();
    let mut rest = parent;
    while rest != part
        && let Ok(halves) = rest.subnets(rest.prefix_len() + 1)
    {
        for half in halves {
            let (first, last) = overlay_primitives::address::family::bounds(&half);
            if half.contains(&part) {
                rest = half;
            } else if has_usable_address(subnet, first, last) {
                pieces.push(half);
            }
        }
    }
    pieces
}

/// Returns whether the node accepts new endpoints.
///
/// The blocks of a draining node must not be split, because the state machine rejects its claims of
/// single addresses.
fn is_active(log: &ClusterState, node: &NodeId) -> bool {
    let member = log.member_list().present_member(node);
    member.is_ok_and(|member| member.availability == Availability::Active)
}

/// Builds the commands that give back all of the node's address blocks, followed by the leave
/// command.
///
/// A node that leaves gracefully has stopped using its addresses, so they can be reused without
/// waiting for an epoch to retire.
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

/// Lets `node` take over addresses that are recorded for members that are down, for example after
/// two hosts have swapped addresses.
///
/// Each displaced member gets a placeholder address, and registers its real address when it comes
/// back up.
fn prepare_set_contact(
    log: &ClusterState,
    node: NodeId,
    mut contact: Contact,
    alive: Option<&BTreeSet<NodeId>>,
) -> Vec<Command> {
    // A member that claims an incompatible release would block changes to the policies.
    if let Some(known) = log.member_list().get(&node).map(|it| &it.contact.software)
        && known.is_compatible()
        && !contact.software.is_compatible()
    {
        contact.software = known.clone();
    }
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

/// Rejects a network name that differs from an existing name only in letter case, because DNS is
/// case-insensitive and users would confuse the names.
///
/// Networks created by earlier releases may still have such names.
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
mod former_manager_tests;
#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod route_tests;
#[cfg(test)]
mod tests;
