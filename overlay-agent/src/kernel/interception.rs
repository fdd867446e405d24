//! Detects network namespaces in which traffic can be served without a socket on its destination
//! port. A missing listener says nothing about such a backend.

use std::{
    fs::File,
    io::{self, Read as _},
    net::IpAddr,
};

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use overlay_protocols::proc_net::has_socket_for_all_frames;

use super::{
    address_query::assigned_addresses,
    firewall::has_legacy_prerouting_rules,
    netlink_query::{DUMP, QuerySocket, attribute},
    xfrm::wire::Request,
};

/// Message types and attributes from include/uapi/linux/netfilter/nf_tables.h.
const NFT_GET_CHAIN: u16 = 10 << 8 | 4;
const NFT_GET_RULE: u16 = 10 << 8 | 7;
const CHAIN_TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_TYPE: u16 = 7;
const HOOK_NUMBER: u16 = 1;
const RULE_TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const PREROUTING: &[u8] = &[0; 4];
/// The size of `struct nfgenmsg`, whose first byte is the table's family.
const NFT_HEADER_LEN: usize = 4;
/// Maximum number of prerouting chains whose rules are read.
const MAX_CHAINS: usize = 16;

/// Attributes from include/uapi/linux/if_link.h, which follow a `struct ifinfomsg`.
const LINK_INFO: u16 = 18;
const INFO_KIND: u16 = 1;
const LINK_HEADER_LEN: usize = 16;

/// Maximum number of bytes that are read from the list of packet sockets. A container can open any
/// number of them, and the kernel needs quadratic time to list them.
const MAX_PACKET_TABLE_BYTES: u64 = 64 * 1024;

/// Returns whether anything in the calling thread's network namespace may divert the traffic that
/// arrives for `addresses` on the interface with index `interface`.
pub fn may_intercept(interface: u32, addresses: &[IpAddr]) -> bool {
    or_unknown(has_redirecting_rules())
        || has_legacy_prerouting_rules()
        || has_sandbox(interface, addresses)
}

/// Returns whether a virtual machine or a network stack in user space may serve `addresses` on the
/// interface with index `interface`, in the calling thread's network namespace.
pub fn has_sandbox(interface: u32, addresses: &[IpAddr]) -> bool {
    or_unknown(has_tap_device()) || or_unknown(has_user_space_stack(interface, addresses))
}

/// An oversized table can hide anything. Other errors mean that the kernel lacks the feature.
fn or_unknown(result: io::Result<bool>) -> bool {
    result.unwrap_or_else(|error| error.kind() == io::ErrorKind::FileTooLarge)
}

/// Detects DNAT, REDIRECT and TPROXY in nftables, as used by sidecar proxies and routers.
fn has_redirecting_rules() -> io::Result<bool> {
    let mut socket = QuerySocket::open(NETLINK_NETFILTER)?;
    let mut rule_dumps = Vec::new();
    let chains = Request::with_body(NFT_GET_CHAIN, DUMP, &[0; NFT_HEADER_LEN]);
    socket.query(chains, |chain| {
        let field = |kind| attribute(chain.get(NFT_HEADER_LEN..), kind);
        if attribute(field(CHAIN_HOOK), HOOK_NUMBER) == Some(PREROUTING)
            && let (Some(table), Some(name)) = (field(CHAIN_TABLE), field(CHAIN_NAME))
            && rule_dumps.len() < MAX_CHAINS
        {
            let rules = Request::with_body(NFT_GET_RULE, DUMP, &[chain[0], 0, 0, 0]);
            let rules = rules.attribute(RULE_TABLE, &[table]);
            // A TPROXY rule can be in any chain of the table that a prerouting chain jumps to.
            rule_dumps.push(match field(CHAIN_TYPE) {
                Some(b"nat\0") => (true, rules.attribute(RULE_CHAIN, &[name])),
                _ => (false, rules),
            });
        }
    })?;
    let is_tproxy = |name: &[u8]| name.eq_ignore_ascii_case(b"tproxy\0");
    let mut found = false;
    for (is_nat, rules) in rule_dumps {
        socket.query(rules, |rule| {
            found |= is_nat || rule.windows(b"tproxy\0".len()).any(is_tproxy);
        })?;
    }
    Ok(found)
}

/// Detects a virtual machine, as used by Kata Containers.
fn has_tap_device() -> io::Result<bool> {
    let mut found = false;
    let links = Request::with_body(libc::RTM_GETLINK, DUMP, &[0; LINK_HEADER_LEN]);
    QuerySocket::open(NETLINK_ROUTE)?.query(links, |link| {
        let info = attribute(link.get(LINK_HEADER_LEN..), LINK_INFO);
        found |= matches!(attribute(info, INFO_KIND), Some(b"tun\0" | b"macvtap\0"));
    })?;
    Ok(found)
}

/// Detects a network stack in user space, such as gVisor's, which reads all frames from a packet
/// socket.
///
/// Such a stack removes its addresses from the interface, because the kernel would otherwise reset
/// its connections. That distinguishes it from a capture and from the agent's own packet socket.
fn has_user_space_stack(interface: u32, addresses: &[IpAddr]) -> io::Result<bool> {
    let assigned = assigned_addresses(interface)?;
    Ok(!addresses.iter().all(|it| assigned.contains(it)) && has_packet_socket(interface)?)
}

fn has_packet_socket(interface: u32) -> io::Result<bool> {
    let mut file = File::open("/proc/thread-self/net/packet")?.take(MAX_PACKET_TABLE_BYTES);
    let mut table = String::new();
    file.read_to_string(&mut table)?;
    if file.limit() == 0 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(has_socket_for_all_frames(&table, interface))
}
