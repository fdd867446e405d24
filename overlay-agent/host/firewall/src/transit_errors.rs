//! Lets a LAN's router forward the "packet too big" errors from the hops between itself and that LAN.
//!
//! Path MTU discovery needs these errors. A hop sends them from a transit address, and the BPF programs
//! let the router use only the LAN's addresses. Each error therefore gets the address of the machine in
//! the LAN.

use overlay_dataplane::{endpoint_name::gateway_name, objects::GatewayTable, routing::Gateway};
use overlay_nftables::{
    Expression, Header, Hook, Register, RuleBuilder,
    Side::{Destination, Source},
    TableContents,
};
use overlay_primitives::address::family::Family;

use super::{
    conditions::{Conditions as _, any_gateway, filter, rule},
    routed_rules::{connection_in, of_family, original_address},
};

/// The protocol, the type and the code of the messages that report a path MTU.
const MESSAGES: [(Family, u8, [u8; 2]); 2] = [(Family::V4, 1, [3, 4]), (Family::V6, 58, [2, 0])];

/// Matches the errors about connections with the LANs of `gateway`. Each rule comes with the
/// expression that loads the address of the machine in the LAN.
fn errors(gateway: &Gateway) -> Vec<(Family, RuleBuilder, Expression)> {
    let (lans, mut rules) = (&gateway.lans.own, Vec::new());
    for (family, protocol, [kind, code]) in MESSAGES {
        let message = rule().family(family).protocol(protocol);
        let message = message.payload(Header::TRANSPORT, 0, 1).equals([kind]);
        let message = message.payload(Header::TRANSPORT, 1, 1).equals([code]);
        let error = message.related().input(&any_gateway()).negated();
        for (start, side) in [
            (error.clone().reply(), Destination),
            (error.original(), Source),
        ] {
            rules.extend(connection_in(start, family, side, lans).map(|it| {
                let lans = Vec::from_iter(of_family(lans, family));
                let outside = it.address(family, Source).in_subnets(&lans).negated();
                (family, outside, original_address(family, side))
            }));
        }
    }
    rules
}

/// Returns the rules that admit the errors into the network. They must follow connection tracking.
pub(super) fn admissions(gateway: &Gateway) -> impl Iterator<Item = RuleBuilder> {
    errors(gateway).into_iter().map(|it| it.1.accept())
}

/// Returns the rules that forward the errors to the gateway.
pub(super) fn forward(gateway: &Gateway) -> impl Iterator<Item = RuleBuilder> {
    let device = gateway_name(gateway.vni);
    (errors(gateway).into_iter()).map(move |it| it.1.output(&device).accept())
}

pub(super) fn add_chain(contents: &mut TableContents, table: &GatewayTable) {
    let mut rules = Vec::new();
    for gateway in &table.gateways {
        rules.extend(errors(gateway).into_iter().map(|(family, error, machine)| {
            let forwarded = error
                .output(&gateway_name(gateway.vni))
                .local(Source)
                .negated();
            forwarded.then(machine).then(Expression::SetSource {
                is_ipv6: family == Family::V6,
                from: Register::FIRST,
            })
        }));
    }
    if !rules.is_empty() {
        // The chain follows NAT.
        contents.add_chain(
            "adopt_transit_errors",
            filter(Hook::POSTROUTING, 110),
            rules,
        );
    }
}
