//! Creates conntrack entries ahead of a flow's first packet, and deletes the entries of flows whose
//! NAT rules have changed.
//!
//! When the conntrack table is full, the kernel drops packets that need a new entry, but existing
//! entries keep working. Entries are created with `IPS_SEEN_REPLY`, because the host's NAT rules
//! would otherwise be evaluated for the first packet.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use netlink_sys::protocols::NETLINK_NETFILTER;
use overlay_netlink::wire::{Request, append_attribute, attribute};
use overlay_primitives::address::port::PublishedPort;

use super::{
    firewall::flows::ZONE,
    xfrm::socket::{
        ACKNOWLEDGE, DUMP_ATTEMPTS, MAX_BATCH_REQUESTS, NetlinkRequestError, NetlinkSocket,
    },
};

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

const NESTED: u16 = libc::NLA_F_NESTED as u16;
const TUPLE_ORIGINAL: u16 = 1 | NESTED;
const TUPLE_REPLY: u16 = 2 | NESTED;
const ATTRIBUTE_STATUS: u16 = 3;
const ATTRIBUTE_TIMEOUT: u16 = 7;
const ATTRIBUTE_ZONE: u16 = 18;
const TUPLE_IP: u16 = 1 | NESTED;
const TUPLE_PROTOCOL: u16 = 2 | NESTED;

/// A UDP flow, identified by its source and destination addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    pub source: (IpAddr, u16),
    pub destination: (IpAddr, u16),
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
    } = flow;
    let (family, reply) = match (source.0, destination.0) {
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

/// Deletes the conntrack entries of the UDP flows for which `is_stale` returns `true`. It gets the
/// original destination, and whether DNAT has replaced it. Without this, a client that never pauses
/// would keep reaching the port's previous target.
pub(super) async fn flush_udp_flows(
    is_stale: impl Fn(SocketAddr, bool) -> bool + Sync + Send,
) -> io::Result<()> {
    flush_entries(|entry| delete_request_for_entry(entry, &is_stale)).await
}

/// Deletes the conntrack entries of the TCP connections that these published ports have forwarded
/// to their destination addresses. The host then resets those connections.
pub(super) async fn flush_forwarded(ports: &[(PublishedPort, IpAddr)]) -> io::Result<()> {
    flush_entries(|entry| {
        let (header, entry) = entry.split_at_checked(4)?;
        let original = find(entry, TUPLE_ORIGINAL)?;
        let protocol = find(original, TUPLE_PROTOCOL)?;
        let number = u16::from_be_bytes(find(protocol, 3)?.try_into().ok()?);
        let status = u32::from_be_bytes(find(entry, ATTRIBUTE_STATUS)?.try_into().ok()?);
        let reply = find(find(entry, TUPLE_REPLY)?, TUPLE_IP)?;
        let server: IpAddr = match find(reply, 1) {
            Some(v4) => <[u8; 4]>::try_from(v4).ok()?.into(),
            None => <[u8; 16]>::try_from(find(reply, 3)?).ok()?.into(),
        };
        let destination = SocketAddr::new(destination_address(original)?, number);
        let mut ports = ports.iter();
        let is_match = find(protocol, 1)? == [libc::IPPROTO_TCP as u8]
            && status & DESTINATION_NAT != 0
            && ports.any(|(port, to)| *to == server && port.matches(destination));
        is_match.then(|| {
            Request::with_body(CT_DELETE, ACKNOWLEDGE, header)
                .attribute(TUPLE_ORIGINAL, &[original])
        })
    })
    .await
}

/// Dumps the conntrack table, and sends the requests that `delete_request` returns for its entries.
async fn flush_entries(
    delete_request: impl Fn(&[u8]) -> Option<Request> + Sync + Send,
) -> io::Result<()> {
    let socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
    flush_entries_through(socket, delete_request).await
}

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

/// `IPS_DST_NAT`.
const DESTINATION_NAT: u32 = 1 << 5;

fn find(bytes: &[u8], attribute_type: u16) -> Option<&[u8]> {
    attribute(Some(bytes), attribute_type & !NESTED)
}

fn destination_address(tuple: &[u8]) -> Option<IpAddr> {
    let addresses = find(tuple, TUPLE_IP)?;
    // `CTA_IP_V4_DST` is 2, and `CTA_IP_V6_DST` is 4.
    Some(match find(addresses, 2) {
        Some(octets) => IpAddr::from(<[u8; 4]>::try_from(octets).ok()?),
        None => IpAddr::from(<[u8; 16]>::try_from(find(addresses, 4)?).ok()?),
    })
}

fn delete_request_for_entry(
    entry: &[u8],
    is_stale: impl Fn(SocketAddr, bool) -> bool,
) -> Option<Request> {
    let (header, entry) = entry.split_at_checked(4)?;
    let original = find(entry, TUPLE_ORIGINAL)?;
    let protocol = find(original, TUPLE_PROTOCOL)?;
    let port = u16::from_be_bytes(find(protocol, 3)?.try_into().ok()?);
    let status = u32::from_be_bytes(find(entry, ATTRIBUTE_STATUS)?.try_into().ok()?);
    let address = destination_address(original)?;
    let is_match = find(protocol, 1)? == [libc::IPPROTO_UDP as u8]
        && is_stale(
            SocketAddr::new(address, port),
            status & DESTINATION_NAT != 0,
        );
    is_match.then(|| {
        Request::with_body(CT_DELETE, ACKNOWLEDGE, header).attribute(TUPLE_ORIGINAL, &[original])
    })
}

/// Deletes the conntrack entries of the connections that machines in these owned subnets have opened
/// through a gateway.
pub(super) async fn flush_owned_egress(subnets: &[ipnet::IpNet]) -> io::Result<()> {
    use overlay_dataplane::compile::owned_egress::{MARK, MARK_MASK};
    const ATTRIBUTE_MARK: u16 = 8;
    let delete_request = |entry: &[u8]| {
        let (header, entry) = entry.split_at_checked(4)?;
        let mark = u32::from_be_bytes(find(entry, ATTRIBUTE_MARK)?.try_into().ok()?);
        let original = find(entry, TUPLE_ORIGINAL)?;
        let addresses = find(original, TUPLE_IP)?;
        let source = match find(addresses, 1) {
            Some(v4) => IpAddr::from(<[u8; 4]>::try_from(v4).ok()?),
            None => IpAddr::from(<[u8; 16]>::try_from(find(addresses, 3)?).ok()?),
        };
        (mark & MARK_MASK == MARK && subnets.iter().any(|it| it.contains(&source))).then(|| {
            Request::with_body(CT_DELETE, ACKNOWLEDGE, header)
                .attribute(TUPLE_ORIGINAL, &[original])
        })
    };
    flush_entries(delete_request).await
}

fn tuple(source: (IpAddr, u16), destination: (IpAddr, u16)) -> Vec<u8> {
    let mut addresses = Vec::new();
    for (position, (address, _)) in (0..).zip([source, destination]) {
        match address {
            IpAddr::V4(address) => {
                append_attribute(&mut addresses, 1 + position, &[&address.octets()])
            }
            IpAddr::V6(address) => {
                append_attribute(&mut addresses, 3 + position, &[&address.octets()])
            }
        }
    }
    let mut protocol = Vec::new();
    append_attribute(&mut protocol, 1, &[&[libc::IPPROTO_UDP as u8]]);
    append_attribute(&mut protocol, 2, &[&source.1.to_be_bytes()]);
    append_attribute(&mut protocol, 3, &[&destination.1.to_be_bytes()]);
    let mut tuple = Vec::new();
    append_attribute(&mut tuple, TUPLE_IP, &[&addresses]);
    append_attribute(&mut tuple, TUPLE_PROTOCOL, &[&protocol]);
    tuple
}

#[cfg(test)]
mod tests {
    use netlink_sys::{Socket, protocols::NETLINK_USERSOCK};
    use overlay_netlink::{response::NLMSG_ERROR, wire::messages};

    use super::*;

    const INTERRUPTED: u16 = libc::NLM_F_DUMP_INTR as u16;

    /// Flushes a mock table whose dump number `n` has the flags `dump_flags[n]`, and the single
    /// entry `[n; 4]`. Returns the result, and the first byte of each entry that was deleted.
    async fn flush_mock(dump_flags: &[u16]) -> (io::Result<()>, Vec<u8>) {
        let mut kernel = Socket::new(NETLINK_USERSOCK).unwrap();
        let socket = NetlinkSocket::connected_to(&mut kernel).unwrap();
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
        let mut datagram: Vec<u8> = Vec::with_capacity(4096);
        while kernel.recv(&mut datagram, libc::MSG_DONTWAIT).is_ok() {
            let deletions = messages(&datagram)
                .flatten()
                .filter(|it| it.kind == CT_DELETE);
            deleted.extend(deletions.map(|it| it.body[0]));
            datagram.clear();
        }
        (
            result.expect("the mock has no response to a request"),
            deleted,
        )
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
