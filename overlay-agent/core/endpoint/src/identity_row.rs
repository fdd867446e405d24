//! The gossip rows that carry an endpoint's [`Identity`].
//!
//! An identity is written as words that are separated by spaces: the namespace, then `KEY=VALUE`
//! for each label, then `NAME:PROTOCOL:NUMBER` for each named port. The text is cut into parts that
//! each fit in a gossip record.
//!
//! Every part has the same digest, which covers the text and the endpoint's name and addresses. A
//! reader therefore neither mixes two versions, nor gives an identity to a later endpoint that has
//! the same MAC address.

use std::collections::BTreeMap;

use compact_str::CompactString;
use overlay_cluster::rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject, RowValue};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::EndpointRecord;
use overlay_policy::{
    Identity, NamedPort, PolicyProtocol,
    identity::{is_hashed, stored_key, stored_value},
};
use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::claims::endpoint_key;

/// Maximum length of the text in one row, in bytes. The text needs no escapes in JSON.
const MAX_PART_BYTES: usize = 832;
/// Maximum number of rows of one identity.
const MAX_PARTS: usize = 64;
/// Maximum length of an identity's text, in bytes.
pub const MAX_IDENTITY_BYTES: usize = MAX_PARTS * MAX_PART_BYTES;

/// One part of an identity. The row's name is the part's number.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct IdentityPart {
    digest: String,
    /// The total number of parts.
    parts: usize,
    text: String,
}

impl RowValue for IdentityPart {
    const KIND: &'static str = "identity";
}

impl NodeRowValue for IdentityPart {}

/// Why an identity cannot be written as rows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityRowError {
    #[error(
        "its labels and named ports take {0} bytes, but the limit is \
         {MAX_IDENTITY_BYTES}{REMEDY}remove some of its labels"
    )]
    TooLarge(usize),
    #[error(
        "its namespace, a label or a port name is not valid{REMEDY}use only letters, digits and \
         the characters `-_./`"
    )]
    InvalidText,
}

/// The result of reading an endpoint's identity rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Assembly {
    Complete(Identity),
    /// A part is missing, or belongs to another version or to another endpoint.
    Incomplete,
    /// The first part is missing, or the rows are invalid.
    Missing,
}

pub fn row_key((vni, mac): (Vni, MacAddr), part: usize) -> RowKey {
    RowKey::new::<IdentityPart>(RowSubject::Endpoint { vni, mac }, &part.to_string())
}

/// Returns the endpoint that a row describes, or `None` if the row is not part of an identity.
pub fn subject_of(key: &RowKey) -> Option<(Vni, MacAddr)> {
    match key.of {
        RowSubject::Endpoint { vni, mac } if key.kind == IdentityPart::KIND => Some((vni, mac)),
        _ => None,
    }
}

/// Returns the rows that give `endpoint` this identity. There is at least one.
pub fn to_rows(
    identity: &Identity,
    endpoint: &EndpointRecord,
) -> Result<Vec<NodeRow>, IdentityRowError> {
    let text = to_text(identity)?;
    let digest = digest(endpoint, &text);
    let parts = text.len().div_ceil(MAX_PART_BYTES).max(1);
    let row = |part: usize| {
        // A valid identity is ASCII, so it can be cut anywhere.
        let rest = &text[part * MAX_PART_BYTES..];
        NodeRow {
            key: row_key(endpoint_key(endpoint), part),
            fields: RowFields::from_value(&IdentityPart {
                digest: digest.clone(),
                parts,
                text: rest[..rest.len().min(MAX_PART_BYTES)].to_owned(),
            }),
        }
    };
    Ok((0..parts).map(row).collect())
}

/// Reads the identity of `endpoint`. `lookup` returns the rows of the endpoint's node, which are not
/// trusted.
pub fn assemble(endpoint: &EndpointRecord, lookup: impl Fn(RowKey) -> Option<NodeRow>) -> Assembly {
    let read = |part: usize| lookup(row_key(endpoint_key(endpoint), part))?.read::<IdentityPart>();
    let Some(mut whole) = read(0).filter(|it| (1..=MAX_PARTS).contains(&it.parts)) else {
        return Assembly::Missing;
    };
    for part in 1..whole.parts {
        match read(part) {
            Some(next) if next.digest == whole.digest => whole.text.push_str(&next.text),
            _ => return Assembly::Incomplete,
        }
    }
    if whole.digest != digest(endpoint, &whole.text) {
        return Assembly::Incomplete;
    }
    parse(&whole.text).map_or(Assembly::Missing, Assembly::Complete)
}

/// Whether `row` is one of the rows of `identity`. The digest is ignored, so the endpoint's name is
/// not needed.
pub fn is_part_of(row: &NodeRow, identity: &Identity) -> bool {
    let (Some(endpoint), Some(read), Ok(text)) = (
        subject_of(&row.key),
        row.read::<IdentityPart>(),
        to_text(identity),
    ) else {
        return false;
    };
    let mut parts = text.as_bytes().chunks(MAX_PART_BYTES).enumerate();
    parts.len() == read.parts
        && parts.any(|(part, it)| it == read.text.as_bytes() && row.key == row_key(endpoint, part))
}

/// Returns the digest of one version of an identity. It guards against reordering and not against
/// forgery, because the endpoint's node signs the rows.
fn digest(endpoint: &EndpointRecord, text: &str) -> String {
    let mut hash = Sha256::new();
    hash.update(endpoint.name.as_bytes());
    for address in &endpoint.ips {
        hash.update(format!(" {address}"));
    }
    hash.update("\n");
    hash.update(text);
    data_encoding::HEXLOWER.encode(&hash.finalize()[..8])
}

fn to_text(identity: &Identity) -> Result<String, IdentityRowError> {
    if !is_valid(identity) {
        return Err(IdentityRowError::InvalidText);
    }
    let mut words = vec![identity.namespace.to_string()];
    for (key, value) in identity.labels.iter() {
        words.push(format!("{key}={value}"));
    }
    for port in &identity.ports {
        words.push(format!("{}:{}:{}", port.name, port.protocol, port.port));
    }
    let text = words.join(" ");
    match text.len() <= MAX_IDENTITY_BYTES {
        true => Ok(text),
        false => Err(IdentityRowError::TooLarge(text.len())),
    }
}

/// Parses the joined parts of an identity. Returns `None` if any word is invalid.
pub fn parse(text: &str) -> Option<Identity> {
    if text.len() > MAX_IDENTITY_BYTES {
        return None;
    }
    let mut words = text.split(' ');
    let namespace = words.next()?.into();
    let mut labels = BTreeMap::<CompactString, CompactString>::new();
    let mut ports = Vec::new();
    for word in words {
        if let Some((key, value)) = word.split_once('=') {
            labels.insert(key.into(), value.into());
        } else {
            ports.push(parse_port(word)?);
        }
    }
    ports.sort();
    let identity = Identity {
        namespace,
        labels: labels.into(),
        ports,
    };
    is_valid(&identity).then_some(identity)
}

fn parse_port(word: &str) -> Option<NamedPort> {
    let (name, rest) = word.split_once(':')?;
    let (protocol, port) = rest.split_once(':')?;
    let protocol = match protocol {
        "tcp" => PolicyProtocol::Tcp,
        "udp" => PolicyProtocol::Udp,
        "sctp" => PolicyProtocol::Sctp,
        _ => return None,
    };
    Some(NamedPort {
        name: name.into(),
        protocol,
        port: port.parse().ok()?,
    })
}

/// Whether all text is in the stored form of labels, which has no separators or control characters.
fn is_valid(identity: &Identity) -> bool {
    let is_plain = |text: &str| !is_hashed(text) && stored_value(text).as_str() == text;
    let is_hash = |text: &str| is_hashed(text) && is_plain(&text[1..]);
    let is_key = |text: &str| is_hash(text) || stored_key(text).as_str() == text;
    let is_value = |text: &str| is_hash(text) || is_plain(text);
    let is_label = |(key, value): (&str, &str)| is_key(key) && is_value(value);
    is_value(identity.namespace.as_str())
        && identity.labels.iter().all(is_label)
        && identity.ports.iter().all(|it| is_value(it.name.as_str()))
}

#[cfg(test)]
mod tests;
