//! Gives the reply of a UDP server on all addresses the address that the request had.
//!
//! Without `IP_PKTINFO`, the route to a LAN selects the reply's source. If the request has arrived on the
//! other path, the client rejects that reply. The corrected source then selects the request's path.
//!
//! Anyone can forge a request on an uplink, so the rules change as little as possible:
//!
//! - The request must have passed the firewall, and must have found a socket on all addresses.
//! - The server's port must be below the ephemeral range, and the client's port within it. A client on
//!   this host thus keeps its path.
//! - The same client must not have used the route's own path with these ports.

use std::{collections::BTreeSet, time::Duration};

use ipnet::IpNet;
use overlay_dataplane::objects::lan_replies::LanReplies;
use overlay_nftables::{
    DataType, Expression, Hook, Register, RuleBuilder, Set, SetReference,
    Side::{self, Destination, Source},
    TableContents, UDP, Verdict,
};
use overlay_primitives::address::{family::Family, host_socket::FIRST_EPHEMERAL_PORT};

use crate::{
    conditions::{Conditions as _, any_gateway, filter, reroute, rule, with_subnets},
    routed_rules::of_family,
    udp_flows::{self, load_ports, server_side},
};

/// The time for which conntrack waits for a UDP reply.
const LIFETIME: Duration = Duration::from_secs(30);
const ROUTED_REQUEST: &str = "routed_udp_request";
const REPLY: &str = "udp_reply";
/// The server ports with a flow that did not fit into [`Sets::routed`].
const BUSY_PORTS: &str = "udp_busy_ports";

/// The sets of one IP family. A flow is `CLIENT_ADDRESS . CLIENT_PORT . SERVER_PORT`.
struct Sets {
    family: Family,
    /// The flows on the path of the host's route.
    routed: &'static str,
    /// The flows whose requests arrive on the other path.
    requests: &'static str,
    /// Maps the two ports of each of the `requests` to the server's address. nft 1.0.6 crashes when it
    /// loads a saved rule that updates a map with a longer key.
    addresses: &'static str,
}

const SETS: [Sets; 2] = [
    Sets {
        family: Family::V4,
        routed: "udp_routed4",
        requests: "udp_requests4",
        addresses: "udp_addresses4",
    },
    Sets {
        family: Family::V6,
        routed: "udp_routed6",
        requests: "udp_requests6",
        addresses: "udp_addresses6",
    },
];

/// `overlay` are the gateways' subnets.
pub(super) fn add_chains(
    contents: &mut TableContents,
    lans: &LanReplies,
    overlay: &BTreeSet<IpNet>,
) {
    let (mut input, mut output) = (Vec::new(), Vec::new());
    let (mut requests, mut replies) = (Vec::new(), Vec::new());
    for sets in &SETS {
        let (family, overlay) = (sets.family, of_family(overlay, sets.family));
        sets.add_to(contents);
        for (subnets, is_routed) in [(&lans.routed, true), (&lans.unrouted, false)] {
            let subnets = of_family(subnets, family);
            let negate_if = |it: RuleBuilder, negate: bool| if negate { it.negated() } else { it };
            for request in with_subnets(rule(), Source, &subnets) {
                let request = with_client_on(request, Source).input(&any_gateway());
                input.push(goto(negate_if(request.clone(), !is_routed), ROUTED_REQUEST));
                input.push(sets.record(negate_if(request, is_routed)));
            }
            for reply in with_subnets(rule(), Destination, &subnets) {
                let sourced = with_subnets(with_client_on(reply, Destination), Source, &overlay);
                output
                    .extend((sourced.into_iter()).map(|it| goto(negate_if(it, !is_routed), REPLY)));
            }
        }
        let routed = |client| sets.flow(rule(), client).then(update(sets.routed)).accept();
        requests.push(routed(Source));
        replies.extend([sets.correct_source(), routed(Destination)]);
    }
    // A rule that updates a full set ends before its verdict.
    requests.push(rule().port(UDP, Destination).then(update(BUSY_PORTS)));
    replies.push(rule().port(UDP, Source).then(update(BUSY_PORTS)));
    contents.add_set(dynamic_set(BUSY_PORTS, DataType::PORT, None));
    contents.add_chain(ROUTED_REQUEST, None, requests);
    contents.add_chain(REPLY, None, replies);
    contents.add_chain("udp_requests", filter(Hook::INPUT, 9000), input);
    // Connection tracking must see the corrected source.
    contents.add_chain("udp_replies", reroute(-320), output);
}

impl Sets {
    fn add_to(&self, contents: &mut TableContents) {
        let (address, port) = (DataType::address(self.family), DataType::PORT);
        let flow = udp_flows::key_type(self.family);
        let ports = DataType::concatenate(&[port, port]);
        contents.add_set(dynamic_set(self.routed, flow, None));
        contents.add_set(dynamic_set(self.requests, flow, None));
        contents.add_set(dynamic_set(self.addresses, ports, Some(address)));
    }

    fn flow(&self, start: RuleBuilder, client: Side) -> RuleBuilder {
        udp_flows::load_key(start, self.family, client)
    }

    fn record(&self, request: RuleBuilder) -> RuleBuilder {
        let served = request.local(Destination).for_wildcard_socket();
        let recorded = self.flow(served, Source).then(update(self.requests));
        let address = load_ports(recorded, Source, 0).address(self.family, Destination);
        address.at_word(4).then(Expression::UpdateMap {
            key: Register::FIRST,
            value: Register::SECOND,
            set: self.addresses.to_owned(),
            timeout_millis: LIFETIME.as_millis() as u64,
        })
    }

    fn correct_source(&self) -> RuleBuilder {
        let requested = self.flow(rule(), Destination).in_set(self.requests);
        let only_requested = self
            .flow(requested, Destination)
            .in_set(self.routed)
            .negated();
        let known = only_requested
            .port(UDP, Source)
            .in_set(BUSY_PORTS)
            .negated();
        let address = Expression::Lookup {
            from: Register::FIRST,
            set: SetReference::Named(self.addresses.to_owned()),
            is_inverted: false,
            to: Some(Register::FIRST),
        };
        let replace = Expression::SetSource {
            is_ipv6: self.family == Family::V6,
            from: Register::FIRST,
        };
        let ports = load_ports(known.unless_restored(), Destination, 0);
        ports.then(address).then(replace).accept()
    }
}

fn with_client_on(start: RuleBuilder, client: Side) -> RuleBuilder {
    let to_server = (start.port(UDP, server_side(client))).between(1, FIRST_EPHEMERAL_PORT - 1);
    (to_server.port(UDP, client)).between(FIRST_EPHEMERAL_PORT, u16::MAX)
}

fn dynamic_set(name: &str, key: DataType, value: Option<DataType>) -> Set {
    Set {
        name: name.to_owned(),
        flags: Set::DYNAMIC | value.map_or(0, |_| Set::MAP),
        key,
        value,
        elements: [].into(),
    }
}

fn update(set: &str) -> Expression {
    crate::drops::update(set, LIFETIME)
}

fn goto(start: RuleBuilder, chain: &str) -> RuleBuilder {
    start.verdict(Verdict::Goto(chain.into()))
}
