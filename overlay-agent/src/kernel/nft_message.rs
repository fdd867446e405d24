//! Builds and sends nftables netlink messages directly. Running the `nft` command instead would
//! delay each container's start by 16 ms.

use std::io;

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};

use super::xfrm::{
    socket::ACKNOWLEDGE,
    wire::{Request, append_attribute},
};

/// Message types of nfnetlink and nf_tables (include/uapi/linux/netfilter).
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NF_TABLES: u16 = 10 << 8;
const NEW_TABLE: u16 = NF_TABLES;
const DELETE_TABLE: u16 = NF_TABLES | 2;
const NEW_CHAIN: u16 = NF_TABLES | 3;
const NEW_RULE: u16 = NF_TABLES | 6;

const CREATE: u16 = libc::NLM_F_CREATE as u16;
const APPEND: u16 = libc::NLM_F_APPEND as u16;
const NESTED: u16 = libc::NLA_F_NESTED as u16;

/// Payload base for [`load_payload`] (`NFT_PAYLOAD_NETWORK_HEADER`).
pub const NETWORK_HEADER: u32 = 1;
pub const TRANSPORT_HEADER: u32 = 2;

/// A netlink socket for changing nftables in the network namespace in which it was opened.
#[derive(Debug)]
pub struct NftSocket(Socket);

impl NftSocket {
    pub fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self(socket))
    }

    /// Executes the requests in one transaction. The last request must have the ACK flag set.
    pub fn commit(&self, requests: Vec<Request>) -> io::Result<()> {
        // The resource ID in the batch header is the subsystem, `NFNL_SUBSYS_NFTABLES` (10).
        let boundary = |kind| Request::with_body(kind, 0, &[0, 0, 0, 10]);
        let mut bytes = Vec::new();
        let begin = [boundary(BATCH_BEGIN)].into_iter();
        for mut request in begin.chain(requests).chain([boundary(BATCH_END)]) {
            bytes.extend_from_slice(request.bytes_with_sequence(0));
        }
        self.send_and_ack(&bytes)
    }

    /// Sends encoded requests and reads one response. Only the last request may have the ACK flag
    /// set, so the response is either that ACK or the first error.
    pub fn send_and_ack(&self, requests: &[u8]) -> io::Result<()> {
        self.0.send(requests, 0)?;
        let mut response = Vec::with_capacity(4096);
        // The kernel queues its response during `send`, so there is no need to wait.
        self.0.recv(&mut response, libc::MSG_DONTWAIT)?;
        // The error code of `struct nlmsgerr` follows the 16-byte `struct nlmsghdr`.
        match response.get(16..).and_then(<[u8]>::first_chunk) {
            Some([0, 0, 0, 0]) => Ok(()),
            Some(&code) => Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(code))),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Builds a request that creates an IPv4 table unless it exists. With `NFT_TABLE_F_OWNER` in
/// `flags`, the table is deleted when the socket closes.
pub fn add_table(table: &str, flags: u32) -> Request {
    request(NEW_TABLE, CREATE)
        .attribute(1, &[&nul_terminated(table)])
        .attribute(2, &[&flags.to_be_bytes()])
}

pub fn delete_table(table: &str, last: bool) -> Request {
    let flags = if last { ACKNOWLEDGE } else { 0 };
    request(DELETE_TABLE, flags).attribute(1, &[&nul_terminated(table)])
}

/// Builds a request that creates a base chain of type `kind` at an `NF_INET_*` hook.
pub fn add_chain(table: &str, chain: &str, kind: &str, hook: u32, priority: i32) -> Request {
    let hook = [u32_attribute(1, hook), u32_attribute(2, priority as u32)];
    request(NEW_CHAIN, CREATE)
        .attribute(1, &[&nul_terminated(table)])
        .attribute(3, &[&nul_terminated(chain)])
        .attribute(4 | NESTED, &[&hook.concat()])
        .attribute(7, &[&nul_terminated(kind)])
}

pub fn add_rule(table: &str, chain: &str, expressions: &[Vec<u8>], last: bool) -> Request {
    let flags = if last { ACKNOWLEDGE } else { 0 };
    request(NEW_RULE, CREATE | APPEND | flags)
        .attribute(1, &[&nul_terminated(table)])
        .attribute(2, &[&nul_terminated(chain)])
        .attribute(4 | NESTED, &[&expressions.concat()])
}

fn request(kind: u16, flags: u16) -> Request {
    Request::with_body(kind, flags, &[libc::AF_INET as u8, 0, 0, 0])
}

/// Builds an expression that loads a meta key, such as `mark` (3) or `l4proto` (16), into register
/// 1.
pub fn load_meta(key: u32) -> Vec<u8> {
    load("meta", &[u32_attribute(2, key)])
}

pub fn load_payload(base: u32, offset: u32, length: u32) -> Vec<u8> {
    load(
        "payload",
        &[
            u32_attribute(2, base),
            u32_attribute(3, offset),
            u32_attribute(4, length),
        ],
    )
}

/// Builds `ct reply saddr`, which loads the responder's real address, before NAT, into register 1.
pub fn load_ct_reply_source() -> Vec<u8> {
    load("ct", &[u32_attribute(2, 19), attribute(3, &[1])])
}

/// Builds an expression whose destination is register 1.
fn load(kind: &str, data: &[Vec<u8>]) -> Vec<u8> {
    expression(kind, &[u32_attribute(1, 1), data.concat()])
}

/// Builds an expression that ANDs register 1 with `mask`.
pub fn bitwise_and(mask: &[u8]) -> Vec<u8> {
    expression(
        "bitwise",
        &[
            u32_attribute(1, 1),
            u32_attribute(2, 1),
            u32_attribute(3, mask.len() as u32),
            data_attribute(4, mask),
            data_attribute(5, &vec![0; mask.len()]),
        ],
    )
}

/// Builds an expression that matches if register 1 equals `value`.
pub fn cmp_eq(value: &[u8]) -> Vec<u8> {
    compare(0, value)
}

pub fn cmp_neq(value: &[u8]) -> Vec<u8> {
    compare(1, value)
}

fn compare(operator: u32, value: &[u8]) -> Vec<u8> {
    expression(
        "cmp",
        &[
            u32_attribute(1, 1),
            u32_attribute(2, operator),
            data_attribute(3, value),
        ],
    )
}

pub fn immediate(register: u32, value: &[u8]) -> Vec<u8> {
    expression(
        "immediate",
        &[u32_attribute(1, register), data_attribute(2, value)],
    )
}

pub fn drop_packet() -> Vec<u8> {
    // Write `NF_DROP` (0) to the verdict register (0).
    let verdict = attribute(2 | NESTED, &u32_attribute(1, 0));
    let data = attribute(2 | NESTED, &verdict);
    expression("immediate", &[u32_attribute(1, 0), data])
}

pub fn expression(kind: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    let named = [
        attribute(1, &nul_terminated(kind)),
        attribute(2 | NESTED, &attributes.concat()),
    ];
    attribute(1 | NESTED, &named.concat())
}

fn data_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    attribute(kind | NESTED, &attribute(1, value))
}

pub fn u32_attribute(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    append_attribute(&mut bytes, kind, &[value]);
    bytes
}

fn nul_terminated(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}
