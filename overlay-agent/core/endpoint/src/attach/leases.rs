//! Decides when this node leases address blocks in advance, returns idle blocks, and yields
//! addresses to other nodes.

use std::{net::IpAddr, time::Duration};

use ipnet::IpNet;
use overlay_cluster::{
    member::Availability,
    network::blocks::{AddressReleaseRequest, block_size},
    replicated::{
        command::{Command, CommandOutcome},
        view::ClusterView,
    },
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::Vni;
use overlay_primitives::{address::family::Family, time::Instant};

use super::LocalEndpoints;
use crate::assigned::{all_members_accept_unleased, may_skip_lease};

/// The time within which every running node learns that an endpoint was removed. After this delay,
/// the endpoint's address may be yielded to another node.
pub const PROPAGATION_DELAY: Duration = Duration::from_secs(3);

/// A node leases a block in advance only if the network has at least this many unleased addresses
/// per member. Otherwise, the last free addresses would sit unused on nodes that do not need them.
const MIN_FREE_PER_MEMBER: u128 = 4;

impl LocalEndpoints {
    /// Returns the command for the next due change of this node's leases, if any. The caller
    /// proposes the command, and calls this again after the managers have responded.
    pub fn next_lease_command(&mut self, view: &ClusterView, now: Instant) -> Option<Command> {
        let own = view.peers.get(&view.node)?;
        let active = own.availability == Availability::Active;
        // First, claim the addresses that are in use or reserved but not leased to any node. This
        // happens after the managers were restored from a backup, or when a lease change failed
        // halfway.
        let mut pools = self.pools.iter();
        let unleased = pools.find_map(|((vni, _), pool)| {
            let mut unleased = pool.unleased();
            let address = unleased.find(|address| !is_leased(view, *vni, *address))?;
            Some(Command::claim_address(*vni, view.node, address))
        });
        if unleased.is_some() && active {
            return unleased;
        }
        for ((vni, _), pool) in &mut self.pools {
            let returning = pool.returning().first().copied();
            if let Some(block) = returning.or_else(|| pool.surplus_block(now)) {
                pool.start_returning(block);
                return Some(return_block_command(view, *vni, block));
            }
        }
        let mut pools = self.pools.iter();
        let low = pools.find(|((vni, family), pool)| {
            pool.used_count() > 0
                && !pool.has_free()
                && has_ample_free_addresses(view, *vni, *family)
        });
        let ((vni, family), _) = low.filter(|_| active)?;
        Some(super::lease_block_command(view, *vni, *family))
    }

    /// Returns the command that frees a spare address for the node that sent `request`, or `None`
    /// if this node has no spare address.
    ///
    /// The command returns a whole free block to the managers. If `split` is set, it may instead
    /// turn the free part of a block into a separate block. The caller then calls this again to
    /// return that block.
    pub fn yield_address(
        &mut self,
        view: &ClusterView,
        request: &AddressReleaseRequest,
        split: bool,
        now: Instant,
    ) -> Option<Command> {
        let pool = self.pools.get_mut(&(request.network, request.family))?;
        let spare = pool.find_spare(request.address, split, now, PROPAGATION_DELAY)?;
        if spare.part == spare.block {
            pool.start_returning(spare.block);
            return Some(return_block_command(view, request.network, spare.block));
        }
        Some(Command::ClaimBlock {
            network: request.network,
            node: view.node,
            block: spare.part,
        })
    }

    /// Whether this node will have a spare address for `request` at time `at`, or is already
    /// returning such an address to the managers.
    pub fn can_yield_address(
        &self,
        request: &AddressReleaseRequest,
        split: bool,
        at: Instant,
    ) -> bool {
        let Some(pool) = self.pools.get(&(request.network, request.family)) else {
            return false;
        };
        let is_requested = |block: &IpNet| request.address.is_none_or(|ip| block.contains(&ip));
        pool.returning().iter().any(is_requested)
            || pool
                .find_spare(request.address, split, at, PROPAGATION_DELAY)
                .is_some()
    }
}

/// Whether `view` already contains the lease change that resulted from `command`.
pub fn view_reflects_outcome(
    view: &ClusterView,
    command: &Command,
    outcome: &CommandOutcome,
) -> bool {
    let has = |network: &Vni, block: &IpNet| {
        let own = view.leases.get(&view.node);
        let blocks = own.and_then(|leases| leases.get(network));
        blocks.is_some_and(|blocks| blocks.contains(block))
    };
    match (command, outcome) {
        (Command::ReturnBlock { network, block, .. }, _) => !has(network, block),
        (
            Command::LeaseBlock { network, .. } | Command::ClaimBlock { network, .. },
            CommandOutcome::Leased { blocks },
        ) => blocks.iter().all(|block| has(network, block)),
        _ => true,
    }
}

fn return_block_command(view: &ClusterView, network: Vni, block: IpNet) -> Command {
    Command::ReturnBlock {
        network,
        node: view.node,
        block,
    }
}

/// Whether the address is leased to any node.
pub fn is_leased(view: &ClusterView, vni: Vni, address: IpAddr) -> bool {
    let mut holders = view.leases.keys();
    holders.any(|holder| view.is_leased_to(holder, vni, address))
}

/// Whether an address of a local endpoint belongs to another node, or waits for this node's claim. A
/// node that is not active claims nothing, and its peers keep accepting an address without a holder.
pub fn lacks_lease(view: &ClusterView, endpoint: &LocalEndpoint) -> bool {
    let own = view.peers.get(&view.node);
    let is_active = own.is_some_and(|it| it.availability == Availability::Active);
    foreign_addresses(view, endpoint).any(|it| is_active || is_leased(view, endpoint.vni, it))
}

/// Returns an address of a local endpoint that is leased to another node.
pub fn address_of_another_node(view: &ClusterView, endpoint: &LocalEndpoint) -> Option<IpAddr> {
    foreign_addresses(view, endpoint).find(|it| is_leased(view, endpoint.vni, *it))
}

/// Returns the addresses of a local endpoint that need a lease and are not leased to this node. A
/// gateway always needs its lease, because the agent replaces a gateway that has lost it.
fn foreign_addresses(view: &ClusterView, endpoint: &LocalEndpoint) -> impl Iterator<Item = IpAddr> {
    let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
    let needs_lease = move || {
        endpoint.is_gateway()
            || !may_skip_lease(view, &view.node, endpoint.vni)
            || !all_members_accept_unleased(view)
    };
    addresses.filter(move |it| !view.is_leased_to(&view.node, endpoint.vni, *it) && needs_lease())
}

/// Whether the network has at least [`MIN_FREE_PER_MEMBER`] unleased addresses for each member.
fn has_ample_free_addresses(view: &ClusterView, vni: Vni, family: Family) -> bool {
    let network = view.networks.get(&vni);
    let Some(subnets) = network.and_then(|network| network.family_subnets(family)) else {
        return false;
    };
    let blocks = view.leases.values().filter_map(|leases| leases.get(&vni));
    let blocks = blocks
        .flatten()
        .filter(|block| Family::from_address(block.addr()) == family);
    let leased: u128 = blocks.map(block_size).sum();
    let size: u128 = subnets.ranges().map(|(first, last)| last - first).sum();
    let members = view.peers.len() as u128;
    size.saturating_sub(leased) / MIN_FREE_PER_MEMBER >= members
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, id, ip, vni};

    use super::*;
    use crate::attach::{EndpointRequest, tests::request};

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    /// Returns the view of node 1 in a cluster with five nodes and one network.
    fn view() -> ClusterView {
        let mut view = overlay_cluster::testing::view();
        view.networks.retain(|network, _| *network == vni(BLUE));
        view
    }

    fn endpoints(view: &ClusterView) -> LocalEndpoints {
        let mut all = LocalEndpoints::default();
        all.sync_with_view(view, at(0));
        all
    }

    fn blocks(view: &ClusterView) -> Vec<IpNet> {
        view.blocks()[&vni(BLUE)].clone()
    }

    #[test]
    fn endpoint_lacks_its_lease_unless_a_drained_node_keeps_a_free_address() {
        let mut view = view();
        let mut all = endpoints(&view);
        let endpoint = all.attach(&view, request("a"), false, at(0)).unwrap();
        assert!(!lacks_lease(&view, endpoint));
        let leases = view.leases.get(&id(1)).unwrap().clone();
        view.leases.remove(&id(1));
        assert!(lacks_lease(&view, endpoint));
        let mut own = view.peers.get(&id(1)).unwrap().clone();
        own.availability = Availability::Drain;
        view.peers.insert(id(1), own);
        assert!(!lacks_lease(&view, endpoint));
        view.leases.insert(id(2), leases);
        assert!(lacks_lease(&view, endpoint));
    }

    #[test]
    fn node_returns_only_address_blocks_without_endpoints() {
        let view = view();
        let mut all = endpoints(&view);
        let first = all
            .attach(&view, request("a"), false, at(0))
            .unwrap()
            .clone();
        assert_eq!(all.next_lease_command(&view, at(0)), None);
        all.detach(&view, "net-4096", "a", at(0)).unwrap();
        assert_eq!(
            all.next_lease_command(&view, at(59)),
            None,
            "the address is still quarantined"
        );
        let command = all
            .next_lease_command(&view, at(60))
            .expect("the block is idle");
        let expected = return_block_command(&view, vni(BLUE), blocks(&view)[0]);
        assert_eq!(command, expected);
        // While the block is being returned, its addresses cannot be allocated, and the command is
        // proposed again.
        let explicit = EndpointRequest {
            addresses: vec![first.addresses[0].0],
            ..request("b")
        };
        assert!(all.attach(&view, explicit.clone(), false, at(60)).is_err());
        assert_eq!(all.next_lease_command(&view, at(61)), Some(command.clone()));
        let address_request = AddressReleaseRequest {
            network: vni(BLUE),
            family: Family::V4,
            address: None,
        };
        assert_eq!(
            all.yield_address(&view, &address_request, true, at(61)),
            None
        );
        assert!(
            all.can_yield_address(&address_request, true, at(61)),
            "the block is already being returned"
        );
        assert!(all.attach(&view, explicit, false, at(61)).is_err());
    }

    #[test]
    fn used_address_is_claimed_unless_leased_to_another_node() {
        let mut view = view();
        let mut all = endpoints(&view);
        let address = all
            .attach(&view, request("a"), false, at(0))
            .unwrap()
            .addresses[0]
            .0;
        let mine = view.leases.remove(&id(1)).expect("blocks");
        all.sync_with_view(&view, at(0));
        let claim = Command::claim_address(vni(BLUE), view.node, address);
        assert_eq!(all.next_lease_command(&view, at(0)), Some(claim));
        view.leases.insert(id(9), mine);
        all.sync_with_view(&view, at(0));
        let due = all.next_lease_command(&view, at(0));
        assert!(!matches!(due, Some(Command::ClaimBlock { .. })), "{due:?}");
    }

    #[test]
    fn free_addresses_are_yielded_to_another_node() {
        let view = view();
        let mut all = endpoints(&view);
        let address = all
            .attach(&view, request("a"), false, at(0))
            .unwrap()
            .addresses[0]
            .0;
        let mut address_request = AddressReleaseRequest {
            network: vni(BLUE),
            family: Family::V4,
            address: Some(address),
        };
        assert_eq!(
            all.yield_address(&view, &address_request, true, at(9)),
            None
        );
        address_request.address = None;
        let split = all
            .yield_address(&view, &address_request, true, at(9))
            .expect("a part is free");
        assert!(matches!(split, Command::ClaimBlock { block, .. } if !block.contains(&address)));
        all.detach(&view, "net-4096", "a", at(10)).unwrap();
        address_request.address = Some(address);
        assert_eq!(
            all.yield_address(&view, &address_request, true, at(12)),
            None,
            "the release has not propagated yet"
        );
        let whole = all.yield_address(&view, &address_request, true, at(13));
        assert_eq!(
            whole,
            Some(return_block_command(&view, vni(BLUE), blocks(&view)[0]))
        );
        assert_ne!(address, ip(BLUE, 2, 1));
    }

    #[test]
    fn lease_command_counts_as_visible_only_once_the_cluster_view_has_its_change() {
        let view = view();
        let (mine, other) = (
            blocks(&view)[0],
            blocks(&view)[0].subnets(32).unwrap().next(),
        );
        let claim = |block| Command::ClaimBlock {
            network: vni(BLUE),
            node: view.node,
            block,
        };
        let leased = |block| CommandOutcome::Leased {
            blocks: vec![block],
        };
        let part = other.unwrap();
        assert!(!view_reflects_outcome(&view, &claim(part), &leased(part)));
        assert!(
            view_reflects_outcome(&view, &claim(part), &leased(mine)),
            "the managers did not split the block"
        );
        let back = return_block_command(&view, vni(BLUE), mine);
        assert!(!view_reflects_outcome(&view, &back, &CommandOutcome::Done));
        let back = return_block_command(&view, vni(BLUE), part);
        assert!(view_reflects_outcome(&view, &back, &CommandOutcome::Done));
    }
}
