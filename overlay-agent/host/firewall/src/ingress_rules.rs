//! Keeps the connections to the published ports of overlay services out of Docker's ingress network.

use overlay_dataplane::{
    engine_bridge::ENGINE_BRIDGE, firewall::rule_drop::RuleDrop, objects::GatewayTable,
};
use overlay_nftables::{
    CtKey, Expression, Hook, Register, RuleBuilder, Side::Destination, TableContents,
};

use super::{
    conditions::{Conditions as _, DNAT, filter, rule},
    drops::Drops as _,
};

/// The bit of `ct state new`.
const NEW: u32 = 1 << 3;

/// The postrouting hook sees both the packets that Docker has translated and those of its proxy. A
/// packet that is dropped there leaves no conntrack entry, so its retransmission can use the routing
/// mesh. Established connections pass, because Docker serves a service's ports until its migration.
pub(super) fn add_chain(contents: &mut TableContents, table: &GatewayTable) {
    let Some(closed) = &table.closed_ingress else {
        return;
    };
    let rules = closed.ports.iter().map(|port| {
        let range = port.host_ports();
        let (first, last) = (range.first().get(), range.last().get());
        let to_port = |start: RuleBuilder| {
            start
                .port(port.protocol.number(), Destination)
                .between(first, last)
        };
        let original_port = Expression::Ct {
            key: CtKey::DESTINATION_PORT,
            direction: Some(0),
            to: Register::FIRST,
        };
        let to_balancer = match closed.balancer {
            Some(address) => to_port(rule().address_is(Destination, address.into())),
            // Docker reserves the host port for the service, so it translates that port to no other
            // container on the bridge.
            None => to_port(rule())
                .then(original_port)
                .between(first, last)
                .with_status(DNAT),
        };
        to_balancer
            .output(ENGINE_BRIDGE)
            .ct(CtKey::STATE)
            .and(NEW.to_ne_bytes())
            .differs_from([0; 4])
            .unless_restored()
            .drop_as(RuleDrop::PortNotOpened)
    });
    contents.add_chain("docker_ingress", filter(Hook::POSTROUTING, 0), rules);
}
