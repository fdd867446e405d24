//! Keeps each connection with the LAN of another host on the path that it started on.
//!
//! - A host that routes the LAN may also reach it through an uplink, as in a VPC. `bypass` keeps those
//!   connections off the gateway.
//! - A host that does not route the LAN can still get requests through the router. `answers` returns
//!   the replies to that router.
//!
//! The routing rules select the host's own packets by their source address where that is safe. Unlike
//! a mark, such a rule passes `rp_filter` without a sysctl, and the firewall's output chains see the
//! real device. The gateway table marks the remaining packets, as [`LanReplies`] specifies.

mod answers;
mod bypass;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

pub(super) use self::bypass::detour;
use super::{inputs::Inputs, owned_egress};
use crate::{
    objects::{
        Objects, lan_replies::LanReplies, routing_rule::RoutingRule, subnet_filter::LanBypass,
    },
    routing::Gateway,
    unreachable::lan_fallbacks,
};

/// The mark of a packet that the host routes as if no other host had announced the packet's
/// destination. It uses the bits of [`owned_egress::MARK_MASK`].
pub const BYPASS_MARK: u32 = 0x4c00_0000;

/// Adds the objects that [`detour`] does not add. `gateways` are those of the gateway table.
pub(super) fn compile(
    inputs: Inputs<'_>,
    gateways: &[Gateway],
    rules: &mut Vec<RoutingRule>,
    objects: &mut Objects,
) -> (LanReplies, LanBypass) {
    let (routing, underlay) = (&inputs.desired.routing, inputs.underlay);
    let mut lans = LanReplies::default();
    for (lan, network) in lan_fallbacks(routing, &underlay.owned_subnet_conflicts) {
        let is_in_network = |it: &&Gateway| {
            routing
                .connected_subnets(it)
                .any(|it| it.contains(&network))
        };
        if let Some(gateway) = gateways.iter().find(is_in_network) {
            lans.routed.insert(lan);
            lans.bridged
                .extend(gateway.forwards_bridges().then_some(lan));
        }
    }
    let is_tracked = underlay.has_foreign_nat
        || (gateways.iter()).any(|it| it.forwards() || it.forwards_bridges());
    lans.unrouted = answers::compile(inputs, &lans.routed, rules, objects);
    if lans.is_empty() {
        return Default::default();
    }
    lans.is_tracked = is_tracked;
    lans.finds_sockets = underlay.features.nft_socket;
    for uplinks in underlay.uplinks.values() {
        let own_marks = [BYPASS_MARK, owned_egress::MARK];
        lans.has_mark_conflict |= !own_marks.into_iter().all(|it| uplinks.ignores_mark(it));
        let tested = uplinks.tested_marks.iter();
        let affected = tested.filter(|(_, mask)| mask & owned_egress::MARK_MASK != 0);
        (lans.foreign_marks).extend(affected.map(|(value, mask)| (value & mask, *mask)));
    }
    if is_tracked {
        bypass::validate_marks(underlay, &lans.routed, objects);
    }
    let connected = gateways.iter().flat_map(|it| routing.connected_subnets(it));
    let overlay = BTreeSet::from_iter(connected);
    let filter = LanBypass {
        sources: bypass::sources(routing, underlay, &lans.routed),
        lans: lans.routed.clone(),
        unrouted: lans.unrouted.clone(),
        overlay,
        has_foreign_nat: underlay.has_foreign_nat,
    };
    (lans, filter)
}
