//! The DNS queries with which the diagnostic commands resolve a name as a container does.

use std::net::IpAddr;

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RecordType},
};
use serde::{Deserialize, Serialize};

/// Maximum number of addresses that are taken from a response.
const MAX_ADDRESSES: usize = 16;

/// The result of looking up a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lookup {
    /// At least one address.
    Found(Vec<IpAddr>),
    NotFound,
    /// The server responded with this error.
    Failed(String),
    NoResponse,
}

/// Encodes a query for the IPv4 or IPv6 addresses of `name`. Returns `None` for an invalid name.
pub fn encode_query(id: u16, name: &str, is_ipv6: bool) -> Option<Vec<u8>> {
    let kind = if is_ipv6 {
        RecordType::AAAA
    } else {
        RecordType::A
    };
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).ok()?, kind));
    message.to_vec().ok()
}

/// Decodes the response to the query `id`. Returns `None` for any other datagram.
pub fn decode_response(id: u16, bytes: &[u8]) -> Option<Lookup> {
    let message = Message::from_vec(bytes).ok()?;
    let header = &message.metadata;
    if header.id != id || header.message_type != MessageType::Response {
        return None;
    }
    let addresses = message.answers.iter().filter_map(|it| it.data.ip_addr());
    let addresses = Vec::from_iter(addresses.take(MAX_ADDRESSES));
    Some(match header.response_code {
        ResponseCode::NoError if !addresses.is_empty() => Lookup::Found(addresses),
        ResponseCode::NoError | ResponseCode::NXDomain => Lookup::NotFound,
        other => Lookup::Failed(other.to_string()),
    })
}
