//! The notifications that the kernel multicasts for each changed object (`NFNLGRP_NFTABLES`).

use std::borrow::Cow;

use super::{
    attribute::Attributes,
    copying::is_copying_rule,
    message::{Malformed, kind, objects},
    object::{Chain, Family},
    query::Decode as _,
};

/// A change to one object. A single transaction can cause 100,000 of them, so the names are
/// borrowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification<'a> {
    pub family: Family,
    pub table: Cow<'a, str>,
    pub subject: Subject<'a>,
    /// Whether the change is a new rule that copies packets.
    pub adds_copying_rule: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject<'a> {
    Table,
    /// A base chain was created or changed.
    BaseChain(Chain),
    /// Any other change to the chain with this name, or to one of its rules.
    Chain(Cow<'a, str>),
    /// A set, an element, a stateful object or a flowtable.
    Other,
}

/// Returns the notifications in a datagram.
pub fn notifications(datagram: &[u8]) -> impl Iterator<Item = Result<Notification<'_>, Malformed>> {
    let changes =
        objects(datagram).filter(|it| !matches!(it, Ok(it) if it.kind == kind::NEW_GENERATION));
    changes.map(|it| it.and_then(|it| decode(it.kind, it.family, it.attributes).ok_or(Malformed)))
}

fn decode(message: u16, family: Family, attributes: Attributes<'_>) -> Option<Notification<'_>> {
    let name = |kind| {
        let bytes = attributes.bytes(kind)?;
        Some(String::from_utf8_lossy(
            bytes.strip_suffix(b"\0").unwrap_or(bytes),
        ))
    };
    let subject = match message {
        kind::NEW_TABLE | kind::DELETE_TABLE | kind::DESTROY_TABLE => Subject::Table,
        kind::NEW_CHAIN if attributes.bytes(4).is_some() => {
            Subject::BaseChain(Chain::decode(family, attributes)?)
        }
        kind::NEW_CHAIN | kind::DELETE_CHAIN | kind::DESTROY_CHAIN => Subject::Chain(name(3)?),
        kind::NEW_RULE | kind::DELETE_RULE | kind::DESTROY_RULE => Subject::Chain(name(2)?),
        _ => Subject::Other,
    };
    Some(Notification {
        family,
        table: name(1)?,
        subject,
        adds_copying_rule: message == kind::NEW_RULE && is_copying_rule(attributes),
    })
}
