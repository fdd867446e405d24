//! Defines the contents of the nftables table `inet overlay`, and compares listings against them.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_core::dataplane::{
    endpoint_name::ENDPOINT_PREFIX,
    objects::{
        DATAGRAM_DEVICE, Firewall, GRO_DEVICE, HOP_DEVICE, PacketMark, REENTRY_DEVICE,
        SHARED_GRO_DEVICE, SharedFirewall, XFRM_DEVICE,
    },
};
use serde_json::{Map, Value, json};

use super::{FirewallCounters, PacketCounter};

pub(super) const FAMILY: &str = "inet";
pub(super) const NAME: &str = "overlay";
const TABLE: TableBuilder = TableBuilder(NAME);
const LOCAL_INJECTION: &str = "local_injection";
const STRAY: &str = "stray";
const CLEARTEXT: &str = "cleartext";
const VTEPS4: &str = "vteps4";
const VTEPS6: &str = "vteps6";
const OUTPUT: &str = "output";
const PREROUTING: &str = "prerouting";
const FORWARD: &str = "forward";

/// Returns whether the listing contains the `inet` table with this name.
pub(super) fn is_listed(listing: &[Value], name: &str) -> bool {
    listing
        .iter()
        .filter_map(|object| object.get("table"))
        .any(|table| table["family"] == FAMILY && table["name"] == name)
}

/// The chains use the `raw` priority, so they run before conntrack at −200.
const PRIORITY: i32 = -300;
/// The nftables comment that identifies the rules which match [`Firewall::port`].
const INJECTION_COMMENT: &str = "local processes must not inject into the overlay";
/// The nftables comment that identifies the rules which match [`Firewall::esp_in_udp_port`].
const SENT_ESP_IN_UDP_COMMENT: &str = "sent ESP in UDP";
const RECEIVED_ESP_COMMENT: &str = "received ESP";
const SENT_ESP_COMMENT: &str = "sent ESP";
/// The nftables comment that identifies the rule for [`Firewall::guards_endpoints`].
const ENDPOINT_COMMENT: &str = "shaped endpoints must not reach the host";
/// The IP protocol number of ESP. Rules use the number, because protocol names depend on
/// /etc/protocols.
pub(super) const ESP: u32 = 50;

/// Returns the commands that create the table, replacing any table of the same name.
pub(super) fn replace_commands(firewall: &Firewall) -> Vec<Value> {
    TABLE.replace_commands(objects(firewall))
}

/// Returns the commands that delete the table. They also succeed if it does not exist.
pub(super) fn remove_commands() -> Vec<Value> {
    TABLE.replace_commands(Vec::new())
}

/// Returns the table's objects in nft's JSON format (libnftables-json(5)). With
/// [`Firewall::is_v0_3_layout`], returns the objects of release 0.3.
///
/// An upgraded agent must recognize the previous release's table. It would treat an unknown table
/// as altered, and close the encrypted networks until it has installed its own.
fn objects(firewall: &Firewall) -> Vec<Value> {
    let port = firewall.port;
    let mut objects = vec![
        TABLE.table(),
        TABLE.counter(LOCAL_INJECTION),
        TABLE.counter(STRAY),
        TABLE.set(VTEPS4, &firewall.local_vteps),
        TABLE.set(VTEPS6, &firewall.local_vteps),
        TABLE.chain("filter", PREROUTING, PRIORITY),
        TABLE.chain("filter", OUTPUT, PRIORITY),
    ];
    let esp = || match_eq(json!({ "meta": { "key": "l4proto" } }), json!(ESP));
    let notrack = || json!({ "notrack": null });
    if !firewall.is_v0_3_layout {
        // The ESP rules come first, because ESP is most of the traffic and no other rule applies to
        // it.
        for vtep in &firewall.local_vteps {
            let protocol = if vtep.is_ipv4() { "ip" } else { "ip6" };
            let is = |field| match_eq(payload(protocol, field), json!(vtep.to_string()));
            let rule = |chain, comment, field| {
                let accept = json!({ "accept": null });
                TABLE.rule(chain, comment, vec![is(field), esp(), notrack(), accept])
            };
            objects.push(rule(PREROUTING, RECEIVED_ESP_COMMENT, "daddr"));
            objects.push(rule(OUTPUT, SENT_ESP_COMMENT, "saddr"));
        }
    }
    let udp = || match_eq(payload("udp", "dport"), json!(port));
    let injected = |conditions: Vec<Value>| {
        let drop = [
            json!({ "counter": LOCAL_INJECTION }),
            json!({ "drop": null }),
        ];
        let expr = [udp()].into_iter().chain(conditions).chain(drop);
        TABLE.rule(OUTPUT, INJECTION_COMMENT, expr.collect())
    };
    let mut devices = vec![GRO_DEVICE, HOP_DEVICE, XFRM_DEVICE];
    devices.extend((!firewall.is_v0_3_layout).then_some(DATAGRAM_DEVICE));
    match firewall.shared {
        None => objects.push(injected(Vec::new())),
        Some(shared) => {
            devices.push(SHARED_GRO_DEVICE);
            // Match only VTEP source addresses, because XFRM uses the overlay's SAs only for them.
            // `underlay_audit` handles packets with another local address or a spoofed source.
            for (protocol, vteps) in [("ip", VTEPS4), ("ip6", VTEPS6)] {
                let source = match_set(protocol, "saddr", vteps);
                objects.push(injected(vec![source, match_mark(shared.mark)]));
            }
        }
    }
    if firewall.shared.is_some_and(|shared| shared.encrypted) {
        objects.extend([
            TABLE.counter(CLEARTEXT),
            TABLE.chain("filter", FORWARD, PRIORITY),
            TABLE.rule(
                FORWARD,
                "what re-enters leaves encrypted",
                vec![
                    match_eq(
                        json!({ "meta": { "key": "iifname" } }),
                        json!(REENTRY_DEVICE),
                    ),
                    match_eq(json!({ "rt": { "key": "ipsec" } }), json!(false)),
                    json!({ "counter": CLEARTEXT }),
                    json!({ "drop": null }),
                ],
            ),
        ]);
    }
    // The BPF programs on these devices consume every packet. While a program is not attached, for
    // example during startup or shutdown, an outsider's VXLAN payload would otherwise reach the
    // host's IP stack.
    for device in devices {
        objects.push(TABLE.rule(
            PREROUTING,
            "devices of the overlay hand nothing to the host",
            vec![
                match_eq(json!({ "meta": { "key": "iifname" } }), json!(device)),
                json!({ "counter": STRAY }),
                json!({ "drop": null }),
            ],
        ));
    }
    if firewall.guards_endpoints {
        // An upper device takes every frame from its lower device, but leaves it a copy of each
        // multicast frame. The copies are expected, so they are not counted as stray packets.
        let devices = json!(format!("{ENDPOINT_PREFIX}*"));
        let from_endpoint = match_eq(json!({ "meta": { "key": "iifname" } }), devices);
        let expr = vec![from_endpoint, json!({ "drop": null })];
        objects.push(TABLE.rule(PREROUTING, ENDPOINT_COMMENT, expr));
    }
    for (protocol, vteps) in [("ip", VTEPS4), ("ip6", VTEPS6)] {
        let vtep = |field| match_set(protocol, field, vteps);
        objects.extend([
            TABLE.rule(
                PREROUTING,
                "re-entered packets",
                vec![vtep("saddr"), udp(), notrack()],
            ),
            TABLE.rule(
                PREROUTING,
                "received VXLAN",
                vec![vtep("daddr"), udp(), notrack()],
            ),
        ]);
        if firewall.is_v0_3_layout {
            let rule = |chain, comment, field| {
                TABLE.rule(chain, comment, vec![vtep(field), esp(), notrack()])
            };
            objects.push(rule(PREROUTING, RECEIVED_ESP_COMMENT, "daddr"));
            objects.push(rule(OUTPUT, SENT_ESP_COMMENT, "saddr"));
        }
        // XFRM's own output also traverses this hook, so injection by local processes cannot be
        // dropped here and is left to `underlay_audit`. No inbound rule is needed, because
        // `underlay_rx` converts received ESP in UDP to plain ESP.
        if let Some(port) = firewall.esp_in_udp_port {
            let udp = match_eq(payload("udp", "dport"), json!(port));
            objects.push(TABLE.rule(
                OUTPUT,
                SENT_ESP_IN_UDP_COMMENT,
                vec![vtep("saddr"), udp, notrack()],
            ));
        }
    }
    objects
}

/// Builds the JSON objects of the `inet` table with the given name.
pub(super) struct TableBuilder(pub(super) &'static str);

impl TableBuilder {
    /// Returns the commands that delete any table of this name and then add `objects`.
    pub(super) fn replace_commands(&self, objects: Vec<Value>) -> Vec<Value> {
        let before = [
            json!({ "add": self.table() }),
            json!({ "delete": self.table() }),
        ];
        let objects = objects.into_iter();
        let objects = objects.map(|object| json!({ "add": object }));
        before.into_iter().chain(objects).collect()
    }

    pub(super) fn table(&self) -> Value {
        json!({ "table": { "family": FAMILY, "name": self.0 } })
    }

    fn counter(&self, name: &str) -> Value {
        json!({ "counter": { "family": FAMILY, "table": self.0, "name": name } })
    }

    /// Builds an address set. It holds the IPv4 addresses if `name` ends in `4`, and the IPv6
    /// addresses otherwise.
    pub(super) fn set(&self, name: &str, addresses: &BTreeSet<IpAddr>) -> Value {
        let ipv4 = name.ends_with('4');
        let kind = if ipv4 { "ipv4_addr" } else { "ipv6_addr" };
        let mut set = json!({ "family": FAMILY, "table": self.0, "name": name, "type": kind });
        let elements = addresses.iter().filter(|address| address.is_ipv4() == ipv4);
        let elements: Vec<_> = elements.map(IpAddr::to_string).collect();
        // nft neither prints nor accepts an empty element list.
        if !elements.is_empty() {
            set["elem"] = json!(elements);
        }
        json!({ "set": set })
    }

    /// Builds a base chain that is named after its hook.
    pub(super) fn chain(&self, kind: &str, hook: &str, priority: i32) -> Value {
        json!({ "chain": {
            "family": FAMILY, "table": self.0, "name": hook,
            "type": kind, "hook": hook, "prio": priority, "policy": "accept",
        }})
    }

    pub(super) fn rule(&self, chain: &str, comment: &str, expr: Vec<Value>) -> Value {
        json!({ "rule": {
            "family": FAMILY, "table": self.0, "chain": chain, "comment": comment, "expr": expr,
        }})
    }
}

/// Builds an expression that matches if the packet's address field is in the named set.
fn match_set(protocol: &str, field: &str, set: &str) -> Value {
    match_eq(payload(protocol, field), json!(format!("@{set}")))
}

fn payload(protocol: &str, field: &str) -> Value {
    json!({ "payload": { "protocol": protocol, "field": field } })
}

pub(super) fn match_eq(left: Value, right: Value) -> Value {
    json!({ "match": { "op": "==", "left": left, "right": right } })
}

fn match_mark(PacketMark { value, mask }: PacketMark) -> Value {
    let mark = json!({ "meta": { "key": "mark" } });
    match_eq(json!({ "&": [mark, mask] }), json!(value))
}

/// Reconstructs the firewall state from a listing of `inet overlay`. [`Firewall::accepts`] and
/// [`Firewall::esp_from`] stay empty, because they are stored in other tables.
pub(super) fn parse_listing(listing: &[Value]) -> Firewall {
    let mut firewall = Firewall {
        port: rule_port(listing, INJECTION_COMMENT).unwrap_or(0),
        esp_in_udp_port: rule_port(listing, SENT_ESP_IN_UDP_COMMENT),
        local_vteps: set_elements(listing, [VTEPS4, VTEPS6]),
        shared: parse_shared(listing),
        guards_endpoints: (listing.iter()).any(|it| it["rule"]["comment"] == ENDPOINT_COMMENT),
        ..Firewall::default()
    };
    if let Some(found) = difference(listing, &objects(&firewall)) {
        firewall.is_v0_3_layout = true;
        if difference(listing, &objects(&firewall)).is_some() {
            firewall.is_v0_3_layout = false;
            firewall.altered = Some(format!("the nftables table inet overlay {found}"));
        }
    }
    firewall
}

/// Describes how a listing differs from the expected objects. Returns `None` if they match.
pub(super) fn difference(listing: &[Value], objects: &[Value]) -> Option<String> {
    let (found, expected) = (canonical_form(listing), canonical_form(objects));
    if found == expected {
        return None;
    }
    let first_extra = |left: &[String], right: &[String]| {
        let mut left = left.iter();
        left.find(|object| !right.contains(object)).cloned()
    };
    let added = first_extra(&found, &expected).map(|object| format!("has an unexpected {object}"));
    let missing = || first_extra(&expected, &found).map(|object| format!("is missing {object}"));
    added
        .or_else(missing)
        .or_else(|| Some("has its rules in the wrong order".to_owned()))
}

/// Extracts the named counters from a listing of the table.
pub(super) fn parse_counters(listing: &[Value]) -> Option<FirewallCounters> {
    let count = |name| {
        let counter = listing
            .iter()
            .filter_map(|object| object.get("counter"))
            .find(|counter| counter["name"] == name)?;
        Some(PacketCounter {
            packets: counter["packets"].as_u64()?,
            bytes: counter["bytes"].as_u64()?,
        })
    };
    Some(FirewallCounters {
        local_injection: count(LOCAL_INJECTION)?,
        stray: count(STRAY)?,
        cleartext: count(CLEARTEXT),
    })
}

/// Returns the UDP destination port that the first rule with this comment matches.
fn rule_port(listing: &[Value], comment: &str) -> Option<u16> {
    listing
        .iter()
        .filter_map(|object| object.get("rule"))
        .find(|rule| rule["comment"] == comment)
        .and_then(|rule| {
            let mut conditions = rule["expr"].as_array()?.iter().map(|expr| &expr["match"]);
            conditions.find(|condition| condition["left"] == payload("udp", "dport"))?["right"]
                .as_u64()
        })
        .and_then(|port| u16::try_from(port).ok())
}

fn parse_shared(listing: &[Value]) -> Option<SharedFirewall> {
    let rules = listing.iter().filter_map(|object| object.get("rule"));
    let mut injected = rules.filter(|rule| rule["comment"] == INJECTION_COMMENT);
    let marked = &injected.next()?["expr"][2]["match"];
    let number = |value: &Value| u32::try_from(value.as_u64()?).ok();
    Some(SharedFirewall {
        mark: PacketMark {
            value: number(&marked["right"])?,
            mask: number(&marked["left"]["&"][1])?,
        },
        encrypted: listing
            .iter()
            .any(|object| object["chain"]["name"] == FORWARD),
    })
}

pub(super) fn set_elements(listing: &[Value], sets: [&str; 2]) -> BTreeSet<IpAddr> {
    listing
        .iter()
        .filter_map(|object| object.get("set"))
        .filter(|set| sets.into_iter().any(|name| set["name"] == name))
        .filter_map(|set| set["elem"].as_array())
        .flatten()
        .filter_map(|element| element.as_str()?.parse().ok())
        .collect()
}

/// Serializes the objects for comparison. Handles and counter values are removed, and objects are
/// sorted, except that rules keep their order within a chain.
pub(super) fn canonical_form(objects: &[Value]) -> Vec<String> {
    let mut others = BTreeSet::new();
    let mut rules: Vec<(String, String)> = Vec::new();
    for object in objects {
        let Some((kind, body)) = object.as_object().and_then(|object| object.iter().next()) else {
            continue;
        };
        if kind == "metainfo" {
            continue;
        }
        let mut body = body.as_object().cloned().unwrap_or_default();
        body.remove("handle");
        normalize(kind, &mut body);
        let text = format!("{kind} {}", Value::Object(body.clone()));
        if kind == "rule" {
            rules.push((body["chain"].to_string(), text));
        } else {
            others.insert(text);
        }
    }
    // The sort must be stable, because the order of rules within a chain matters.
    rules.sort_by(|a, b| a.0.cmp(&b.0));
    others
        .into_iter()
        .chain(rules.into_iter().map(|(_, text)| text))
        .collect()
}

fn normalize(kind: &str, body: &mut Map<String, Value>) {
    match kind {
        "counter" => {
            body.remove("packets");
            body.remove("bytes");
        }
        "set" => {
            if let Some(elements) = body.get_mut("elem").and_then(Value::as_array_mut) {
                let sorted: BTreeSet<_> = elements
                    .iter()
                    .map(|element| {
                        match element
                            .as_str()
                            .and_then(|text| text.parse::<IpAddr>().ok())
                        {
                            Some(address) => address.to_string(),
                            None => element.to_string(),
                        }
                    })
                    .collect();
                *elements = sorted.into_iter().map(Value::from).collect();
            }
        }
        "rule" => {
            let expressions = body.get_mut("expr").and_then(Value::as_array_mut);
            for expression in expressions.into_iter().flatten() {
                if expression["match"]["right"] == "esp" {
                    expression["match"]["right"] = json!(ESP);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firewall() -> Firewall {
        Firewall {
            port: 4790,
            local_vteps: ["10.0.0.1", "2001:db8::1"]
                .map(|vtep| vtep.parse().unwrap())
                .into(),
            ..Firewall::default()
        }
    }

    /// Simulates the listing of nft 1.0.6, which adds handles and counter values and prints
    /// protocols by name.
    fn nft_listing(firewall: &Firewall) -> Vec<Value> {
        let mut listing = vec![json!({ "metainfo": { "version": "1.0.6" } })];
        for (handle, mut object) in objects(firewall).into_iter().enumerate() {
            for (kind, body) in object.as_object_mut().unwrap() {
                body["handle"] = json!(handle);
                if kind == "counter" {
                    body["packets"] = json!(3);
                    body["bytes"] = json!(120);
                }
                for expression in body["expr"].as_array_mut().into_iter().flatten() {
                    if expression["match"]["right"] == ESP {
                        expression["match"]["right"] = json!("esp");
                    }
                }
                if body["expr"].is_null() {
                    body.as_object_mut().unwrap().remove("expr");
                }
            }
            listing.push(object);
        }
        listing
    }

    #[test]
    fn firewall_table_round_trips() {
        let listing = nft_listing(&firewall());
        assert_eq!(parse_listing(&listing), firewall());
        let count = PacketCounter {
            packets: 3,
            bytes: 120,
        };
        let counters = parse_counters(&listing).unwrap();
        assert_eq!(counters.local_injection, count);
        assert_eq!(counters.stray, count);
    }

    #[test]
    fn firewall_table_with_esp_in_udp_round_trips() {
        let firewall = Firewall {
            esp_in_udp_port: Some(4500),
            ..firewall()
        };
        assert_eq!(parse_listing(&nft_listing(&firewall)), firewall);
    }

    #[test]
    fn firewall_table_with_shared_port_round_trips() {
        for encrypted in [false, true] {
            let mark = PacketMark {
                value: 0x6000_00a7,
                mask: 0xf000_00ff,
            };
            let firewall = Firewall {
                shared: Some(SharedFirewall { mark, encrypted }),
                ..firewall()
            };
            assert_eq!(parse_listing(&nft_listing(&firewall)), firewall);
        }
    }

    #[test]
    fn firewall_table_from_release_0_3_is_recognized() {
        let firewall = Firewall {
            is_v0_3_layout: true,
            ..firewall()
        };
        assert_eq!(parse_listing(&nft_listing(&firewall)), firewall);
    }

    #[test]
    fn ipv4_only_firewall_table_round_trips() {
        let mut firewall = firewall();
        firewall.local_vteps.retain(IpAddr::is_ipv4);
        assert_eq!(parse_listing(&nft_listing(&firewall)), firewall);
    }

    #[test]
    fn every_object_removed_from_firewall_table_is_detected() {
        let listing = nft_listing(&firewall());
        for removed in 1..listing.len() {
            let mut listing = listing.clone();
            let object = listing.remove(removed);
            let altered = parse_listing(&listing).altered;
            assert!(altered.is_some(), "without {object}");
        }
    }

    #[test]
    fn added_and_reordered_rules_are_detected() {
        let mut listing = nft_listing(&firewall());
        listing.push(TABLE.rule(OUTPUT, "x", vec![json!({ "accept": null })]));
        assert!(
            parse_listing(&listing)
                .altered
                .unwrap()
                .contains("has an unexpected rule")
        );

        let mut listing = nft_listing(&firewall());
        let last = listing.len() - 1;
        let first = listing
            .iter()
            .position(|object| object["rule"]["chain"] == OUTPUT)
            .unwrap();
        listing.swap(first, last);
        assert!(parse_listing(&listing).altered.is_some());
    }

    #[test]
    fn changed_chain_priority_is_detected() {
        let mut listing = nft_listing(&firewall());
        for object in &mut listing {
            if object["chain"]["name"] == OUTPUT {
                object["chain"]["prio"] = json!(0);
            }
        }
        assert!(parse_listing(&listing).altered.is_some());
    }
}
