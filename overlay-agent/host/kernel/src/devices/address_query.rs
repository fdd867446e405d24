//! Lists the addresses of an interface, for threads that have entered a container's namespace.

use std::{collections::BTreeSet, io, net::IpAddr};

use libc::NETLINK_ROUTE;
use overlay_syscalls::netlink::{
    query::{DUMP, QuerySocket},
    wire::{Request, attribute},
};

/// Attributes and flags from include/uapi/linux/if_addr.h.
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_F_DADFAILED: u8 = 0x08;

/// Returns the addresses of the interface with index `interface`, except those that failed
/// duplicate address detection. Fails with `FileTooLarge` if there are many thousands.
pub fn assigned_addresses(interface: u32) -> io::Result<BTreeSet<IpAddr>> {
    let mut socket = QuerySocket::open(NETLINK_ROUTE)?;
    // With this option, the kernel omits the addresses of other interfaces.
    socket.socket.set_netlink_strict_chk(true)?;
    let header = [[0; 4], interface.to_ne_bytes()].concat();
    let request = Request::with_body(libc::RTM_GETADDR, DUMP, &header);
    let mut found = BTreeSet::new();
    socket.query(request, |message| found.extend(parse(message, interface)))?;
    Ok(found)
}

/// Parses a `struct ifaddrmsg` and its attributes.
fn parse(message: &[u8], interface: u32) -> Option<IpAddr> {
    let (header, attributes) = message.split_first_chunk::<8>()?;
    if header[4..] != interface.to_ne_bytes() || header[2] & IFA_F_DADFAILED != 0 {
        return None;
    }
    // If both attributes are present, `IFA_ADDRESS` can be the address of a peer.
    let field = |kind| attribute(Some(attributes), kind);
    let address = field(IFA_LOCAL).or_else(|| field(IFA_ADDRESS))?;
    let ipv4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from))
        .ok()
}

#[cfg(test)]
mod tests {
    use overlay_syscalls::netlink::wire::append_attribute;
    use proptest::prelude::*;

    use super::{IFA_ADDRESS, IFA_F_DADFAILED, IFA_LOCAL, IpAddr, parse};

    proptest! {
        #[test]
        fn only_usable_local_addresses_of_the_interface_are_found(
            local in any::<[u8; 16]>(),
            peer in any::<[u8; 16]>(),
            flags in any::<u8>(),
            length in 0..48_usize,
        ) {
            let mut message = [[0, 0, flags, 0], 7_u32.to_ne_bytes()].concat();
            append_attribute(&mut message, IFA_LOCAL, &[&local]);
            append_attribute(&mut message, IFA_ADDRESS, &[&peer]);
            let expected = (flags & IFA_F_DADFAILED == 0).then_some(IpAddr::from(local));
            prop_assert_eq!(parse(&message, 7), expected);
            prop_assert_eq!(parse(&message, 8), None);
            prop_assert_eq!(parse(&message[..length], 7), expected.filter(|_| length >= 28));
        }
    }
}
