//! The table `inet overlay_flows`, whose flowtable caches the route, XFRM policy and SA of
//! encapsulated packets that re-enter the host's IP stack through `ovl-in`. Later packets for the
//! same key slot and SA lane skip the firewall and the XFRM lookups.
//!
//! This table is only an optimization, so it is separate from `inet overlay`, which is needed to
//! keep unencrypted packets from leaving the host. The agent installs it only on a kernel that
//! passes [`super::probe_flow_table`].

use overlay_dataplane::objects::{FlowTable, REENTRY_DEVICE};
use overlay_ebpf::packet::flow::{FIRST_LANE_PORT, LAST_LANE_PORT};
use overlay_nftables::{CtKey, Expression, Flowtable, Hook, Register, Side, TableContents, UDP};
use overlay_primitives::address::family::Family;

use super::conditions::{Conditions as _, filter, nat, rule};

pub(super) const NAME: &str = "overlay_flows";
/// The conntrack zone of the packets that re-enter the IP stack through `ovl-in`. It separates them
/// from the host's own connections.
pub const ZONE: u16 = 0x6f76;

const FLOWS: &str = "flows";
pub(super) const ZONE_COMMENT: &str = "known by slot and lane";

/// Compares the installed table with the expected objects.
pub(super) fn parse(table: &TableContents) -> FlowTable {
    match table.difference(&contents(REENTRY_DEVICE)) {
        None => FlowTable::Installed,
        Some(difference) => FlowTable::Altered(difference),
    }
}

/// Returns the table's objects, with a flowtable for packets that arrive on `device`.
pub(super) fn contents(device: &str) -> TableContents {
    let mut table = TableContents::default();
    table.flowtables.push(Flowtable {
        name: FLOWS.to_owned(),
        priority: 0,
        devices: vec![device.to_owned()],
        flags: 0,
    });
    let port = rule().input(device).port(UDP, Side::Source);
    let reentered = port.between(FIRST_LANE_PORT, LAST_LANE_PORT);

    // Runs before `inet overlay`, whose `notrack` does not affect packets that already have a zone.
    let set_zone = reentered
        .clone()
        .constant(ZONE.to_ne_bytes())
        .set_ct(CtKey::ZONE);
    let rules = [set_zone.comment(ZONE_COMMENT)];
    table.add_chain("prerouting", filter(Hook::PREROUTING, -301), rules);

    // Runs after `inet overlay`, which drops packets that would not be encrypted.
    let offload = reentered
        .will_be_encrypted(true)
        .then(Expression::Offload(FLOWS.to_owned()));
    let rules = [offload.comment("remembered with its SA")];
    table.add_chain("forward", filter(Hook::FORWARD, -299), rules);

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
    fn flowtable_without_device_is_detected_as_altered() {
        let mut table = contents(REENTRY_DEVICE);
        assert_eq!(parse(&table), FlowTable::Installed);
        table.flowtables[0].devices.clear();
        let FlowTable::Altered(reason) = parse(&table) else {
            panic!("a flowtable without a device must count as altered");
        };
        assert!(reason.contains("flowtable"), "{reason}");
    }
}
