//! The table `inet overlay_esp`, which marks ESP packets from peers so that accept rules in foreign
//! chains can match the mark.
//!
//! Foreign chains cannot match the peers directly: their tables have no set of peers, and iptables
//! cannot print a rule that uses an nftables set.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_dataplane::objects::ESP_MARK;
use overlay_nftables::{Hook, Side, TableContents};
use overlay_primitives::address::family::Family;

use super::{
    address_sets::AddressSets,
    conditions::{Conditions as _, filter, rule},
    table::ESP,
};

pub(super) const NAME: &str = "overlay_esp";
pub(super) const PEERS: AddressSets = AddressSets([(Family::V4, "peers4"), (Family::V6, "peers6")]);

/// Returns the table's objects, or `None` if there are no peers and the table is not needed.
pub(super) fn contents(peers: &BTreeSet<IpAddr>) -> Option<TableContents> {
    if peers.is_empty() {
        return None;
    }
    let mut table = TableContents::default();
    PEERS.add_to(&mut table, peers);
    let rules = PEERS.0.map(|(family, peers)| {
        let from_peer = rule()
            .protocol(ESP)
            .address(family, Side::Source)
            .in_set(peers);
        // Preserve an existing mark, which another IPsec daemon may use to select its SA.
        from_peer
            .mark(0)
            .set_mark(ESP_MARK)
            .comment("ESP from peers")
    });
    table.add_chain("input", filter(Hook::INPUT, -300), rules);
    Some(table)
}

/// Returns the peers in the installed table, and a description of any deviation from the expected
/// rules.
pub(super) fn parse(table: &TableContents) -> (BTreeSet<IpAddr>, Option<String>) {
    let peers = PEERS.addresses(table);
    let difference = match contents(&peers) {
        Some(expected) => table.difference(&expected),
        None => Some("has no peers".to_owned()),
    };
    (peers, difference)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn esp_firewall_peers_round_trip_and_missing_rule_is_detected() {
        let peers: BTreeSet<IpAddr> = ["10.0.0.2", "2001:db8::2"]
            .map(|peer| peer.parse().unwrap())
            .into();
        let mut table = contents(&peers).unwrap();
        assert_eq!(parse(&table), (peers.clone(), None));
        table.chains[0].1.pop();
        let (found, difference) = parse(&table);
        assert_eq!(found, peers);
        assert!(difference.unwrap().contains("is missing a rule"));
        assert_eq!(contents(&BTreeSet::new()), None);
    }
}
