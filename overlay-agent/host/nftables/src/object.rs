//! Tables and the objects in them, except for sets.

use std::fmt;

use overlay_primitives::text::visible;

use super::{
    attribute::{self, Attributes},
    expression::Expression,
    query::Decode,
};

/// A table's address family (`NFPROTO_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Family(pub u8);

impl Family {
    /// In a query: all families.
    pub const ANY: Self = Self(0);
    pub const INET: Self = Self(1);
    pub const IPV4: Self = Self(2);
    pub const NETDEV: Self = Self(5);
    pub const IPV6: Self = Self(10);
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableId {
    pub family: Family,
    pub name: String,
}

impl TableId {
    pub fn new(family: Family, name: &str) -> Self {
        let name = name.to_owned();
        Self { family, name }
    }

    /// Returns the table of an object. Every kind of object has it in its first attribute.
    fn decode(family: Family, attributes: Attributes<'_>) -> Option<Self> {
        let name = attributes.string(1)?;
        Some(Self { family, name })
    }
}

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = visible::escape_line(&self.name);
        match self.family {
            Family::INET => write!(f, "inet {name}"),
            Family::IPV4 => write!(f, "ip {name}"),
            Family::IPV6 => write!(f, "ip6 {name}"),
            Family::NETDEV => write!(f, "netdev {name}"),
            Family(number) => write!(f, "{name} (family {number})"),
        }
    }
}

/// Decodes an object together with its table.
impl<T: Decode> Decode for (TableId, T) {
    fn decode(family: Family, attributes: Attributes<'_>) -> Option<Self> {
        TableId::decode(family, attributes).zip(T::decode(family, attributes))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub id: TableId,
    pub flags: u32,
    /// The number of chains, sets, stateful objects and flowtables.
    pub object_count: u32,
}

impl Table {
    /// The table's chains see no packets.
    pub const DORMANT: u32 = 1;
    /// Only the socket that created the table can change it. Closing that socket deletes the table.
    pub const OWNER: u32 = 2;
}

impl Decode for Table {
    fn decode(family: Family, attributes: Attributes<'_>) -> Option<Self> {
        Some(Self {
            id: TableId::decode(family, attributes)?,
            flags: attributes.u32(2).unwrap_or(0),
            object_count: attributes.u32(3).unwrap_or(0),
        })
    }
}

/// A netfilter hook of the IP families (`NF_INET_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hook(pub u32);

impl Hook {
    pub const PREROUTING: Self = Self(0);
    pub const INPUT: Self = Self(1);
    pub const FORWARD: Self = Self(2);
    pub const OUTPUT: Self = Self(3);
    pub const POSTROUTING: Self = Self(4);
}

/// The header of a chain, without its rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    /// `None` for a chain that packets enter only through a jump.
    pub base: Option<BaseChain>,
}

/// The properties of a chain that is attached to a hook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseChain {
    /// `filter`, `nat` or `route`.
    pub kind: String,
    pub hook: Hook,
    pub priority: i32,
    pub policy_drops: bool,
}

impl BaseChain {
    /// Returns a base chain whose policy accepts.
    pub fn new(kind: &str, hook: Hook, priority: i32) -> Self {
        Self {
            kind: kind.to_owned(),
            hook,
            priority,
            policy_drops: false,
        }
    }
}

impl Decode for Chain {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        let base = match attributes.nested(4) {
            Some(hook) => Some(BaseChain {
                kind: attributes.string(7)?,
                hook: Hook(hook.u32(1)?),
                priority: hook.u32(2)?.cast_signed(),
                policy_drops: attributes.u32(5) == Some(0),
            }),
            None => None,
        };
        let name = attributes.string(3)?;
        Some(Self { name, base })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule {
    pub chain: String,
    /// Identifies the rule within its table. The kernel assigns it, so a new rule has 0.
    pub handle: u64,
    /// The comment in the rule's user data. `iptables` may use the match `comment` instead.
    pub comment: Option<String>,
    pub expressions: Vec<Expression>,
}

/// `NFTNL_UDATA_RULE_COMMENT`. User data is a list of entries with one byte each for type and length.
const COMMENT: u8 = 0;
/// The longest comment that `nft` accepts when it restores a saved ruleset, in bytes.
const MAX_COMMENT_LEN: usize = 128;

impl Rule {
    pub(super) fn user_data(&self) -> Option<Vec<u8>> {
        let comment = self.comment.as_deref()?;
        let text = &comment.as_bytes()[..comment.floor_char_boundary(MAX_COMMENT_LEN)];
        Some([&[COMMENT, text.len() as u8 + 1][..], text, &[0]].concat())
    }
}

fn find_comment(mut user_data: &[u8]) -> Option<String> {
    loop {
        let (&[kind, len], rest) = user_data.split_first_chunk::<2>()?;
        let (value, rest) = rest.split_at_checked(len.into())?;
        if kind == COMMENT {
            return Some(attribute::string(value));
        }
        user_data = rest;
    }
}

impl Decode for Rule {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        Some(Self {
            chain: attributes.string(2)?,
            handle: attributes.u64(3).unwrap_or(0),
            comment: attributes.bytes(7).and_then(find_comment),
            expressions: attributes.list(4).map(Expression::decode).collect(),
        })
    }
}

/// `NFT_OBJECT_COUNTER`.
pub(super) const COUNTER_OBJECT: u32 = 1;

/// A stateful object, such as a counter or a quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedObject {
    pub name: String,
    /// The numbers of packets and bytes, or `None` if the object is not a counter.
    pub counter: Option<(u64, u64)>,
}

impl Decode for NamedObject {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        let is_counter = attributes.u32(3)? == COUNTER_OBJECT;
        let data = attributes.nested(4).filter(|_| is_counter);
        Some(Self {
            name: attributes.string(2)?,
            counter: data.and_then(|data| data.u64(2).zip(data.u64(1))),
        })
    }
}

/// A flowtable. Its hook is always `ingress`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flowtable {
    pub name: String,
    pub priority: i32,
    pub devices: Vec<String>,
    /// `NFT_FLOWTABLE_*`.
    pub flags: u32,
}

impl Decode for Flowtable {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        let hook = attributes.nested(3).unwrap_or_default();
        Some(Self {
            name: attributes.string(2)?,
            priority: hook.u32(2).unwrap_or(0).cast_signed(),
            devices: hook.list(3).map(|it| attribute::string(it.0)).collect(),
            flags: attributes.u32(7).unwrap_or(0),
        })
    }
}
