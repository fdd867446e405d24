//! Lists and updates policy routing rules in the calling thread's network namespace.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_dataplane::objects::routing_rule::RoutingRule;
use overlay_primitives::{address::family::Family, ownership::Owned};
use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange},
};

use super::route_ownership::{OLD_RULE_MARKER, RULE_MARKER, Rule, is_own_rule};
use crate::rtnl::{Handle, RtnlError, Tolerate as _};

pub(crate) const fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}

pub(crate) const fn ip_family(family: AddressFamily) -> Option<Family> {
    match family {
        AddressFamily::Inet => Some(Family::V4),
        AddressFamily::Inet6 => Some(Family::V6),
        _ => None,
    }
}

/// Returns all rules of one IP family, in the order in which the kernel evaluates them.
pub(crate) async fn list(handle: &Handle, family: Family) -> Result<Vec<RuleMessage>, RtnlError> {
    let mut request = RuleMessage::default();
    request.header.family = address_family(family);
    let rule = |object| match object {
        RouteNetlinkMessage::NewRule(rule) if rule.header.family == address_family(family) => {
            Some(rule)
        }
        _ => None,
    };
    let request = RouteNetlinkMessage::GetRule(request);
    match handle.dump("routing rules", request, rule).await {
        // The kernel does not support policy routing or this address family.
        Err(error) if matches!(error.errno(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT)) => {
            Ok(Vec::new())
        }
        listed => listed,
    }
}

/// Returns the rules of both IP families.
pub(crate) async fn list_all(handle: &Handle) -> Result<Vec<RuleMessage>, RtnlError> {
    let mut rules = list(handle, Family::V4).await?;
    rules.extend(list(handle, Family::V6).await?);
    Ok(rules)
}

/// Like [`list`], but returns only the rules that [`update`] added. A rule that selects by mark
/// alone belongs to `policy_routing`.
pub(crate) async fn list_own(
    handle: &Handle,
    family: Family,
) -> Result<Vec<RoutingRule>, RtnlError> {
    Ok(parse_own(&list(handle, family).await?))
}

/// Like [`list_own`], but takes the rules from an existing listing.
pub(crate) fn parse_own(all: &[RuleMessage]) -> Vec<RoutingRule> {
    let own = all.iter().filter(|rule| is_own_rule(rule));
    let own = own.filter_map(parse);
    own.filter(|it| it.mark.is_none() || it.input_device.is_some() || it.destination.is_some())
        .collect()
}

/// Changes the rules from `installed` to `chains`. The rules of each chain end up in the order
/// given. Rules that are already in place are not touched, so their traffic is not interrupted.
pub(crate) async fn update(
    handle: &Handle,
    mut installed: Vec<RoutingRule>,
    chains: &[Vec<RoutingRule>],
) -> Result<(), RtnlError> {
    for chain in chains {
        let mut remaining = installed.iter();
        let in_place = chain.iter();
        let in_place = in_place.take_while(|rule| remaining.any(|it| it == *rule));
        let rest = &chain[in_place.count()..];
        // The kernel treats two rules as equal if they differ only in the target of their `goto`.
        let is_replaced = |old: &RoutingRule| {
            rest.iter().any(|new| {
                let goto = old.goto.and(new.goto);
                *new == RoutingRule {
                    goto,
                    ..old.clone()
                }
            })
        };
        for misplaced in installed
            .extract_if(.., |rule| is_replaced(rule))
            .collect::<Vec<_>>()
        {
            remove(handle, &misplaced).await?;
        }
        for rule in rest {
            add(handle, rule).await?;
            installed.push(rule.clone());
        }
    }
    let desired: BTreeSet<_> = chains.iter().flatten().collect();
    for rule in installed.iter().filter(|rule| !desired.contains(rule)) {
        remove(handle, rule).await?;
    }
    Ok(())
}

async fn add(handle: &Handle, rule: &RoutingRule) -> Result<(), RtnlError> {
    let action = || format!("add a routing rule with priority {}", rule.priority);
    add_own(handle, message(rule), action).await
}

/// Adds the rule in `message`, marked as the overlay's.
pub(crate) async fn add_own(
    handle: &Handle,
    mut message: RuleMessage,
    action: impl Fn() -> String,
) -> Result<(), RtnlError> {
    message.attributes.extend(RULE_MARKER);
    let request = handle.inner().rule().add(message);
    request.execute().await.tolerate(action, &[libc::EEXIST])?;
    Ok(())
}

/// Removes the first of the overlay's rules that matches `message`, whichever release has added it.
pub(crate) async fn remove_own(
    handle: &Handle,
    message: RuleMessage,
    action: impl Fn() -> String,
) -> Result<(), RtnlError> {
    for marker in [RULE_MARKER.to_vec(), vec![OLD_RULE_MARKER]] {
        let mut marked = message.clone();
        marked.attributes.extend(marker);
        if let Ok(request) = Owned::check(Rule(marked), ())
            && delete(handle, request, &action).await?
        {
            break;
        }
    }
    Ok(())
}

/// Returns whether the rule existed.
pub(crate) async fn delete(
    handle: &Handle,
    rule: Owned<Rule>,
    action: impl FnOnce() -> String,
) -> Result<bool, RtnlError> {
    let deleted = handle.inner().rule().del(rule.into_inner().0).execute();
    Ok(deleted.await.tolerate(action, &[libc::ENOENT])?.is_some())
}

/// Removes the first rule that has all of the selectors of `rule`. That rule may have further
/// selectors, so remove rules in the order in which the kernel lists them.
pub(crate) async fn remove(handle: &Handle, rule: &RoutingRule) -> Result<(), RtnlError> {
    let action = || format!("remove a routing rule with priority {}", rule.priority);
    remove_own(handle, message(rule), action).await
}

pub(crate) fn message(rule: &RoutingRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    let header = &mut message.header;
    header.family = address_family(rule.family);
    header.src_len = rule.source.map_or(0, |it| it.prefix_len());
    header.dst_len = rule.destination.map_or(0, |it| it.prefix_len());
    header.action = rule.goto.map_or(RuleAction::ToTable, |_| RuleAction::Goto);
    header.flags.set(RuleFlags::FindSaddr, rule.selects_source);
    let range = |(start, end)| RulePortRange::new(start, end);
    let attributes = [
        Some(RuleAttribute::Priority(rule.priority)),
        Some(RuleAttribute::Table(rule.table)),
        rule.source.map(|it| RuleAttribute::Source(it.addr())),
        (rule.destination).map(|it| RuleAttribute::Destination(it.addr())),
        rule.input_device.clone().map(RuleAttribute::IifName),
        rule.output_device.clone().map(RuleAttribute::OifName),
        rule.mark.map(RuleAttribute::FwMark),
        rule.mark_mask.map(RuleAttribute::FwMask),
        (rule.ip_protocol).map(|it| RuleAttribute::IpProtocol(it.into())),
        (rule.source_ports.map(range)).map(RuleAttribute::SourcePortRange),
        (rule.destination_ports.map(range)).map(RuleAttribute::DestinationPortRange),
        (rule.suppress_prefix_length).map(RuleAttribute::SuppressPrefixLen),
        rule.goto.map(RuleAttribute::Goto),
    ];
    message.attributes = attributes.into_iter().flatten().collect();
    message
}

/// Like [`parse_any`], but omits a rule with an output device, which does not apply to ordinary sockets.
pub(crate) fn parse(message: &RuleMessage) -> Option<RoutingRule> {
    parse_any(message).filter(|rule| rule.output_device.is_none())
}

/// Returns `None` for a rule with an action or a selector that [`RoutingRule`] cannot express.
pub(crate) fn parse_any(message: &RuleMessage) -> Option<RoutingRule> {
    let header = &message.header;
    if !matches!(header.action, RuleAction::ToTable | RuleAction::Goto)
        || header.flags.contains(RuleFlags::Invert)
        || header.tos != 0
    {
        return None;
    }
    let family = ip_family(header.family)?;
    let mut rule = RoutingRule::lookup(family, 0, header.table.into());
    rule.selects_source = header.flags.contains(RuleFlags::FindSaddr);
    let subnet = |address: &IpAddr, length| IpNet::new(*address, length).ok().map(|it| it.trunc());
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Table(table) => rule.table = *table,
            RuleAttribute::Source(it) => rule.source = Some(subnet(it, header.src_len)?),
            RuleAttribute::Destination(it) => rule.destination = Some(subnet(it, header.dst_len)?),
            RuleAttribute::IifName(name) => rule.input_device = Some(name.clone()),
            RuleAttribute::OifName(name) => rule.output_device = Some(name.clone()),
            RuleAttribute::FwMark(mark) => rule.mark = Some(*mark),
            RuleAttribute::FwMask(mask) => {
                rule.mark = rule.mark.or(Some(0));
                rule.mark_mask = Some(*mask).filter(|it| *it != u32::MAX);
            }
            RuleAttribute::IpProtocol(protocol) => {
                rule.ip_protocol = Some((*protocol).try_into().ok()?);
            }
            RuleAttribute::SourcePortRange(it) => rule.source_ports = Some((it.start, it.end)),
            RuleAttribute::DestinationPortRange(it) => {
                rule.destination_ports = Some((it.start, it.end));
            }
            RuleAttribute::SuppressPrefixLen(u32::MAX) | RuleAttribute::Protocol(_) => {}
            RuleAttribute::SuppressPrefixLen(length) => rule.suppress_prefix_length = Some(*length),
            RuleAttribute::Goto(priority) => rule.goto = Some(*priority),
            marker if RULE_MARKER.contains(marker) => {}
            // Linux 6.15 and later add a mask to a rule for one port.
            RuleAttribute::SourcePortMask(_) | RuleAttribute::DestinationPortMask(_) => {}
            _ => return None,
        }
    }
    Some(rule)
}
