//! Defines the contents of the nftables table `inet overlay`, and recognizes them in the kernel.

use overlay_dataplane::{
    endpoint_name::ENDPOINT_PREFIX,
    firewall::rule_drop::RuleDrop,
    objects::{
        DATAGRAM_DEVICE, Firewall, FirewallLayout, GRO_DEVICE, HOP_DEVICE, PacketMark,
        REENTRY_DEVICE, SHARED_GRO_DEVICE, SharedFirewall, XFRM_DEVICE,
    },
};
use overlay_nftables::{
    Expression, Header, Hook, MetaKey, NamedObject, Rule, RuleBuilder, Side, TableContents, UDP,
};
use overlay_primitives::address::family::Family;

use super::{
    FirewallCounters, PacketCounter,
    address_sets::AddressSets,
    conditions::{Conditions as _, filter, rule},
    drops::{self, Drops as _},
};

pub(super) const NAME: &str = "overlay";
pub(super) const LOCAL_INJECTION: &str = "local_injection";
const STRAY: &str = "stray";
const CLEARTEXT: &str = "cleartext";
pub(super) const VTEPS: AddressSets = AddressSets([(Family::V4, "vteps4"), (Family::V6, "vteps6")]);
const FORWARD: &str = "forward";
/// Matches the name of every device in [`stray_rules`], but no endpoint or gateway.
const DEVICE_PATTERN: &str = "ovl-*";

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
/// The IP protocol number of ESP.
pub(super) const ESP: u8 = 50;

/// Returns the table's objects, arranged as [`Firewall::layout`] specifies.
///
/// An upgraded agent must recognize the previous release's table. It would treat an unknown table
/// as altered, and close the encrypted networks until it has installed its own.
pub(super) fn contents(firewall: &Firewall) -> TableContents {
    let mut table = TableContents::default();
    table
        .counters
        .extend([LOCAL_INJECTION, STRAY].map(String::from));
    if firewall.layout == FirewallLayout::Current {
        table.counters.insert(RuleDrop::ShapedCopy.name().into());
    }
    VTEPS.add_to(&mut table, &firewall.local_vteps);
    table.add_chain(
        "prerouting",
        filter(Hook::PREROUTING, PRIORITY),
        prerouting_rules(firewall),
    );
    table.add_chain(
        "output",
        filter(Hook::OUTPUT, PRIORITY),
        output_rules(firewall),
    );
    if firewall.shared.is_some_and(|shared| shared.encrypted) {
        table.counters.insert(CLEARTEXT.to_owned());
        let cleartext = rule().input(REENTRY_DEVICE).will_be_encrypted(false);
        let cleartext =
            count_and_drop(cleartext, CLEARTEXT).comment("what re-enters leaves encrypted");
        table.add_chain(FORWARD, filter(Hook::FORWARD, PRIORITY), [cleartext]);
    }
    table
}

/// Whether the prerouting chain has the arrangement that release 0.5 introduced.
fn has_layout_of_0_5(firewall: &Firewall) -> bool {
    firewall.layout >= FirewallLayout::V0_6
}

/// Every packet that the host receives or forwards passes these rules. Comparing a device name and
/// looking up a set are their most expensive steps, so other traffic meets as few as possible.
fn prerouting_rules(firewall: &Firewall) -> Vec<RuleBuilder> {
    let mut rules = esp_rules(firewall, Side::Destination, RECEIVED_ESP_COMMENT);
    // An upper device takes every frame from its lower device, but leaves it a copy of each
    // multicast frame. The copies are expected, so they are not counted as stray packets.
    let from_endpoint = rule().input(&format!("{ENDPOINT_PREFIX}*"));
    let from_endpoint = match firewall.layout {
        FirewallLayout::Current => from_endpoint.drop_as(RuleDrop::ShapedCopy),
        _ => from_endpoint.discard(),
    };
    let guard = (firewall.guards_endpoints).then(|| from_endpoint.comment(ENDPOINT_COMMENT));
    if has_layout_of_0_5(firewall) {
        rules.extend(guard);
        rules.extend(untracked_vxlan_rules(firewall));
        rules.push(rule().input(DEVICE_PATTERN).negated().accept());
        rules.extend(stray_rules(firewall));
    } else {
        rules.extend(stray_rules(firewall));
        rules.extend(guard);
        rules.extend(untracked_vxlan_rules(firewall));
    }
    rules
}

/// The BPF programs on these devices consume every packet. While a program is not attached, for
/// example during startup or shutdown, an outsider's VXLAN payload would otherwise reach the host's
/// IP stack.
fn stray_rules(firewall: &Firewall) -> impl Iterator<Item = RuleBuilder> {
    let mut devices = vec![GRO_DEVICE, HOP_DEVICE, XFRM_DEVICE];
    devices.extend((firewall.layout != FirewallLayout::V0_3).then_some(DATAGRAM_DEVICE));
    devices.extend(firewall.shared.map(|_| SHARED_GRO_DEVICE));
    devices.into_iter().map(|device| {
        let stray = count_and_drop(rule().input(device), STRAY);
        stray.comment("devices of the overlay hand nothing to the host")
    })
}

fn untracked_vxlan_rules(firewall: &Firewall) -> Vec<RuleBuilder> {
    let mut rules = Vec::new();
    let is_current = has_layout_of_0_5(firewall);
    for (family, vteps) in VTEPS.0 {
        let mut local_vteps = firewall.local_vteps.iter();
        if is_current && !local_vteps.any(|it| Family::from_address(*it) == family) {
            continue;
        }
        let vtep = |start: RuleBuilder, side| start.address(family, side).in_set(vteps);
        let vxlan = |side| {
            let matched = match is_current {
                true => vtep(to_port(rule(), firewall.port), side),
                false => to_port(vtep(rule(), side), firewall.port),
            };
            matched.then(Expression::NoTrack)
        };
        rules.push(vxlan(Side::Source).comment("re-entered packets"));
        rules.push(vxlan(Side::Destination).comment("received VXLAN"));
        if firewall.layout == FirewallLayout::V0_3 {
            let esp = untracked_esp(vtep(rule(), Side::Destination));
            rules.push(esp.comment(RECEIVED_ESP_COMMENT));
        }
    }
    rules
}

fn output_rules(firewall: &Firewall) -> Vec<RuleBuilder> {
    let mut rules = esp_rules(firewall, Side::Source, SENT_ESP_COMMENT);
    let vxlan = || to_port(rule(), firewall.port).comment(INJECTION_COMMENT);
    match firewall.shared {
        None if firewall.layout >= FirewallLayout::V0_7 => {
            rules.push(count_and_drop(vxlan().unless_restored(), LOCAL_INJECTION));
        }
        None => rules.push(count_and_drop(vxlan(), LOCAL_INJECTION)),
        // Match only VTEP source addresses, because XFRM uses the overlay's SAs only for them.
        // `underlay_audit` handles packets with another local address or a spoofed source.
        Some(SharedFirewall { mark, .. }) => rules.extend(VTEPS.0.map(|(family, vteps)| {
            let from_vtep = vxlan().address(family, Side::Source).in_set(vteps);
            let masked = from_vtep.meta(MetaKey::MARK).and(mark.mask.to_ne_bytes());
            count_and_drop(masked.equals(mark.value.to_ne_bytes()), LOCAL_INJECTION)
        })),
    }
    for (family, vteps) in VTEPS.0 {
        let from_vtep = || rule().address(family, Side::Source).in_set(vteps);
        if firewall.layout == FirewallLayout::V0_3 {
            rules.push(untracked_esp(from_vtep()).comment(SENT_ESP_COMMENT));
        }
        // XFRM's own output also traverses this hook, so injection by local processes cannot be
        // dropped here and is left to `underlay_audit`. No inbound rule is needed, because
        // `underlay_rx` converts received ESP in UDP to plain ESP.
        if let Some(port) = firewall.esp_in_udp_port {
            let untracked = to_port(from_vtep(), port).then(Expression::NoTrack);
            rules.push(untracked.comment(SENT_ESP_IN_UDP_COMMENT));
        }
    }
    rules
}

/// Returns the first rules of a chain. ESP is most of the traffic, and no other rule applies to it.
fn esp_rules(firewall: &Firewall, side: Side, comment: &str) -> Vec<RuleBuilder> {
    if firewall.layout == FirewallLayout::V0_3 {
        return Vec::new();
    }
    // Most received packets are for a VTEP address, so the protocol excludes them sooner.
    let start = match (firewall.layout, side) {
        (FirewallLayout::Current, Side::Destination) => rule().protocol(ESP),
        _ => rule(),
    };
    let vteps = firewall.local_vteps.iter();
    let untracked = vteps.map(|vtep| untracked_esp(start.clone().address_is(side, *vtep)));
    untracked.map(|it| it.accept().comment(comment)).collect()
}

fn untracked_esp(start: RuleBuilder) -> RuleBuilder {
    start.protocol(ESP).then(Expression::NoTrack)
}

fn to_port(start: RuleBuilder, port: u16) -> RuleBuilder {
    start
        .port(UDP, Side::Destination)
        .equals(port.to_be_bytes())
}

fn count_and_drop(start: RuleBuilder, counter: &str) -> RuleBuilder {
    start
        .then(Expression::NamedCounter(counter.to_owned()))
        .discard()
}

/// Reconstructs the firewall state from the installed table. [`Firewall::accepts`] and
/// [`Firewall::esp_from`] stay empty, because they are stored in other tables.
pub(super) fn parse(table: &TableContents) -> Firewall {
    let find = |comment: &str| {
        table
            .rules()
            .find(|it| it.comment.as_deref() == Some(comment))
    };
    let injection = find(INJECTION_COMMENT);
    let mut firewall = Firewall {
        port: injection.and_then(destination_port).unwrap_or(0),
        esp_in_udp_port: find(SENT_ESP_IN_UDP_COMMENT).and_then(destination_port),
        local_vteps: VTEPS.addresses(table),
        shared: injection.and_then(packet_mark).map(|mark| SharedFirewall {
            mark,
            encrypted: table.chain(FORWARD).is_some(),
        }),
        guards_endpoints: find(ENDPOINT_COMMENT).is_some(),
        ..Firewall::default()
    };
    let Some(found) = table.difference(&contents(&firewall)) else {
        return firewall;
    };
    for layout in [
        FirewallLayout::V0_7,
        FirewallLayout::V0_6,
        FirewallLayout::V0_4,
        FirewallLayout::V0_3,
    ] {
        let earlier = Firewall {
            layout,
            ..firewall.clone()
        };
        if table.difference(&contents(&earlier)).is_none() {
            return earlier;
        }
    }
    firewall.altered = Some(format!("the nftables table inet overlay {found}"));
    firewall
}

fn destination_port(rule: &Rule) -> Option<u16> {
    rule.expressions.windows(2).find_map(|pair| match pair {
        [
            Expression::Payload {
                header: Header::TRANSPORT,
                ..
            },
            Expression::Compare { value, .. },
        ] => Some(u16::from_be_bytes(*value.first_chunk()?)),
        _ => None,
    })
}

pub(super) fn packet_mark(rule: &Rule) -> Option<PacketMark> {
    rule.expressions.windows(2).find_map(|pair| match pair {
        [
            Expression::Bitwise { mask, .. },
            Expression::Compare { value, .. },
        ] => Some(PacketMark {
            value: u32::from_ne_bytes(*value.first_chunk()?),
            mask: u32::from_ne_bytes(*mask.first_chunk()?),
        }),
        _ => None,
    })
}

/// Extracts the drop counters from the tables' stateful objects.
pub(super) fn parse_counters(objects: &[NamedObject]) -> Option<FirewallCounters> {
    let count = |name| PacketCounter::find(objects, name);
    Some(FirewallCounters {
        local_injection: count(LOCAL_INJECTION)?,
        stray: count(STRAY)?,
        cleartext: count(CLEARTEXT),
        by_rule: drops::parse_counters(objects),
    })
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

    #[test]
    fn firewall_table_round_trips() {
        let mark = PacketMark {
            value: 0x6000_00a7,
            mask: 0xf000_00ff,
        };
        let shared = |encrypted| Some(SharedFirewall { mark, encrypted });
        for firewall in [
            firewall(),
            Firewall {
                esp_in_udp_port: Some(4500),
                ..firewall()
            },
            Firewall {
                shared: shared(false),
                ..firewall()
            },
            Firewall {
                shared: shared(true),
                ..firewall()
            },
            Firewall {
                guards_endpoints: true,
                ..firewall()
            },
            Firewall {
                local_vteps: [[10, 0, 0, 1].into()].into(),
                ..firewall()
            },
        ] {
            assert_eq!(parse(&contents(&firewall)), firewall);
        }
    }

    #[test]
    fn firewall_tables_from_earlier_releases_are_recognized() {
        for layout in [
            FirewallLayout::V0_7,
            FirewallLayout::V0_6,
            FirewallLayout::V0_4,
            FirewallLayout::V0_3,
        ] {
            let firewall = Firewall {
                layout,
                guards_endpoints: layout == FirewallLayout::V0_7,
                ..firewall()
            };
            assert_eq!(parse(&contents(&firewall)), firewall);
        }
    }

    #[test]
    fn device_pattern_matches_every_device_with_a_stray_rule() {
        let prefix = DEVICE_PATTERN.trim_end_matches('*');
        for device in [
            GRO_DEVICE,
            HOP_DEVICE,
            XFRM_DEVICE,
            DATAGRAM_DEVICE,
            SHARED_GRO_DEVICE,
        ] {
            assert!(device.starts_with(prefix), "{device}");
        }
    }

    fn alteration(change: impl FnOnce(&mut TableContents)) -> String {
        let mut table = contents(&firewall());
        change(&mut table);
        parse(&table).altered.expect("the change is detected")
    }

    #[test]
    fn every_object_removed_from_firewall_table_is_detected() {
        let intact = contents(&firewall());
        for (chain, (_, rules)) in intact.chains.iter().enumerate() {
            alteration(|table| drop(table.chains.remove(chain)));
            for index in 0..rules.len() {
                alteration(|table| drop(table.chains[chain].1.remove(index)));
            }
        }
        for name in intact.sets.keys() {
            alteration(|table| table.sets.retain(|it, _| it != name));
        }
        for name in &intact.counters {
            alteration(|table| table.counters.retain(|it| it != name));
        }
    }

    #[test]
    fn added_and_reordered_rules_are_detected() {
        let added = alteration(|table| table.chains[1].1.push(rule().accept().build("output")));
        assert!(added.contains("has an unexpected rule"), "{added}");
        alteration(|table| table.chains[1].1.swap(0, 2));
    }

    #[test]
    fn changed_chain_priority_is_detected() {
        let changed = alteration(|table| table.chains[1].0.base = filter(Hook::OUTPUT, 0));
        assert!(changed.contains("has a changed chain output"), "{changed}");
    }
}
