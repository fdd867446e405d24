//! Translates the tests of one packet field into conditions.
//!
//! A comparison, a prefix, a wildcard and a set all select ranges of the field's bytes, so each test
//! is first converted to such ranges.

use std::{net::IpAddr, ops::RangeInclusive};

use overlay_dataplane::firewall::Condition;
use overlay_primitives::address::family::Family;

use super::Resolver;
use crate::{self as wire, Comparison, CtKey, Header, MetaKey, Register, Set, Value};

/// The values of a field from the first to the last, compared as big-endian numbers.
type ByteRange = RangeInclusive<Vec<u8>>;

/// `NFT_META_PROTOCOL`.
const META_ETHER_TYPE: MetaKey = MetaKey(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    InputName,
    OutputName,
    InputIndex,
    OutputIndex,
    Family,
    EtherType,
    Protocol,
    Mark,
    State,
    Source(Family),
    Destination(Family),
}

impl Field {
    /// Returns the field's size in bytes.
    const fn size(self) -> usize {
        match self {
            Self::Family | Self::Protocol => 1,
            Self::EtherType => 2,
            Self::InputIndex | Self::OutputIndex | Self::Mark | Self::State => 4,
            Self::Source(Family::V4) | Self::Destination(Family::V4) => 4,
            Self::Source(Family::V6) | Self::Destination(Family::V6) => 16,
            Self::InputName | Self::OutputName => 16,
        }
    }
}

/// The contents of a register.
#[derive(Debug)]
pub(super) struct Load {
    pub(super) register: Register,
    field: Field,
    /// The bits that remain of each loaded byte. A load can be shorter or longer than the field.
    mask: Vec<u8>,
}

impl Load {
    fn new(field: Field, len: usize, register: Register) -> Self {
        Self {
            register,
            field,
            mask: vec![0xff; len],
        }
    }

    pub(super) fn meta(key: MetaKey, register: Register) -> Option<Self> {
        let field = match key {
            MetaKey::IIFNAME => Field::InputName,
            MetaKey::OIFNAME => Field::OutputName,
            MetaKey::IIF => Field::InputIndex,
            MetaKey::OIF => Field::OutputIndex,
            MetaKey::NFPROTO => Field::Family,
            META_ETHER_TYPE => Field::EtherType,
            MetaKey::L4PROTO => Field::Protocol,
            MetaKey::MARK => Field::Mark,
            _ => return None,
        };
        Some(Self::new(field, field.size(), register))
    }

    pub(super) fn ct(key: CtKey, register: Register) -> Option<Self> {
        (key == CtKey::STATE).then(|| Self::new(Field::State, Field::State.size(), register))
    }

    pub(super) fn payload(
        family: Family,
        header: Header,
        offset: u32,
        len: u32,
        register: Register,
    ) -> Option<Self> {
        let field = match (family, offset) {
            (Family::V4, 9) | (Family::V6, 6) => Field::Protocol,
            (Family::V4, 12) | (Family::V6, 8) => Field::Source(family),
            (Family::V4, 16) | (Family::V6, 24) => Field::Destination(family),
            _ => return None,
        };
        (header == Header::NETWORK && len <= 16).then(|| Self::new(field, len as usize, register))
    }

    /// Returns the result of `(self & mask) ^ xor`, unless `xor` changes it.
    pub(super) fn masked(&self, mask: &[u8], xor: &[u8], register: Register) -> Option<Self> {
        xor.iter().all(|byte| *byte == 0).then(|| Self {
            register,
            field: self.field,
            mask: self.mask.iter().zip(mask).map(|(a, b)| a & b).collect(),
        })
    }

    /// Returns the field if the register holds all of it and nothing else.
    pub(super) fn whole_field(&self) -> Option<Field> {
        (self.mask == vec![0xff; self.field.size()]).then_some(self.field)
    }

    /// Translates a comparison of the register with `value`.
    pub(super) fn compare(
        &self,
        comparison: Comparison,
        value: &[u8],
        resolver: &mut impl Resolver,
    ) -> Option<Vec<Condition>> {
        let (field, size) = (self.field, self.field.size());
        let mask = self.mask.get(..value.len())?;
        let is_negated = comparison == Comparison::NOT_EQUAL;
        let range = match comparison {
            // `ct state` tests whether any of the selected bits is set.
            Comparison::EQUAL | Comparison::NOT_EQUAL
                if field == Field::State && value == [0; 4] =>
            {
                let states = states(u32::from_ne_bytes(mask.try_into().ok()?));
                return Some(vec![states.negated_if(!is_negated)]);
            }
            // nft merges the tests of adjacent fields into one.
            Comparison::EQUAL if field == Field::Source(Family::V4) && value.len() > size => {
                let source = prefix(&value[..size], &mask[..size], size)?;
                let destination = prefix(&value[size..], &mask[size..], size)?;
                return Some(vec![
                    describe(field, &[source], resolver)?,
                    describe(Field::Destination(Family::V4), &[destination], resolver)?,
                ]);
            }
            Comparison::EQUAL | Comparison::NOT_EQUAL => prefix(value, mask, size)?,
            Comparison::AT_LEAST => value.to_vec()..=vec![0xff; self.whole_field()?.size()],
            Comparison::AT_MOST => vec![0; self.whole_field()?.size()]..=value.to_vec(),
            _ => return None,
        };
        let condition = describe(field, &[range], resolver)?;
        Some(vec![condition.negated_if(is_negated)])
    }
}

/// Returns the values of `size` bytes that start with the bits of `value` that `mask` selects.
/// Returns `None` unless these are leading bits.
fn prefix(value: &[u8], mask: &[u8], size: usize) -> Option<ByteRange> {
    let left_aligned = |bytes: &[u8]| {
        let mut padded = [0; 16];
        padded.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(u128::from_be_bytes(padded))
    };
    let (first, mask) = (left_aligned(value)?, left_aligned(mask)?);
    let bytes = |number: u128| number.to_be_bytes()[..size].to_vec();
    let is_prefix = mask.leading_ones() == mask.count_ones() && first & !mask == 0;
    (is_prefix && value.len() <= size).then(|| bytes(first)..=bytes(first | !mask))
}

/// Returns the keys and the value of each entry of a set. The catch-all entry `*` comes last, and
/// has no keys.
pub(super) fn entries(set: &Set) -> impl Iterator<Item = (Option<ByteRange>, Option<&Value>)> {
    let following = set.elements.iter().skip(1).map(Some).chain([None]);
    let members = set.elements.iter().zip(following);
    let keyed = members.filter(|(element, _)| element.is_member && !element.key.is_empty());
    let keyed = keyed.map(|(element, next)| {
        let last = match next {
            _ if set.flags & Set::INTERVAL == 0 => Some(element.key.clone()),
            _ if element.last_key.is_some() => element.last_key.clone(),
            Some(end) => predecessor(&end.key),
            None => Some(vec![0xff; element.key.len()]),
        };
        let keys = last.map(|last| element.key.clone()..=last);
        (keys, element.value.as_ref())
    });
    let catch_all = set.elements.iter().filter(|it| it.key.is_empty());
    keyed.chain(catch_all.map(|it| (None, it.value.as_ref())))
}

fn predecessor(key: &[u8]) -> Option<Vec<u8>> {
    let mut key = key.to_vec();
    let borrow_from = key.iter().rposition(|byte| *byte != 0)?;
    key[borrow_from] -= 1;
    key[borrow_from + 1..].fill(0xff);
    Some(key)
}

/// Returns the condition that `field` is in one of `ranges`. It is unknown if either is `None`.
pub(super) fn condition(
    field: Option<Field>,
    ranges: Option<Vec<ByteRange>>,
    resolver: &mut impl Resolver,
) -> Condition {
    let described = (field.zip(ranges)).and_then(|(it, ranges)| describe(it, &ranges, resolver));
    described.unwrap_or(Condition::Unknown)
}

fn describe(field: Field, ranges: &[ByteRange], resolver: &mut impl Resolver) -> Option<Condition> {
    // Longer keys are concatenations of several fields.
    let mut bounds = ranges.iter().flat_map(|it| [it.start(), it.end()]);
    if bounds.any(|bound| bound.len() != field.size()) {
        return None;
    }
    let names = || ranges.iter().map(name_pattern).collect::<Option<Vec<_>>>();
    let addresses = || ranges.iter().map(address_range).collect::<Option<Vec<_>>>();
    let numbers = || {
        let values = exact_values(ranges)?.into_iter();
        Some(values.map(u32::from_ne_bytes).collect::<Vec<_>>())
    };
    let mut interfaces = || {
        let indices = numbers()?.into_iter();
        let names = indices.map(|index| resolver.interface_name(index));
        names.collect::<Option<Vec<_>>>()
    };
    Some(match field {
        Field::InputName => Condition::InputInterface(names()?),
        Field::OutputName => Condition::OutputInterface(names()?),
        Field::InputIndex => Condition::InputInterface(interfaces()?),
        Field::OutputIndex => Condition::OutputInterface(interfaces()?),
        Field::Source(_) => Condition::Source(addresses()?),
        Field::Destination(_) => Condition::Destination(addresses()?),
        Field::Protocol => Condition::Protocol(exact_values::<1>(ranges)?.concat()),
        Field::State => states(numbers()?.into_iter().fold(0, |all, bit| all | bit)),
        Field::Mark => match numbers()?[..] {
            [mark] => Condition::Mark(mark),
            _ => return None,
        },
        Field::Family => match exact_values::<1>(ranges)?[..] {
            [[number]] => Condition::Family(ip_family(wire::Family(number))?),
            _ => return None,
        },
        Field::EtherType => match exact_values::<2>(ranges)?[..] {
            [[0x08, 0x00]] => Condition::Family(Family::V4),
            [[0x86, 0xdd]] => Condition::Family(Family::V6),
            _ => return None,
        },
    })
}

/// Returns the values of `ranges`, if each range holds a single value of `N` bytes.
fn exact_values<const N: usize>(ranges: &[ByteRange]) -> Option<Vec<[u8; N]>> {
    let value = |range: &ByteRange| {
        let first = <[u8; N]>::try_from(range.start().as_slice()).ok();
        first.filter(|_| range.start() == range.end())
    };
    ranges.iter().map(value).collect()
}

/// Returns the interface name or the pattern with a trailing `*` that `range` stands for.
fn name_pattern(range: &ByteRange) -> Option<String> {
    let (first, last) = (range.start(), range.end());
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let name = first[..common].split(|byte| *byte == 0).next()?;
    let text = String::from_utf8_lossy(name);
    if name.len() < common {
        // The model would take a literal asterisk for a wildcard.
        return (!text.ends_with('*')).then(|| text.into_owned());
    }
    let is_wildcard = first[common..].iter().all(|byte| *byte == 0)
        && last[common..].iter().all(|byte| *byte == 0xff);
    is_wildcard.then(|| format!("{text}*"))
}

fn address_range(range: &ByteRange) -> Option<RangeInclusive<IpAddr>> {
    let address = |bytes: &[u8]| match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Some(IpAddr::from(octets)),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    };
    Some(address(range.start())?..=address(range.end())?)
}

pub(super) const fn ip_family(family: wire::Family) -> Option<Family> {
    match family {
        wire::Family::IPV4 => Some(Family::V4),
        wire::Family::IPV6 => Some(Family::V6),
        _ => None,
    }
}

/// The bit of the state `untracked` (`NF_CT_STATE_UNTRACKED_BIT`).
pub(super) const UNTRACKED: u32 = 1 << 6;

/// Returns the condition that a connection has one of the states in `bits` (`NF_CT_STATE_BIT`).
pub(super) fn states(bits: u32) -> Condition {
    let all = [
        (1, "invalid"),
        (2, "established"),
        (4, "related"),
        (8, "new"),
        (UNTRACKED, "untracked"),
    ];
    let selected = all.into_iter().filter(|(bit, _)| bits & bit != 0);
    Condition::State(selected.map(|(_, name)| name.to_owned()).collect())
}
