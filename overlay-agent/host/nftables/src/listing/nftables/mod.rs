//! Translates other software's nftables rules into the model of [`overlay_dataplane::firewall`], and
//! builds the overlay's accept rules.
//!
//! The kernel stores a rule as a program: one expression loads a field of the packet into a
//! register, and a later one tests that register. Any test that the model cannot describe exactly
//! becomes [`Condition::Unknown`].

mod accept;
mod field;
mod port;
#[cfg(test)]
mod tests;
mod xtables;

use overlay_dataplane::firewall::{Chain, Condition, Rule, Verdict};
use overlay_primitives::address::family::Family;

use self::field::{Field, Load};
pub use self::{
    accept::{MarkSyntax, accept_rule},
    port::drops_udp_port,
};
use crate::{self as wire, BaseChain, Expression, Hook, Register, Set, SetReference, Value};

/// Looks up the objects that a rule refers to.
pub trait Resolver {
    /// Returns a set of the rule's table with its elements, or `None` if they are not known.
    fn set(&mut self, name: &str) -> Option<Set>;

    fn interface_name(&mut self, index: u32) -> Option<String>;
}

/// Translates one chain of a table in `family`. `base` is `None` for a chain without a hook.
pub fn parse(
    family: wire::Family,
    base: Option<&BaseChain>,
    rules: &[wire::Rule],
    resolver: &mut impl Resolver,
) -> Chain {
    let rules = rules.iter();
    Chain {
        is_forward_hook: base.is_some_and(|base| base.hook == Hook::FORWARD),
        policy_drops: base.is_some_and(|base| base.policy_drops),
        rules: rules
            .flat_map(|rule| parse_rule(family, rule, resolver))
            .collect(),
    }
}

/// Translates one rule. A rule with a verdict map yields one [`Rule`] for each map entry.
fn parse_rule(
    table_family: wire::Family,
    source: &wire::Rule,
    resolver: &mut impl Resolver,
) -> Vec<Rule> {
    let mut rule = Rule {
        handle: Some(source.handle),
        comment: source.comment.clone(),
        ..Rule::default()
    };
    // nft and iptables test a register right after they load it, so only the last load matters.
    let mut load: Option<Load> = None;
    for expression in &source.expressions {
        let loaded = |register: &Register| load.as_ref().filter(|it| it.register == *register);
        match expression {
            Expression::Meta { key, to } => load = Load::meta(*key, *to),
            Expression::Ct { key, to, .. } => load = Load::ct(*key, *to),
            Expression::Payload {
                header,
                offset,
                len,
                to,
            } => {
                let family = ip_family(table_family, &rule.conditions);
                load = family.and_then(|it| Load::payload(it, *header, *offset, *len, *to));
            }
            Expression::Bitwise {
                from,
                mask,
                xor,
                to,
            } => load = loaded(from).and_then(|it| it.masked(mask, xor, *to)),
            Expression::Compare {
                from,
                comparison,
                value,
            } => {
                let found = loaded(from).and_then(|it| it.compare(*comparison, value, resolver));
                rule.conditions
                    .extend(found.unwrap_or_else(|| vec![Condition::Unknown]));
            }
            Expression::Range {
                from,
                first,
                last,
                is_inverted,
            } => {
                let field = loaded(from).and_then(Load::whole_field);
                let range = Some(vec![first.clone()..=last.clone()]);
                let condition = field::condition(field, range, resolver);
                rule.conditions.push(condition.negated_if(*is_inverted));
            }
            Expression::Lookup {
                from,
                set,
                is_inverted,
                to,
            } => {
                let field = loaded(from).and_then(Load::whole_field);
                if *to == Some(Register::VERDICT) {
                    let map = resolve(set, resolver);
                    return expand_verdict_map(rule, field, map, resolver);
                }
                let set = field.and_then(|_| resolve(set, resolver));
                let ranges = set.and_then(|set| field::entries(&set).map(|it| it.0).collect());
                let condition = field::condition(field, ranges, resolver);
                rule.conditions.push(condition.negated_if(*is_inverted));
                load = None;
            }
            Expression::Immediate {
                value: Value::Verdict(verdict),
                ..
            } => rule.verdict = parse_verdict(verdict),
            Expression::Match(extension) => xtables::add_match(&mut rule, extension),
            Expression::Target(extension) => rule.verdict = xtables::verdict(extension),
            other => {
                load = None;
                add_statement(&mut rule, other);
            }
        }
    }
    vec![rule]
}

/// Adds the effect of an expression whose parameters do not matter to the model.
fn add_statement(rule: &mut Rule, expression: &Expression) {
    match expression.name() {
        // These expressions only load a register, record the packet or modify it.
        "bitwise" | "byteorder" | "counter" | "ct" | "exthdr" | "fib" | "flow_offload" | "hash"
        | "immediate" | "inner" | "last" | "log" | "meta" | "notrack" | "numgen" | "osf"
        | "payload" | "rt" | "socket" | "tunnel" | "xfrm" => {}
        _ if matches!(expression, Expression::NamedCounter(_)) => {}
        // A dynamic set and a named object can hold a limit.
        "connlimit" | "dynset" | "limit" | "objref" | "quota" => {
            rule.conditions.push(Condition::Unknown);
        }
        "reject" => rule.verdict = Verdict::Drop,
        "masq" | "nat" | "queue" | "redir" | "synproxy" => rule.verdict = Verdict::Unknown,
        _ => {
            rule.conditions.push(Condition::Unknown);
            rule.verdict = Verdict::Unknown;
        }
    }
}

/// Returns the IP family of the packets that satisfy `conditions` in a table of `table_family`.
fn ip_family(table_family: wire::Family, conditions: &[Condition]) -> Option<Family> {
    field::ip_family(table_family).or_else(|| {
        conditions.iter().find_map(|condition| match condition {
            Condition::Family(family) => Some(*family),
            _ => None,
        })
    })
}

fn resolve(set: &SetReference, resolver: &mut impl Resolver) -> Option<Set> {
    match set {
        SetReference::Named(name) => resolver.set(name),
        SetReference::Anonymous(set) => Some(Set::clone(set)),
    }
}

fn expand_verdict_map(
    mut rule: Rule,
    field: Option<Field>,
    map: Option<Set>,
    resolver: &mut impl Resolver,
) -> Vec<Rule> {
    let Some(map) = map.filter(|map| !map.elements.is_empty()) else {
        rule.conditions.push(Condition::Unknown);
        rule.verdict = Verdict::Unknown;
        return vec![rule];
    };
    let expanded = field::entries(&map).map(|(range, value)| {
        let mut rule = rule.clone();
        let ranges = range.map(|range| vec![range]);
        rule.conditions
            .push(field::condition(field, ranges, resolver));
        rule.verdict = match value {
            Some(Value::Verdict(verdict)) => parse_verdict(verdict),
            _ => Verdict::Unknown,
        };
        rule
    });
    expanded.collect()
}

fn parse_verdict(verdict: &wire::Verdict) -> Verdict {
    match verdict {
        wire::Verdict::Accept => Verdict::Accept,
        wire::Verdict::Continue => Verdict::Continue,
        wire::Verdict::Drop => Verdict::Drop,
        wire::Verdict::Return => Verdict::Return,
        wire::Verdict::Jump(chain) => Verdict::Jump(chain.clone()),
        wire::Verdict::Goto(chain) => Verdict::Goto(chain.clone()),
        wire::Verdict::Other(_) => Verdict::Unknown,
    }
}
