//! Tests the translation on hand-built expressions. `tests/tests/kernel_netlink/foreign_rules.rs`
//! tests it on the rules that `nft` and `iptables` really write.

use overlay_dataplane::objects::AcceptedTraffic;
use proptest::prelude::*;

use super::*;
use crate::{Comparison, CtKey, DataType, Element, Extension, Header, MetaKey, TableId};

struct NoObjects;

impl Resolver for NoObjects {
    fn set(&mut self, _: &str) -> Option<Set> {
        None
    }

    fn interface_name(&mut self, _: u32) -> Option<String> {
        None
    }
}

fn translate(expressions: Vec<Expression>) -> Vec<Rule> {
    let rule = wire::Rule {
        expressions,
        ..wire::Rule::default()
    };
    parse_rule(wire::Family::IPV4, &rule, &mut NoObjects)
}

#[test]
fn accept_rules_are_recognized_in_both_syntaxes() {
    use AcceptedTraffic::*;
    for traffic in [Reentered, Esp, FromGateway, ToGateway, ReplyFromGateway] {
        for (syntax, other) in [
            (MarkSyntax::Native, MarkSyntax::Xtables),
            (MarkSyntax::Xtables, MarkSyntax::Native),
        ] {
            let rule = accept_rule("INPUT", traffic, syntax);
            let parsed = parse_rule(wire::Family::IPV4, &rule, &mut NoObjects);
            assert_eq!(parsed[0].as_agent_rule(), Some(traffic));
            assert!(!syntax.outdates(&rule));
            let has_mark = matches!(traffic, Esp | ReplyFromGateway);
            assert_eq!(other.outdates(&rule), has_mark);
            // The agent's own rule must not change the choice, or it would be replaced endlessly.
            let table = TableId::new(wire::Family::IPV4, "filter");
            let chosen = MarkSyntax::for_chain(&table, "INPUT", &[rule]);
            assert_eq!(chosen, MarkSyntax::Xtables);
        }
    }
}

#[test]
fn register_that_an_unknown_expression_may_have_overwritten_is_unknown() {
    let mut expressions = accept_rule("c", AcceptedTraffic::Esp, MarkSyntax::Native).expressions;
    let other = Expression::Other {
        name: "numgen".into(),
        attributes: Vec::new(),
    };
    expressions.insert(1, other);
    assert_eq!(translate(expressions)[0].conditions, [Condition::Unknown]);
}

fn arbitrary_expression() -> impl Strategy<Value = Expression> {
    let register = Register::FIRST;
    let bytes = || {
        let byte = || prop_oneof![Just(0), Just(0xff), any::<u8>()];
        let len = prop::sample::select(vec![0usize, 1, 2, 4, 5, 8, 16, 17]);
        len.prop_flat_map(move |len| prop::collection::vec(byte(), len))
    };
    let element = (bytes(), any::<bool>()).prop_map(|(key, is_member)| Element {
        is_member,
        ..Element::new(key)
    });
    let elements = prop::collection::btree_set(element, 0..4);
    let name = prop::sample::select(vec!["comment", "conntrack", "mark", "state"]);
    prop_oneof![
        (0..18u32).prop_map(move |key| Expression::Meta {
            key: MetaKey(key),
            to: register
        }),
        Just(Expression::Ct {
            key: CtKey::STATE,
            direction: None,
            to: register
        }),
        (8..18u32, 0..20u32).prop_map(move |(offset, len)| Expression::Payload {
            header: Header::NETWORK,
            offset,
            len,
            to: register
        }),
        bytes().prop_map(move |mask| Expression::Bitwise {
            from: register,
            mask,
            xor: Vec::new(),
            to: register
        }),
        (0..6u32, bytes()).prop_map(move |(comparison, value)| Expression::Compare {
            from: register,
            comparison: Comparison(comparison),
            value
        }),
        (bytes(), bytes()).prop_map(move |(first, last)| Expression::Range {
            from: register,
            first,
            last,
            is_inverted: false
        }),
        (elements, 0..8u32, any::<bool>()).prop_map(move |(elements, flags, is_map)| {
            let set = Set {
                name: String::new(),
                flags,
                key: DataType::MARK,
                value: None,
                elements,
            };
            Expression::Lookup {
                from: register,
                set: SetReference::Anonymous(Box::new(set)),
                is_inverted: false,
                to: is_map.then_some(Register::VERDICT),
            }
        }),
        (name, 0..4u32, prop::collection::vec(any::<u8>(), 0..200)).prop_map(
            |(name, revision, info)| Expression::Match(Extension {
                name: name.to_owned(),
                revision,
                info
            })
        ),
    ]
}

proptest! {
    /// A rule that lost its test would count as a catch-all rule, which the agent overrides.
    #[test]
    fn tested_register_always_yields_a_condition(
        expressions in prop::collection::vec(arbitrary_expression(), 0..6),
    ) {
        let has_test = expressions.iter().any(|it| matches!(it.name(), "cmp" | "range" | "lookup"));
        for rule in translate(expressions) {
            prop_assert!(!has_test || !rule.conditions.is_empty());
        }
    }
}
