//! The nftables tables `ip overlay_dns` and `ip overlay_names` of a container, for what its programs ask of a DNS server.
//!
//! The first leads it to another server. It belongs to the socket that made it, and the kernel removes it with that socket
//! (`NFT_TABLE_F_OWNER`, net/netfilter/nf_tables_api.c). So nothing leads to a server that is gone, however its agent has
//! ended, and no `nft flush ruleset` in the container takes it away.
//!
//! The second stays while no agent runs. Then the first server answers alone, which knows the names of one host: it drops that
//! a name does not exist, because programs would not ask again.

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
/// Before others that translate destinations, at -100: the first translation counts.
const PRIORITY: i32 = -110;
/// `NFT_TABLE_F_OWNER`, since Linux 5.12.
const NFT_TABLE_F_OWNER: u32 = 2;
/// `NF_INET_LOCAL_IN` and `NF_INET_LOCAL_OUT`.
const LOCAL_IN: u32 = 1;
const LOCAL_OUT: u32 = 3;

/// Queries on their way to a server, and whom they reach instead.
#[derive(Debug, Clone, Copy)]
pub struct DnsRedirectSpec {
    pub original: SocketAddrV4,
    /// The other server, which asks the first one from its own address.
    pub udp: SocketAddrV4,
    pub tcp: SocketAddrV4,
    /// Packets with this mark reach the server that they are sent to.
    pub bypass_mark: u32,
}

/// The tables of a network namespace. The redirection ends with this.
#[derive(Debug)]
pub struct DnsRedirect {
    socket: NftSocket,
    spec: DnsRedirectSpec,
}

impl DnsRedirect {
    /// Makes the tables in the calling thread's network namespace.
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
        // The kernel lets a socket that has changed tables wait for all processors, some 10 ms.
        spawn_blocking(move || drop(self));
    }

    /// Lets the first server say again that names don't exist.
    pub fn allow_nxdomain(&self) {
        if let Err(error) = delete_nxdomain_table(&self.socket) {
            tracing::debug!(target: LOG, "failed to delete the nftables table {NXDOMAIN_TABLE}: {error}");
        }
    }

    /// Lets programs that ask again and again from the same ports notice the change, which connection tracking would
    /// hide from them for as long as they ask. Kernels before 6.9 cannot: there a pause of two minutes helps.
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

/// Does what [`DnsRedirect::allow_nxdomain`] does in the calling thread's network namespace, where an earlier agent served.
pub fn allow_nxdomain_in_current_netns() -> io::Result<()> {
    delete_nxdomain_table(&NftSocket::open()?)
}

fn delete_nxdomain_table(socket: &NftSocket) -> io::Result<()> {
    // To delete what is not there would be an error.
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

/// `meta mark != EXCEPT meta l4proto PROTOCOL ip daddr ASKED th dport ASKED dnat to SERVER`.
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
                // `NFT_NAT_DNAT`, and the registers of address and port.
                u32_attribute(1, 1),
                u32_attribute(2, libc::AF_INET as u32),
                u32_attribute(3, 1),
                u32_attribute(5, 2),
            ],
        ),
    ];
    add_rule(REDIRECT_TABLE, OUTPUT, &expressions, last)
}

/// `meta l4proto udp ct reply saddr ASKED ip daddr != SERVER`, an answer whose code is NXDOMAIN: `drop`.
fn nxdomain_table(spec: DnsRedirectSpec) -> Vec<Request> {
    let expressions = [
        load_meta(16),
        cmp_eq(&[libc::IPPROTO_UDP as u8]),
        load_ct_reply_source(),
        cmp_eq(&spec.original.ip().octets()),
        load_payload(NETWORK_HEADER, 16, 4),
        cmp_neq(&spec.udp.ip().octets()),
        // The flags of a DNS message, behind the header of UDP and the message's number.
        load_payload(TRANSPORT_HEADER, 10, 2),
        bitwise_and(&[0x80, 0x0f]),
        cmp_eq(&[0x80, 0x03]),
        drop_packet(),
    ];
    vec![
        // One of an earlier agent may be there.
        add_table(NXDOMAIN_TABLE, 0),
        delete_table(NXDOMAIN_TABLE, false),
        add_table(NXDOMAIN_TABLE, 0),
        add_chain(NXDOMAIN_TABLE, INPUT, "filter", LOCAL_IN, 0),
        add_rule(NXDOMAIN_TABLE, INPUT, &expressions, true),
    ]
}
