//! The netlink format of a conntrack entry (include/uapi/linux/netfilter/nfnetlink_conntrack.h).

use std::net::{IpAddr, SocketAddr};

use overlay_syscalls::netlink::wire::{append_attribute, attribute};

const NESTED: u16 = libc::NLA_F_NESTED as u16;
pub const TUPLE_ORIGINAL: u16 = 1 | NESTED;
pub const TUPLE_REPLY: u16 = 2 | NESTED;
pub const ATTRIBUTE_STATUS: u16 = 3;
pub(crate) const ATTRIBUTE_TIMEOUT: u16 = 7;
const ATTRIBUTE_MARK: u16 = 8;
pub(crate) const ATTRIBUTE_ZONE: u16 = 18;
const TUPLE_IP: u16 = 1 | NESTED;
const TUPLE_PROTOCOL: u16 = 2 | NESTED;

/// `IPS_DST_NAT`.
pub const DESTINATION_NAT: u32 = 1 << 5;

fn find(bytes: &[u8], attribute_type: u16) -> Option<&[u8]> {
    attribute(Some(bytes), attribute_type & !NESTED)
}

/// Returns the source (`side` 0) or the destination (`side` 1) of a tuple.
fn address(tuple: &[u8], side: u16) -> Option<IpAddr> {
    let addresses = find(tuple, TUPLE_IP)?;
    // `CTA_IP_V4_SRC` is 1, and `CTA_IP_V6_SRC` is 3.
    Some(match find(addresses, 1 + side) {
        Some(octets) => IpAddr::from(<[u8; 4]>::try_from(octets).ok()?),
        None => IpAddr::from(<[u8; 16]>::try_from(find(addresses, 3 + side)?).ok()?),
    })
}

/// A dumped conntrack entry.
#[derive(Debug)]
pub struct Entry<'a> {
    /// The `struct nfgenmsg`, the original tuple and the zone, which identify the entry.
    pub header: &'a [u8],
    pub original: &'a [u8],
    pub zone: Option<&'a [u8]>,
    pub protocol: u8,
    pub source: IpAddr,
    pub destination_address: IpAddr,
    /// The original destination, or `None` if the protocol has no ports.
    pub destination: Option<SocketAddr>,
    /// The address to which DNAT has changed the destination.
    pub forwarded_to: Option<IpAddr>,
    pub mark: u32,
}

impl<'a> Entry<'a> {
    /// Parses the body of a message. Returns `None` if a required attribute is missing or invalid.
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let (header, attributes) = message.split_at_checked(4)?;
        let number = |kind| Some(u32::from_be_bytes(find(attributes, kind)?.try_into().ok()?));
        let original = find(attributes, TUPLE_ORIGINAL)?;
        let protocol = find(original, TUPLE_PROTOCOL)?;
        let port = find(protocol, 3).and_then(|it| Some(u16::from_be_bytes(it.try_into().ok()?)));
        Some(Self {
            header,
            original,
            zone: find(attributes, ATTRIBUTE_ZONE),
            protocol: *find(protocol, 1)?.first()?,
            source: address(original, 0)?,
            destination_address: address(original, 1)?,
            destination: address(original, 1).zip(port).map(SocketAddr::from),
            forwarded_to: match number(ATTRIBUTE_STATUS)? & DESTINATION_NAT {
                0 => None,
                _ => Some(address(find(attributes, TUPLE_REPLY)?, 0)?),
            },
            mark: number(ATTRIBUTE_MARK).unwrap_or(0),
        })
    }
}

/// Encodes the tuple of a UDP flow.
pub fn tuple(source: (IpAddr, u16), destination: (IpAddr, u16)) -> Vec<u8> {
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
