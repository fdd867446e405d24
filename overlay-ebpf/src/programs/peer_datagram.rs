//! Lets the host fragment large IPv4 UDP datagrams from other nodes' own software.
//!
//! NAT may forward such a datagram to a container, whose MTU is smaller than the host's. The
//! resulting ICMP error would name the host's address, so the sender would also lower the MTU of its
//! tunnel to this node. nftables cannot clear the DF flag instead, because Linux 7.3 ignores its
//! writes to that field (`nft_nh_write_ok_ip4`, net/netfilter/nft_payload.c).

use aya_ebpf::{bindings::__sk_buff, programs::TcContext};
use overlay_ebpf::{
    abi::VtepRole,
    packet::{bytes, checksum, ethernet::ether_type, ip_protocol, mtu::MIN_PATH_MTU_IPV4},
};

use super::{
    TC_CONTINUE,
    frame::{Frame as _, SkBuffFields as _, store},
    maps, outer,
    udp_tx::L3,
    words::mapped,
};

/// The flags and fragment offset of an unfragmented packet with the DF flag (RFC 791).
const DONT_FRAGMENT: u16 = 0x4000;

/// Clears the DF flag of a large datagram from a peer's VTEP to a local VTEP. Returns the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn allow_fragmentation(skb: *mut __sk_buff) -> i32 {
    let ctx = &TcContext::new(skb);
    if let Some(header) = ctx.bytes::<20>(L3)
        && header[9] == ip_protocol::UDP
        && ctx.protocol() == ether_type::IPV4
        && u32::from(bytes::be16::<2, _>(header)) > MIN_PATH_MTU_IPV4
        && bytes::be16::<6, _>(header) == DONT_FRAGMENT
        // A socket that insists on DF may send the ID 0, so its fragments could be mixed up.
        && bytes::be16::<4, _>(header) != 0
        && is_between_vteps(header)
    {
        let sum = checksum::update(bytes::be16::<10, _>(header), DONT_FRAGMENT, 0);
        let [high, low] = sum.to_be_bytes();
        let (ttl, protocol) = (header[8], header[9]);
        store(ctx, L3 + 6, &[0, 0, ttl, protocol, high, low]);
    }
    TC_CONTINUE
}

#[inline(always)]
fn is_between_vteps(header: &[u8; 20]) -> bool {
    let [.., source, destination]: &[[u8; 4]; 5] = bytemuck::cast_ref(header);
    maps::vtep(&mapped(*source).bytes).is_some_and(|vtep| vtep.role == VtepRole::Remote)
        && outer::is_local(&mapped(*destination).bytes)
}
