//! Updates the neighbour caches of the local endpoints when an address moves from one host to another.
//!
//! A gateway's MAC address belongs to its node. Without an announcement, a client would send to the
//! previous host until its neighbour entry expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::gateway::gateway_mac;
use overlay_node::NodeMachine;
use tokio::time::sleep;

use super::{Holders, REPEAT_DELAY, announce};
use crate::machine::SharedMachine;

/// How long the previous holder of an unused address is remembered. With the kernel's defaults, a
/// neighbour entry stays valid for at most 45 s without a confirmation.
const RETENTION: Duration = Duration::from_secs(60);
/// Minimum interval between two scans, each of which visits every member.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The latest holder of each host address, and since when the address has been unused.
#[derive(Default)]
struct KnownHosts(BTreeMap<(Vni, IpAddr), (MacAddr, Option<Instant>)>);

impl KnownHosts {
    /// Records the `current` holders, and returns those that have replaced another host.
    fn update(&mut self, current: &Holders, now: Instant) -> Holders {
        let mut moved = Holders::new();
        for (&key, &mac) in current {
            let previous = self.0.insert(key, (mac, None));
            if previous.is_some_and(|(old, _)| old != mac) {
                moved.insert(key, mac);
            }
        }
        self.0.retain(|key, (_, unused_since)| {
            current.contains_key(key)
                || now.duration_since(*unused_since.get_or_insert(now)) < RETENTION
        });
        moved
    }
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
    let remote = machine.accepted_endpoints();
    for vni in networks {
        for (node, peer) in &machine.view().peers {
            if let Some(gateway) = remote.get(node, (vni, gateway_mac(peer.index))) {
                holders.extend(gateway.ips.iter().map(|ip| ((vni, *ip), gateway.mac)));
            }
        }
    }
    holders
}

/// Announces each host that has taken over the address of another host, until the node stops.
pub async fn announce_moves(machine: Arc<SharedMachine>) {
    let (mut outcomes, mut known) = (machine.outcomes(), KnownHosts::default());
    outcomes.mark_changed();
    while outcomes.changed().await.is_ok() {
        let (current, attempt) =
            machine.inspect(|machine, state| (host_addresses(machine), state.desired_attempt));
        let moved = known.update(&current, Instant::now());
        if !moved.is_empty() {
            // Until the BPF maps are updated, they would respond to ARP with the previous holder.
            if outcomes.wait_for(|it| it.attempt >= attempt).await.is_err() {
                return;
            }
            // That outcome may include changes that the scan has not seen.
            outcomes.mark_changed();
            announce(&machine, &moved).await;
            sleep(REPEAT_DELAY).await;
            announce(&machine, &moved).await;
        }
        sleep(SCAN_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_another_host_had_recently_is_announced() {
        let key = (Vni::new(4097).unwrap(), IpAddr::from([10, 0, 9, 20]));
        let held_by = |node: u8| Holders::from([(key, MacAddr([2, 0x67, 0, 0, 0, node]))]);
        let (mut known, none, now) = (KnownHosts::default(), Holders::new(), Instant::now());
        for (current, expected) in [
            (held_by(1), none.clone()),
            (held_by(2), held_by(2)),
            (held_by(2), none.clone()),
            (none.clone(), none.clone()),
            (held_by(1), held_by(1)),
            (none.clone(), none.clone()),
        ] {
            assert_eq!(known.update(&current, now), expected);
        }
        known.update(&none, now + RETENTION);
        assert_eq!(known.update(&held_by(2), now + RETENTION), none);
    }
}
