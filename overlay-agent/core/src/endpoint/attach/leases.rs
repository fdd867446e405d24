//! What this node leases ahead, returns, and gives up to others.

use std::{net::IpAddr, time::Duration};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;

use super::LocalEndpoints;
use crate::{
    address::family::{Family, bounds},
    cluster::member::Availability,
    network::blocks::{AddressRequest, size},
    replicated::{
        command::{Command, CommandOutcome},
        view::ClusterView,
    },
    time::Instant,
};

/// Time in which every node that is up learns that an endpoint is gone. Its address is then free for other nodes.
pub const HEARD: Duration = Duration::from_secs(3);

/// A node leases addresses ahead only while so many are free for each member, or the last ones would lie idle.
const PLENTY: u128 = 4;

impl LocalEndpoints {
    /// The next change of this node's leases, if one is due. The caller proposes the command, and asks again when it has the
    /// managers' answer.
    pub fn due_lease(&mut self, view: &ClusterView, now: Instant) -> Option<Command> {
        let own = view.peers.get(&view.node)?;
        let active = own.availability == Availability::Active;
        // What endpoints have or may want back: the managers were restored from a backup, or another command failed half
        // way.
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
            let leaving = pool.leaving().first().copied();
            if let Some(block) = leaving.or_else(|| pool.surplus(now)) {
                pool.leave(block);
                return Some(returned(view, *vni, block));
            }
        }
        let mut pools = self.pools.iter();
        let low = pools.find(|((vni, family), pool)| {
            pool.used() > 0 && !pool.has_free() && has_plenty(view, *vni, *family)
        });
        let ((vni, family), _) = low.filter(|_| active)?;
        Some(super::lease_block_command(view, *vni, *family))
    }

    /// The command that brings a free address closer to another node that asks for it, if this node can do without:
    /// it returns a block, or if it may `split` one it makes a part of it a block, after which the caller asks again.
    pub fn give_up(
        &mut self,
        view: &ClusterView,
        request: &AddressRequest,
        split: bool,
        now: Instant,
    ) -> Option<Command> {
        let pool = self.pools.get_mut(&(request.network, request.family))?;
        let spare = pool.spare(request.address, split, now, HEARD)?;
        if spare.piece == spare.block {
            pool.leave(spare.block);
            return Some(returned(view, request.network, spare.block));
        }
        Some(Command::ClaimBlock {
            network: request.network,
            node: view.node,
            block: spare.piece,
        })
    }

    /// Whether an address is free at that time, or on its way to the managers already.
    pub fn can_give_up(&self, request: &AddressRequest, split: bool, at: Instant) -> bool {
        let Some(pool) = self.pools.get(&(request.network, request.family)) else {
            return false;
        };
        let is_wanted = |block: &IpNet| request.address.is_none_or(|ip| block.contains(&ip));
        pool.leaving().iter().any(is_wanted)
            || pool.spare(request.address, split, at, HEARD).is_some()
    }
}

/// Whether a view has what the managers decided about the leases of its node.
pub fn shows(view: &ClusterView, command: &Command, outcome: &CommandOutcome) -> bool {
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

fn returned(view: &ClusterView, network: Vni, block: IpNet) -> Command {
    Command::ReturnBlock {
        network,
        node: view.node,
        block,
    }
}

/// Whether any node has a lease of the address.
pub fn is_leased(view: &ClusterView, vni: Vni, address: IpAddr) -> bool {
    let mut holders = view.leases.keys();
    holders.any(|holder| view.leased(holder, vni, address))
}

/// Whether most of the network is free.
fn has_plenty(view: &ClusterView, vni: Vni, family: Family) -> bool {
    let network = view.networks.get(&vni);
    let Some(subnet) = network.and_then(|network| network.subnets.get(&family)) else {
        return false;
    };
    let blocks = view.leases.values().filter_map(|leases| leases.get(&vni));
    let blocks = blocks
        .flatten()
        .filter(|block| Family::from_address(block.addr()) == family);
    let leased: u128 = blocks.map(size).sum();
    let (first, last) = bounds(&subnet.range());
    let members = view.peers.len() as u128;
    (last - first).saturating_sub(leased) / PLENTY >= members
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        endpoint::attach::{EndpointRequest, tests::request},
        node::plan::testing::{BLUE, id, ip, vni},
    };

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    /// Node 1 of five, with one network.
    fn view() -> ClusterView {
        let mut view = crate::node::plan::testing::view();
        view.networks.retain(|of, _| *of == vni(BLUE));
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
    fn a_node_without_endpoints_returns_its_blocks_and_one_with_them_does_not() {
        let view = view();
        let mut all = endpoints(&view);
        let first = all
            .attach(&view, request("a"), false, at(0))
            .unwrap()
            .clone();
        assert_eq!(all.due_lease(&view, at(0)), None);
        all.detach(&view, "net-4096", "a", at(0)).unwrap();
        assert_eq!(all.due_lease(&view, at(59)), None, "others may talk to it");
        let command = all.due_lease(&view, at(60)).expect("it is idle");
        let expected = returned(&view, vni(BLUE), blocks(&view)[0]);
        assert_eq!(command, expected);
        // It is not given again meanwhile, and proposed until it is gone.
        let named = EndpointRequest {
            addresses: vec![first.addresses[0].0],
            ..request("b")
        };
        assert!(all.attach(&view, named.clone(), false, at(60)).is_err());
        assert_eq!(all.due_lease(&view, at(61)), Some(command.clone()));
        let wanted = AddressRequest {
            network: vni(BLUE),
            family: Family::V4,
            address: None,
        };
        assert_eq!(all.give_up(&view, &wanted, true, at(61)), None);
        assert!(all.can_give_up(&wanted, true, at(61)), "it is on its way");
        assert!(all.attach(&view, named, false, at(61)).is_err());
    }

    #[test]
    fn what_endpoints_have_is_claimed_unless_another_node_has_it() {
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
        assert_eq!(all.due_lease(&view, at(0)), Some(claim));
        view.leases.insert(id(9), mine);
        all.sync_with_view(&view, at(0));
        let due = all.due_lease(&view, at(0));
        assert!(!matches!(due, Some(Command::ClaimBlock { .. })), "{due:?}");
    }

    #[test]
    fn another_node_gets_what_is_free() {
        let view = view();
        let mut all = endpoints(&view);
        let address = all
            .attach(&view, request("a"), false, at(0))
            .unwrap()
            .addresses[0]
            .0;
        let mut wanted = AddressRequest {
            network: vni(BLUE),
            family: Family::V4,
            address: Some(address),
        };
        assert_eq!(all.give_up(&view, &wanted, true, at(9)), None);
        wanted.address = None;
        let split = all
            .give_up(&view, &wanted, true, at(9))
            .expect("a part is free");
        assert!(matches!(split, Command::ClaimBlock { block, .. } if !block.contains(&address)));
        all.detach(&view, "net-4096", "a", at(10)).unwrap();
        wanted.address = Some(address);
        assert_eq!(
            all.give_up(&view, &wanted, true, at(12)),
            None,
            "not all have heard"
        );
        let whole = all.give_up(&view, &wanted, true, at(13));
        assert_eq!(whole, Some(returned(&view, vni(BLUE), blocks(&view)[0])));
        assert_ne!(address, ip(BLUE, 2, 1));
    }

    #[test]
    fn a_newer_view_may_be_older_than_what_was_decided() {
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
        assert!(!shows(&view, &claim(part), &leased(part)));
        assert!(
            shows(&view, &claim(part), &leased(mine)),
            "the managers left the block whole"
        );
        let back = returned(&view, vni(BLUE), mine);
        assert!(!shows(&view, &back, &CommandOutcome::Done));
        let back = returned(&view, vni(BLUE), part);
        assert!(shows(&view, &back, &CommandOutcome::Done));
    }
}
