//! Reads and writes the matches and targets of iptables that `iptables-nft` embeds in its rules.
//! Their parameters are C structures (include/uapi/linux/netfilter/xt_*.h) in host byte order.

use overlay_dataplane::firewall::{Condition, Rule, Verdict};

use super::field::{UNTRACKED, states};
use crate::Extension;

/// The offsets of `match_flags`, `invert_flags` and `state_mask` in `struct xt_conntrack_mtinfo2`
/// and `struct xt_conntrack_mtinfo3`.
const CONNTRACK_OFFSETS: [usize; 3] = [146, 148, 150];
/// `XT_CONNTRACK_STATE`.
const CONNTRACK_STATE: u16 = 1;
/// `XT_CONNTRACK_STATE_ALIAS`, which only records that the rule was written as `-m state`.
const CONNTRACK_STATE_ALIAS: u16 = 1 << 13;
/// `XT_CONNTRACK_STATE_SNAT` and `XT_CONNTRACK_STATE_DNAT`.
const CONNTRACK_NAT_STATES: u16 = 3 << 6;
/// `XT_CONNTRACK_STATE_UNTRACKED`.
const CONNTRACK_UNTRACKED: u16 = 1 << 8;

/// The size of `struct xt_mark_mtinfo1`, aligned to 8 bytes.
const MARK_INFO_LEN: usize = 16;

pub(super) fn add_match(rule: &mut Rule, extension: &Extension) {
    let info = extension.info.as_slice();
    let condition = match (extension.name.as_str(), extension.revision) {
        ("comment", 0) => {
            let text = info.split(|byte| *byte == 0).next().unwrap_or_default();
            rule.comment = Some(String::from_utf8_lossy(text).into_owned());
            return;
        }
        ("conntrack", 2 | 3) => parse_conntrack(info),
        ("mark", 1) => parse_mark(info),
        ("state", 0) => bytes_at(info, 0).map(u32::from_ne_bytes).map(states),
        _ => None,
    };
    rule.conditions
        .push(condition.unwrap_or(Condition::Unknown));
}

pub(super) fn verdict(target: &Extension) -> Verdict {
    match target.name.as_str() {
        "REJECT" => Verdict::Drop,
        "CONNMARK" | "LOG" | "MARK" | "NFLOG" | "TCPMSS" => Verdict::Continue,
        _ => Verdict::Unknown,
    }
}

/// Returns `-m mark --mark MARK`.
pub(super) fn mark_match(mark: u32) -> Extension {
    let mut info = [mark.to_ne_bytes(), u32::MAX.to_ne_bytes()].concat();
    info.resize(MARK_INFO_LEN, 0);
    Extension {
        name: "mark".to_owned(),
        revision: 1,
        info,
    }
}

fn parse_mark(info: &[u8]) -> Option<Condition> {
    let mark = u32::from_ne_bytes(bytes_at(info, 0)?);
    let (mask, is_inverted) = (bytes_at::<4>(info, 4)?, *info.get(8)? != 0);
    (mask == [0xff; 4]).then(|| Condition::Mark(mark).negated_if(is_inverted))
}

fn parse_conntrack(info: &[u8]) -> Option<Condition> {
    let [tests, inverted, bits] =
        CONNTRACK_OFFSETS.map(|offset| bytes_at(info, offset).map(u16::from_ne_bytes));
    let (tests, inverted, bits) = (tests?, inverted?, bits?);
    if tests & !CONNTRACK_STATE_ALIAS != CONNTRACK_STATE || bits & CONNTRACK_NAT_STATES != 0 {
        return None;
    }
    let untracked = UNTRACKED * u32::from(bits & CONNTRACK_UNTRACKED != 0);
    Some(states(u32::from(bits) | untracked).negated_if(inverted & CONNTRACK_STATE != 0))
}

fn bytes_at<const N: usize>(info: &[u8], offset: usize) -> Option<[u8; N]> {
    info.get(offset..)?.first_chunk().copied()
}
