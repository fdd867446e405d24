//! Requests that read the ruleset.

use std::marker::PhantomData;

use super::{
    attribute::{Attributes, Writer},
    copying::RuleKind,
    message::{RequestHeader, flag, kind, split_body},
    object::{COUNTER_OBJECT, Chain, Family, Flowtable, NamedObject, Rule, Table, TableId},
    set::{Elements, ExpiringKeys, Set},
};

/// An object that the kernel sends.
pub trait Decode: Sized {
    /// Returns `None` if a mandatory attribute is missing or malformed.
    fn decode(family: Family, attributes: Attributes<'_>) -> Option<Self>;

    /// Decodes the part of a message that follows the netlink header.
    fn decode_body(body: &[u8]) -> Option<Self> {
        let (family, attributes) = split_body(body)?;
        Self::decode(family, attributes)
    }
}

/// The version of a network namespace's ruleset. Every transaction of any process changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation(pub u32);

impl Decode for Generation {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        attributes.u32(1).map(Self)
    }
}

/// A request whose responses decode to `T`.
#[derive(Debug, Clone)]
pub struct Query<T> {
    bytes: Vec<u8>,
    response: PhantomData<fn() -> T>,
}

impl<T> Query<T> {
    fn new(kind: u16, flags: u16, family: Family, write: impl FnOnce(&mut Writer<'_>)) -> Self {
        let mut bytes = Vec::new();
        let header = RequestHeader {
            kind,
            flags,
            sequence: 0,
            family,
        };
        header.append_to(&mut bytes, write);
        Self {
            bytes,
            response: PhantomData,
        }
    }

    /// Builds a request about `table`. `name` is the type and value of a further attribute.
    fn in_table(kind: u16, flags: u16, table: &TableId, name: Option<(u16, &str)>) -> Self {
        Self::new(kind, flags, table.family, |writer| {
            writer.string(1, &table.name);
            if let Some((kind, name)) = name {
                writer.string(kind, name);
            }
        })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Query<Generation> {
    pub fn generation() -> Self {
        Self::new(kind::GET_GENERATION, 0, Family::ANY, |_| {})
    }
}

impl Query<Table> {
    pub fn table(table: &TableId) -> Self {
        Self::in_table(kind::GET_TABLE, 0, table, None)
    }
}

impl Query<(TableId, Chain)> {
    /// Requests the chains of all tables in `family`. The kernel cannot filter them by table.
    pub fn chains(family: Family) -> Self {
        Self::new(kind::GET_CHAIN, flag::DUMP, family, |_| {})
    }
}

impl Query<Chain> {
    pub fn chain(table: &TableId, name: &str) -> Self {
        Self::in_table(kind::GET_CHAIN, 0, table, Some((3, name)))
    }
}

impl Query<Rule> {
    /// Requests the rules of one chain in their order, or those of all chains.
    pub fn rules(table: &TableId, chain: Option<&str>) -> Self {
        Self::in_table(kind::GET_RULE, flag::DUMP, table, chain.map(|it| (2, it)))
    }
}

impl Query<RuleKind> {
    /// Requests the rules of all tables in all families.
    pub fn all_rule_kinds() -> Self {
        Self::new(kind::GET_RULE, flag::DUMP, Family::ANY, |_| {})
    }

    pub fn rule_kinds(table: &TableId, chain: &str) -> Self {
        Self::in_table(kind::GET_RULE, flag::DUMP, table, Some((2, chain)))
    }
}

impl Query<Set> {
    /// Requests the named and the anonymous sets of a table.
    pub fn sets(table: &TableId) -> Self {
        Self::in_table(kind::GET_SET, flag::DUMP, table, None)
    }

    pub fn set(table: &TableId, name: &str) -> Self {
        Self::in_table(kind::GET_SET, 0, table, Some((2, name)))
    }
}

impl Query<Elements> {
    pub fn elements(table: &TableId, set: &str) -> Self {
        Self::in_table(kind::GET_ELEMENTS, flag::DUMP, table, Some((2, set)))
    }
}

impl Query<ExpiringKeys> {
    pub fn expiring_keys(table: &TableId, set: &str) -> Self {
        Self::in_table(kind::GET_ELEMENTS, flag::DUMP, table, Some((2, set)))
    }
}

impl Query<NamedObject> {
    pub fn objects(table: &TableId) -> Self {
        Self::in_table(kind::GET_OBJECT, flag::DUMP, table, None)
    }

    pub fn counter(table: &TableId, name: &str) -> Self {
        Self::new(kind::GET_OBJECT, 0, table.family, |writer| {
            writer.string(1, &table.name);
            writer.string(2, name).u32(3, COUNTER_OBJECT);
        })
    }
}

impl Query<Flowtable> {
    pub fn flowtables(table: &TableId) -> Self {
        Self::in_table(kind::GET_FLOWTABLE, flag::DUMP, table, None)
    }
}
