//! Defines, installs and observes the table `inet overlay_exit`. It handles the packets that the routing
//! rules of an [`ExitRouting`] cannot classify by their addresses.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ipnet::IpNet;
use overlay_dataplane::{
    objects::{ExitRouting, exit_routing::GUEST_MARK},
    underlay::KernelFeatures,
};
use overlay_nftables::{
    CtKey, Expression, Header, Hook, MetaKey, Register, RuleBuilder, Set,
    Side::{Destination, Source},
    TCP, TableContents, UDP, Verdict, octets,
};
use overlay_primitives::address::{
    bypass::BYPASS_MARK, family::Family, host_socket::FIRST_EPHEMERAL_PORT,
};

use super::{
    FirewallError, FirewallView,
    conditions::{Conditions as _, any_gateway, filter, nat, reroute, rule, with_subnets},
    drops, has_nft, udp_flows,
};

pub(super) const NAME: &str = "overlay_exit";
pub(super) const TRANSLATE: &str = "translate_for_host";
const FIXED_SOURCES: &str = "fixed_sources";
/// For each family, the set of `CLIENT_ADDRESS . CLIENT_PORT . SERVER_PORT`.
const CLIENTS: [(Family, &str); 2] = [(Family::V4, "udp_clients4"), (Family::V6, "udp_clients6")];
const CLIENT_LIFETIME: Duration = Duration::from_secs(120);
/// The conntrack zone of a UDP server's replies. In the zone of the request, masquerading would change
/// the server's port.
const REPLY_ZONE: u16 = 0x6f77;
/// The kinds of device that VPN clients create.
const VPN_KINDS: [&str; 5] = ["ovpn", "ovpn-dco", "tun", "wireguard", "xfrm"];

fn contents(exit: &ExitRouting) -> TableContents {
    let mut table = TableContents::default();
    add_reply_chains(&mut table, exit);
    if let Some(external) = &exit.external_bridges {
        // A guest's replies keep their path, and a packet without a connection gets the mark.
        let rules = [
            rule().reply().accept(),
            (from_guests(external).mark(0).local(Destination))
                .negated()
                .set_mark(GUEST_MARK),
        ];
        table.add_chain("mark_guests", filter(Hook::PREROUTING, 10_010), rules);
        let unmark = rule().mark(GUEST_MARK).set_mark(0);
        table.add_chain("unmark_guests", filter(Hook::FORWARD, -420), [unmark]);
    }
    let reply = rule().ct(CtKey::ZONE).equals(REPLY_ZONE.to_ne_bytes());
    let mut rules = vec![
        rule().output(&any_gateway()).accept(),
        reply.then(Expression::Masquerade),
    ];
    if !exit.fixed_sources.is_empty() {
        table.add_chain(FIXED_SOURCES, None, fixed_source_rules(&exit.fixed_sources));
        // A VPN's routing rule takes precedence over the route, and needs its own source address.
        rules.extend(VPN_KINDS.map(|kind| {
            let loaded = rule().meta(MetaKey::OIFKIND);
            loaded.equals(RuleBuilder::name(kind)).accept()
        }));
        // A connection that is older than its conntrack entry may be an inbound one.
        let flags = rule().protocol(TCP).payload(Header::TRANSPORT, 13, 1);
        rules.push(flags.and([0x12]).differs_from([0x02]).accept());
        let own = rule().not_loopback(MetaKey::OIF).local(Source);
        let senders = exit.external_bridges.iter().map(from_guests).chain([own]);
        rules.extend(senders.map(|it| it.mark(0).verdict(Verdict::Goto(FIXED_SOURCES.into()))));
    }
    table.add_chain(TRANSLATE, nat(Hook::POSTROUTING, 97), rules);
    table
}

fn from_guests(external: &BTreeSet<String>) -> RuleBuilder {
    let kind = rule().meta(MetaKey::IIFKIND);
    let bridged = kind.equals(RuleBuilder::name("bridge"));
    (external.iter()).fold(bridged, |it, device| it.input(device).negated())
}

/// Returns the replies of a UDP server on all addresses to the uplink. Without `IP_PKTINFO`, such a reply
/// gets the overlay address, and does not match the request's conntrack entry.
///
/// Anyone can forge a request. The rules ignore ephemeral ports, so a client on this host keeps its route.
fn add_reply_chains(table: &mut TableContents, exit: &ExitRouting) {
    let mut requests = vec![
        rule().input("lo").accept(),
        rule().input(&any_gateway()).accept(),
    ];
    requests.extend(exit.agent_port.map(|port| {
        let loaded = rule().port(UDP, Destination);
        loaded.equals(port.to_be_bytes()).accept()
    }));
    let mut replies = Vec::new();
    for (family, name) in CLIENTS {
        table.add_set(Set {
            name: name.to_owned(),
            flags: Set::DYNAMIC,
            key: udp_flows::key_type(family),
            value: None,
            elements: [].into(),
        });
        let to_server = (rule().port(UDP, Destination)).between(1, FIRST_EPHEMERAL_PORT - 1);
        let from_client = to_server.port(UDP, Source).between(1024, u16::MAX);
        let request = from_client.original().local(Destination);
        let key = udp_flows::load_key(request, family, Source);
        requests.push(key.then(drops::update(name, CLIENT_LIFETIME)));
        let sources = exit.sources.iter();
        for source in sources.filter(|it| Family::from_address(**it) == family) {
            let sent = rule().address_is(Source, *source).protocol(UDP).mark(0);
            let reply = udp_flows::load_key(sent, family, Destination).in_set(name);
            let zoned = reply.constant(REPLY_ZONE.to_ne_bytes()).set_ct(CtKey::ZONE);
            replies.push(zoned.set_mark(BYPASS_MARK));
        }
    }
    table.add_chain("record_clients", filter(Hook::INPUT, 10_000), requests);
    table.add_chain("return_replies", reroute(-290), replies);
}

fn fixed_source_rules(sources: &BTreeMap<IpNet, Option<IpAddr>>) -> Vec<RuleBuilder> {
    let mut groups = BTreeMap::<_, BTreeSet<IpNet>>::new();
    for (&to, &source) in sources {
        let group = groups.entry((Reverse(to.prefix_len()), source));
        group.or_default().insert(to);
    }
    let mut rules = Vec::new();
    for ((_, source), destinations) in groups {
        let matching = with_subnets(rule(), Destination, &destinations).into_iter();
        rules.extend(matching.map(|it| match source {
            None => it.accept(),
            Some(source) => (it.unless_restored().constant(octets(source))).then(Expression::Nat {
                is_source: true,
                family: Family::from_address(source).into(),
                address: Register::FIRST,
                port: None,
            }),
        }));
    }
    rules
}

/// Returns whether the table has exactly the rules for `expected`, or `None` if it does not exist.
pub async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
    expected: &ExitRouting,
) -> Result<Option<bool>, FirewallError> {
    if !has_nft(view, features).await {
        return Ok(None);
    }
    let snapshot = view.own.snapshot().await?;
    let table = snapshot.table(NAME);
    Ok(table.map(|it| it.difference(&contents(expected)).is_none()))
}

/// Installs `desired`, or deletes the table if `desired` is `None`.
pub async fn install(
    view: &FirewallView,
    desired: Option<&ExitRouting>,
) -> Result<(), FirewallError> {
    view.own.install(vec![(NAME, desired.map(contents))]).await
}
