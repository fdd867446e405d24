//! Recognizes the rules that copy a packet, or that pass it to another program.
//!
//! A queue counts as a copy. It splits a GSO packet, and its reader can return the segments on several
//! CPUs at once.

use super::{
    attribute::Attributes,
    message::Malformed,
    object::{Family, TableId},
    query::Decode,
};

const EXPRESSIONS: [&str; 2] = ["dup", "queue"];
/// The iptables targets, which both `iptables-nft` and `iptables-legacy` use.
pub const COPYING_TARGETS: [&str; 2] = ["TEE", "NFQUEUE"];

/// The offsets of `target_offset` in `struct ipt_entry` and `struct ip6t_entry`. `next_offset`
/// follows it.
const IPV4_TARGET_OFFSET: usize = 88;
const IPV6_TARGET_OFFSET: usize = 140;
/// The offset of the name in `struct xt_entry_target`.
const TARGET_NAME: usize = 2;

/// A rule, reduced to whether it copies packets. Decoding any other rule allocates nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleKind {
    Copying { table: TableId, chain: String },
    Other,
}

impl Decode for RuleKind {
    fn decode(family: Family, attributes: Attributes<'_>) -> Option<Self> {
        if !is_copying_rule(attributes) {
            return Some(Self::Other);
        }
        Some(Self::Copying {
            table: TableId::new(family, &attributes.string(1)?),
            chain: attributes.string(2)?,
        })
    }
}

pub(super) fn is_copying_rule(rule: Attributes<'_>) -> bool {
    rule.list(4).any(|expression| {
        let name = expression.bytes(1).unwrap_or_default();
        let target = || expression.nested(2).and_then(|data| data.bytes(1));
        is_any_of(name, &EXPRESSIONS)
            || (is_any_of(name, &["target"])
                && target().is_some_and(|it| is_any_of(it, &COPYING_TARGETS)))
    })
}

/// Returns whether a table of legacy iptables has a rule that copies packets. `entries` is the result
/// of `IPT_SO_GET_ENTRIES` or `IP6T_SO_GET_ENTRIES`, without its header.
pub fn has_copying_entry(family: Family, mut entries: &[u8]) -> Result<bool, Malformed> {
    let offsets = match family {
        Family::IPV6 => IPV6_TARGET_OFFSET,
        _ => IPV4_TARGET_OFFSET,
    };
    while !entries.is_empty() {
        let fields = entries.get(offsets..).and_then(<[u8]>::first_chunk::<4>);
        let &[a, b, c, d] = fields.ok_or(Malformed)?;
        let [target, next] = [[a, b], [c, d]].map(|it| usize::from(u16::from_ne_bytes(it)));
        // This range is invalid for an entry of length 0, so the loop ends.
        let name = entries.get(target + TARGET_NAME..next).ok_or(Malformed)?;
        if is_any_of(name, &COPYING_TARGETS) {
            return Ok(true);
        }
        entries = &entries[next..];
    }
    Ok(false)
}

/// Compares the text before the first NUL.
fn is_any_of(text: &[u8], names: &[&str]) -> bool {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    names.iter().any(|name| name.as_bytes() == text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Batch, Expression, Extension, Position, Rule, notifications, objects};

    #[test]
    fn copying_rules_are_recognized_in_dumps_and_notifications() {
        let native = |name: &str| Expression::Other {
            name: name.to_owned(),
            attributes: Vec::new(),
        };
        let extension = |name: &str| Extension {
            name: name.to_owned(),
            revision: 1,
            info: vec![0; 8],
        };
        let table = TableId::new(Family::NETDEV, "dup");
        for (expression, is_copying) in [
            (native("dup"), true),
            (native("queue"), true),
            (Expression::Target(extension("TEE")), true),
            (Expression::Target(extension("NFQUEUE")), true),
            (native("fwd"), false),
            (native("duplex"), false),
            (Expression::Target(extension("MARK")), false),
            (Expression::Match(extension("TEE")), false),
        ] {
            let rule = Rule {
                chain: "TEE".to_owned(),
                handle: 0,
                comment: Some("dup".to_owned()),
                expressions: vec![native("log"), expression],
            };
            let mut batch = Batch::default();
            batch.add_rule(&table, &rule, Position::Last);
            let bytes = batch.encode();
            let object = objects(&bytes).next().unwrap().unwrap();
            let expected = match is_copying {
                true => RuleKind::Copying {
                    table: table.clone(),
                    chain: rule.chain.clone(),
                },
                false => RuleKind::Other,
            };
            let decoded = RuleKind::decode(object.family, object.attributes);
            assert_eq!(decoded, Some(expected), "{rule:?}");
            let notification = notifications(&bytes).next().unwrap().unwrap();
            assert_eq!(notification.adds_copying_rule, is_copying, "{rule:?}");
        }
    }

    fn entry(offsets: usize, target: &str) -> Vec<u8> {
        let (start, len) = (offsets + 24, offsets + 56);
        let mut entry = vec![0; len];
        let fields = [start, len].map(|it| (it as u16).to_ne_bytes()).concat();
        entry[offsets..][..4].copy_from_slice(&fields);
        entry[start + TARGET_NAME..][..target.len()].copy_from_slice(target.as_bytes());
        entry
    }

    #[test]
    fn legacy_table_is_searched_to_its_end_or_rejected() {
        for (family, offsets) in [
            (Family::IPV4, IPV4_TARGET_OFFSET),
            (Family::IPV6, IPV6_TARGET_OFFSET),
        ] {
            let table = |last| ["", "MARK", last].map(|it| entry(offsets, it)).concat();
            assert_eq!(has_copying_entry(family, &table("TEE")), Ok(true));
            assert_eq!(has_copying_entry(family, &table("NFQUEUE")), Ok(true));
            let harmless = table("TEEN");
            assert_eq!(has_copying_entry(family, &harmless), Ok(false));
            for malformed in [&harmless[..harmless.len() - 1], &[0; 200]] {
                assert_eq!(has_copying_entry(family, malformed), Err(Malformed));
            }
        }
    }
}
