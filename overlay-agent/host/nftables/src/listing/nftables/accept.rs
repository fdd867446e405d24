//! Builds the overlay's accept rules in a form that the chain's own tool can save and restore.

use overlay_dataplane::{
    firewall::{Condition, accept},
    objects::AcceptedTraffic,
};

use super::xtables;
use crate::{Comparison, Expression, Family, MetaKey, Register, Rule, TableId, Verdict};

/// How a rule tests the packet mark. No single form suits all tools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkSyntax {
    /// `meta mark`. Before version 1.8.8, `iptables-save` silently omits this test, so a restored
    /// rule would accept every packet.
    Native,
    /// `-m mark`. `nft` can restore this test only if the extensions of iptables are installed.
    Xtables,
}

impl MarkSyntax {
    /// Returns the form for a chain with these rules. A chain that iptables may have written gets
    /// the form of iptables, because a mistake is then harmless for the host's security.
    pub fn for_chain(table: &TableId, chain: &str, rules: &[Rule]) -> Self {
        // iptables puts a counter in every rule, and has extensions for these expressions.
        let could_be_iptables = |rule: &Rule| {
            let mut names = rule.expressions.iter().map(Expression::name);
            rule.expressions.contains(&Expression::Counter)
                && !names.any(|name| matches!(name, "ct" | "lookup" | "reject"))
        };
        let is_iptables = matches!(table.family, Family::IPV4 | Family::IPV6)
            && matches!(&*table.name, "filter" | "mangle" | "raw" | "security")
            && matches!(chain, "INPUT" | "FORWARD" | "PREROUTING")
            && rules.iter().all(could_be_iptables);
        match is_iptables {
            true => Self::Xtables,
            false => Self::Native,
        }
    }

    /// Returns whether an accept rule of the overlay has the other form. A rule that
    /// `iptables-restore` wrote is never outdated: it has its comment in a match.
    pub fn outdates(self, rule: &Rule) -> bool {
        let is_other_form = |expression: &Expression| match expression {
            Expression::Meta { key, .. } => *key == MetaKey::MARK && self == Self::Xtables,
            Expression::Match(extension) => extension.name == "mark" && self == Self::Native,
            _ => false,
        };
        rule.comment.is_some() && rule.expressions.iter().any(is_other_form)
    }
}

/// Returns the rule that accepts `traffic` in `chain`.
pub fn accept_rule(chain: &str, traffic: AcceptedTraffic, syntax: MarkSyntax) -> Rule {
    let test = |key, value: Vec<u8>| {
        let register = Register::FIRST;
        let compare = Expression::Compare {
            from: register,
            comparison: Comparison::EQUAL,
            value,
        };
        vec![Expression::Meta { key, to: register }, compare]
    };
    // Like iptables, compare a prefix without the terminating NUL, and a whole name with it.
    let name = |pattern: &str| match pattern.strip_suffix('*') {
        Some(prefix) => prefix.as_bytes().to_vec(),
        None => [pattern.as_bytes(), b"\0"].concat(),
    };
    let conditions = accept::conditions(traffic).into_iter();
    let tests = conditions.flat_map(|condition| match (condition, syntax) {
        (Condition::InputInterface(names), _) => test(MetaKey::IIFNAME, name(&names[0])),
        (Condition::OutputInterface(names), _) => test(MetaKey::OIFNAME, name(&names[0])),
        (Condition::Mark(mark), MarkSyntax::Native) => {
            test(MetaKey::MARK, mark.to_ne_bytes().to_vec())
        }
        (Condition::Mark(mark), MarkSyntax::Xtables) => {
            vec![Expression::Match(xtables::mark_match(mark))]
        }
        (other, _) => unreachable!("no accept rule has the condition {other:?}"),
    });
    Rule {
        chain: chain.to_owned(),
        handle: 0,
        comment: Some(accept::comment(traffic).to_owned()),
        expressions: tests
            .chain([Expression::Counter, Expression::verdict(Verdict::Accept)])
            .collect(),
    }
}
