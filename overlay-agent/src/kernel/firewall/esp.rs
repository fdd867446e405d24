//! The table `inet overlay_esp`, which marks ESP packets from peers so that accept rules in foreign
//! chains can match the mark.
//!
//! Foreign chains cannot match the peers directly: their tables have no set of peers, and iptables
//! cannot print a rule that uses an nftables set.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_core::firewall::accept::ESP_MARK;
use serde_json::{Value, json};

use super::table::{ESP, TableBuilder, difference, match_eq, set_elements};

pub(super) const NAME: &str = "overlay_esp";
const PEERS4: &str = "peers4";
const PEERS6: &str = "peers6";
const INPUT: &str = "input";

const TABLE: TableBuilder = TableBuilder(NAME);

/// Returns the commands that replace the table. If `peers` is empty, they only delete the table.
pub(super) fn replace_commands(peers: &BTreeSet<IpAddr>) -> Vec<Value> {
    TABLE.replace_commands(objects(peers))
}

/// Returns the peers in a listing of the table, and a description of any deviation from the
/// expected rules.
pub(super) fn parse_listing(listing: &[Value]) -> (BTreeSet<IpAddr>, Option<String>) {
    let peers = set_elements(listing, [PEERS4, PEERS6]);
    let difference = difference(listing, &objects(&peers));
    (peers, difference)
}

fn objects(peers: &BTreeSet<IpAddr>) -> Vec<Value> {
    if peers.is_empty() {
        return Vec::new();
    }
    let mut objects = vec![
        TABLE.table(),
        TABLE.set(PEERS4, peers),
        TABLE.set(PEERS6, peers),
        TABLE.chain("filter", INPUT, -300),
    ];
    for (family, peers) in [("ip", PEERS4), ("ip6", PEERS6)] {
        let source = json!({ "payload": { "protocol": family, "field": "saddr" } });
        let mark = || json!({ "meta": { "key": "mark" } });
        objects.push(TABLE.rule(
            INPUT,
            "ESP from peers",
            vec![
                match_eq(json!({ "meta": { "key": "l4proto" } }), json!(ESP)),
                match_eq(source, json!(format!("@{peers}"))),
                // Preserve an existing mark, which another IPsec daemon may use to select its SA.
                match_eq(mark(), json!(0)),
                json!({ "mangle": { "key": mark(), "value": ESP_MARK } }),
            ],
        ));
    }
    objects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn esp_firewall_peers_round_trip_and_missing_rule_is_detected() {
        let peers: BTreeSet<IpAddr> = ["10.0.0.2", "2001:db8::2"]
            .map(|peer| peer.parse().unwrap())
            .into();
        let mut listing = objects(&peers);
        assert_eq!(parse_listing(&listing), (peers.clone(), None));
        listing.pop();
        let (found, difference) = parse_listing(&listing);
        assert_eq!(found, peers);
        assert!(difference.unwrap().contains("is missing rule"));
        assert_eq!(
            replace_commands(&BTreeSet::new()).len(),
            2,
            "the table is only added and deleted"
        );
    }
}
