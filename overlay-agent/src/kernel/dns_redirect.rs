//! Manages two nftables tables in a container's network namespace that control its DNS queries.
//!
//! `ip overlay_dns` redirects queries from the container's original DNS server to the agent. The
//! table is owned by the netlink socket that created it, and the kernel deletes it when that socket
//! closes (`NFT_TABLE_F_OWNER`, net/netfilter/nf_tables_api.c). The redirection therefore never
//! outlives the agent, and `nft flush ruleset` in the container cannot remove it.
//!
//! `ip overlay_names` persists while the agent is down. Queries then reach the original server,
//! which knows only the names of the local host. This table drops that server's NXDOMAIN responses,
//! because clients would not retry after receiving one.

use std::{io, net::SocketAddrV4};

use tokio::task::spawn_blocking;

use super::{
    conntrack,
    nft_message::{
        NETWORK_HEADER, NftSocket, TRANSPORT_HEADER, add_chain, add_rule, add_table, bitwise_and,
        cmp_eq, cmp_neq, delete_table, drop_packet, expression, immediate, load_ct_reply_source,
        load_meta, load_payload, u32_attribute,
    },
    xfrm::wire::Request,
};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::kernel::query_redirect";

const REDIRECT_TABLE: &str = "overlay_dns";
const NXDOMAIN_TABLE: &str = "overlay_names";
const OUTPUT: &str = "output";
const INPUT: &str = "input";
/// Priority of the NAT chain. It runs before other DNAT chains at -100, because only the first
/// translation applies.
const PRIORITY: i32 = -110;
/// Table flag that ties a table's lifetime to its netlink socket (Linux 5.12).
const NFT_TABLE_F_OWNER: u32 = 2;
/// `NF_INET_LOCAL_IN` and `NF_INET_LOCAL_OUT`.
const LOCAL_IN: u32 = 1;
const LOCAL_OUT: u32 = 3;

/// Specifies which DNS server's queries are redirected, and where they are sent instead.
#[derive(Debug, Clone, Copy)]
pub struct DnsRedirectSpec {
    pub original: SocketAddrV4,
    /// The agent's UDP listener. The agent forwards queries to `original` from this IP address.
    pub udp: SocketAddrV4,
    pub tcp: SocketAddrV4,
    /// Packets with this firewall mark are not redirected.
    pub bypass_mark: u32,
}

/// The DNS redirection installed in one network namespace. Dropping this value removes the
/// redirection.
#[derive(Debug)]
pub struct DnsRedirect {
    socket: NftSocket,
    spec: DnsRedirectSpec,
}

impl DnsRedirect {
    /// Creates both nftables tables in the calling thread's network namespace.
    pub fn install(spec: DnsRedirectSpec) -> io::Result<Self> {
        let socket = NftSocket::open()?;
        socket.commit(nxdomain_table(spec))?;
        let redirect = Self { socket, spec };
        redirect.socket.commit(redirect_table(spec))?;
        redirect.flush_conntrack();
        Ok(redirect)
    }

    /// Removes the redirection. Needs a tokio runtime.
    pub fn remove(self) {
        if let Err(error) = self.socket.commit(vec![delete_table(REDIRECT_TABLE, true)]) {
            tracing::debug!(target: LOG,
                "failed to delete the nftables table {REDIRECT_TABLE}; the kernel will remove it \
                 later: {error}"
            );
        }
        self.flush_conntrack();
        // Closing a socket that has changed tables blocks for about 10 ms while the kernel
        // synchronizes all CPUs.
        spawn_blocking(move || drop(self));
    }

    /// Stops dropping NXDOMAIN responses from the original DNS server.
    pub fn allow_nxdomain(&self) {
        if let Err(error) = delete_nxdomain_table(&self.socket) {
            tracing::debug!(target: LOG, "failed to delete the nftables table {NXDOMAIN_TABLE}: {error}");
        }
    }

    /// Deletes the conntrack entries of DNS flows. Otherwise, clients that keep querying from the
    /// same port would stay on their previous server. This has no effect before Linux 6.9, where an
    /// entry only expires after two idle minutes.
    fn flush_conntrack(&self) {
        let DnsRedirectSpec { original, udp, .. } = self.spec;
        for mut request in [
            conntrack::flush_by_destination(original),
            conntrack::flush_by_reply_source(*udp.ip()),
        ] {
            let _ = self.socket.send_and_ack(request.bytes_with_sequence(0));
        }
    }
}

/// Like [`DnsRedirect::allow_nxdomain`], but for a table that a previous agent left in the calling
/// thread's network namespace.
pub fn allow_nxdomain_in_current_netns() -> io::Result<()> {
    delete_nxdomain_table(&NftSocket::open()?)
}

fn delete_nxdomain_table(socket: &NftSocket) -> io::Result<()> {
    // Add the table first, because deleting a missing table is an error.
    socket.commit(vec![
        add_table(NXDOMAIN_TABLE, 0),
        delete_table(NXDOMAIN_TABLE, true),
    ])
}

fn redirect_table(spec: DnsRedirectSpec) -> Vec<Request> {
    vec![
        add_table(REDIRECT_TABLE, NFT_TABLE_F_OWNER),
        add_chain(REDIRECT_TABLE, OUTPUT, "nat", LOCAL_OUT, PRIORITY),
        dnat_rule(spec, libc::IPPROTO_UDP, spec.udp, false),
        dnat_rule(spec, libc::IPPROTO_TCP, spec.tcp, true),
    ]
}

/// Builds the rule `meta mark != MARK meta l4proto PROTOCOL ip daddr ORIGINAL th dport ORIGINAL
/// dnat to SERVER`.
fn dnat_rule(spec: DnsRedirectSpec, protocol: i32, server: SocketAddrV4, last: bool) -> Request {
    let expressions = [
        load_meta(3),
        cmp_neq(&spec.bypass_mark.to_ne_bytes()),
        load_meta(16),
        cmp_eq(&[protocol as u8]),
        load_payload(NETWORK_HEADER, 16, 4),
        cmp_eq(&spec.original.ip().octets()),
        load_payload(TRANSPORT_HEADER, 2, 2),
        cmp_eq(&spec.original.port().to_be_bytes()),
        immediate(1, &server.ip().octets()),
        immediate(2, &server.port().to_be_bytes()),
        expression(
            "nat",
            &[
                // The attributes are `NFT_NAT_DNAT`, the address family, and the registers that
                // hold the address and the port.
                u32_attribute(1, 1),
                u32_attribute(2, libc::AF_INET as u32),
                u32_attribute(3, 1),
                u32_attribute(5, 2),
            ],
        ),
    ];
    add_rule(REDIRECT_TABLE, OUTPUT, &expressions, last)
}

/// Builds the table that drops the original server's NXDOMAIN responses, except those sent to the
/// agent. Its rule matches `meta l4proto udp ct reply saddr ORIGINAL ip daddr != AGENT`.
fn nxdomain_table(spec: DnsRedirectSpec) -> Vec<Request> {
    let expressions = [
        load_meta(16),
        cmp_eq(&[libc::IPPROTO_UDP as u8]),
        load_ct_reply_source(),
        cmp_eq(&spec.original.ip().octets()),
        load_payload(NETWORK_HEADER, 16, 4),
        cmp_neq(&spec.udp.ip().octets()),
        // The DNS flags follow the 8-byte UDP header and the 2-byte message ID.
        load_payload(TRANSPORT_HEADER, 10, 2),
        bitwise_and(&[0x80, 0x0f]),
        cmp_eq(&[0x80, 0x03]),
        drop_packet(),
    ];
    vec![
        // Replace any table that a previous agent left behind.
        add_table(NXDOMAIN_TABLE, 0),
        delete_table(NXDOMAIN_TABLE, false),
        add_table(NXDOMAIN_TABLE, 0),
        add_chain(NXDOMAIN_TABLE, INPUT, "filter", LOCAL_IN, 0),
        add_rule(NXDOMAIN_TABLE, INPUT, &expressions, true),
    ]
}
