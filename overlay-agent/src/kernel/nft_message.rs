//! Changes of nftables by netlink, without the `nft` command, which would keep the start of each container waiting for 16 ms.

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

/// Where a packet's parts begin for [`load_payload`].
pub const NETWORK_HEADER: u32 = 1;
pub const TRANSPORT_HEADER: u32 = 2;

/// A socket to the nftables of the network namespace in which it was opened.
#[derive(Debug)]
pub struct NftSocket(Socket);

impl NftSocket {
    pub fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_NETFILTER)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self(socket))
    }

    /// Executes requests in one transaction. The last one asks for the acknowledgement.
    pub fn commit(&self, requests: Vec<Request>) -> io::Result<()> {
        // The resource is the subsystem that the batch is for.
        let boundary = |kind| Request::with_body(kind, 0, &[0, 0, 0, 10]);
        let mut bytes = Vec::new();
        let begin = [boundary(BATCH_BEGIN)].into_iter();
        for mut request in begin.chain(requests).chain([boundary(BATCH_END)]) {
            bytes.extend_from_slice(request.bytes_with_sequence(0));
        }
        self.send_and_ack(&bytes)
    }

    /// Only the last request asks for an acknowledgement: what comes first is that, or why the first failed.
    pub fn send_and_ack(&self, requests: &[u8]) -> io::Result<()> {
        self.0.send(requests, 0)?;
        let mut response = Vec::with_capacity(4096);
        // The kernel answers within the call that asks.
        self.0.recv(&mut response, libc::MSG_DONTWAIT)?;
        // `struct nlmsgerr` behind `struct nlmsghdr`.
        match response.get(16..).and_then(<[u8]>::first_chunk) {
            Some([0, 0, 0, 0]) => Ok(()),
            Some(&code) => Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(code))),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Makes a table for IPv4, unless it is there. With `NFT_TABLE_F_OWNER` it ends with the socket.
pub fn add_table(table: &str, flags: u32) -> Request {
    request(NEW_TABLE, CREATE)
        .attribute(1, &[&nul_terminated(table)])
        .attribute(2, &[&flags.to_be_bytes()])
}

pub fn delete_table(table: &str, last: bool) -> Request {
    let flags = if last { ACKNOWLEDGE } else { 0 };
    request(DELETE_TABLE, flags).attribute(1, &[&nul_terminated(table)])
}

/// Makes a base chain of a `kind` at a hook (`NF_INET_…`).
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

/// `meta mark` (3) or `meta l4proto` (16), into register 1.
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

/// `ct reply saddr`: who answers, before that is translated.
pub fn load_ct_reply_source() -> Vec<u8> {
    load("ct", &[u32_attribute(2, 19), attribute(3, &[1])])
}

/// An expression that writes register 1.
fn load(kind: &str, data: &[Vec<u8>]) -> Vec<u8> {
    expression(kind, &[u32_attribute(1, 1), data.concat()])
}

/// Keeps of register 1 the bits of the mask.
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

/// Goes on if register 1 is the value.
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
    // `NF_DROP`, in the register of verdicts.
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

/// With the zero that ends it.
fn nul_terminated(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}
