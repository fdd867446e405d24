//! The table `inet overlay_flows`, whose flowtable caches the route, XFRM policy and SA of
//! encapsulated packets that re-enter the host's IP stack through `ovl-in`. Later packets for the
//! same key slot and SA lane skip the firewall and the XFRM lookups.
//!
//! This table is only an optimization, so it is separate from `inet overlay`, which is needed to
//! keep unencrypted packets from leaving the host.

use overlay_core::dataplane::objects::{FlowTable, REENTRY_DEVICE};
use overlay_ebpf::packet::flow::{FIRST_LANE_PORT, LAST_LANE_PORT};
use serde_json::{Value, json};

use super::table::{FAMILY, TableBuilder, difference, match_eq};

pub(super) const NAME: &str = "overlay_flows";
/// The conntrack zone of the packets that re-enter the IP stack through `ovl-in`. It separates them
/// from the host's own connections.
pub const ZONE: u16 = 0x6f76;

const FLOWS: &str = "flows";
const PREROUTING: &str = "prerouting";
const FORWARD: &str = "forward";
const POSTROUTING: &str = "postrouting";

const TABLE: TableBuilder = TableBuilder(NAME);

/// Returns the commands that replace the table, with a flowtable for packets that arrive on
/// `device`.
pub(super) fn replace_commands(device: &str) -> Vec<Value> {
    TABLE.replace_commands(objects(device))
}

/// Returns the commands that delete the table. They also succeed if it does not exist.
pub(super) fn remove_commands() -> Vec<Value> {
    TABLE.replace_commands(Vec::new())
}

/// Compares a listing of the table with the expected objects.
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
        // Runs before `inet overlay`, whose `notrack` does not affect packets that already have a
        // zone.
        TABLE.chain("filter", PREROUTING, -301),
        // Runs after `inet overlay`, which drops packets that would not be encrypted.
        TABLE.chain("filter", FORWARD, -299),
        // Runs before the host's own NAT (priority 100), which would rewrite the source address.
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
    fn nftables_flowtable_round_trips_and_missing_objects_are_detected() {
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
    fn flowtable_without_device_is_detected_as_altered() {
        let mut listing = objects(REENTRY_DEVICE);
        for object in &mut listing {
            if let Some(flows) = object["flowtable"].as_object_mut() {
                flows.remove("dev");
            }
        }
        let FlowTable::Altered(reason) = parse_listing(&listing) else {
            panic!("a flowtable without a device must count as altered");
        };
        assert!(reason.contains("flowtable"), "{reason}");
    }
}
