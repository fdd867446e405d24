//! Parses chains from nft's JSON output (libnftables-json(5)), and encodes rules in that format.

use std::{net::IpAddr, ops::RangeInclusive};

use overlay_core::{
    address::family::Family,
    dataplane::objects::AcceptedTraffic,
    firewall::{Chain, Condition, Rule, Verdict, accept},
};
use serde_json::{Value, json};

use super::parse_address_range;

/// Parses the objects that `nft -j list chain` prints.
pub fn parse(listing: &[Value]) -> Chain {
    let header = listing.iter().find_map(|object| object.get("chain"));
    let rules = listing.iter().filter_map(|object| object.get("rule"));
    Chain {
        is_forward_hook: header.is_some_and(|chain| chain["hook"] == "forward"),
        policy_drops: header.is_some_and(|chain| chain["policy"] == "drop"),
        rules: rules.flat_map(parse_rule).collect(),
    }
}

/// Whether the listing has iptables matches that [`iptables::parse`](super::iptables::parse) understands. nft's JSON
/// omits their parameters, so only `iptables-nft` can show them.
///
/// `iptables-restore` turns the comment of each of the agent's rules into such a match.
pub fn hides_iptables_matches(listing: &[Value]) -> bool {
    let rules = listing.iter().filter_map(|object| object.get("rule"));
    let statements = rules.filter_map(|rule| rule["expr"].as_array()).flatten();
    statements
        .filter_map(|statement| statement.get("xt"))
        .any(|xt| {
            // Before version 1.0.6, nft omits the match's name as well as its parameters.
            let name = xt["name"].as_str();
            name.is_none_or(|name| matches!(name, "comment" | "conntrack" | "mark" | "state"))
        })
}

/// Copies comments and conditions into `chain` from `iptables`, which is the same chain as listed
/// by `iptables-nft`. Does nothing if the two listings do not line up, which means that the chain
/// changed between them.
pub fn add_iptables_matches(chain: &mut Chain, iptables: &Chain) {
    let interfaces = |rule: &Rule| -> Vec<Condition> {
        let is_interface = |it: &&Condition| {
            matches!(
                it,
                Condition::InputInterface(_) | Condition::OutputInterface(_)
            )
        };
        rule.conditions
            .iter()
            .filter(is_interface)
            .cloned()
            .collect()
    };
    let lines_up = |(rule, other): (&Rule, &Rule)| {
        let is_extension = matches!(rule.verdict, Verdict::Continue | Verdict::Unknown);
        (is_extension || rule.verdict == other.verdict) && interfaces(rule) == interfaces(other)
    };
    if chain.rules.len() != iptables.rules.len()
        || !chain.rules.iter().zip(&iptables.rules).all(lines_up)
    {
        return;
    }
    for (rule, other) in chain.rules.iter_mut().zip(&iptables.rules) {
        rule.comment.clone_from(&other.comment);
        rule.conditions.clone_from(&other.conditions);
        if other.verdict == Verdict::Drop {
            rule.verdict = Verdict::Drop;
        }
    }
}

/// Returns the statements of the agent's rule that accepts `traffic`, in a form that `iptables-nft`
/// also writes and can print.
pub fn accept_statements(traffic: AcceptedTraffic) -> Vec<Value> {
    let conditions = accept::conditions(traffic).into_iter().map(|condition| {
        let (key, value) = match condition {
            Condition::InputInterface(names) => ("iifname", json!(names[0])),
            Condition::OutputInterface(names) => ("oifname", json!(names[0])),
            Condition::Mark(mark) => ("mark", json!(mark)),
            other => unreachable!("no accept rule has the condition {other:?}"),
        };
        json!({ "match": { "op": "==", "left": { "meta": { "key": key } }, "right": value } })
    });
    conditions
        .chain([json!({ "counter": null }), json!({ "accept": null })])
        .collect()
}

/// Parses one nft rule. A rule with a verdict map yields one [`Rule`] for each map entry.
fn parse_rule(object: &Value) -> Vec<Rule> {
    let mut rule = Rule {
        handle: object["handle"].as_u64(),
        comment: object["comment"].as_str().map(str::to_owned),
        ..Rule::default()
    };
    let statements = object["expr"].as_array().into_iter().flatten();
    for (kind, body) in statements.filter_map(only_field) {
        match kind {
            "counter" | "flow" | "log" | "mangle" | "notrack" | "set" => {}
            "limit" | "quota" | "meter" | "ct count" => rule.conditions.push(Condition::Unknown),
            "match" => rule.conditions.extend(match body["op"].as_str() {
                Some("==" | "in") => parse_conditions(&body["left"], &body["right"], false),
                Some("!=") => parse_conditions(&body["left"], &body["right"], true),
                _ => vec![Condition::Unknown],
            }),
            "xt" => match (body["type"].as_str(), body["name"].as_str()) {
                (Some("match"), Some("comment")) => {}
                (Some("match"), _) => rule.conditions.push(Condition::Unknown),
                (Some("target"), Some("REJECT")) => rule.verdict = Verdict::Drop,
                (Some("target"), Some("LOG" | "NFLOG" | "MARK" | "CONNMARK" | "TCPMSS")) => {}
                (Some("target"), _) => rule.verdict = Verdict::Unknown,
                _ => {
                    rule.conditions.push(Condition::Unknown);
                    rule.verdict = Verdict::Unknown;
                }
            },
            "vmap" => return expand_verdict_map(rule, body),
            _ => rule.verdict = parse_verdict(kind, body),
        }
    }
    vec![rule]
}

fn expand_verdict_map(mut rule: Rule, map: &Value) -> Vec<Rule> {
    let entries = map["data"]["set"].as_array();
    let Some(entries) = entries.filter(|entries| !entries.is_empty()) else {
        // The entries of a named map are not part of the listing.
        rule.conditions.push(Condition::Unknown);
        rule.verdict = Verdict::Unknown;
        return vec![rule];
    };
    let expand = |entry: &Value| {
        let mut rule = rule.clone();
        rule.conditions
            .extend(parse_conditions(&map["key"], &entry[0], false));
        rule.verdict = only_field(&entry[1])
            .map_or(Verdict::Unknown, |(kind, body)| parse_verdict(kind, body));
        rule
    };
    entries.iter().map(expand).collect()
}

fn only_field(object: &Value) -> Option<(&str, &Value)> {
    let (name, value) = object.as_object()?.iter().next()?;
    Some((name, value))
}

fn parse_verdict(kind: &str, body: &Value) -> Verdict {
    match (kind, body["target"].as_str()) {
        ("accept", _) => Verdict::Accept,
        ("continue", _) => Verdict::Continue,
        ("drop" | "reject", _) => Verdict::Drop,
        ("return", _) => Verdict::Return,
        ("jump", Some(target)) => Verdict::Jump(target.to_owned()),
        ("goto", Some(target)) => Verdict::Goto(target.to_owned()),
        _ => Verdict::Unknown,
    }
}

/// Converts an nft match that compares `left` with the value or set `right` into conditions.
fn parse_conditions(left: &Value, right: &Value, negated: bool) -> Vec<Condition> {
    let set = right.get("set").unwrap_or(right).as_array();
    let values = set.map_or(std::slice::from_ref(right), Vec::as_slice);
    let names = || values.iter().map(parse_name).collect::<Option<Vec<_>>>();
    let ranges = || values.iter().map(parse_range).collect::<Option<Vec<_>>>();
    let header = parse_family(&left["payload"]["protocol"]);
    let field = header.and(left["payload"]["field"].as_str());
    let condition = match field.or(left["meta"]["key"].as_str()) {
        Some("saddr") => ranges().map(Condition::Source),
        Some("daddr") => ranges().map(Condition::Destination),
        Some("iifname" | "iif") => names().map(Condition::InputInterface),
        Some("oifname" | "oif") => names().map(Condition::OutputInterface),
        Some("nfproto") => parse_family(right).map(Condition::Family),
        Some("mark") => right
            .as_u64()
            .and_then(|mark| mark.try_into().ok())
            .map(Condition::Mark),
        _ if left["ct"]["key"] == "state" => names().map(Condition::State),
        _ => None,
    };
    let condition = condition.unwrap_or(Condition::Unknown).negated_if(negated);
    // A match on an IP header field implies the IP family, even if the match is negated.
    let header = header.map(Condition::Family);
    header.into_iter().chain([condition]).collect()
}

fn parse_family(value: &Value) -> Option<Family> {
    match value.as_str()? {
        "ip" | "ipv4" => Some(Family::V4),
        "ip6" | "ipv6" => Some(Family::V6),
        _ => None,
    }
}

/// Parses an interface or conntrack state name. Returns `None` for a reference to a named set.
fn parse_name(value: &Value) -> Option<String> {
    let name = value.as_str().filter(|name| !name.starts_with('@'));
    name.map(str::to_owned)
}

fn parse_range(value: &Value) -> Option<RangeInclusive<IpAddr>> {
    if let Some(prefix) = value.get("prefix") {
        return parse_address_range(&format!("{}/{}", prefix["addr"].as_str()?, prefix["len"]));
    }
    match value.get("range") {
        Some(ends) => Some(ends[0].as_str()?.parse().ok()?..=ends[1].as_str()?.parse().ok()?),
        None => parse_address_range(value.as_str()?),
    }
}
