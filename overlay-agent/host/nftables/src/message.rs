//! Frames nfnetlink messages, and finds the objects in the kernel's datagrams.

use super::{
    attribute::{Attributes, Writer},
    object::Family,
};

/// Size of `struct nlmsghdr` in bytes.
const HEADER_LEN: usize = 16;
/// `NFNL_SUBSYS_NFTABLES`.
pub(super) const SUBSYSTEM: u8 = 10;

/// Message types (`NFT_MSG_*`, combined with the subsystem).
pub(super) mod kind {
    const NFTABLES: u16 = (super::SUBSYSTEM as u16) << 8;

    pub const BATCH_BEGIN: u16 = 16;
    pub const BATCH_END: u16 = 17;
    pub const NEW_TABLE: u16 = NFTABLES;
    pub const GET_TABLE: u16 = NFTABLES | 1;
    pub const DELETE_TABLE: u16 = NFTABLES | 2;
    pub const NEW_CHAIN: u16 = NFTABLES | 3;
    pub const GET_CHAIN: u16 = NFTABLES | 4;
    pub const DELETE_CHAIN: u16 = NFTABLES | 5;
    pub const NEW_RULE: u16 = NFTABLES | 6;
    pub const GET_RULE: u16 = NFTABLES | 7;
    pub const DELETE_RULE: u16 = NFTABLES | 8;
    pub const NEW_SET: u16 = NFTABLES | 9;
    pub const GET_SET: u16 = NFTABLES | 10;
    pub const DELETE_SET: u16 = NFTABLES | 11;
    pub const NEW_ELEMENTS: u16 = NFTABLES | 12;
    pub const GET_ELEMENTS: u16 = NFTABLES | 13;
    pub const DELETE_ELEMENTS: u16 = NFTABLES | 14;
    pub const NEW_GENERATION: u16 = NFTABLES | 15;
    pub const GET_GENERATION: u16 = NFTABLES | 16;
    pub const NEW_OBJECT: u16 = NFTABLES | 18;
    pub const GET_OBJECT: u16 = NFTABLES | 19;
    pub const NEW_FLOWTABLE: u16 = NFTABLES | 22;
    pub const GET_FLOWTABLE: u16 = NFTABLES | 23;
    pub const DESTROY_TABLE: u16 = NFTABLES | 26;
    pub const DESTROY_CHAIN: u16 = NFTABLES | 27;
    pub const DESTROY_RULE: u16 = NFTABLES | 28;
}

/// Message flags (`NLM_F_*`, include/uapi/linux/netlink.h).
pub(super) mod flag {
    pub const REQUEST: u16 = 1;
    pub const ACKNOWLEDGE: u16 = 4;
    pub const DUMP: u16 = 0x300;
    pub const CREATE: u16 = 0x400;
    pub const APPEND: u16 = 0x800;
}

/// The fields of `struct nlmsghdr` and `struct nfgenmsg` that vary between requests.
#[derive(Debug, Clone, Copy)]
pub(super) struct RequestHeader {
    pub(super) kind: u16,
    pub(super) flags: u16,
    pub(super) sequence: u32,
    pub(super) family: Family,
}

impl RequestHeader {
    /// Appends a request whose attributes `write` adds.
    pub(super) fn append_to(self, bytes: &mut Vec<u8>, write: impl FnOnce(&mut Writer<'_>)) {
        let start = bytes.len();
        bytes.extend([0; 4]);
        bytes.extend(self.kind.to_ne_bytes());
        bytes.extend((self.flags | flag::REQUEST).to_ne_bytes());
        bytes.extend(self.sequence.to_ne_bytes());
        bytes.extend([0; 4]);
        let is_boundary = matches!(self.kind, kind::BATCH_BEGIN | kind::BATCH_END);
        bytes.extend([self.family.0, 0, 0, if is_boundary { SUBSYSTEM } else { 0 }]);
        write(&mut Writer(&mut *bytes));
        let len = (bytes.len() - start) as u32;
        bytes[start..start + 4].copy_from_slice(&len.to_ne_bytes());
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the kernel sent a malformed nftables message")]
pub struct Malformed;

/// An nftables message, for [`Decode`](super::Decode).
#[derive(Debug, Clone, Copy)]
pub struct Object<'a> {
    pub(super) kind: u16,
    pub family: Family,
    pub attributes: Attributes<'a>,
}

/// Splits the body of a message into its `struct nfgenmsg` and its attributes.
pub(super) fn split_body(body: &[u8]) -> Option<(Family, Attributes<'_>)> {
    let ([family, ..], attributes) = body.split_first_chunk::<4>()?;
    Some((Family(*family), Attributes(attributes)))
}

/// Returns the nftables messages of a datagram. A malformed message is the last item.
pub fn objects(datagram: &[u8]) -> impl Iterator<Item = Result<Object<'_>, Malformed>> {
    let mut rest = datagram;
    let all = std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let parsed = parse(std::mem::take(&mut rest)).ok_or(Malformed);
        Some(parsed.map(|(object, following)| {
            rest = following;
            object
        }))
    });
    all.filter(|it| !matches!(it, Ok(object) if object.kind >> 8 != u16::from(SUBSYSTEM)))
}

/// Returns the first message and the bytes that follow it.
fn parse(bytes: &[u8]) -> Option<(Object<'_>, &[u8])> {
    let len = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let (family, attributes) = split_body(bytes.get(HEADER_LEN..len)?)?;
    let object = Object {
        kind: u16::from_ne_bytes([bytes[4], bytes[5]]),
        family,
        attributes,
    };
    Some((
        object,
        bytes.get(len.next_multiple_of(4)..).unwrap_or_default(),
    ))
}
