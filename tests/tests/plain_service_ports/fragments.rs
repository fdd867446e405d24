//! Checks of fragments that arrive out of order. The kernel sends fragments in order, so the checks
//! build the frames themselves.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicU16, Ordering},
};

use anyhow::{Context as _, Result, bail, ensure};
use etherparse::{IpFragOffset, IpNumber, Ipv4Header, UdpHeader};
use overlay_ebpf::abi::SERVICE_MAC;
use overlay_tests::lab::{Container, RawSocket};

use super::fixture::{Fixture, NETWORK, Path, Service, receive, receive_at_any};

/// Number of bytes of the UDP datagram in each fragment but the last.
const FRAGMENT_SIZE: usize = 1000;
/// The orders in which the three fragments of a datagram are sent.
const ORDERS: [[usize; 3]; 4] = [[2, 1, 0], [1, 0, 2], [2, 0, 1], [0, 2, 1]];

/// Sends fragmented UDP datagrams from a container.
struct Fragmenter {
    socket: RawSocket,
    mac: [u8; 6],
}

impl Fragmenter {
    fn new(container: &Container) -> Result<Self> {
        let attachment = container.attachment(NETWORK)?;
        Ok(Self {
            socket: RawSocket::open(&container.netns, &attachment.interface)?,
            mac: attachment.mac,
        })
    }

    /// Sends a new datagram in three fragments, and returns its payload.
    fn send(
        &self,
        to_mac: [u8; 6],
        from: SocketAddr,
        to: SocketAddr,
        order: [usize; 3],
    ) -> Result<Vec<u8>> {
        static NEXT_ID: AtomicU16 = AtomicU16::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let payload = id.to_be_bytes().repeat(1200);
        let mut udp = UdpHeader::without_ipv4_checksum(from.port(), to.port(), payload.len())?;
        udp.checksum = match (from.ip(), to.ip()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                udp.calc_checksum_ipv4_raw(a.octets(), b.octets(), &payload)?
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                udp.calc_checksum_ipv6_raw(a.octets(), b.octets(), &payload)?
            }
            _ => bail!("{from} and {to} are in different IP families"),
        };
        let datagram = [&udp.to_bytes()[..], &payload[..]].concat();
        let parts: Vec<_> = datagram.chunks(FRAGMENT_SIZE).collect();
        for index in order {
            let (part, has_more) = (parts[index], index + 1 < parts.len());
            let (offset, length) = ((index * FRAGMENT_SIZE) as u16, part.len() as u16);
            let mut frame = [to_mac, self.mac].concat();
            match (from.ip(), to.ip()) {
                (IpAddr::V4(a), IpAddr::V4(b)) => {
                    let mut header =
                        Ipv4Header::new(length, 64, IpNumber::UDP, a.octets(), b.octets())?;
                    header.identification = id;
                    header.dont_fragment = false;
                    header.more_fragments = has_more;
                    header.fragment_offset = IpFragOffset::try_new(offset / 8)?;
                    frame.extend([0x08, 0x00]);
                    header.write(&mut frame)?;
                }
                (IpAddr::V6(a), IpAddr::V6(b)) => {
                    // The fixed header and the fragment header (RFC 8200 sections 3 and 4.5).
                    frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
                    frame.extend((length + 8).to_be_bytes());
                    frame.extend([IpNumber::IPV6_FRAGMENTATION_HEADER.0, 64]);
                    frame.extend(a.octets().into_iter().chain(b.octets()));
                    frame.extend([IpNumber::UDP.0, 0]);
                    frame.extend((offset | u16::from(has_more)).to_be_bytes());
                    frame.extend(u32::from(id).to_be_bytes());
                }
                _ => bail!("{from} and {to} are in different IP families"),
            }
            frame.extend(part);
            self.socket.send(&frame)?;
        }
        Ok(payload)
    }
}

/// Sends requests and replies in fragments, on a new flow for each case. A case is an address and
/// an order. `paths` contains every backend of those addresses.
fn exchange(
    paths: &[Path<'_>],
    first_port: u16,
    cases: impl Iterator<Item = (SocketAddr, [usize; 3])>,
) -> Result<()> {
    let first = &paths[0];
    let client_mac = first.client.attachment(NETWORK)?.mac;
    let requests = Fragmenter::new(first.client)?;
    let replies = paths
        .iter()
        .map(|path| Ok((path.name, Fragmenter::new(path.backend)?)));
    let replies: BTreeMap<_, _> = replies.collect::<Result<_>>()?;
    for (port, (to, order)) in (first_port..).zip(cases) {
        let mac = match to == first.own {
            true => first.backend.attachment(NETWORK)?.mac,
            false => SERVICE_MAC,
        };
        let client = first.udp_client(port)?;
        for flow in ["new", "existing"] {
            let describe =
                |part: &str| format!("{part} of the {flow} flow to {to}, in order {order:?}");
            let request = requests.send(mac, client.local_addr()?, to, order)?;
            let (path, payload, seen) =
                receive_at_any(paths).with_context(|| describe("request"))?;
            ensure!(payload == request, "wrong {}", describe("request"));
            let reply = replies[path.name].send(client_mac, path.own, seen, order)?;
            let (payload, from) = receive(&client).with_context(|| describe("reply"))?;
            ensure!(
                payload == reply && from == to,
                "{from} sent the {}",
                describe("reply")
            );
        }
    }
    Ok(())
}

pub fn requests_and_replies_arrive_in_any_order(path: &Path<'_>) -> Result<()> {
    // The direct flows show that a service does not capture the fragments of other flows.
    let addresses = [path.services[0], path.own, path.services[1]];
    let cases = ORDERS
        .into_iter()
        .flat_map(|order| addresses.map(|to| (to, order)));
    exchange(std::slice::from_ref(path), 59_000, cases)
}

pub fn all_fragments_reach_one_of_several_backends(_: &Fixture, paths: &[Path<'_>]) -> Result<()> {
    paths.chunks(2).try_for_each(|paths| {
        let service = Service::Pair.at(paths[0].family, 80);
        exchange(
            paths,
            60_000,
            ORDERS.repeat(3).into_iter().map(|order| (service, order)),
        )
    })
}
