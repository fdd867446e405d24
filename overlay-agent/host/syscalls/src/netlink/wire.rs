//! Netlink message encoding and decoding that leaves no copies of keys: requests are zeroized on
//! drop, and parsers borrow from their input.

use netlink_packet_core::Emitable;
use zeroize::Zeroizing;

/// Size of `struct nlmsghdr` in bytes (linux/netlink.h).
pub const HEADER_LEN: usize = 16;
const ATTRIBUTE_HEADER_LEN: usize = 4;
/// Removes the flags `NLA_F_NESTED` and `NLA_F_NET_BYTEORDER` from an attribute's type.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;

/// Initial capacity of a request in bytes, enough for an SA with the largest replay window. A
/// reallocation would leave a copy of the key in freed memory.
const REQUEST_CAPACITY: usize = 1536;

/// The input ended within the named item.
#[derive(Debug)]
pub struct Truncated(pub &'static str);

/// One netlink request, zeroized when dropped.
pub struct Request(Zeroizing<Vec<u8>>);

impl Request {
    /// Builds a request of type `kind` with the fixed-size part `body`. `flags` are combined with
    /// `NLM_F_REQUEST`.
    pub fn new(kind: u16, flags: u16, body: &impl Emitable) -> Self {
        let mut request = Self::without_body(kind, flags);
        let start = request.0.len();
        request.0.resize(start + body.buffer_len(), 0);
        body.emit(&mut request.0[start..]);
        request.set_length();
        request
    }

    /// Builds a request of type `kind` whose fixed-size part is already encoded.
    pub fn with_body(kind: u16, flags: u16, body: &[u8]) -> Self {
        let mut request = Self::without_body(kind, flags);
        request.0.extend_from_slice(body);
        request.set_length();
        request
    }

    pub fn without_body(kind: u16, flags: u16) -> Self {
        let mut bytes = Zeroizing::new(Vec::with_capacity(REQUEST_CAPACITY));
        bytes.resize(HEADER_LEN, 0);
        let flags = libc::NLM_F_REQUEST as u16 | flags;
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes[6..8].copy_from_slice(&flags.to_ne_bytes());
        let mut request = Self(bytes);
        request.set_length();
        request
    }

    /// Appends an attribute whose value is the concatenation of `parts`.
    pub fn attribute(mut self, kind: u16, parts: &[&[u8]]) -> Self {
        append_attribute(&mut self.0, kind, parts);
        debug_assert!(self.0.len() <= REQUEST_CAPACITY);
        self.set_length();
        self
    }

    fn set_length(&mut self) {
        let length = self.0.len() as u32;
        self.0[0..4].copy_from_slice(&length.to_ne_bytes());
    }

    pub fn bytes_with_sequence(&mut self, sequence: u32) -> &[u8] {
        self.0[8..12].copy_from_slice(&sequence.to_ne_bytes());
        &self.0
    }

    pub fn encoded_len(&self) -> usize {
        self.0.len()
    }
}

/// One netlink message of a response, borrowed from the receive buffer.
pub struct Message<'a> {
    pub kind: u16,
    pub flags: u16,
    pub sequence: u32,
    pub body: &'a [u8],
}

/// Iterates over the messages in a datagram, stopping after the first malformed one.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Result<Message<'_>, Truncated>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let message = read_message(&mut bytes);
        if message.is_err() {
            bytes = &[];
        }
        Some(message)
    })
}

/// Returns the value of the first attribute of type `kind` in `bytes`.
pub fn attribute(bytes: Option<&[u8]>, kind: u16) -> Option<&[u8]> {
    let mut all = attributes(bytes?).map_while(Result::ok);
    all.find_map(|(found, value)| (found == kind).then_some(value))
}

fn read_message<'a>(bytes: &mut &'a [u8]) -> Result<Message<'a>, Truncated> {
    let truncated = || Truncated("a netlink message");
    let length = u32_at(bytes, 0).ok_or_else(truncated)? as usize;
    let message = bytes
        .get(..length)
        .filter(|_| length >= HEADER_LEN)
        .ok_or_else(truncated)?;
    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
    Ok(Message {
        kind: u16_at(message, 4).ok_or_else(truncated)?,
        flags: u16_at(message, 6).ok_or_else(truncated)?,
        sequence: u32_at(message, 8).ok_or_else(truncated)?,
        body: &message[HEADER_LEN..],
    })
}

/// Appends an attribute whose value is the concatenation of `parts`, padded to four bytes.
pub fn append_attribute(bytes: &mut Vec<u8>, kind: u16, parts: &[&[u8]]) {
    let length = ATTRIBUTE_HEADER_LEN + parts.iter().map(|part| part.len()).sum::<usize>();
    let padded = length.next_multiple_of(4);
    let end = bytes.len() + padded;
    bytes.reserve_exact(padded);
    bytes.extend_from_slice(&(length as u16).to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes.resize(end, 0);
}

/// Iterates over the types and values of encoded attributes, stopping after the first malformed
/// one.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = Result<(u16, &[u8]), Truncated>> {
    std::iter::from_fn(move || {
        if bytes.is_empty() {
            return None;
        }
        let attribute = read_attribute(&mut bytes);
        if attribute.is_err() {
            bytes = &[];
        }
        Some(attribute)
    })
}

fn read_attribute<'a>(bytes: &mut &'a [u8]) -> Result<(u16, &'a [u8]), Truncated> {
    let truncated = || Truncated("a netlink attribute");
    let length = u16_at(bytes, 0).ok_or_else(truncated)? as usize;
    let kind = u16_at(bytes, 2).ok_or_else(truncated)? & ATTRIBUTE_TYPE_MASK;
    let value = bytes
        .get(ATTRIBUTE_HEADER_LEN..length)
        .ok_or_else(truncated)?;
    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or(&[]);
    Ok((kind, value))
}

pub fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    let field = bytes.get(offset..offset + 2)?;
    field.try_into().ok().map(u16::from_ne_bytes)
}

pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let field = bytes.get(offset..offset + 4)?;
    field.try_into().ok().map(u32::from_ne_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn netlink_attributes_round_trip() {
        let mut request = Request::without_body(0x10, 4)
            .attribute(31, &[&7u32.to_ne_bytes()])
            .attribute(18, &[b"abc", b"de"]);
        let bytes = request.bytes_with_sequence(9).to_vec();
        let message = messages(&bytes).next().unwrap().unwrap();
        assert_eq!(
            (message.kind, message.flags, message.sequence),
            (0x10, 5, 9)
        );
        let found: Vec<_> = attributes(message.body).map(Result::unwrap).collect();
        assert_eq!(found, [(31, &7u32.to_ne_bytes()[..]), (18, &b"abcde"[..])]);
    }

    #[test]
    fn netlink_request_buffer_is_never_reallocated() {
        let request = Request::without_body(0x10, 0);
        let before = request.0.as_ptr();
        let request = request
            .attribute(23, &[&[0; 24 + 4096 / 8]])
            .attribute(18, &[&[0; 200]]);
        assert_eq!(request.0.as_ptr(), before);
    }

    proptest! {
        #[test]
        fn netlink_parsers_terminate_on_arbitrary_input(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
            prop_assert!(messages(&bytes).count() <= bytes.len());
            prop_assert!(attributes(&bytes).count() <= bytes.len());
        }
    }
}
