//! Recognizes the rules that drop one UDP port.

use overlay_dataplane::firewall::{Condition, Verdict};

use super::{Resolver, field, parse_rule, resolve};
use crate::{self as wire, Comparison, Expression, Extension, Header, UDP};

/// `XT_UDP_INV_DSTPT`.
const INVERTED_DESTINATION: u8 = 2;
/// `XT_MULTIPORT_SOURCE`.
const SOURCE_PORTS: u8 = 0;

/// Returns whether a rule of a table in `family` drops or rejects UDP packets, and lists `port` as
/// their destination port: alone, in a range or in a set.
pub fn drops_udp_port(
    family: wire::Family,
    rule: &wire::Rule,
    port: u16,
    resolver: &mut impl Resolver,
) -> bool {
    let mut expressions = rule.expressions.iter().enumerate();
    let lists_port = expressions.any(|(index, expression)| match expression {
        Expression::Payload {
            header: Header::TRANSPORT,
            offset: 2,
            len: 2,
            ..
        } => {
            let tests = rule.expressions[index + 1..].iter();
            let results = tests.map_while(|test| passes(test, port, resolver));
            results.reduce(|all, passed| all && passed) == Some(true)
        }
        Expression::Match(extension) => extension_lists(extension, port) == Some(true),
        _ => false,
    });
    let excludes_udp =
        |it: &Condition| matches!(it, Condition::Protocol(numbers) if !numbers.contains(&UDP));
    lists_port
        && (parse_rule(family, rule, resolver).iter())
            .any(|it| it.verdict == Verdict::Drop && !it.conditions.iter().any(excludes_udp))
}

/// Returns whether `test` lists the loaded `port`, or `None` if the expression is not a test. A
/// negated test lists no port.
fn passes(test: &Expression, port: u16, resolver: &mut impl Resolver) -> Option<bool> {
    let port = port.to_be_bytes().to_vec();
    Some(match test {
        Expression::Compare {
            comparison, value, ..
        } => match *comparison {
            Comparison::EQUAL => port == *value,
            Comparison::AT_LEAST => port >= *value,
            Comparison::AT_MOST => port <= *value,
            _ => false,
        },
        Expression::Range {
            first,
            last,
            is_inverted: false,
            ..
        } => (first..=last).contains(&&port),
        Expression::Lookup {
            set,
            is_inverted: false,
            to: None,
            ..
        } => resolve(set, resolver).is_some_and(|set| {
            let mut ranges = field::entries(&set).filter_map(|entry| entry.0);
            set.key.len == 2 && ranges.any(|range| range.contains(&port))
        }),
        Expression::Range { .. } | Expression::Lookup { .. } => false,
        _ => return None,
    })
}

/// Returns whether `-m udp` or `-m multiport` lists the destination port `port`. Returns `None` for
/// other matches.
fn extension_lists(extension: &Extension, port: u16) -> Option<bool> {
    let info = &extension.info;
    let port_at = |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    match (extension.name.as_str(), extension.revision) {
        // `struct xt_udp` has the range of source ports, the range of destination ports, and the
        // inversion flags.
        ("udp", _) => {
            let ports = port_at(4)?..=port_at(6)?;
            let is_inverted = info.get(8)? & INVERTED_DESTINATION != 0;
            Some(!is_inverted && ports != (0..=u16::MAX) && ports.contains(&port))
        }
        // `struct xt_multiport_v1` has the side, the number of ports, 15 ports, 15 flags for the
        // ports that start a range, and the inversion flag.
        ("multiport", 1) => {
            let mut is_listed = false;
            for index in 0..usize::from(*info.get(1)?) {
                let last = index + usize::from(*info.get(32 + index)? != 0);
                is_listed |= (port_at(2 + 2 * index)?..=port_at(2 + 2 * last)?).contains(&port);
            }
            Some(is_listed && *info.first()? != SOURCE_PORTS && *info.get(47)? == 0)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::{DataType, RuleBuilder, Set, Side, TCP};

    struct NoObjects;

    impl Resolver for NoObjects {
        fn set(&mut self, _: &str) -> Option<Set> {
            None
        }

        fn interface_name(&mut self, _: u32) -> Option<String> {
            None
        }
    }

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
        let udp = || RuleBuilder::default().port(UDP, Side::Destination);
        let set = |ports: [u16; 2]| udp().one_of(DataType::PORT, ports.map(u16::to_be_bytes));
        for (builder, verdict, expected) in [
            (native(UDP, 4789), wire::Verdict::Drop, true),
            (native(UDP, 4789), wire::Verdict::Accept, false),
            (native(UDP, 4790), wire::Verdict::Drop, false),
            (native(TCP, 4789), wire::Verdict::Drop, false),
            (udp().between(4000, 5000), wire::Verdict::Drop, true),
            (udp().between(4000, 4788), wire::Verdict::Drop, false),
            (set([53, 4789]), wire::Verdict::Drop, true),
            (set([53, 4790]), wire::Verdict::Drop, false),
            (xtables(0), wire::Verdict::Drop, true),
            (xtables(2), wire::Verdict::Drop, false),
        ] {
            let rule = builder.verdict(verdict).build("input");
            let found = drops_udp_port(wire::Family::INET, &rule, 4789, &mut NoObjects);
            assert_eq!(found, expected, "{rule:?}");
        }
    }
}
