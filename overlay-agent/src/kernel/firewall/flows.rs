//! The table `inet overlay_flows`: the kernel remembers route, policy and SA of what re-enters by
//! `ovl-in`, so that later packets of the same slot and lane pass neither the firewall nor XFRM's look-ups.
//!
//! It is no part of `inet overlay`, on which the barriers rest: without this table all works as well, but slower.

use overlay_core::dataplane::objects::{FlowTable, REENTRY_DEVICE};
use overlay_ebpf::packet::flow::{FIRST_LANE_PORT, LAST_LANE_PORT};
use serde_json::{Value, json};

use super::table::{FAMILY, TableBuilder, difference, match_eq};

pub(super) const NAME: &str = "overlay_flows";
/// The conntrack zone of these packets, which keeps them apart from the host's own.
pub const ZONE: u16 = 0x6f76;

const FLOWS: &str = "flows";
const PREROUTING: &str = "prerouting";
const FORWARD: &str = "forward";
const POSTROUTING: &str = "postrouting";

const TABLE: TableBuilder = TableBuilder(NAME);

/// Commands that put the table in the place of whatever bears its name, for what comes from a device.
pub(super) fn replace_commands(device: &str) -> Vec<Value> {
    TABLE.replace_commands(objects(device))
}

/// Commands that delete the table, if it is there.
pub(super) fn remove_commands() -> Vec<Value> {
    TABLE.replace_commands(Vec::new())
}

/// What a listing of the table says.
pub(super) fn parse_listing(listing: &[Value]) -> FlowTable {
    match difference(listing, &objects(REENTRY_DEVICE)) {
        None => FlowTable::Installed,
        Some(difference) => FlowTable::Altered(difference),
    }
}

fn objects(device: &str) -> Vec<Value> {
    let reentered = || match_eq(json!({ "meta": { "key": "iifname" } }), json!(device));
    let ports = json!({ "payload": { "protocol": "udp", "field": "sport" } });
    let ports = match_eq(ports, json!({ "range": [FIRST_LANE_PORT, LAST_LANE_PORT] }));
    let zone = || json!({ "ct": { "key": "zone" } });
    let encrypted = match_eq(json!({ "rt": { "key": "ipsec" } }), json!(true));
    let mut objects = vec![
        TABLE.table(),
        json!({ "flowtable": {
            "family": FAMILY, "table": NAME, "name": FLOWS, "hook": "ingress", "prio": 0, "dev": device,
        }}),
        // Before `inet overlay`, whose `notrack` leaves alone what has a zone.
        TABLE.chain("filter", PREROUTING, -301),
        // Behind `inet overlay`, which drops what is not about to be encrypted.
        TABLE.chain("filter", FORWARD, -299),
        // Before the host's own NAT (100), which would give the packets another address.
        TABLE.chain("nat", POSTROUTING, 99),
        TABLE.rule(
            PREROUTING,
            "known by slot and lane",
            vec![
                reentered(),
                ports.clone(),
                json!({ "mangle": { "key": zone(), "value": ZONE } }),
            ],
        ),
        TABLE.rule(
            FORWARD,
            "remembered with its SA",
            vec![
                reentered(),
                ports,
                encrypted,
                json!({ "flow": { "op": "add", "flowtable": format!("@{FLOWS}") } }),
            ],
        ),
    ];
    for family in ["ip", "ip6"] {
        let source = json!({ "payload": { "protocol": family, "field": "saddr" } });
        objects.push(TABLE.rule(
            POSTROUTING,
            "keeps its address",
            vec![
                match_eq(zone(), json!(ZONE)),
                json!({ "snat": { "family": family, "addr": source } }),
            ],
        ));
    }
    objects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_round_trips_and_missing_objects_are_detected() {
        let mut listing = vec![json!({ "metainfo": { "version": "1.0.6" } })];
        for (handle, mut object) in objects(REENTRY_DEVICE).into_iter().enumerate() {
            for body in object.as_object_mut().unwrap().values_mut() {
                body["handle"] = json!(handle);
            }
            listing.push(object);
        }
        assert_eq!(parse_listing(&listing), FlowTable::Installed);
        for removed in 1..listing.len() {
            let mut listing = listing.clone();
            let object = listing.remove(removed);
            assert!(
                matches!(parse_listing(&listing), FlowTable::Altered(_)),
                "without {object}"
            );
        }
    }

    #[test]
    fn flowtable_without_device_is_altered() {
        let mut listing = objects(REENTRY_DEVICE);
        for object in &mut listing {
            if let Some(flows) = object["flowtable"].as_object_mut() {
                flows.remove("dev");
            }
        }
        let FlowTable::Altered(reason) = parse_listing(&listing) else {
            panic!("a flowtable without a device remembers nothing");
        };
        assert!(reason.contains("flowtable"), "{reason}");
    }
}
