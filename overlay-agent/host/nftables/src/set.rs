//! Sets, maps and their elements.

use std::{collections::BTreeSet, time::Duration};

use overlay_primitives::address::family::Family as IpFamily;

use super::{
    attribute::{Attributes, Writer},
    expression::Verdict,
    object::Family,
    query::Decode,
};

/// The type of a set's keys or of a map's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataType {
    /// The number by which `nft` knows how to print the data. The kernel only stores it.
    pub id: u32,
    /// The size in bytes.
    pub len: u32,
}

impl DataType {
    pub const IPV4_ADDRESS: Self = Self { id: 7, len: 4 };
    pub const IPV6_ADDRESS: Self = Self { id: 8, len: 16 };
    pub const MAC_ADDRESS: Self = Self { id: 9, len: 6 };
    pub const PROTOCOL: Self = Self { id: 12, len: 1 };
    pub const PORT: Self = Self { id: 13, len: 2 };
    pub const MARK: Self = Self { id: 19, len: 4 };
    /// `nf_proto . nf_proto`. Each part has one byte, followed by three bytes of padding.
    pub const FAMILY_PAIR: Self = Self { id: 130, len: 8 };
    /// A route type (`RTN_*`).
    pub const ADDRESS_TYPE: Self = Self { id: 38, len: 4 };

    pub const fn address(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self::IPV4_ADDRESS,
            IpFamily::V6 => Self::IPV6_ADDRESS,
        }
    }

    /// Returns the concatenation of at most five types. Each part is padded to a multiple of 4 bytes.
    pub fn concatenate(parts: &[Self]) -> Self {
        Self {
            id: parts.iter().fold(0, |id, part| id << 6 | part.id),
            len: parts.iter().map(|it| it.len.next_multiple_of(4)).sum(),
        }
    }

    /// Returns `nft`'s number for the byte order: 1 for the host's, and 2 for big-endian.
    fn byte_order(self) -> u32 {
        match self {
            Self::PROTOCOL | Self::MARK | Self::ADDRESS_TYPE => 1,
            _ => 2,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// Empty for an anonymous set that is stored in its rule.
    pub name: String,
    pub flags: u32,
    pub key: DataType,
    /// The type of the values, if the set is a map.
    pub value: Option<DataType>,
    /// Empty in a decoded set, because the kernel sends the [`Elements`] separately.
    pub elements: BTreeSet<Element>,
}

impl Set {
    /// The set belongs to one rule, and is deleted with it.
    pub const ANONYMOUS: u32 = 1;
    pub const CONSTANT: u32 = 2;
    /// Each element starts or ends a range of keys.
    pub const INTERVAL: u32 = 4;
    pub const MAP: u32 = 8;
    /// Rules add the elements, and each element expires (`NFT_SET_EVAL | NFT_SET_TIMEOUT`).
    pub const DYNAMIC: u32 = 0x30;
    /// The size of a dynamic set. The kernel's default would let a scan fill megabytes.
    pub(super) const MAX_DYNAMIC_ELEMENTS: u32 = 4096;

    pub const fn is_dynamic(&self) -> bool {
        self.flags & Self::DYNAMIC == Self::DYNAMIC
    }

    /// Returns the byte orders of keys and values, which `nft` needs to print them.
    ///
    /// `nft` also stores the expression that a set was declared with. That entry is left out,
    /// because some releases crash on the expressions that others write.
    pub(super) fn user_data(&self) -> Vec<u8> {
        let types = [Some(self.key), self.value].into_iter().flatten();
        let mut bytes = Vec::new();
        for (kind, data_type) in (0..).zip(types) {
            bytes.extend([kind, 4]);
            bytes.extend(data_type.byte_order().to_ne_bytes());
        }
        bytes
    }
}

impl Decode for Set {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        let data_type = |id, len| {
            Some(DataType {
                id: attributes.u32(id)?,
                len: attributes.u32(len)?,
            })
        };
        Some(Self {
            name: attributes.string(2)?,
            flags: attributes.u32(3).unwrap_or(0),
            key: data_type(4, 5)?,
            value: data_type(6, 7),
            elements: BTreeSet::new(),
        })
    }
}

/// The contents of a register or of a map entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    Bytes(Vec<u8>),
    Verdict(Verdict),
}

impl Value {
    pub(super) fn decode(attributes: Attributes<'_>, kind: u16) -> Option<Self> {
        match attributes.data(kind) {
            Some(bytes) => Some(Self::Bytes(bytes)),
            None => Verdict::decode(attributes.nested(kind)?.nested(2)?).map(Self::Verdict),
        }
    }

    pub(super) fn encode(&self, writer: &mut Writer<'_>, kind: u16) {
        match self {
            Self::Bytes(bytes) => writer.data(kind, bytes),
            Self::Verdict(verdict) => writer.nested(kind, |data| {
                data.nested(2, |writer| verdict.encode(writer));
            }),
        };
    }
}

/// An element of a set. Elements sort by key, and the end of a range sorts before a start with the
/// same key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// Empty for the catch-all element `*`.
    pub key: Vec<u8>,
    /// `false` if `key` is the first key after a range (`NFT_SET_ELEM_INTERVAL_END`). A range that
    /// extends to the highest key has no such element.
    pub is_member: bool,
    /// The last key of a range of concatenated keys.
    pub last_key: Option<Vec<u8>>,
    pub value: Option<Value>,
}

/// `NFT_SET_ELEM_INTERVAL_END`.
const INTERVAL_END: u32 = 1;

impl Element {
    pub fn new(key: impl Into<Vec<u8>>) -> Self {
        Self {
            key: key.into(),
            is_member: true,
            last_key: None,
            value: None,
        }
    }

    fn decode(attributes: Attributes<'_>) -> Self {
        Self {
            key: attributes.data(1).unwrap_or_default(),
            is_member: attributes.u32(3).unwrap_or(0) & INTERVAL_END == 0,
            last_key: attributes.data(10),
            value: Value::decode(attributes, 2),
        }
    }

    pub(super) fn encode(&self, writer: &mut Writer<'_>) {
        writer.data(1, &self.key);
        writer.optional_u32(3, (!self.is_member).then_some(INTERVAL_END));
        if let Some(key) = &self.last_key {
            writer.data(10, key);
        }
        if let Some(value) = &self.value {
            value.encode(writer, 2);
        }
    }
}

/// The elements in one message. A large set needs several messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elements(pub Vec<Element>);

impl Decode for Elements {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        Some(Self(attributes.list(3).map(Element::decode).collect()))
    }
}

/// The keys in one message about a dynamic set, each with its remaining lifetime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringKeys(pub Vec<(Vec<u8>, Duration)>);

impl Decode for ExpiringKeys {
    fn decode(_: Family, attributes: Attributes<'_>) -> Option<Self> {
        let key = |it: Attributes<'_>| Some((it.data(1)?, Duration::from_millis(it.u64(5)?)));
        Some(Self(attributes.list(3).filter_map(key).collect()))
    }
}
