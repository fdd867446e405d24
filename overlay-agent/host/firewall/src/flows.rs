//! The table `inet overlay_flows`, whose flowtable caches the route, XFRM policy and SA of
//! encapsulated packets that re-enter the host's IP stack through `ovl-in` or `lo`. Later packets for
//! the same key slot and SA lane skip the firewall and the XFRM lookups.
//!
//! This table is only an optimization, so it is separate from `inet overlay`, which is needed to
//! keep unencrypted packets from leaving the host. The agent installs it only on a kernel that
//! passes [`super::probe_flow_table`].

use overlay_dataplane::{
    firewall::rule_drop::RuleDrop,
    loopback::LOOPBACK_DEVICE,
    objects::{FlowTable, REENTRY_DEVICE},
};
use overlay_ebpf::packet::flow::{FIRST_LANE_PORT, LAST_LANE_PORT};
use overlay_nftables::{
    CtKey, Expression, Flowtable, Hook, MetaKey, Register, Side, TableContents, UDP,
};
use overlay_primitives::address::family::Family;

use super::{
    conditions::{Conditions as _, filter, nat, rule},
    drops::Drops as _,
    table::packet_mark,
};

pub(super) const NAME: &str = "overlay_flows";
/// The conntrack zone of the packets that re-enter the IP stack. It separates them
/// from the host's own connections.
pub const ZONE: u16 = 0x6f76;

const FLOWS: &str = "flows";
/// This name proves that a flushed table is the overlay's, which the device `lo` does not.
pub(super) const LOOPBACK_FLOWS: &str = "overlay_loopback";
/// On `lo`, a flow is offloaded only after the host's chains have accepted it. Otherwise, a chain that
/// drops packets from `lo` would drop the first packet of each flow without being noticed.
const LAST_PRIORITY: i32 = 30_000;
pub(super) const ZONE_COMMENT: &str = "known by slot and lane";

/// Compares the installed table with the expected objects.
pub(super) fn parse(table: &TableContents) -> FlowTable {
    let expected = match table.rules().find_map(packet_mark) {
        Some(mark) => FlowTable::OnLoopback(mark),
        None => FlowTable::Installed,
    };
    let difference = table.difference(&contents(&expected));
    difference.map_or(expected, FlowTable::Altered)
}

/// Returns the table's objects.
pub(super) fn contents(desired: &FlowTable) -> TableContents {
    let (name, device, priority, ours) = match desired {
        // The mark is the cheapest test, and all of the host's loopback packets meet this rule.
        FlowTable::OnLoopback(mark) => {
            let masked = rule().meta(MetaKey::MARK).and(mark.mask.to_ne_bytes());
            let marked = masked.equals(mark.value.to_ne_bytes());
            (LOOPBACK_FLOWS, LOOPBACK_DEVICE, LAST_PRIORITY, marked)
        }
        // The priority follows that of `inet overlay`, which drops packets that would not be encrypted.
        _ => (FLOWS, REENTRY_DEVICE, -299, rule()),
    };
    let mut table = TableContents::default();
    table.flowtables.push(Flowtable {
        name: name.to_owned(),
        priority: 0,
        devices: vec![device.to_owned()],
        flags: 0,
    });
    let from_lane = |start: overlay_nftables::RuleBuilder| {
        let port = start.input(device).port(UDP, Side::Source);
        port.between(FIRST_LANE_PORT, LAST_LANE_PORT)
    };
    let reentered = from_lane(ours);

    // Runs before `inet overlay`, whose `notrack` does not affect packets that already have a zone.
    let set_zone = reentered
        .clone()
        .constant(ZONE.to_ne_bytes())
        .set_ct(CtKey::ZONE);
    let rules = [set_zone.comment(ZONE_COMMENT)];
    table.add_chain("prerouting", filter(Hook::PREROUTING, -301), rules);

    let offload = reentered
        .will_be_encrypted(true)
        .then(Expression::Offload(name.to_owned()));
    let mut rules = vec![offload.comment("remembered with its SA")];
    if device == LOOPBACK_DEVICE {
        table
            .counters
            .insert(RuleDrop::LoopbackCleartext.name().into());
        // On a shared port, the block policy misses a packet that has lost its mark.
        let cleartext = from_lane(rule()).will_be_encrypted(false).unless_restored();
        rules.push(
            cleartext
                .drop_as(RuleDrop::LoopbackCleartext)
                .comment("what re-enters leaves encrypted"),
        );
    }
    table.add_chain("forward", filter(Hook::FORWARD, priority), rules);

    // Runs before the host's own NAT (priority 100), which would rewrite the source address.
    let rules = [Family::V4, Family::V6].map(|family| {
        let in_zone = rule().ct(CtKey::ZONE).equals(ZONE.to_ne_bytes());
        let snat = Expression::Nat {
            is_source: true,
            family: family.into(),
            address: Register::FIRST,
            port: None,
        };
        in_zone
            .address(family, Side::Source)
            .then(snat)
            .comment("keeps its address")
    });
    table.add_chain("postrouting", nat(Hook::POSTROUTING, 99), rules);
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flowtable_on_loopback_is_recognized_with_its_mark() {
        let (value, mask) = (0x6000_00a7, 0xf000_00ff);
        let table = FlowTable::OnLoopback(overlay_dataplane::objects::PacketMark { value, mask });
        assert_eq!(parse(&contents(&table)), table);
    }

    #[test]
    fn flowtable_without_device_is_detected_as_altered() {
        let mut table = contents(&FlowTable::Installed);
        assert_eq!(parse(&table), FlowTable::Installed);
        table.flowtables[0].devices.clear();
        let FlowTable::Altered(reason) = parse(&table) else {
            panic!("a flowtable without a device must count as altered");
        };
        assert!(reason.contains("flowtable"), "{reason}");
    }
}
