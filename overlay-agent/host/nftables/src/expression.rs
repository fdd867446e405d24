//! The instructions of a rule. `nft --debug=netlink list ruleset` prints them.

use super::{
    attribute::{Attributes, Writer},
    object::{COUNTER_OBJECT, Family},
    set::{Set, Value},
};

/// A register. Numbers 1 to 4 hold 16 bytes each, and numbers 8 to 23 address the same memory in
/// units of 4 bytes. The kernel reports the lower number where both exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Register(pub u32);

impl Register {
    pub const VERDICT: Self = Self(0);
    pub const FIRST: Self = Self(1);
    pub const SECOND: Self = Self(2);
    /// Bytes 4 to 7 of [`Self::FIRST`], which hold the second part of a concatenation.
    pub const SECOND_WORD: Self = Self(9);

    /// Returns the register that starts `index` words of 4 bytes after the start of [`Self::FIRST`].
    pub const fn word(index: u32) -> Self {
        match index % 4 {
            0 => Self(1 + index / 4),
            _ => Self(8 + index),
        }
    }
}

/// A property of a packet (`NFT_META_*`). Numbers are in host byte order, and names are padded to
/// 16 bytes with NULs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetaKey(pub u32);

impl MetaKey {
    pub const MARK: Self = Self(3);
    pub const IIF: Self = Self(4);
    pub const OIF: Self = Self(5);
    pub const IIFNAME: Self = Self(6);
    pub const OIFNAME: Self = Self(7);
    pub const IIFTYPE: Self = Self(8);
    pub const NFPROTO: Self = Self(15);
    pub const L4PROTO: Self = Self(16);
    /// A pseudo-random number of 4 bytes.
    pub const RANDOM: Self = Self(24);
    pub const IIFKIND: Self = Self(26);
    pub const OIFKIND: Self = Self(27);
}

/// A property of a packet's connection (`NFT_CT_*`). Numbers are in host byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CtKey(pub u32);

impl CtKey {
    pub const STATE: Self = Self(0);
    pub const DIRECTION: Self = Self(1);
    pub const STATUS: Self = Self(2);
    pub const MARK: Self = Self(3);
    pub const DESTINATION_PORT: Self = Self(12);
    pub const ZONE: Self = Self(17);
    pub const SOURCE_IPV4: Self = Self(19);
    pub const DESTINATION_IPV4: Self = Self(20);
    pub const SOURCE_IPV6: Self = Self(21);
    pub const DESTINATION_IPV6: Self = Self(22);
}

/// The header to which a payload offset is relative (`NFT_PAYLOAD_*`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header(pub u32);

impl Header {
    pub const LINK: Self = Self(0);
    pub const NETWORK: Self = Self(1);
    pub const TRANSPORT: Self = Self(2);
}

/// `NFT_CMP_*`. The kernel compares bytes in order, like big-endian numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Comparison(pub u32);

impl Comparison {
    pub const EQUAL: Self = Self(0);
    pub const NOT_EQUAL: Self = Self(1);
    pub const AT_MOST: Self = Self(3);
    pub const AT_LEAST: Self = Self(5);
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Drop,
    Accept,
    Continue,
    Jump(String),
    Goto(String),
    Return,
    /// Another code, such as `NF_QUEUE`.
    Other(i32),
}

impl Verdict {
    pub(super) fn decode(attributes: Attributes<'_>) -> Option<Self> {
        Some(match attributes.u32(1)?.cast_signed() {
            0 => Self::Drop,
            1 => Self::Accept,
            -1 => Self::Continue,
            -3 => Self::Jump(attributes.string(2)?),
            -4 => Self::Goto(attributes.string(2)?),
            -5 => Self::Return,
            code => Self::Other(code),
        })
    }

    pub(super) fn encode(&self, writer: &mut Writer<'_>) {
        let code = match self {
            Self::Drop => 0,
            Self::Accept => 1,
            Self::Continue => -1,
            Self::Jump(_) => -3,
            Self::Goto(_) => -4,
            Self::Return => -5,
            Self::Other(code) => *code,
        };
        writer.u32(1, code.cast_unsigned());
        if let Self::Jump(chain) | Self::Goto(chain) = self {
            writer.string(2, chain);
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetReference {
    /// A set of the same table. A decoded rule also refers to its anonymous sets by name.
    Named(String),
    /// A set that is created and deleted together with the rule.
    Anonymous(Box<Set>),
}

/// The name from which the kernel derives a free name for an anonymous set.
pub(super) const ANONYMOUS_SET: &str = "__set%d";

/// A match or target of iptables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extension {
    pub name: String,
    pub revision: u32,
    /// The extension's C structure, in host byte order.
    pub info: Vec<u8>,
}

impl Extension {
    fn decode(data: Attributes<'_>) -> Option<Self> {
        Some(Self {
            name: data.string(1)?,
            revision: data.u32(2)?,
            info: data.bytes(3)?.to_vec(),
        })
    }
}

/// An instruction of a rule. It reads the register `from` and writes the register `to`. A
/// comparison or lookup that fails ends the rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expression {
    Meta {
        key: MetaKey,
        to: Register,
    },
    SetMeta {
        key: MetaKey,
        from: Register,
    },
    /// `direction` selects the original (0) or the reply (1) tuple.
    Ct {
        key: CtKey,
        direction: Option<u8>,
        to: Register,
    },
    SetCt {
        key: CtKey,
        direction: Option<u8>,
        from: Register,
    },
    Payload {
        header: Header,
        offset: u32,
        len: u32,
        to: Register,
    },
    /// Loads a property of the packet's route (`NFT_RT_*`).
    Route {
        key: u32,
        to: Register,
    },
    /// Looks up a route by the fields in `flags` (`NFTA_FIB_F_*`), and loads `result`
    /// (`NFT_FIB_RESULT_*`).
    Fib {
        flags: u32,
        result: u32,
        to: Register,
    },
    /// Loads a constant. A verdict goes to [`Register::VERDICT`].
    Immediate {
        value: Value,
        to: Register,
    },
    /// Computes `(from & mask) ^ xor`.
    Bitwise {
        from: Register,
        mask: Vec<u8>,
        xor: Vec<u8>,
        to: Register,
    },
    /// Compares only the first `value.len()` bytes of the register.
    Compare {
        from: Register,
        comparison: Comparison,
        value: Vec<u8>,
    },
    Range {
        from: Register,
        first: Vec<u8>,
        last: Vec<u8>,
        is_inverted: bool,
    },
    /// Tests for membership in a set. For a map, `to` receives the value.
    Lookup {
        from: Register,
        set: SetReference,
        is_inverted: bool,
        to: Option<Register>,
    },
    /// Adds the key in `from` to a [dynamic](Set::DYNAMIC) set, or renews its timeout. The rule ends
    /// here if the set is full.
    UpdateSet {
        from: Register,
        set: String,
        timeout_millis: u64,
    },
    /// Like [`Self::UpdateSet`], for a map. An existing element keeps its value.
    UpdateMap {
        key: Register,
        value: Register,
        set: String,
        timeout_millis: u64,
    },
    /// Loads one byte, which is 1 if the packet's socket is bound to all addresses. The rule ends here
    /// if the packet has no socket.
    WildcardSocket {
        to: Register,
    },
    /// Replaces the source address without connection tracking, and updates the checksums.
    SetSource {
        is_ipv6: bool,
        from: Register,
    },
    /// An anonymous counter. Its values are not decoded.
    Counter,
    NamedCounter(String),
    NoTrack,
    /// Adds the connection to the flowtable with this name.
    Offload(String),
    /// Translates to one address, and optionally to one port.
    Nat {
        is_source: bool,
        family: Family,
        address: Register,
        port: Option<Register>,
    },
    /// Masquerades without options.
    Masquerade,
    Match(Extension),
    Target(Extension),
    /// Any other expression, such as `log` or `reject`, or another form of one of the above.
    Other {
        name: String,
        attributes: Vec<u8>,
    },
}

/// `NF_NAT_RANGE_MAP_IPS | NF_NAT_RANGE_PROTO_SPECIFIED`. The kernel derives these flags from the
/// registers.
const IMPLIED_NAT_FLAGS: u32 = 3;
/// `NFT_DYNSET_OP_UPDATE`.
const UPDATE_OPERATION: u32 = 1;
/// `NFT_SOCKET_WILDCARD`.
const SOCKET_WILDCARD: u32 = 2;

/// Returns the attributes of [`Expression::SetSource`]: the header, the offset and the length of the
/// address, the type and the offset of the header's checksum, and `NFT_PAYLOAD_L4CSUM_PSEUDOHDR`.
const fn source_attributes(is_ipv6: bool) -> [(u16, u32); 6] {
    match is_ipv6 {
        false => [(2, 1), (3, 12), (4, 4), (6, 1), (7, 10), (8, 1)],
        true => [(2, 1), (3, 8), (4, 16), (6, 0), (7, 0), (8, 1)],
    }
}

impl Expression {
    pub const fn verdict(verdict: Verdict) -> Self {
        Self::Immediate {
            value: Value::Verdict(verdict),
            to: Register::VERDICT,
        }
    }

    /// Returns the kernel's name for the expression's type.
    pub fn name(&self) -> &str {
        match self {
            Self::Meta { .. } | Self::SetMeta { .. } => "meta",
            Self::Ct { .. } | Self::SetCt { .. } => "ct",
            Self::Payload { .. } | Self::SetSource { .. } => "payload",
            Self::WildcardSocket { .. } => "socket",
            Self::Route { .. } => "rt",
            Self::Fib { .. } => "fib",
            Self::Immediate { .. } => "immediate",
            Self::Bitwise { .. } => "bitwise",
            Self::Compare { .. } => "cmp",
            Self::Range { .. } => "range",
            Self::Lookup { .. } => "lookup",
            Self::UpdateSet { .. } | Self::UpdateMap { .. } => "dynset",
            Self::Counter => "counter",
            Self::NamedCounter(_) => "objref",
            Self::NoTrack => "notrack",
            Self::Offload(_) => "flow_offload",
            Self::Nat { .. } => "nat",
            Self::Masquerade => "masq",
            Self::Match(_) => "match",
            Self::Target(_) => "target",
            Self::Other { name, .. } => name,
        }
    }

    pub(super) fn decode(entry: Attributes<'_>) -> Self {
        let name = entry.string(1).unwrap_or_default();
        let data = entry.nested(2).unwrap_or_default();
        let known = Self::decode_known(&name, data);
        known.unwrap_or_else(|| Self::Other {
            name,
            attributes: data.0.to_vec(),
        })
    }

    fn decode_known(name: &str, data: Attributes<'_>) -> Option<Self> {
        let register = |kind| data.u32(kind).map(Register);
        Some(match name {
            "meta" => {
                let key = MetaKey(data.u32(2)?);
                match register(1) {
                    Some(to) => Self::Meta { key, to },
                    None => Self::SetMeta {
                        key,
                        from: register(3)?,
                    },
                }
            }
            "ct" => {
                let key = CtKey(data.u32(2)?);
                let direction = data.bytes(3).and_then(|it| it.first().copied());
                match register(1) {
                    Some(to) => Self::Ct { key, direction, to },
                    None => Self::SetCt {
                        key,
                        direction,
                        from: register(4)?,
                    },
                }
            }
            "payload" if register(5).is_some() => Self::SetSource {
                is_ipv6: [false, true].into_iter().find(|is_ipv6| {
                    let mut expected = source_attributes(*is_ipv6).into_iter();
                    expected.all(|(kind, value)| data.u32(kind) == Some(value))
                })?,
                from: register(5)?,
            },
            "socket" if data.u32(1)? == SOCKET_WILDCARD => {
                Self::WildcardSocket { to: register(2)? }
            }
            "payload" => Self::Payload {
                to: register(1)?,
                header: Header(data.u32(2)?),
                offset: data.u32(3)?,
                len: data.u32(4)?,
            },
            "rt" => Self::Route {
                to: register(1)?,
                key: data.u32(2)?,
            },
            "fib" => Self::Fib {
                to: register(1)?,
                result: data.u32(2)?,
                flags: data.u32(3)?,
            },
            "immediate" => Self::Immediate {
                to: register(1)?,
                value: Value::decode(data, 2)?,
            },
            // Shifts and operations on two registers have no mask.
            "bitwise" => Self::Bitwise {
                from: register(1)?,
                to: register(2)?,
                mask: data.data(4)?,
                xor: data.data(5)?,
            },
            "cmp" => Self::Compare {
                from: register(1)?,
                comparison: Comparison(data.u32(2)?),
                value: data.data(3)?,
            },
            "range" => Self::Range {
                from: register(1)?,
                is_inverted: data.u32(2)? != 0,
                first: data.data(3)?,
                last: data.data(4)?,
            },
            "lookup" => Self::Lookup {
                set: SetReference::Named(data.string(1)?),
                from: register(2)?,
                to: register(3),
                is_inverted: data.u32(5).unwrap_or(0) & 1 != 0,
            },
            // Attributes 7 and 10 are the statements of an element.
            "dynset"
                if data.u32(3)? == UPDATE_OPERATION
                    && [7, 10].iter().all(|it| data.bytes(*it).is_none()) =>
            {
                let (set, timeout_millis) = (data.string(1)?, data.u64(6).unwrap_or(0));
                match register(5) {
                    None => Self::UpdateSet {
                        from: register(4)?,
                        set,
                        timeout_millis,
                    },
                    Some(value) => Self::UpdateMap {
                        key: register(4)?,
                        value,
                        set,
                        timeout_millis,
                    },
                }
            }
            "counter" => Self::Counter,
            "objref" if data.u32(1)? == COUNTER_OBJECT => Self::NamedCounter(data.string(2)?),
            "notrack" => Self::NoTrack,
            "flow_offload" => Self::Offload(data.string(1)?),
            "nat" => {
                let is_range = |min, max| register(max).is_some() && register(max) != register(min);
                let has_options = data.u32(7).unwrap_or(0) & !IMPLIED_NAT_FLAGS != 0;
                if is_range(3, 4) || is_range(5, 6) || has_options {
                    return None;
                }
                Self::Nat {
                    is_source: data.u32(1)? == 0,
                    family: Family(data.u32(2)?.try_into().ok()?),
                    address: register(3)?,
                    port: register(5),
                }
            }
            "masq" if data.u32(1).unwrap_or(0) == 0 && register(2).is_none() => Self::Masquerade,
            "match" => Self::Match(Extension::decode(data)?),
            "target" => Self::Target(Extension::decode(data)?),
            _ => return None,
        })
    }

    /// `set_id` identifies the expression's anonymous set within the batch.
    pub(super) fn encode(&self, entry: &mut Writer<'_>, set_id: Option<u32>) {
        entry.string(1, self.name());
        entry.nested(2, |data| self.encode_data(data, set_id));
    }

    fn encode_data(&self, data: &mut Writer<'_>, set_id: Option<u32>) {
        if let Self::Ct {
            direction: Some(direction),
            ..
        }
        | Self::SetCt {
            direction: Some(direction),
            ..
        } = self
        {
            data.bytes(3, &[*direction]);
        }
        match self {
            Self::Meta { key, to } => data.u32(1, to.0).u32(2, key.0),
            Self::SetMeta { key, from } => data.u32(2, key.0).u32(3, from.0),
            Self::Ct { key, to, .. } => data.u32(1, to.0).u32(2, key.0),
            Self::SetCt { key, from, .. } => data.u32(2, key.0).u32(4, from.0),
            Self::Payload {
                header,
                offset,
                len,
                to,
            } => data
                .u32(1, to.0)
                .u32(2, header.0)
                .u32(3, *offset)
                .u32(4, *len),
            Self::Route { key, to } => data.u32(1, to.0).u32(2, *key),
            Self::Fib { flags, result, to } => data.u32(1, to.0).u32(2, *result).u32(3, *flags),
            Self::Immediate { value, to } => {
                value.encode(data, 2);
                data.u32(1, to.0)
            }
            Self::Bitwise {
                from,
                mask,
                xor,
                to,
            } => {
                data.u32(1, from.0).u32(2, to.0).u32(3, mask.len() as u32);
                data.data(4, mask).data(5, xor)
            }
            Self::Compare {
                from,
                comparison,
                value,
            } => data.u32(1, from.0).u32(2, comparison.0).data(3, value),
            Self::Range {
                from,
                first,
                last,
                is_inverted,
            } => {
                data.u32(1, from.0).u32(2, u32::from(*is_inverted));
                data.data(3, first).data(4, last)
            }
            Self::Lookup {
                from,
                set,
                is_inverted,
                to,
            } => {
                let name = match set {
                    SetReference::Named(name) => name.as_str(),
                    SetReference::Anonymous(_) => ANONYMOUS_SET,
                };
                data.string(1, name).u32(2, from.0);
                data.optional_u32(3, to.map(|to| to.0))
                    .optional_u32(4, set_id);
                data.u32(5, u32::from(*is_inverted))
            }
            Self::UpdateSet {
                from,
                set,
                timeout_millis,
            } => {
                data.string(1, set).u32(3, UPDATE_OPERATION);
                data.u32(4, from.0).u64(6, *timeout_millis)
            }
            Self::UpdateMap {
                key,
                value,
                set,
                timeout_millis,
            } => {
                data.string(1, set).u32(3, UPDATE_OPERATION);
                data.u32(4, key.0).u32(5, value.0).u64(6, *timeout_millis)
            }
            Self::WildcardSocket { to } => data.u32(1, SOCKET_WILDCARD).u32(2, to.0),
            Self::SetSource { is_ipv6, from } => {
                for (kind, value) in source_attributes(*is_ipv6) {
                    data.u32(kind, value);
                }
                data.u32(5, from.0)
            }
            Self::Counter | Self::NoTrack | Self::Masquerade => data,
            Self::NamedCounter(name) => data.u32(1, COUNTER_OBJECT).string(2, name),
            Self::Offload(flowtable) => data.string(1, flowtable),
            Self::Nat {
                is_source,
                family,
                address,
                port,
            } => {
                data.u32(1, u32::from(!*is_source)).u32(2, family.0.into());
                data.u32(3, address.0)
                    .optional_u32(5, port.map(|port| port.0))
            }
            Self::Match(it) | Self::Target(it) => data
                .string(1, &it.name)
                .u32(2, it.revision)
                .bytes(3, &it.info),
            Self::Other { attributes, .. } => {
                data.0.extend_from_slice(attributes);
                data
            }
        };
    }
}
