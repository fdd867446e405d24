//! Manages two nftables tables in a container's network namespace that control its DNS queries.
//!
//! `ip overlay_dns` redirects queries from the container's original DNS server to the agent. The
//! table is owned by the netlink socket that created it, and the kernel deletes it when that socket
//! closes (`NFT_TABLE_F_OWNER`, net/netfilter/nf_tables_api.c). The redirection therefore never
//! outlives the agent, and `nft flush ruleset` in the container cannot remove it.
//!
//! A conntrack entry keeps its translation after the rule is gone. The table therefore tracks UDP
//! queries in a conntrack zone of their own. A client that reuses its source port then changes
//! servers as soon as the table appears or disappears.
//!
//! `ip overlay_names` persists while the agent is down. Queries then reach the original server,
//! which knows only the names of the local host. This table drops that server's NXDOMAIN responses,
//! because clients would not retry after receiving one. In a container without egress, the table
//! also drops all queries that the original server would forward. A release that lacks those rules
//! removes them when it replaces the table.

use std::{collections::BTreeSet, io, net::SocketAddrV4, sync::Arc};

use overlay_firewall::nftables::NftablesSocket;
use overlay_nftables::{
    BaseChain, Batch, CtKey, Expression, Family, Header, Hook, MetaKey, Position, Register,
    RuleBuilder, Side, TCP, Table, TableId, UDP, Verdict,
};
use overlay_primitives::address::family::Family as IpFamily;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use crate::counters::container_drops::{ContainerDrops, ContainerTables, NO_EGRESS, UNKNOWN_NAME};

const REDIRECT_TABLE: &str = "overlay_dns";
const NAMES_TABLE: &str = UNKNOWN_NAME.table;
const OUTPUT: &str = "output";
const INPUT: &str = "input";
const ZONE: &str = "before_tracking";
/// Priority of the chain that sets the conntrack zone. It runs before connection tracking at -200.
const ZONE_PRIORITY: i32 = -300;
/// Priority of the NAT chain. It runs before other DNAT chains at -100, because only the first
/// translation applies.
const PRIORITY: i32 = -110;
/// Offset of the question in a UDP datagram, after the UDP header and the DNS header.
const QUESTION_OFFSET: u16 = 8 + 12;
/// Length in bytes of an EDNS record without options (RFC 6891 section 6.1.2).
const EMPTY_OPT_LEN: u16 = 11;
/// Maximum number of bytes that one nftables expression compares.
const REGISTER_LEN: usize = 16;

/// The only names for which a container may query its original server, or `None` for all names. Each
/// name is a single DNS label.
pub type AllowedNames = Option<BTreeSet<String>>;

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
    tables: Arc<Mutex<ContainerTables>>,
    spec: DnsRedirectSpec,
    allowed: AllowedNames,
}

impl DnsRedirect {
    /// Creates both nftables tables in the calling thread's network namespace, and adds that
    /// namespace's drops to `drops`.
    pub fn install(
        spec: DnsRedirectSpec,
        allowed: AllowedNames,
        drops: &ContainerDrops,
    ) -> io::Result<Self> {
        let tables = drops.watch(NftablesSocket::open()?);
        let commit = |batch: &Batch| tables.lock().commit(batch);
        commit(&names_table(spec, &allowed))?;
        let mut with_zone = redirect_table(spec);
        add_zone_chain(&mut with_zone, spec);
        // The kernel may lack `CONFIG_NF_CONNTRACK_ZONES`.
        commit(&with_zone).or_else(|_| commit(&redirect_table(spec)))?;
        Ok(Self {
            tables,
            spec,
            allowed,
        })
    }

    /// Replaces the allowed names in one transaction, unless they are unchanged.
    pub fn set_allowed_names(&mut self, allowed: AllowedNames) -> io::Result<()> {
        if self.allowed != allowed {
            let table = names_table(self.spec, &allowed);
            self.tables.lock().commit(&table)?;
            self.allowed = allowed;
        }
        Ok(())
    }

    /// Removes the redirection. Needs a tokio runtime.
    pub fn remove(self) {
        let mut batch = Batch::default();
        batch.delete_table(&TableId::new(Family::IPV4, REDIRECT_TABLE));
        if let Err(error) = self.tables.lock().commit(&batch) {
            tracing::debug!(
                "failed to delete the nftables table {REDIRECT_TABLE}; the kernel will remove it \
                 later: {error}"
            );
        }
        // Closing a socket that has changed tables blocks for about 10 ms while the kernel
        // synchronizes all CPUs.
        spawn_blocking(move || drop(self));
    }

    /// Stops filtering the queries and responses of the original DNS server.
    pub fn remove_filter(&self) {
        if let Err(error) = self.tables.lock().commit(&delete_names_table()) {
            tracing::debug!("failed to delete the nftables table {NAMES_TABLE}: {error}");
        }
    }
}

/// Like [`DnsRedirect::remove_filter`], but for a table that a previous agent left in the calling
/// thread's network namespace.
pub fn remove_filter_in_current_netns() -> io::Result<()> {
    let socket = NftablesSocket::open()?;
    socket
        .commit(&delete_names_table())
        .map_err(io::Error::other)
}

fn delete_names_table() -> Batch {
    let mut batch = Batch::default();
    batch.destroy_table(&TableId::new(Family::IPV4, NAMES_TABLE));
    batch
}

fn redirect_table(spec: DnsRedirectSpec) -> Batch {
    let table = TableId::new(Family::IPV4, REDIRECT_TABLE);
    let mut batch = Batch::default();
    batch.add_table(&table, Table::OWNER);
    let base = BaseChain::new("nat", Hook::OUTPUT, PRIORITY);
    batch.add_base_chain(&table, OUTPUT, base);
    for (protocol, server) in [(UDP, spec.udp), (TCP, spec.tcp)] {
        let rule = queries(spec, protocol).dnat_to_port((*server.ip()).into(), server.port());
        batch.add_rule(&table, &rule.build(OUTPUT), Position::Last);
    }
    batch
}

/// Adds the chain that tracks UDP queries in their own conntrack zone. The zone's ID is the
/// listener's port, so that an agent on another port does not inherit the entries.
fn add_zone_chain(batch: &mut Batch, spec: DnsRedirectSpec) {
    let table = TableId::new(Family::IPV4, REDIRECT_TABLE);
    let base = BaseChain::new("filter", Hook::OUTPUT, ZONE_PRIORITY);
    batch.add_base_chain(&table, ZONE, base);
    let rule = queries(spec, UDP)
        .constant(spec.udp.port().to_ne_bytes())
        // Responses stay in the default zone, so they need no rule.
        .then(Expression::SetCt {
            key: CtKey::ZONE,
            direction: Some(0),
            from: Register::FIRST,
        });
    batch.add_rule(&table, &rule.build(ZONE), Position::Last);
}

/// Matches the queries to redirect.
fn queries(spec: DnsRedirectSpec, protocol: u8) -> RuleBuilder {
    RuleBuilder::for_family(IpFamily::V4)
        .meta(MetaKey::MARK)
        .differs_from(spec.bypass_mark.to_ne_bytes())
        .protocol(protocol)
        .address_is(Side::Destination, (*spec.original.ip()).into())
        .port(protocol, Side::Destination)
        .equals(spec.original.port().to_be_bytes())
}

/// Builds the table that drops the original server's NXDOMAIN responses, except those sent to the
/// agent, and the queries for names that are not `allowed`.
fn names_table(spec: DnsRedirectSpec, allowed: &AllowedNames) -> Batch {
    let rule = RuleBuilder::for_family(IpFamily::V4)
        .protocol(UDP)
        // The source of the reply tuple is the responder's real address, before NAT.
        .then(Expression::Ct {
            key: CtKey::SOURCE_IPV4,
            direction: Some(1),
            to: Register::FIRST,
        })
        .equals(spec.original.ip().octets())
        .address(IpFamily::V4, Side::Destination)
        .differs_from(spec.udp.ip().octets())
        // The DNS flags follow the 8-byte UDP header and the 2-byte message ID.
        .payload(Header::TRANSPORT, 10, 2)
        .and([0x80, 0x0f])
        .equals([0x80, 0x03])
        .then(Expression::NamedCounter(UNKNOWN_NAME.name.into()))
        .verdict(Verdict::Drop);
    let table = TableId::new(Family::IPV4, NAMES_TABLE);
    let mut batch = Batch::default();
    // Replace any table that a previous agent left behind.
    batch.destroy_table(&table);
    batch.add_table(&table, 0);
    for counter in [UNKNOWN_NAME, NO_EGRESS] {
        batch.add_counter(&table, counter.name, (0, 0));
    }
    let base = BaseChain::new("filter", Hook::INPUT, 0);
    batch.add_base_chain(&table, INPUT, base);
    batch.add_rule(&table, &rule.build(INPUT), Position::Last);
    for rule in allowed.iter().flat_map(|names| query_filter(spec, names)) {
        batch.add_rule(&table, &rule.build(INPUT), Position::Last);
    }
    batch
}

/// Returns the rules that drop every packet for the original server, on any port, except UDP queries
/// for the addresses of `names`. The input hook sees redirected queries with the agent's address.
///
/// The bypass mark gives no exemption, because `CAP_NET_RAW` is enough to set it since Linux 5.17,
/// and Docker grants that capability.
fn query_filter(spec: DnsRedirectSpec, names: &BTreeSet<String>) -> Vec<RuleBuilder> {
    let rule = || RuleBuilder::for_family(IpFamily::V4);
    let elsewhere = rule().address_is(Side::Destination, (*spec.original.ip()).into());
    let mut rules = vec![elsewhere.negated().verdict(Verdict::Accept)];
    for question in names.iter().flat_map(|name| address_questions(name)) {
        // The limit on the UDP length leaves no room for other data.
        let len = QUESTION_OFFSET + question.len() as u16;
        let mut query = rule()
            .protocol(UDP)
            .payload(Header::TRANSPORT, 4, 2)
            .between(len, len + EMPTY_OPT_LEN)
            // The number of questions.
            .payload(Header::TRANSPORT, 12, 2)
            .equals([0, 1]);
        let mut offset = u32::from(QUESTION_OFFSET);
        for part in question.chunks(REGISTER_LEN) {
            let part_len = part.len() as u32;
            query = query
                .payload(Header::TRANSPORT, offset, part_len)
                .equals(part);
            offset += part_len;
        }
        rules.push(query.verdict(Verdict::Accept));
    }
    let others = rule().then(Expression::NamedCounter(NO_EGRESS.name.into()));
    rules.push(others.verdict(Verdict::Drop));
    rules
}

/// Encodes the A question and the AAAA question for a single label (RFC 1035 section 4.1.2).
fn address_questions(label: &str) -> [Vec<u8>; 2] {
    [1, 28].map(|record_type| {
        let mut question = vec![label.len() as u8];
        question.extend_from_slice(label.as_bytes());
        question.extend_from_slice(&[0, 0, record_type, 0, 1]);
        question
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowed_question_ends_after_its_label() {
        let [ipv4, ipv6] = address_questions("db");
        assert_eq!(ipv4, b"\x02db\x00\x00\x01\x00\x01");
        assert_eq!(ipv6, b"\x02db\x00\x00\x1c\x00\x01");
    }
}
