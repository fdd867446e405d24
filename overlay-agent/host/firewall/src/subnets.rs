//! Defines, installs and observes the table `inet overlay_subnets`. It drops a packet for a container
//! if a routing rule has sent the packet to another device than a gateway.

use std::path::Path;

use overlay_dataplane::{
    firewall::rule_drop::RuleDrop, objects::SubnetFilter, underlay::KernelFeatures,
};
use overlay_nftables::{Hook, MetaKey, RuleBuilder, Side, TableContents, Verdict};
use overlay_storage::filtered_subnets;

use super::{
    FirewallError, FirewallView,
    conditions::{Conditions as _, any_gateway, filter, rule, with_subnets},
    drops::Drops as _,
    has_nft,
};

pub(super) const NAME: &str = "overlay_subnets";
pub(super) const DIVERTED: &str = "diverted";

fn contents(desired: &SubnetFilter) -> TableContents {
    let mut table = TableContents::default();
    table.counters.insert(RuleDrop::Diverted.name().into());
    // With `br_netfilter`, the frames that a bridge switches pass this hook too. Like the host's own
    // packets, they have no input device here.
    let bridged = rule().meta(MetaKey::IIF).equals([0; 4]);
    let bridged = bridged
        .meta(MetaKey::OIFKIND)
        .equals(RuleBuilder::name("bridge"));
    let bridged = bridged.local(Side::Source).negated().accept();
    let leaving = rule()
        .not_loopback(MetaKey::OIF)
        .unless_restored()
        .drop_as(RuleDrop::Diverted);
    let leaving = leaving.comment("packets for containers leave only through a gateway");
    table.add_chain(DIVERTED, None, [bridged, leaving]);
    // Only the postrouting hook knows the output device after a mark has changed the route.
    let rules = with_subnets(rule(), Side::Destination, &desired.subnets).into_iter();
    let rules = rules.map(|it| {
        let diverted = it.output(&any_gateway()).negated();
        diverted.verdict(Verdict::Goto(DIVERTED.into()))
    });
    table.add_chain("postrouting", filter(Hook::POSTROUTING, -300), rules);
    table
}

/// Returns the filter if the kernel and the file in `state_dir` agree on it, and an empty filter if
/// they differ. Returns `None` if neither has one.
pub async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
    state_dir: &Path,
) -> Result<Option<SubnetFilter>, FirewallError> {
    if !has_nft(view, features).await {
        return Ok(None);
    }
    let stored = filtered_subnets::read(state_dir);
    let snapshot = view.own.snapshot().await?;
    Ok(match (snapshot.table(NAME), stored) {
        (None, Ok(None)) => None,
        (Some(table), Ok(Some(stored))) if table.difference(&contents(&stored)).is_none() => {
            Some(stored)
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
