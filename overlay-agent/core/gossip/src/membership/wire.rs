//! The wire format of a gossip datagram's payload: a SWIM message followed by records.
//!
//! ```text
//! source (28) ‖ its incarnation (2) ‖ destination (28) ‖ kind (1) [‖ node (28)] [‖ probe (1)]
//!   ‖ count (2) ‖ count × [identity (28) ‖ incarnation (2) ‖ state (1)]
//!   ‖ … × [length (2) ‖ record]
//! identity = node id (16) ‖ generation (8) ‖ rejoined (4)
//! ```
//!
//! Sizes are in bytes. Integers are big-endian and of fixed width, so each message has exactly one
//! encoding. A message of kind `Broadcast` omits the count and the member updates.

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Incarnation, Member, Message as Kind, State};
use overlay_cluster::id::{Generation, NodeId};

/// The SWIM identity of a node during one run of its agent. foca treats each identity as a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GossipIdentity {
    pub node: NodeId,
    /// The generation of the node's newest signed record.
    pub generation: Generation,
    /// The number of times that the node has rejoined in this generation after being wrongly
    /// declared down.
    pub rejoined: u32,
}

const IDENTITY_LEN: usize = 28;

impl foca::Identity for GossipIdentity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Self {
            rejoined: self.rejoined.checked_add(1)?,
            ..*self
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.generation, self.rejoined) > (adversary.generation, adversary.rejoined)
    }
}

/// An error from encoding or decoding a gossip payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The payload ends in the middle of a field.
    #[error("the gossip payload is truncated in the middle of a field")]
    Truncated,
    /// The message kind or a member's state has an undefined value.
    #[error("the gossip payload has a field with the invalid value {0}")]
    InvalidValue(u8),
    /// The message has unexpected trailing bytes, or contains an empty record.
    #[error("the gossip payload has unexpected trailing bytes or an empty record")]
    Trailing,
    /// The payload has more than [`MAX_RECORDS_IN_DATAGRAM`] records.
    #[error("the gossip payload has more than {MAX_RECORDS_IN_DATAGRAM} records")]
    TooManyRecords,
    /// The output buffer has no room for another member update. foca then sends the message without
    /// the remaining updates.
    #[error("the gossip payload has no room for another member")]
    Full,
}

fn get_identity(buf: &mut impl Buf) -> Result<GossipIdentity, PayloadError> {
    if buf.remaining() < IDENTITY_LEN {
        return Err(PayloadError::Truncated);
    }
    let mut node = [0; 16];
    buf.copy_to_slice(&mut node);
    Ok(GossipIdentity {
        node: NodeId::from_bytes(node),
        generation: Generation(buf.get_u64()),
        rejoined: buf.get_u32(),
    })
}

fn put_identity(identity: &GossipIdentity, buf: &mut impl BufMut) {
    buf.put_slice(identity.node.as_bytes());
    buf.put_u64(identity.generation.0);
    buf.put_u32(identity.rejoined);
}

fn get_u8(buf: &mut impl Buf) -> Result<u8, PayloadError> {
    buf.try_get_u8().map_err(|_| PayloadError::Truncated)
}

fn get_u16(buf: &mut impl Buf) -> Result<u16, PayloadError> {
    buf.try_get_u16().map_err(|_| PayloadError::Truncated)
}

/// Encodes and decodes foca's message headers and member updates in this module's wire format.
#[derive(Debug, Clone, Copy, Default)]
pub struct FocaCodec;

impl Codec<GossipIdentity> for FocaCodec {
    type Error = PayloadError;

    fn encode_header(
        &mut self,
        header: &Header<GossipIdentity>,
        mut buf: impl BufMut,
    ) -> Result<(), PayloadError> {
        let Header {
            src,
            src_incarnation,
            dst,
            message,
        } = header;
        if buf.remaining_mut() < 3 * IDENTITY_LEN + 4 {
            return Err(PayloadError::Full);
        }
        put_identity(src, &mut buf);
        buf.put_u16(*src_incarnation);
        put_identity(dst, &mut buf);
        match message {
            Kind::Ping(probe) => {
                buf.put_u8(0);
                buf.put_u8(*probe);
            }
            Kind::Ack(probe) => {
                buf.put_u8(1);
                buf.put_u8(*probe);
            }
            Kind::PingReq {
                target: other,
                probe_number,
            }
            | Kind::IndirectPing {
                origin: other,
                probe_number,
            }
            | Kind::IndirectAck {
                target: other,
                probe_number,
            }
            | Kind::ForwardedAck {
                origin: other,
                probe_number,
            } => {
                buf.put_u8(match message {
                    Kind::PingReq { .. } => 2,
                    Kind::IndirectPing { .. } => 3,
                    Kind::IndirectAck { .. } => 4,
                    _ => 5,
                });
                put_identity(other, &mut buf);
                buf.put_u8(*probe_number);
            }
            Kind::Announce => buf.put_u8(6),
            Kind::Feed => buf.put_u8(7),
            Kind::Gossip => buf.put_u8(8),
            Kind::Broadcast => buf.put_u8(9),
            Kind::TurnUndead => buf.put_u8(10),
        }
        Ok(())
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<GossipIdentity>, PayloadError> {
        let src = get_identity(&mut buf)?;
        let src_incarnation = get_u16(&mut buf)?;
        let dst = get_identity(&mut buf)?;
        let message = match get_u8(&mut buf)? {
            0 => Kind::Ping(get_u8(&mut buf)?),
            1 => Kind::Ack(get_u8(&mut buf)?),
            kind @ 2..=5 => {
                let other = get_identity(&mut buf)?;
                let probe_number = get_u8(&mut buf)?;
                match kind {
                    2 => Kind::PingReq {
                        target: other,
                        probe_number,
                    },
                    3 => Kind::IndirectPing {
                        origin: other,
                        probe_number,
                    },
                    4 => Kind::IndirectAck {
                        target: other,
                        probe_number,
                    },
                    _ => Kind::ForwardedAck {
                        origin: other,
                        probe_number,
                    },
                }
            }
            6 => Kind::Announce,
            7 => Kind::Feed,
            8 => Kind::Gossip,
            9 => Kind::Broadcast,
            10 => Kind::TurnUndead,
            other => return Err(PayloadError::InvalidValue(other)),
        };
        Ok(Header {
            src,
            src_incarnation,
            dst,
            message,
        })
    }

    fn encode_member(
        &mut self,
        member: &Member<GossipIdentity>,
        mut buf: impl BufMut,
    ) -> Result<(), PayloadError> {
        if buf.remaining_mut() < IDENTITY_LEN + 3 {
            return Err(PayloadError::Full);
        }
        put_identity(member.id(), &mut buf);
        buf.put_u16(member.incarnation());
        buf.put_u8(match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        });
        Ok(())
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<Member<GossipIdentity>, PayloadError> {
        let identity = get_identity(&mut buf)?;
        let incarnation: Incarnation = get_u16(&mut buf)?;
        let state = match get_u8(&mut buf)? {
            0 => State::Alive,
            1 => State::Suspect,
            2 => State::Down,
            other => return Err(PayloadError::InvalidValue(other)),
        };
        Ok(Member::new(identity, incarnation, state))
    }
}

/// Maximum number of records in one datagram. The smallest valid record has 90 bytes.
pub const MAX_RECORDS_IN_DATAGRAM: usize = 20;

/// A decoded gossip payload. It must be validated before it is passed to foca.
#[derive(Debug, Clone, PartialEq)]
pub struct Message<'a> {
    pub header: Header<GossipIdentity>,
    pub members: Vec<Member<GossipIdentity>>,
    pub records: Vec<&'a [u8]>,
}

/// Decodes a gossip payload. If any part is invalid, the whole payload is rejected.
pub fn parse(mut payload: &[u8]) -> Result<Message<'_>, PayloadError> {
    let header = FocaCodec.decode_header(&mut payload)?;
    let mut members = Vec::new();
    if header.message == Kind::Announce && !payload.is_empty() {
        return Err(PayloadError::Trailing);
    }
    if header.message != Kind::Broadcast && !payload.is_empty() {
        for _ in 0..get_u16(&mut payload)? {
            members.push(FocaCodec.decode_member(&mut payload)?);
        }
    }
    let mut records = Vec::new();
    while !payload.is_empty() {
        let length = usize::from(get_u16(&mut payload)?);
        if length == 0 {
            return Err(PayloadError::Trailing);
        }
        if records.len() == MAX_RECORDS_IN_DATAGRAM {
            return Err(PayloadError::TooManyRecords);
        }
        let (record, rest) = payload
            .split_at_checked(length)
            .ok_or(PayloadError::Truncated)?;
        records.push(record);
        payload = rest;
    }
    Ok(Message {
        header,
        members,
        records,
    })
}

impl Message<'_> {
    /// Re-encodes the header and the member updates for foca, omitting the records.
    pub fn encode_without_records(&self) -> Result<Vec<u8>, PayloadError> {
        let mut payload = Vec::with_capacity(128 + 31 * self.members.len());
        FocaCodec.encode_header(&self.header, &mut payload)?;
        if !self.members.is_empty() {
            payload.put_u16(self.members.len() as u16);
            for member in &self.members {
                FocaCodec.encode_member(member, &mut payload)?;
            }
        }
        Ok(payload)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn identity() -> impl Strategy<Value = GossipIdentity> {
        (any::<[u8; 16]>(), any::<u64>(), any::<u32>()).prop_map(|(node, generation, rejoined)| {
            GossipIdentity {
                node: NodeId::from_bytes(node),
                generation: Generation(generation),
                rejoined,
            }
        })
    }

    fn kind() -> impl Strategy<Value = Kind<GossipIdentity>> {
        (0..10, identity(), any::<u8>()).prop_map(|(kind, other, probe_number)| match kind {
            0 => Kind::Ping(probe_number),
            1 => Kind::Ack(probe_number),
            2 => Kind::PingReq {
                target: other,
                probe_number,
            },
            3 => Kind::IndirectPing {
                origin: other,
                probe_number,
            },
            4 => Kind::IndirectAck {
                target: other,
                probe_number,
            },
            5 => Kind::ForwardedAck {
                origin: other,
                probe_number,
            },
            6 => Kind::Feed,
            7 => Kind::Gossip,
            8 => Kind::TurnUndead,
            _ => Kind::Ping(0),
        })
    }

    proptest! {
        #[test]
        fn membership_gossip_payloads_round_trip(
            src in identity(), src_incarnation: u16, dst in identity(), message in kind(),
            members in prop::collection::vec((identity(), any::<u16>(), 0..3), 0..10),
        ) {
            let members = members
                .into_iter()
                .map(|(id, incarnation, state)| {
                    let state = [State::Alive, State::Suspect, State::Down][state as usize];
                    Member::new(id, incarnation, state)
                })
                .collect();
            let header = Header { src, src_incarnation, dst, message };
            let written = Message { header, members, records: Vec::new() };
            let payload = written.encode_without_records().expect("fits");
            prop_assert_eq!(parse(&payload).expect("reads"), written);
        }

        #[test]
        fn membership_gossip_parser_never_panics_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..1400)) {
            if let Ok(message) = parse(&bytes) {
                message.encode_without_records().expect("fits");
            }
        }
    }

    #[test]
    fn records_are_parsed_after_the_member_updates() {
        let identity = GossipIdentity {
            node: NodeId::from_bytes([1; 16]),
            generation: Generation(1),
            rejoined: 0,
        };
        let message = Message {
            header: Header {
                src: identity,
                src_incarnation: 0,
                dst: identity,
                message: Kind::Gossip,
            },
            members: vec![Member::alive(identity)],
            records: Vec::new(),
        };
        let mut payload = message.encode_without_records().expect("fits");
        payload.extend_from_slice(&[0, 2, b'h', b'i', 0, 1, b'!']);
        assert_eq!(parse(&payload).expect("reads").records, [&b"hi"[..], b"!"]);
        for cut in 1..7 {
            let cut = &payload[..payload.len() - cut];
            if cut.len() != payload.len() - 3 {
                parse(cut).expect_err("cut short");
            }
        }
        payload.extend_from_slice(&[0, 0]);
        assert_eq!(parse(&payload), Err(PayloadError::Trailing));
    }
}
