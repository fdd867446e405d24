//! Defines, installs and observes the table `inet overlay_subnets`. It drops a packet for a container
//! if a routing rule has sent the packet to another device than a gateway. It also counts the received
//! packets that meet the overlay's `unreachable` routes.

use std::{collections::BTreeSet, path::Path};

use ipnet::IpNet;
use overlay_dataplane::{
    compile::lan_replies::BYPASS_MARK, firewall::rule_drop::RuleDrop, objects::SubnetFilter,
    underlay::KernelFeatures,
};
use overlay_nftables::{Hook, MetaKey, RuleBuilder, Side, TableContents, Verdict};
use overlay_primitives::address::family::Family;
use overlay_storage::{filtered_subnets, gateways};

use super::{
    FirewallError, FirewallView,
    conditions::{Conditions as _, DNAT, REPLIED, any_gateway, filter, rule, with_subnets},
    drops::{self, BEFORE_ROUTING, Drops as _},
    has_nft,
    lan_rules::has_mark,
    routed_rules::of_family,
};

pub(super) const NAME: &str = "overlay_subnets";
pub(super) const DIVERTED: &str = "diverted";
const FIND_ROUTE: &str = "find_route";

fn contents(desired: &SubnetFilter) -> TableContents {
    let mut table = TableContents::default();
    table.counters.insert(RuleDrop::Diverted.name().into());
    // With `br_netfilter`, the frames that a bridge switches pass this hook too. Like the host's own
    // packets, they have no input device here.
    let bridged = rule().meta(MetaKey::IIF).equals([0; 4]);
    let bridged = bridged
        .meta(MetaKey::OIFKIND)
        .equals(RuleBuilder::name("bridge"));
    let bridged = bridged.local(Side::Source).negated();
    // The prerouting hook cannot distinguish a bridged frame from a packet without a route.
    let mut rules = match desired.without_gateway.is_empty() {
        true => Vec::new(),
        false => Vec::from(drops::stop_sampling(&bridged)),
    };
    let bypass = &desired.bypass;
    let marked = with_subnets(
        has_mark(rule(), BYPASS_MARK),
        Side::Destination,
        &bypass.lans,
    );
    rules.extend(marked.into_iter().map(RuleBuilder::accept));
    if bypass.has_foreign_nat {
        // The host selects its source address before DNAT selects the LAN.
        let translated = rule().original().with_status(DNAT).without_status(REPLIED);
        let to_lans = with_subnets(translated, Side::Destination, &bypass.lans);
        rules.extend(to_lans.into_iter().map(|it| {
            let leaving = it.not_loopback(MetaKey::OIF).unless_restored();
            leaving.drop_as(RuleDrop::Diverted)
        }));
    }
    for own in with_subnets(rule(), Side::Source, &bypass.sources) {
        let bypassing = with_subnets(own, Side::Destination, &of_family(&bypass.lans, Family::V4));
        rules.extend(bypassing.into_iter().map(RuleBuilder::accept));
    }
    let leaving = rule()
        .not_loopback(MetaKey::OIF)
        .unless_restored()
        .drop_as(RuleDrop::Diverted);
    let leaving = leaving.comment("packets for containers leave only through a gateway");
    rules.extend([bridged.accept(), leaving]);
    table.add_chain(DIVERTED, None, rules);
    // Only the postrouting hook knows the output device after a mark has changed the route.
    let divert = |start, subnets: &BTreeSet<IpNet>| {
        let rules = with_subnets(start, Side::Destination, subnets).into_iter();
        rules.map(|it| {
            let diverted = it.output(&any_gateway()).negated();
            diverted.verdict(Verdict::Goto(DIVERTED.into()))
        })
    };
    let rules = divert(rule(), &desired.subnets);
    table.add_chain("postrouting", filter(Hook::POSTROUTING, -300), rules);
    let lans = &bypass.lans | &bypass.unrouted;
    if !lans.is_empty() {
        // NAT can give a bypassing packet an overlay address as its source.
        let rules = [Family::V4, Family::V6].into_iter().flat_map(|family| {
            let overlay = with_subnets(rule(), Side::Source, &of_family(&bypass.overlay, family));
            let lans = of_family(&lans, family);
            Vec::from_iter(overlay.into_iter().flat_map(|it| divert(it, &lans)))
        });
        table.add_chain("after_nat", filter(Hook::POSTROUTING, 300), rules);
    }
    if !desired.without_gateway.is_empty() {
        count_unreachable(&mut table, desired);
    }
    table
}

/// The host's own processes need no counter, because their system call fails before a packet exists.
fn count_unreachable(table: &mut TableContents, desired: &SubnetFilter) {
    table.counters.insert(RuleDrop::Unreachable.name().into());
    drops::add_recorder(table, &desired.uplinks);
    let routable = [
        rule().without_route().negated().accept(),
        rule().local(Side::Destination).accept(),
    ];
    let lost = rule().record_unrouted(RuleDrop::Unreachable);
    table.add_chain(FIND_ROUTE, None, routable.into_iter().chain(lost));
    let rules = with_subnets(rule(), Side::Destination, &desired.without_gateway).into_iter();
    let rules = rules.map(|it| it.verdict(Verdict::Goto(FIND_ROUTE.into())));
    table.add_chain(
        "prerouting",
        filter(Hook::PREROUTING, BEFORE_ROUTING),
        rules,
    );
}

/// Returns the filter if the kernel and the file in `state_dir` agree on it, and an empty filter if
/// they differ. Returns `None` if neither has one.
pub async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
    state_dir: &Path,
    run_dir: &Path,
) -> Result<Option<SubnetFilter>, FirewallError> {
    if !has_nft(view, features).await {
        return Ok(None);
    }
    let stored = filtered_subnets::read(state_dir);
    let snapshot = view.own.snapshot().await?;
    Ok(match (snapshot.table(NAME), stored) {
        (None, Ok(None)) => None,
        (Some(table), Ok(Some(stored))) => {
            // A filter that was restored at boot has only its subnets.
            let recorded = gateways::read_filter(run_dir).filter(|it| it.subnets == stored.subnets);
            let mut candidates = recorded.into_iter().chain([stored]);
            Some(
                (candidates.find(|it| table.difference(&contents(it)).is_none()))
                    .unwrap_or_default(),
            )
        }
        _ => Some(SubnetFilter::default()),
    })
}

/// Installs `desired`, or deletes the table if `desired` is `None`.
pub async fn install(
    view: &FirewallView,
    desired: Option<&SubnetFilter>,
) -> Result<(), FirewallError> {
    view.own.install(vec![(NAME, desired.map(contents))]).await
}
