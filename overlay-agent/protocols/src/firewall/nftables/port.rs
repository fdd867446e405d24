//! Recognizes the rules that drop one UDP port.

use overlay_dataplane::firewall::{Condition, Verdict};

use super::{Resolver, parse_rule};
use crate::nftables::{self as wire, Comparison, Expression, Extension, Header, Set, UDP};

/// `XT_UDP_INV_DSTPT`.
const INVERTED_DESTINATION: u8 = 2;

struct NoObjects;

impl Resolver for NoObjects {
    fn set(&mut self, _: &str) -> Option<Set> {
        None
    }

    fn interface_name(&mut self, _: u32) -> Option<String> {
        None
    }
}

/// Returns whether a rule of a table in `family` drops or rejects UDP packets, and names `port` as
/// their only destination port.
pub fn drops_udp_port(family: wire::Family, rule: &wire::Rule, port: u16) -> bool {
    let names_port = rule.expressions.windows(2).any(|pair| match pair {
        [
            Expression::Payload {
                header: Header::TRANSPORT,
                offset: 2,
                len: 2,
                ..
            },
            Expression::Compare {
                comparison: Comparison::EQUAL,
                value,
                ..
            },
        ] => *value == port.to_be_bytes(),
        [Expression::Match(extension), _] => is_port_match(extension, port),
        _ => false,
    });
    let excludes_udp =
        |it: &Condition| matches!(it, Condition::Protocol(numbers) if !numbers.contains(&UDP));
    names_port
        && (parse_rule(family, rule, &mut NoObjects).iter())
            .any(|it| it.verdict == Verdict::Drop && !it.conditions.iter().any(excludes_udp))
}

/// Whether `extension` is `-m udp --dport PORT`. Its `struct xt_udp` has the range of source ports,
/// the range of destination ports, and the inversion flags.
fn is_port_match(extension: &Extension, port: u16) -> bool {
    let info = &extension.info;
    extension.name == "udp"
        && info.get(4..8) == Some([port.to_ne_bytes(); 2].as_flattened())
        && info.get(8).is_some_and(|it| it & INVERTED_DESTINATION == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nftables::{RuleBuilder, Side, TCP};

    #[test]
    fn only_a_rule_that_drops_the_udp_port_is_recognized() {
        let native = |protocol, port: u16| {
            let loaded = RuleBuilder::default().port(protocol, Side::Destination);
            loaded.equals(port.to_be_bytes())
        };
        let xtables = |flags: u16| {
            let info = [0, u16::MAX, 4789, 4789].map(u16::to_ne_bytes).concat();
            RuleBuilder::default().then(Expression::Match(Extension {
                name: "udp".into(),
                revision: 0,
                info: [info, flags.to_le_bytes().into()].concat(),
            }))
        };
        for (builder, verdict, expected) in [
            (native(UDP, 4789), wire::Verdict::Drop, true),
            (native(UDP, 4789), wire::Verdict::Accept, false),
            (native(UDP, 4790), wire::Verdict::Drop, false),
            (native(TCP, 4789), wire::Verdict::Drop, false),
            (xtables(0), wire::Verdict::Drop, true),
            (xtables(2), wire::Verdict::Drop, false),
        ] {
            let rule = builder.verdict(verdict).build("input");
            let found = drops_udp_port(wire::Family::INET, &rule, 4789);
            assert_eq!(found, expected, "{rule:?}");
        }
    }
}
