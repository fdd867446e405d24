//! Finds the parts of a message or log line that may repeat an operator's input.
//!
//! Each rule reads the original line, so that one replacement cannot hide a match from another rule.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::Range,
};

use ipnet::IpNet;

use super::fields::FieldKind;

/// The beginnings of join tokens, and of unlock, backup and cluster keys, in lower case.
const TOKEN_PREFIXES: [&str; 5] = ["ovl1-w-", "ovl1-m-", "ovlkey-", "ovlbak-", "ovlclu-"];
/// The programs whose command lines the remedies quote.
const PROGRAMS: [&str; 13] = [
    "chmod",
    "docker",
    "ethtool",
    "ip",
    "iptables",
    "journalctl",
    "kubectl",
    "modprobe",
    "nft",
    "overlay",
    "sysctl",
    "systemctl",
    "tc",
];
/// The log fields that hold a number or a duration.
const NUMERIC_FIELDS: [&str; 8] = [
    "index", "moves", "objects", "pid", "steps", "took", "uid", "vni",
];

/// Returns whether `text` is an address, a subnet or an RFC 3339 time.
pub(super) fn is_address_or_time(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
        || text.parse::<IpNet>().is_ok()
        || text.parse::<SocketAddr>().is_ok()
        || serde_json::from_value::<overlay_api::Time>(text.into()).is_ok()
}

/// Finds the overlay's own tokens and keys.
pub(super) fn tokens(line: &str, hide: &mut impl FnMut(Range<usize>)) {
    let lower = line.to_ascii_lowercase();
    for (at, _) in TOKEN_PREFIXES.iter().flat_map(|it| lower.match_indices(it)) {
        let rest = lower[at..].bytes();
        hide(
            at..at
                + rest
                    .take_while(|it| it.is_ascii_alphanumeric() || *it == b'-')
                    .count(),
        );
    }
}

/// Finds everything in a URL except its scheme, host and port. Also finds the credentials and the
/// query of a URL without a scheme.
pub(super) fn urls(line: &str, hide: &mut impl FnMut(Range<usize>)) {
    let mut next = 0;
    for word in line.split(' ') {
        let start = next;
        next += word.len() + 1;
        let word = word.trim_end_matches(['"', '`', ',', ';', ':', ')']);
        let is_origin = |url: &str| {
            url.split_once("://").is_some_and(|(scheme, host)| {
                scheme.bytes().all(|it| it.is_ascii_alphabetic()) && is_host(host)
            })
        };
        if word.split(',').all(is_origin) {
            continue;
        }
        let mut hide = |from: usize, to: usize| hide(start + from..start + to);
        if let Some(query) = word.find('?') {
            hide(query + 1, word.len());
        }
        // A health check has the form `http:PORT/PATH`.
        let authority = word.find("://").map(|at| at + "://".len());
        let health = || {
            word.find("http:")
                .map(|at| at + "http:".len())
                .filter(|_| word.contains('/'))
        };
        let Some(authority) = authority.or_else(health) else {
            if let Some(at) = word.rfind('@').filter(|at| word[..*at].contains(':')) {
                hide(0, at);
            }
            continue;
        };
        let end = word[authority..]
            .find(['/', '?', '#'])
            .map_or(word.len(), |it| authority + it);
        let host = word[authority..]
            .rfind('@')
            .map_or(authority, |it| authority + it + 1);
        if word.get(host..end).is_some_and(is_host) {
            hide(authority, authority.max(host - 1));
            hide(word.len().min(end + 1), word.len());
        } else {
            hide(authority, word.len());
        }
    }
}

fn is_host(text: &str) -> bool {
    let (name, port) = text.split_once(':').unwrap_or((text, "0"));
    let is_name = name
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
    is_name && port.parse::<u16>().is_ok() || text.parse::<SocketAddr>().is_ok()
}

/// Returns whether `text` ends with the name of a log field that may be shown.
fn ends_with_public_field(text: &str) -> bool {
    text.rsplit_once(' ').is_some_and(|(_, field)| {
        // `key` is public only in a selector.
        let is_listed = matches!(FieldKind::of(field), FieldKind::Name | FieldKind::Message);
        is_listed && field != "key" || NUMERIC_FIELDS.contains(&field)
    })
}

/// Finds quoted text, except for commands, addresses, public log fields and the `names` of objects.
/// The text may contain the quotation mark itself, so it extends to the last mark of the line.
pub(super) fn quotations(
    line: &str,
    names: &BTreeSet<String>,
    hide: &mut impl FnMut(Range<usize>),
) {
    for mark in ['`', '"'] {
        let mut marks = line.match_indices(mark).map(|(at, _)| at);
        while let Some(open) = marks.next() {
            let Some(close) = marks.next() else {
                hide(open + 1..line.len());
                break;
            };
            let quoted = &line[open + 1..close];
            let is_command = quoted.starts_with("--")
                || quoted
                    .split_once(' ')
                    .is_some_and(|(it, _)| PROGRAMS.contains(&it));
            let is_field = line[..open]
                .strip_suffix('=')
                .is_some_and(ends_with_public_field);
            if !(mark == '`' && is_command
                || is_field
                || names.contains(quoted)
                || is_address_or_time(quoted))
            {
                hide(open + 1..marks.next_back().unwrap_or(close));
                break;
            }
        }
    }
}

/// Finds the values in labels, selectors and unknown log fields. A value may contain spaces, so it
/// extends to the next public log field.
pub(super) fn assignments(line: &str, hide: &mut impl FnMut(Range<usize>)) {
    let mut hidden_from = None;
    for (at, _) in line.match_indices('=') {
        let (before, after) = (&line[..at], &line[at + 1..]);
        let value = after.split(' ').next().unwrap_or_default();
        if ends_with_public_field(before) && !value.starts_with('=') {
            if let Some((from, to)) = hidden_from.take().zip(before.rfind(' ')) {
                hide(from..to);
            }
        } else if !(matches!(value, "" | "=" | ">" | "=>" | "true" | "false")
            || is_address_or_time(value))
        {
            hidden_from.get_or_insert(at + 1);
        }
    }
    let sets = [" in (", " notin ("]
        .into_iter()
        .filter_map(|it| Some(line.find(it)? + it.len()));
    for from in sets.chain(hidden_from) {
        hide(from..line.len());
    }
}
