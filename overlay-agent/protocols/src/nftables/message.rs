//! Frames nfnetlink messages, and splits the kernel's datagrams into responses.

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

    pub const ERROR: u16 = 2;
    pub const DONE: u16 = 3;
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
    pub const MULTIPART: u16 = 2;
    pub const ACKNOWLEDGE: u16 = 4;
    pub const DUMP_INTERRUPTED: u16 = 0x10;
    pub const DUMP: u16 = 0x300;
    pub const CREATE: u16 = 0x400;
    pub const APPEND: u16 = 0x800;
    /// In an error message: the rejected request's body is not included.
    pub const CAPPED: u16 = 0x100;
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

/// One message from the kernel.
#[derive(Debug, Clone)]
pub struct Response<'a> {
    pub(super) kind: u16,
    /// The sequence number of the request.
    pub sequence: u32,
    /// Whether more messages follow in response to the same request.
    pub has_more: bool,
    /// Whether the ruleset changed during the dump, which may therefore have skipped objects.
    pub is_interrupted: bool,
    pub body: ResponseBody<'a>,
}

#[derive(Debug, Clone)]
pub enum ResponseBody<'a> {
    /// An object, for [`Decode`](super::Decode).
    Object(Family, Attributes<'a>),
    /// An acknowledgement, or the end of a dump.
    Done,
    Error {
        errno: i32,
        /// The text of the extended acknowledgement.
        reason: Option<String>,
    },
}

/// Returns the messages of a datagram. A malformed message is the last item.
pub fn responses(datagram: &[u8]) -> impl Iterator<Item = Result<Response<'_>, Malformed>> {
    let mut rest = datagram;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let parsed = parse(std::mem::take(&mut rest)).ok_or(Malformed);
        Some(parsed.map(|(response, following)| {
            rest = following;
            response
        }))
    })
}

/// Returns the first message and the bytes that follow it.
fn parse(bytes: &[u8]) -> Option<(Response<'_>, &[u8])> {
    let len = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let body = bytes.get(HEADER_LEN..len)?;
    let message_kind = u16::from_ne_bytes([bytes[4], bytes[5]]);
    let flags = u16::from_ne_bytes([bytes[6], bytes[7]]);
    let (start, rest) = body.split_first_chunk::<4>()?;
    let body = match (message_kind, i32::from_ne_bytes(*start)) {
        (kind::ERROR | kind::DONE, 0) => ResponseBody::Done,
        (kind::ERROR | kind::DONE, code) => {
            let request_len = match message_kind {
                kind::DONE => 0,
                _ if flags & flag::CAPPED != 0 => HEADER_LEN,
                _ => u32::from_ne_bytes(*rest.first_chunk()?) as usize,
            };
            ResponseBody::Error {
                errno: code.checked_neg()?,
                // The attribute is `NLMSGERR_ATTR_MSG`.
                reason: Attributes(rest.get(request_len..).unwrap_or_default()).string(1),
            }
        }
        _ => ResponseBody::Object(Family(start[0]), Attributes(rest)),
    };
    let response = Response {
        kind: message_kind,
        sequence: u32::from_ne_bytes(*bytes[8..].first_chunk()?),
        has_more: flags & flag::MULTIPART != 0 && matches!(body, ResponseBody::Object(..)),
        is_interrupted: flags & flag::DUMP_INTERRUPTED != 0,
        body,
    };
    let following = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    Some((response, following))
}
