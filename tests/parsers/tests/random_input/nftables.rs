//! Fuzz targets for the kernel's nftables messages and legacy iptables tables.

use overlay_nftables::{
    BaseChain, Batch, Chain, DataType, Decode, Element, Elements, Expression, Family, Flowtable,
    Generation, Hook, NamedObject, Object, Position, Register, Rule, RuleKind, Set, SetReference,
    Table, TableId, Verdict, has_copying_entry, objects,
};

/// Decodes each message as every kind of object. Returns whether the datagram has a chain.
pub fn datagram(bytes: &[u8]) -> bool {
    let mut has_chain = false;
    for Object {
        family, attributes, ..
    } in objects(bytes).flatten()
    {
        Generation::decode(family, attributes);
        Table::decode(family, attributes);
        Rule::decode(family, attributes);
        RuleKind::decode(family, attributes);
        Set::decode(family, attributes);
        Elements::decode(family, attributes);
        NamedObject::decode(family, attributes);
        Flowtable::decode(family, attributes);
        has_chain |= <(TableId, Chain)>::decode(family, attributes).is_some();
    }
    has_chain
}

/// Returns whether the bytes are an IPv4 or IPv6 table with a rule that copies packets.
pub fn legacy_entries(bytes: &[u8]) -> bool {
    let results = [Family::IPV4, Family::IPV6].map(|it| has_copying_entry(it, bytes));
    results.contains(&Ok(true))
}

/// Returns a `struct ipt_entry` with a target.
fn legacy_entry(target: &str) -> Vec<u8> {
    let mut entry = vec![0; 144];
    entry[88..92].copy_from_slice(&[112, 144].map(u16::to_ne_bytes).concat());
    entry[114..][..target.len()].copy_from_slice(target.as_bytes());
    entry
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let table = TableId::new(Family::INET, "t");
    let chain = Chain {
        name: "c".into(),
        base: Some(BaseChain::new("filter", Hook::INPUT, -1)),
    };
    let set = Set {
        name: String::new(),
        flags: Set::ANONYMOUS | Set::CONSTANT,
        key: DataType::PORT,
        value: None,
        elements: [Element::new([0, 80])].into(),
    };
    let lookup = Expression::Lookup {
        from: Register::FIRST,
        set: SetReference::Anonymous(Box::new(set)),
        is_inverted: false,
        to: None,
    };
    let rule = Rule {
        chain: "c".into(),
        handle: 0,
        comment: Some("comment".into()),
        expressions: vec![lookup, Expression::verdict(Verdict::Jump("d".into()))],
    };
    let mut batch = Batch::default();
    batch.add_chain(&table, &chain);
    batch.add_counter(&table, "n", (1, 2));
    batch.add_rule(&table, &rule, Position::Last);
    vec![
        ("nftables_datagram", batch.encode()),
        (
            "iptables_entries",
            ["MARK", "TEE"].map(legacy_entry).concat(),
        ),
    ]
}
