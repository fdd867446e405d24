//! Detects network namespaces in which traffic can be served without a socket on its destination
//! port. A missing listener says nothing about such a backend.

use std::{
    fs::File,
    io::{self, Read as _},
    net::IpAddr,
};

use libc::NETLINK_ROUTE;
use overlay_firewall::{
    has_legacy_prerouting_rules,
    nftables::{NftablesError, NftablesSocket},
};
use overlay_nftables::{Expression, Family, Hook, Query, Rule};
use overlay_syscalls::{
    netlink::{
        query::{DUMP, MAX_DATAGRAMS, QuerySocket},
        wire::{Request, attribute},
    },
    proc_net::has_socket_for_all_frames,
};

use crate::devices::address_query::assigned_addresses;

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
    let has_rules = has_redirecting_rules().or_else(|error| match error {
        NftablesError::Socket(error) => Err(error),
        _ => Ok(false),
    });
    or_unknown(has_rules) || has_legacy_prerouting_rules() || has_sandbox(interface, addresses)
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
fn has_redirecting_rules() -> Result<bool, NftablesError> {
    let socket = NftablesSocket::open()?.with_max_datagrams(MAX_DATAGRAMS);
    let mut rule_queries = Vec::new();
    socket.visit(&Query::chains(Family::ANY), |(table, chain)| {
        if let Some(base) = chain.base.filter(|base| base.hook == Hook::PREROUTING)
            && rule_queries.len() < MAX_CHAINS
        {
            // A TPROXY rule can be in any chain of the table that a prerouting chain jumps to.
            let is_nat = base.kind == "nat";
            let only_chain = is_nat.then_some(chain.name.as_str());
            rule_queries.push((is_nat, Query::rules(&table, only_chain)));
        }
    })?;
    let mut found = false;
    for (is_nat, query) in rule_queries {
        socket.visit(&query, |rule| found |= is_nat || has_tproxy(&rule))?;
    }
    Ok(found)
}

fn has_tproxy(rule: &Rule) -> bool {
    rule.expressions.iter().any(|expression| match expression {
        Expression::Target(target) => target.name == "TPROXY",
        other => other.name() == "tproxy",
    })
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
