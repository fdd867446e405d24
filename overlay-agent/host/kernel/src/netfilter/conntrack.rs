//! Creates conntrack entries ahead of a flow's first packet, and deletes the entries of flows whose
//! NAT rules have changed.
//!
//! When the conntrack table is full, the kernel drops packets that need a new entry, but existing
//! entries keep working. Entries are created with `IPS_SEEN_REPLY`, because the host's NAT rules
//! would otherwise be evaluated for the first packet.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use libc::NETLINK_NETFILTER;
use overlay_dataplane::compile::owned_egress;
use overlay_firewall::flows::ZONE;
use overlay_primitives::{
    address::port::PublishedPort,
    ownership::{Owned, Ownership},
};
use overlay_syscalls::netlink::wire::Request;

use self::entry::{
    ATTRIBUTE_STATUS, ATTRIBUTE_TIMEOUT, ATTRIBUTE_ZONE, Entry, TUPLE_ORIGINAL, TUPLE_REPLY, tuple,
};
use crate::xfrm::socket::{
    ACKNOWLEDGE, DUMP_ATTEMPTS, MAX_BATCH_REQUESTS, NetlinkRequestError, NetlinkSocket,
};

pub mod entry;

/// Idle timeout of a created entry, in seconds.
const ENTRY_TIMEOUT_SECS: u32 = 120;

/// `IPCTNL_MSG_CT_NEW` of `NFNL_SUBSYS_CTNETLINK`
/// (include/uapi/linux/netfilter/nfnetlink_conntrack.h).
const CT_NEW: u16 = 1 << 8;
const CT_GET: u16 = 1 << 8 | 1;
const CT_DELETE: u16 = 1 << 8 | 2;
const CREATE: u16 = libc::NLM_F_CREATE as u16;
/// `IPS_SEEN_REPLY | IPS_ASSURED | IPS_CONFIRMED` (nf_conntrack_common.h). The kernel does not
/// evict assured entries when the table is full.
const INITIAL_STATUS: u32 = 1 << 1 | 1 << 2 | 1 << 3;

/// A UDP flow, identified by its source and destination addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    pub source: (IpAddr, u16),
    pub destination: (IpAddr, u16),
    /// Whether the flow's packets re-enter the IP stack through the loopback device.
    pub is_on_loopback: bool,
}

/// Creates or refreshes a conntrack entry for each flow, with a timeout of [`ENTRY_TIMEOUT_SECS`].
pub async fn create_entries(flows: impl IntoIterator<Item = Flow>) -> io::Result<()> {
    let mut flows = flows.into_iter().peekable();
    if flows.peek().is_none() {
        return Ok(());
    }
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
    // Send the requests in batches, because a node of a large cluster has thousands of flows.
    while flows.peek().is_some() {
        let requests = flows
            .by_ref()
            .take(MAX_BATCH_REQUESTS)
            .map(create_request)
            .collect();
        for response in socket.transact(requests).await {
            match response {
                Ok(()) => {}
                Err(NetlinkRequestError::Kernel(error)) => return Err(error.source),
                Err(NetlinkRequestError::Other(error)) => return Err(io::Error::other(error)),
            }
        }
    }
    Ok(())
}

fn create_request(flow: Flow) -> Request {
    let Flow {
        source,
        destination,
        is_on_loopback,
    } = flow;
    let (family, reply) = match (source.0, destination.0) {
        (IpAddr::V6(_), _) if is_on_loopback => (libc::AF_INET6, tuple(destination, source)),
        (IpAddr::V6(local), IpAddr::V6(peer)) => {
            // No reply ever arrives. The flowtable needs an unspecified reply source to find its
            // input device (see `reentry_route`). Both addresses keep the tuple unique.
            let from = (Ipv6Addr::UNSPECIFIED.into(), destination.1);
            let both = Ipv6Addr::from_bits(local.to_bits().rotate_left(64) ^ peer.to_bits());
            (libc::AF_INET6, tuple(from, (both.into(), source.1)))
        }
        _ => (libc::AF_INET, tuple(destination, source)),
    };
    // The body is a `struct nfgenmsg`: address family, version 0 and resource ID 0.
    Request::with_body(CT_NEW, ACKNOWLEDGE | CREATE, &[family as u8, 0, 0, 0])
        .attribute(TUPLE_ORIGINAL, &[&tuple(source, destination)])
        .attribute(TUPLE_REPLY, &[&reply])
        .attribute(ATTRIBUTE_STATUS, &[&INITIAL_STATUS.to_be_bytes()])
        .attribute(ATTRIBUTE_TIMEOUT, &[&ENTRY_TIMEOUT_SECS.to_be_bytes()])
        .attribute(ATTRIBUTE_ZONE, &[&ZONE.to_be_bytes()])
}

/// Returns whether the default zone has a conntrack entry for a UDP flow.
pub async fn has_entry(source: SocketAddr, destination: SocketAddr) -> io::Result<bool> {
    let family = match source {
        SocketAddr::V4(_) => libc::AF_INET,
        SocketAddr::V6(_) => libc::AF_INET6,
    };
    let original = tuple(
        (source.ip(), source.port()),
        (destination.ip(), destination.port()),
    );
    let request = Request::with_body(CT_GET, ACKNOWLEDGE, &[family as u8, 0, 0, 0])
        .attribute(TUPLE_ORIGINAL, &[&original]);
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
    match socket.transact(vec![request]).await.pop() {
        Some(Ok(())) => Ok(true),
        Some(Err(NetlinkRequestError::Kernel(error))) => match error.raw_os_error() {
            Some(libc::ENOENT) => Ok(false),
            _ => Err(error.source),
        },
        Some(Err(NetlinkRequestError::Other(error))) => Err(io::Error::other(error)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Deletes the conntrack entries of the UDP flows for which `is_stale` returns `true`. It gets the
/// original destination, and whether DNAT has replaced it. Without this, a client that never pauses
/// would keep reaching the port's previous target. A flow that DNAT has sent elsewhere than to one of
/// `targets` belongs to other software.
pub(crate) async fn flush_udp_flows(
    targets: &BTreeSet<IpAddr>,
    is_stale: impl Fn(SocketAddr, bool) -> bool + Sync + Send,
) -> io::Result<()> {
    flush_entries(Claim::PublishedPorts(targets), |entry| {
        entry.protocol == libc::IPPROTO_UDP as u8
            && (entry.destination).is_some_and(|it| is_stale(it, entry.forwarded_to.is_some()))
    })
    .await
}

/// Deletes the conntrack entries of the TCP connections that these published ports have forwarded
/// to their destination addresses. The host then resets those connections.
pub(crate) async fn flush_forwarded(ports: &[(PublishedPort, IpAddr)]) -> io::Result<()> {
    let targets = ports.iter().map(|(_, to)| *to).collect();
    flush_entries(Claim::PublishedPorts(&targets), |entry| {
        let is_match = |(port, to): &(PublishedPort, IpAddr)| {
            entry.forwarded_to == Some(*to) && entry.destination.is_some_and(|it| port.matches(it))
        };
        entry.protocol == libc::IPPROTO_TCP as u8 && ports.iter().any(is_match)
    })
    .await
}

/// Deletes the conntrack entries of the connections that machines in these owned subnets have opened
/// through a gateway.
pub(crate) async fn flush_owned_egress(subnets: &[ipnet::IpNet]) -> io::Result<()> {
    let is_stale = |entry: &Entry<'_>| subnets.iter().any(|it| it.contains(&entry.source));
    flush_entries(Claim::OwnedEgress, is_stale).await
}

/// Deletes the conntrack entries of the connections from `subnets` for which `is_stale` returns `true`.
/// It gets the source, and the destination after DNAT.
pub(crate) async fn flush_rerouted(
    subnets: &BTreeSet<ipnet::IpNet>,
    is_stale: impl Fn(IpAddr, IpAddr) -> bool + Sync + Send,
) -> io::Result<()> {
    flush_entries(Claim::Routes(subnets), |entry| {
        is_stale(
            entry.source,
            entry.forwarded_to.unwrap_or(entry.destination_address),
        )
    })
    .await
}

/// Deletes the entries that pass both `claim` and `is_stale`.
async fn flush_entries(
    claim: Claim<'_>,
    is_stale: impl Fn(&Entry<'_>) -> bool + Sync + Send,
) -> io::Result<()> {
    let socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
    flush_entries_through(socket, |message| {
        let entry = Owned::check(Entry::parse(message)?, claim).ok()?;
        is_stale(&entry).then(|| delete_request(&entry))
    })
    .await
}

/// Dumps the conntrack table, and sends the requests that `delete_request` returns for its entries.
async fn flush_entries_through(
    mut socket: NetlinkSocket,
    delete_request: impl Fn(&[u8]) -> Option<Request> + Sync + Send,
) -> io::Result<()> {
    let mut pick = |entry: &[u8]| Ok(delete_request(entry));
    for _ in 0..DUMP_ATTEMPTS {
        let request = Request::with_body(CT_GET, libc::NLM_F_DUMP as u16, &[0; 4]);
        let dump = socket.dump_once(request, &mut pick).await;
        let (requests, response) = dump.map_err(io::Error::other)?;
        // Ignore errors, because an entry may have expired since the dump.
        let _ignored = socket.transact(requests).await;
        if !response.is_interrupted {
            return Ok(());
        }
    }
    Err(io::Error::other(
        "the conntrack table changed during every attempt to list it",
    ))
}

/// The reason why the overlay may delete an entry.
#[derive(Debug, Clone, Copy)]
pub enum Claim<'a> {
    /// The gateway table forwards, or has forwarded, ports to these addresses.
    PublishedPorts(&'a BTreeSet<IpAddr>),
    /// The gateway table marks the connections from owned subnets.
    OwnedEgress,
    /// The gateway table translates the source of the connections from these subnets of the overlay.
    Routes(&'a BTreeSet<ipnet::IpNet>),
}

impl Ownership for Entry<'_> {
    type Evidence<'a> = Claim<'a>;

    /// An entry without DNAT holds no decision of other software, and the next packet recreates it.
    fn is_ours(&self, claim: Claim<'_>) -> bool {
        match claim {
            Claim::PublishedPorts(to) => self.forwarded_to.is_none_or(|it| to.contains(&it)),
            Claim::OwnedEgress => self.mark & owned_egress::MARK_MASK == owned_egress::MARK,
            Claim::Routes(subnets) => subnets.iter().any(|it| it.contains(&self.source)),
        }
    }
}

fn delete_request(entry: &Owned<Entry<'_>>) -> Request {
    let request = Request::with_body(CT_DELETE, ACKNOWLEDGE, entry.header);
    let request = request.attribute(TUPLE_ORIGINAL, &[entry.original]);
    // Without the zone, the kernel would delete the default zone's entry with the same tuple.
    match entry.zone {
        Some(zone) => request.attribute(ATTRIBUTE_ZONE, &[zone]),
        None => request,
    }
}

#[cfg(test)]
mod tests {
    use libc::NETLINK_USERSOCK;
    use netlink_sys::Socket;
    use overlay_syscalls::netlink::{
        response::NLMSG_ERROR,
        wire::{append_attribute, messages},
    };

    use super::{entry::DESTINATION_NAT, *};

    const INTERRUPTED: u16 = libc::NLM_F_DUMP_INTR as u16;

    /// Flushes a mock table whose dump number `n` has the flags `dump_flags[n]`, and the single
    /// entry `[n; 4]`. Returns the result, and the first byte of each entry that was deleted.
    async fn flush_mock(dump_flags: &[u16]) -> (io::Result<()>, Vec<u8>) {
        let kernel = Socket::new(NETLINK_USERSOCK).unwrap();
        let socket = NetlinkSocket::connected_to(&kernel).unwrap();
        // Queue all responses in advance. Each dump and each deletion uses one sequence number.
        for (entry, flags) in (0..u8::MAX).zip(dump_flags) {
            let dump = u32::from(entry) * 2 + 1;
            for (kind, sequence, body) in [
                (CT_NEW, dump, [entry; 4]),
                (libc::NLMSG_DONE as u16, dump, [0; 4]),
                (NLMSG_ERROR, dump + 1, [0; 4]),
            ] {
                let mut response = Request::with_body(kind, *flags, &body);
                kernel
                    .send(response.bytes_with_sequence(sequence), 0)
                    .unwrap();
            }
        }
        let flush = flush_entries_through(socket, |entry| {
            Some(Request::with_body(CT_DELETE, ACKNOWLEDGE, entry))
        });
        let result = tokio::time::timeout(std::time::Duration::from_secs(30), flush).await;

        let mut deleted = Vec::new();
        let mut datagram = [0; 4096];
        while let Ok(length) = kernel.recv(&mut datagram, libc::MSG_DONTWAIT) {
            let deletions = messages(&datagram[..length])
                .flatten()
                .filter(|it| it.kind == CT_DELETE);
            deleted.extend(deletions.map(|it| it.body[0]));
        }
        (
            result.expect("the mock has no response to a request"),
            deleted,
        )
    }

    proptest::proptest! {
        #[test]
        fn entry_that_other_software_has_translated_is_foreign(
            server in proptest::prelude::any::<[u8; 4]>(),
            status in proptest::prelude::any::<u32>(),
            length in 0..120_usize,
        ) {
            let [client, host, own] = [1, 2, 3].map(|it| IpAddr::from([192, 0, 2, it]));
            let targets = BTreeSet::from([own]);
            for server in [own, server.into()] {
                let mut message = vec![0; 4];
                for (kind, value) in [
                    (TUPLE_ORIGINAL, tuple((client, 5000), (host, 53))),
                    (TUPLE_REPLY, tuple((server, 53), (client, 5000))),
                    (ATTRIBUTE_STATUS, status.to_be_bytes().to_vec()),
                ] {
                    append_attribute(&mut message, kind, &[&value]);
                }
                let entry = Entry::parse(&message).unwrap();
                assert_eq!(entry.destination, Some((host, 53).into()));
                assert_eq!(
                    entry.is_ours(Claim::PublishedPorts(&targets)),
                    server == own || status & DESTINATION_NAT == 0
                );
                assert!(!entry.is_ours(Claim::OwnedEgress));
                assert!(Entry::parse(&message[..length.min(message.len() - 1)]).is_none());
            }
        }
    }

    #[tokio::test]
    async fn interrupted_dump_deletes_its_entries_and_is_repeated() {
        let (result, deleted) = flush_mock(&[INTERRUPTED, 0]).await;
        result.unwrap();
        assert_eq!(deleted, [0, 1]);
    }

    #[tokio::test]
    async fn flush_fails_if_every_dump_is_interrupted() {
        let (result, deleted) = flush_mock(&[INTERRUPTED; DUMP_ATTEMPTS]).await;
        assert!(result.is_err());
        assert_eq!(deleted.len(), DUMP_ATTEMPTS);
    }
}
