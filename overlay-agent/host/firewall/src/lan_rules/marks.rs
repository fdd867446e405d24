//! Marks the packets that need another route to a LAN than the main table has.
//!
//! The address that a LAN's machine sees identifies the path of a connection, because the peers accept only
//! overlay addresses and those of this host's own LANs. The rules thus also classify the connections that
//! are older than the LAN's route. Only an address in an own LAN needs a connection mark.
//!
//! A forwarded or received packet has the mark only while the kernel routes it, and while the
//! [subnet filter](crate::subnets) checks it.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    compile::{
        lan_replies::BYPASS_MARK,
        owned_egress::{MARK as ROUTER_MARK, MARK_MASK},
    },
    objects::{GatewayTable, lan_replies::LanReplies},
};
use overlay_nftables::{
    CtKey, Expression, Hook, MetaKey, Register, RuleBuilder,
    Side::{Destination, Source},
    TableContents, Verdict,
};
use overlay_primitives::address::family::Family;

use crate::{
    conditions::{
        Conditions as _, DNAT, REPLIED, any_gateway, filter, reroute, rule, with_subnets,
    },
    host_rules::from_guests,
    routed_rules::of_family,
};

const SELECT_PATH: &str = "select_lan_path";
const BYPASS: &str = "bypass_lan_route";
const TO_ROUTER: &str = "return_to_router";
/// The connection mark that keeps a forged packet from moving a connection out of the overlay.
const OVERLAY_CONNECTION: u32 = 0x4d00_0000;
/// `IPS_SRC_NAT`.
const SNAT: u32 = 1 << 4;
/// The bit of `ct state invalid`.
const INVALID: u32 = 1;
/// Follows DNAT and the usual chains that set marks, and precedes firewalld's reverse-path check.
const MARK_PRIORITY: i32 = 8;
/// Precedes the chains of other software.
const UNMARK_PRIORITY: i32 = -420;

/// `overlay` are the gateways' subnets.
pub(super) fn add_chains(
    contents: &mut TableContents,
    table: &GatewayTable,
    overlay: &BTreeSet<IpNet>,
) {
    let (lans, gateways) = (&table.lan_replies, any_gateway());
    let own = table.gateways.iter().flat_map(|it| &it.lans.own);
    let own: BTreeSet<IpNet> = own.copied().collect();
    let to_lans = |start, chain| goto(with_subnets(start, Destination, &lans.routed), chain);
    let (mut received, mut sent, mut marked) = (Vec::new(), Vec::new(), Vec::new());
    if !lans.routed.is_empty() {
        contents.add_chain(BYPASS, None, set_mark(lans, BYPASS_MARK));
        contents.add_chain(SELECT_PATH, None, select_path(table, overlay, &own));
        received.extend(to_lans(rule(), SELECT_PATH));
        received.extend(record_path(lans, &own));
        // A request needs the mark only for the reverse-path check.
        let requests = with_subnets(rule(), Source, &lans.routed).into_iter();
        received.extend(goto(
            requests.map(|it| it.input(&gateways).negated()),
            BYPASS,
        ));
        // A new connection that a routing rule has diverted has no overlay address either.
        sent.extend(to_lans(rule().output(&gateways), SELECT_PATH));
        let again = to_lans(forwarded(), SELECT_PATH);
        contents.add_chain("mark_for_filter", filter(Hook::POSTROUTING, -310), again);
        marked.push((BYPASS_MARK, &lans.routed));
    }
    if lans.is_tracked && !lans.unrouted.is_empty() {
        contents.add_chain(TO_ROUTER, None, set_mark(lans, ROUTER_MARK));
        let replies = [Family::V4, Family::V6].into_iter().flat_map(|family| {
            let [lans, overlay] = [&lans.unrouted, overlay].map(|all| of_family(all, family));
            let translated = with_subnets(rule().reply().with_status(DNAT), Destination, &lans);
            let translated = translated.into_iter();
            Vec::from_iter(
                translated.flat_map(|it| seen_address(&it, Direction::Original, &overlay)),
            )
        });
        let replies = goto(replies, TO_ROUTER);
        let to_unrouted = with_subnets(rule(), Destination, &lans.unrouted);
        sent.extend(replies.iter().cloned());
        received.extend(replies);
        received.extend(to_unrouted.into_iter().map(RuleBuilder::accept));
        let requests = with_subnets(rule(), Source, &lans.unrouted).into_iter();
        let requests = requests.map(|it| it.with_status(DNAT).input(&gateways));
        received.extend(goto(requests, TO_ROUTER));
        marked.push((ROUTER_MARK, &lans.unrouted));
    }
    if marked.is_empty() {
        return;
    }
    contents.add_chain(
        "mark_lan",
        filter(Hook::PREROUTING, MARK_PRIORITY),
        received,
    );
    contents.add_chain("mark_lan_output", reroute(MARK_PRIORITY), sent);
    for (name, hook, priority, sides) in [
        (
            "unmark_lan_input",
            Hook::INPUT,
            UNMARK_PRIORITY,
            &[Source][..],
        ),
        (
            "unmark_lan_forward",
            Hook::FORWARD,
            UNMARK_PRIORITY,
            &[Source, Destination],
        ),
        ("unmark_lan_output", Hook::POSTROUTING, -290, &[Destination]),
    ] {
        let mut rules = Vec::new();
        for &(mark, subnets) in &marked {
            for &side in sides {
                rules.extend(with_subnets(has_mark(rule(), mark), side, subnets));
            }
        }
        let cleared = rules.into_iter().map(|it| {
            let rest = it.meta(MetaKey::MARK).and((!MARK_MASK).to_ne_bytes());
            rest.set_meta(MetaKey::MARK)
        });
        contents.add_chain(name, filter(hook, priority), cleared);
    }
}

/// Returns the rules that send a packet for a routed LAN to [`BYPASS`], unless it belongs in the overlay.
fn select_path(
    table: &GatewayTable,
    overlay: &BTreeSet<IpNet>,
    own: &BTreeSet<IpNet>,
) -> Vec<RuleBuilder> {
    let lans = &table.lan_replies;
    let accepted = overlay | own;
    let bypass_unless = |start: RuleBuilder, direction, subnets| {
        let rules = seen_address(&start, direction, subnets).into_iter();
        goto(rules.map(RuleBuilder::negated), BYPASS)
    };
    let mut rules = Vec::new();
    if lans.is_tracked {
        if !own.is_empty() {
            rules.extend(goto([connection_mark(rule(), BYPASS_MARK)], BYPASS));
            rules.push(connection_mark(rule(), OVERLAY_CONNECTION).accept());
        }
        rules.extend(bypass_unless(
            rule().reply(),
            Direction::Original,
            &accepted,
        ));
        rules.push(rule().reply().accept());
        let replied = rule().with_status(REPLIED);
        let translated = replied.clone().with_status(SNAT);
        rules.extend(bypass_unless(replied.clone(), Direction::Reply, &accepted));
        rules.extend(bypass_unless(translated, Direction::Reply, overlay));
        // A guest's packet without a known connection can be a reply to a request from the overlay.
        let state = forwarded().ct(CtKey::STATE).and(INVALID.to_ne_bytes());
        let kept = [
            replied,
            rule().with_status(DNAT),
            state.differs_from([0; 4]),
            forwarded().opens_tcp().negated(),
        ];
        rules.extend(kept.map(RuleBuilder::accept));
    }
    // The remaining packets start a connection, or the host tracks none.
    let former = table.cluster_ip_rules.iter();
    let former = former.flat_map(|it| it.former_subnets.iter().copied());
    let senders = accepted.iter().copied().chain(former).collect();
    let mut kept = with_subnets(rule(), Source, &senders);
    kept.push(rule().input(&any_gateway()));
    kept.extend(with_subnets(
        from_guests(rule(), table),
        Destination,
        &lans.bridged,
    ));
    rules.extend(kept.into_iter().map(RuleBuilder::accept));
    rules.extend(goto([rule()], BYPASS));
    rules
}

/// Returns the rules that mark each connection of an address in an `own` LAN by the device on which its
/// first packet from a routed LAN has arrived.
fn record_path(lans: &LanReplies, own: &BTreeSet<IpNet>) -> Vec<RuleBuilder> {
    let mut packets = Vec::new();
    for family in [Family::V4, Family::V6] {
        let own = of_family(own, family);
        for start in with_subnets(rule(), Source, &of_family(&lans.routed, family)) {
            let request = start.clone().original();
            packets.extend(seen_address(&request, Direction::Original, &own));
            let replies = with_subnets(start.reply(), Destination, &own).into_iter();
            packets.extend(replies.map(|it| it.local(Destination)));
        }
    }
    let record = |start: RuleBuilder, mark| {
        let unmarked = connection_mark(start, 0);
        unmarked.ct(CtKey::MARK).or(mark).set_ct(CtKey::MARK)
    };
    let rules = packets.into_iter().flat_map(|it| {
        let from_overlay = it.clone().input(&any_gateway());
        [
            record(from_overlay, OVERLAY_CONNECTION),
            record(it, BYPASS_MARK),
        ]
    });
    rules.collect()
}

/// Returns the rules that add `mark`, unless that would override other software.
fn set_mark(lans: &LanReplies, mark: u32) -> Vec<RuleBuilder> {
    let foreign = lans.foreign_marks.iter().map(|(value, mask)| {
        let tested = rule().meta(MetaKey::MARK).and(mask.to_ne_bytes());
        tested.equals(value.to_ne_bytes()).accept()
    });
    let added = has_mark(rule(), 0).meta(MetaKey::MARK).or(mark);
    let added = (!lans.has_mark_conflict).then(|| added.set_meta(MetaKey::MARK));
    foreign.chain(added).collect()
}

/// The address pairs of a connection.
#[derive(Clone, Copy)]
enum Direction {
    Original = 0,
    Reply = 1,
}

/// Returns `start`, followed by `ct DIRECTION ip daddr { … }` or its like, once for each IP family in
/// `subnets`. In the direction in which a LAN's machine sends, that is the address which the machine sees.
fn seen_address(
    start: &RuleBuilder,
    direction: Direction,
    subnets: &BTreeSet<IpNet>,
) -> Vec<RuleBuilder> {
    // Each key matches only connections of its IP family.
    let keys = [
        (Family::V4, CtKey::DESTINATION_IPV4),
        (Family::V6, CtKey::DESTINATION_IPV6),
    ];
    let rules = keys.into_iter().filter_map(|(family, key)| {
        let subnets = Vec::from_iter(of_family(subnets, family));
        let load = Expression::Ct {
            key,
            direction: Some(direction as u8),
            to: Register::FIRST,
        };
        (!subnets.is_empty()).then(|| start.clone().then(load).in_subnets(&subnets))
    });
    rules.collect()
}

/// Tests the bits of the packet mark that are in [`MARK_MASK`].
pub(crate) fn has_mark(start: RuleBuilder, mark: u32) -> RuleBuilder {
    let field = start.meta(MetaKey::MARK).and(MARK_MASK.to_ne_bytes());
    field.equals(mark.to_ne_bytes())
}

fn connection_mark(start: RuleBuilder, mark: u32) -> RuleBuilder {
    let field = start.ct(CtKey::MARK).and(MARK_MASK.to_ne_bytes());
    field.equals(mark.to_ne_bytes())
}

fn forwarded() -> RuleBuilder {
    rule().meta(MetaKey::IIF).differs_from([0; 4])
}

fn goto(rules: impl IntoIterator<Item = RuleBuilder>, chain: &str) -> Vec<RuleBuilder> {
    let rules = rules.into_iter();
    rules
        .map(|it| it.verdict(Verdict::Goto(chain.into())))
        .collect()
}
