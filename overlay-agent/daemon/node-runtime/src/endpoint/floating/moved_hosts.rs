//! Updates the neighbour caches of the local endpoints when a host gets an address.
//!
//! A gateway's MAC address belongs to its node. Without an announcement, a client would send to the
//! previous holder until its neighbour entry expires.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_endpoint::gateway::gateway_mac;
use overlay_node::NodeMachine;
use tokio::time::sleep;

use super::{Holders, REPEAT_DELAY, announce};
use crate::machine::SharedMachine;

/// Maximum number of addresses that one scan announces. More addresses come from a sync with the
/// cluster, and announcing each of them to every local endpoint would take seconds.
const MAX_NEW_ADDRESSES: usize = 64;
/// Minimum interval between two scans, each of which visits every member.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the addresses to announce. An address that looks unused in `previous` counts too, because
/// a container or a short-lived host may have had it.
fn new_holders(previous: &Holders, current: &Holders) -> Holders {
    let mut new = current.clone();
    new.retain(|key, mac| previous.get(key) != Some(&*mac));
    if new.len() > MAX_NEW_ADDRESSES {
        new.clear();
    }
    new
}

/// Returns the addresses of all gateways in the networks that have a local endpoint.
fn host_addresses(machine: &NodeMachine) -> Holders {
    let (mut holders, mut networks) = (Holders::new(), BTreeSet::new());
    for own in machine.endpoints().iter() {
        networks.insert(own.vni);
        if own.is_gateway() {
            holders.extend(own.addresses.iter().map(|it| ((own.vni, it.0), own.mac)));
        }
    }
    let remote = machine.remote().accepted();
    for vni in networks {
        for (node, peer) in &machine.view().peers {
            if let Some(gateway) = remote.get(node, (vni, gateway_mac(peer.index))) {
                holders.extend(gateway.ips.iter().map(|ip| ((vni, *ip), gateway.mac)));
            }
        }
    }
    holders
}

/// Announces each new address of a host, until the node stops.
pub async fn announce_moves(machine: Arc<SharedMachine>) {
    let (mut outcomes, mut known) = (machine.outcomes(), Holders::new());
    outcomes.mark_changed();
    while outcomes.changed().await.is_ok() {
        let (current, attempt) =
            machine.inspect(|machine, state| (host_addresses(machine), state.desired_attempt));
        let mut moved = new_holders(&known, &current);
        known = current;
        if !moved.is_empty() {
            // Until the BPF maps are updated, they would respond to ARP with the previous holder.
            if outcomes.wait_for(|it| it.attempt >= attempt).await.is_err() {
                return;
            }
            // That outcome may include changes that the scan has not seen.
            outcomes.mark_changed();
            for delay in [Duration::ZERO, REPEAT_DELAY] {
                sleep(delay).await;
                // An outdated announcement would overwrite the entry of the next holder.
                let current = machine.inspect(|machine, _| host_addresses(machine));
                moved.retain(|key, mac| current.get(key) == Some(&*mac));
                announce(&machine, &moved).await;
            }
        }
        sleep(SCAN_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use overlay_ebpf::abi::{MacAddr, Vni};

    use super::*;

    #[test]
    fn new_holders_are_announced_unless_they_come_from_a_sync() {
        let held_by = |node: u8, addresses: u8| {
            let key = |host| (Vni::new(4097).unwrap(), IpAddr::from([10, 0, 9, host]));
            Holders::from_iter(
                (0..addresses).map(|it| (key(it), MacAddr([2, 0x67, 0, 0, 0, node]))),
            )
        };
        let none = Holders::new();
        assert_eq!(new_holders(&none, &held_by(1, 1)), held_by(1, 1));
        assert_eq!(new_holders(&held_by(1, 1), &held_by(2, 1)), held_by(2, 1));
        assert_eq!(new_holders(&held_by(2, 1), &held_by(2, 1)), none);
        assert_eq!(new_holders(&none, &held_by(1, 200)), none);
    }
}
