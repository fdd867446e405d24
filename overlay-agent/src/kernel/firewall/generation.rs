//! Reads the nftables generation ID, which the kernel increments on every transaction by any
//! process.

use std::io;

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};

/// Constants from include/uapi/linux/netfilter/nfnetlink.h and nf_tables.h.
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFT_MSG_NEWGEN: u16 = 15;
const NFT_MSG_GETGEN: u16 = 16;
const NFTA_GEN_ID: u16 = 1;
const NLM_F_REQUEST: u16 = 1;
/// Size of `struct nlmsghdr` in bytes.
const HEADER_LEN: usize = 16;
const NFGENMSG_LEN: usize = 4;
/// Size of `struct nlattr` in bytes.
const ATTRIBUTE_HEADER_LEN: usize = 4;

/// Returns the generation ID of the calling thread's network namespace, or `None` if the query
/// fails.
pub(super) fn current() -> Option<u32> {
    let mut buffer = Vec::with_capacity(4096);
    query(&mut buffer).ok()?;
    parse(&buffer)
}

fn query(buffer: &mut Vec<u8>) -> io::Result<()> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request(), 0)?;
    // The kernel queues its response during `send`, so there is no need to wait.
    socket.recv(buffer, libc::MSG_DONTWAIT)?;
    Ok(())
}

/// Builds an `NFT_MSG_GETGEN` request. Netlink headers use host byte order.
fn request() -> [u8; HEADER_LEN + NFGENMSG_LEN] {
    let mut bytes = [0; HEADER_LEN + NFGENMSG_LEN];
    let length = (HEADER_LEN + NFGENMSG_LEN) as u32;
    bytes[..4].copy_from_slice(&length.to_ne_bytes());
    bytes[4..6].copy_from_slice(&(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETGEN).to_ne_bytes());
    bytes[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    // The sequence number, port ID and all fields of `struct nfgenmsg` stay 0.
    bytes
}

fn parse(response: &[u8]) -> Option<u32> {
    let u16_at = |offset: usize| {
        Some(u16::from_ne_bytes(
            *response.get(offset..offset + 2)?.first_chunk()?,
        ))
    };
    if u16_at(4)? != NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWGEN {
        return None;
    }
    let mut offset = HEADER_LEN + NFGENMSG_LEN;
    loop {
        let (length, kind) = (usize::from(u16_at(offset)?), u16_at(offset + 2)?);
        if kind == NFTA_GEN_ID {
            let value = response.get(offset + ATTRIBUTE_HEADER_LEN..offset + length)?;
            // Unlike the headers, the attribute's value is in network byte order.
            return Some(u32::from_be_bytes(value.try_into().ok()?));
        }
        // Attributes are aligned to 4 bytes.
        offset += length.max(ATTRIBUTE_HEADER_LEN).next_multiple_of(4);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn build_response(attributes: &[(u16, &[u8])]) -> Vec<u8> {
        let mut bytes = request().to_vec();
        bytes[4..6].copy_from_slice(&(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWGEN).to_ne_bytes());
        for (kind, value) in attributes {
            let length = (ATTRIBUTE_HEADER_LEN + value.len()) as u16;
            bytes.extend(length.to_ne_bytes());
            bytes.extend(kind.to_ne_bytes());
            bytes.extend(*value);
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        bytes
    }

    #[test]
    fn nftables_generation_id_is_found_among_other_netlink_attributes() {
        let bytes = build_response(&[(3, b"nft"), (NFTA_GEN_ID, &[0, 0, 1, 2]), (2, &[0; 4])]);
        assert_eq!(parse(&bytes), Some(258));
        assert_eq!(parse(&build_response(&[(3, b"nft")])), None);
        assert_eq!(parse(&build_response(&[(NFTA_GEN_ID, &[1, 2])])), None);
        assert_eq!(parse(&request()), None, "a request is not a response");
    }

    proptest! {
        #[test]
        fn nftables_generation_parser_terminates_on_arbitrary_input(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut response = build_response(&[]);
            response.extend(bytes);
            parse(&response);
        }
    }
}
