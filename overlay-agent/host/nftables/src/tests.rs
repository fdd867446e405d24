use proptest::{collection::vec, option, prelude::*};

use super::*;

fn table() -> TableId {
    TableId::new(Family::INET, "t")
}

/// Decodes the messages of a batch as if the kernel had sent them, which works because it reports
/// objects in the format in which they are created.
fn decode_all<T: Decode>(batch: &Batch) -> Vec<Option<T>> {
    let bytes = batch.encode();
    let objects = objects(&bytes).map(Result::unwrap);
    objects
        .map(|it| T::decode(it.family, it.attributes))
        .collect()
}

fn name() -> impl Strategy<Value = String> {
    "[^\\x00]{0,30}"
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 1..17)
}

fn value() -> impl Strategy<Value = Value> {
    let simple = vec![
        Verdict::Drop,
        Verdict::Accept,
        Verdict::Continue,
        Verdict::Return,
        Verdict::Other(3),
    ];
    prop_oneof![
        bytes().prop_map(Value::Bytes),
        prop::sample::select(simple).prop_map(Value::Verdict),
        name().prop_map(|chain| Value::Verdict(Verdict::Jump(chain))),
        name().prop_map(|chain| Value::Verdict(Verdict::Goto(chain))),
    ]
}

/// Generates one expression of each kind.
fn expressions() -> impl Strategy<Value = Vec<Expression>> {
    let fields = (
        any::<[u32; 5]>(),
        any::<[bool; 2]>(),
        name(),
        bytes(),
        bytes(),
        value(),
    );
    fields.prop_map(
        |([a, b, c, from, to], [flag, is_some], name, x, y, value)| {
            let (from, to) = (Register(from), Register(to));
            let (direction, optional) = (is_some.then_some(u8::from(flag)), is_some.then_some(to));
            let extension = Extension {
                name: name.clone(),
                revision: a,
                info: x.clone(),
            };
            vec![
                Expression::Meta {
                    key: MetaKey(a),
                    to,
                },
                Expression::SetMeta {
                    key: MetaKey(a),
                    from,
                },
                Expression::Ct {
                    key: CtKey(a),
                    direction,
                    to,
                },
                Expression::SetCt {
                    key: CtKey(a),
                    direction,
                    from,
                },
                Expression::Payload {
                    header: Header(a),
                    offset: b,
                    len: c,
                    to,
                },
                Expression::Route { key: a, to },
                Expression::Fib {
                    flags: a,
                    result: b,
                    to,
                },
                Expression::Immediate { value, to },
                Expression::Bitwise {
                    from,
                    mask: x.clone(),
                    xor: y.clone(),
                    to,
                },
                Expression::Compare {
                    from,
                    comparison: Comparison(a),
                    value: x.clone(),
                },
                Expression::Range {
                    from,
                    first: x,
                    last: y,
                    is_inverted: flag,
                },
                Expression::Lookup {
                    from,
                    set: SetReference::Named(name.clone()),
                    is_inverted: flag,
                    to: optional,
                },
                Expression::Counter,
                Expression::NamedCounter(name.clone()),
                Expression::NoTrack,
                Expression::Offload(name),
                Expression::Nat {
                    is_source: flag,
                    family: Family::IPV6,
                    address: from,
                    port: optional,
                },
                Expression::Masquerade,
                Expression::Match(extension.clone()),
                Expression::Target(extension),
                // `masquerade random` must not be mistaken for the plain form.
                Expression::Other {
                    name: "masq".into(),
                    attributes: [&8u16.to_ne_bytes()[..], &1u16.to_ne_bytes(), &[0, 0, 0, 4]]
                        .concat(),
                },
            ]
        },
    )
}

fn element() -> impl Strategy<Value = Element> {
    let fields = (
        bytes(),
        any::<bool>(),
        option::of(bytes()),
        option::of(value()),
    );
    fields.prop_map(|(key, is_member, last_key, value)| Element {
        key,
        is_member,
        last_key,
        value,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn nftables_rules_round_trip(chain in name(), comment in option::of(name()), expressions in expressions()) {
        let rule = Rule { chain, handle: 0, comment, expressions };
        let mut batch = Batch::default();
        batch.add_rule(&table(), &rule, Position::Last);
        prop_assert_eq!(decode_all::<(TableId, Rule)>(&batch), [Some((table(), rule))]);
    }

    #[test]
    fn nftables_chains_round_trip(name in name(), base in option::of((name(), any::<(u32, i32, bool)>()))) {
        let base = base.map(|(kind, (hook, priority, policy_drops))| {
            BaseChain { kind, hook: Hook(hook), priority, policy_drops }
        });
        let chain = Chain { name, base };
        let mut batch = Batch::default();
        batch.add_chain(&table(), &chain);
        prop_assert_eq!(decode_all::<Chain>(&batch), [Some(chain)]);
    }

    #[test]
    fn nftables_sets_round_trip(name in name(), flags in any::<u32>(), elements in vec(element(), 0..300)) {
        let elements = elements.into_iter().collect();
        let set = Set { name, flags, key: DataType::MARK, value: Some(DataType::PORT), elements };
        let mut batch = Batch::default();
        batch.add_set(&table(), &set);
        let mut decoded = decode_all::<Set>(&batch).remove(0).unwrap();
        for elements in decode_all::<Elements>(&batch).into_iter().skip(1) {
            decoded.elements.extend(elements.unwrap().0);
        }
        prop_assert_eq!(decoded, set);
    }
}

#[test]
fn nftables_counters_and_flowtables_round_trip() {
    let mut batch = Batch::default();
    batch.add_counter(&table(), "c", (3, 120));
    let counter = NamedObject {
        name: "c".into(),
        counter: Some((3, 120)),
    };
    assert_eq!(decode_all::<NamedObject>(&batch), [Some(counter)]);

    let devices = vec!["lo".into(), "eth0".into()];
    let flowtable = Flowtable {
        name: "f".into(),
        priority: -1,
        devices,
        flags: 2,
    };
    let mut batch = Batch::default();
    batch.add_flowtable(&table(), &flowtable);
    assert_eq!(decode_all::<Flowtable>(&batch), [Some(flowtable)]);
}

#[test]
fn batch_describes_each_change_in_one_line() {
    let mut batch = Batch::default();
    batch.add_table(&table(), 0);
    batch.delete_rule(&table(), "a\nb", 7);
    let action = batch.action(2);
    assert!(action.starts_with("delete rule 7 from chain a") && !action.contains('\n'));
    assert!(objects(&batch.encode()[..43]).last().unwrap().is_err());
}
