//! Compiles the routes that send a peer's encrypted packets the same way as its control traffic.
//!
//! The kernel routes an ESP packet by the peer's VTEP, and a BPF program writes the real destination
//! only afterwards. Behind NAT, the VTEP is a stand-in that no rule of the administrator names. For a
//! relayed peer, the route to the VTEP may be the broken one. Such a VTEP therefore gets a copy of the
//! route to the real destination, in a table that only the overlay's encrypted packets use.

use std::net::IpAddr;

use overlay_primitives::{address::family::Family, shared_map::SharedMap};

use super::inputs::Inputs;
use crate::objects::{
    MarkAction, MarkRule, Neighbour, Objects, TableNextHop, TableRoute, routing_rule::MAIN_PRIORITY,
};

pub const TABLE: u32 = 28_501;

/// `next_hops` has an entry for each VTEP that needs a route.
pub(super) fn compile(
    Inputs { desired, underlay }: Inputs<'_>,
    next_hops: &SharedMap<IpAddr, Neighbour>,
    objects: &mut Objects,
) {
    let mark = &desired.settings.mark;
    for (&vtep, hop) in next_hops {
        let family = Family::from_address(vtep);
        // A fixed low priority would disturb wg-quick, as `subnet_rules` explains.
        let first = underlay.first_rule_priority.get(&family);
        objects.mark_rules.insert(MarkRule {
            family,
            priority: first.unwrap_or(&MAIN_PRIORITY) - 1,
            mark: mark.value,
            mask: mark.fixed_mask(),
            action: MarkAction::Lookup {
                table: TABLE,
                suppress_length: None,
            },
        });
        let route = TableRoute {
            table: TABLE,
            to: vtep.into(),
        };
        let hop = TableNextHop {
            device: hop.device.clone(),
            via: Some(hop.address),
        };
        objects.table_routes.insert(route, hop);
    }
}
