//! Restores an Ethernet header that generic XDP has lost.
//!
//! Since Linux 6.9, generic XDP copies packets without preserving `mac_len` (`skb_pp_cow_data` in
//! net/core/skbuff.c, called through `netif_receive_generic_xdp` in net/core/dev.c). TC programs
//! then see packets that start with the IP header, and BEET does not rebuild an Ethernet header for
//! decrypted packets.

use aya_ebpf::{helpers::bpf_skb_change_head, programs::TcContext};
use overlay_ebpf::{
    abi::Config,
    packet::{ethernet::ether_type, ip_protocol, ipv4::Ipv4, ipv6::Ipv6},
};

use super::{
    frame::{Frame as _, SkBuffFields as _, store},
    outer,
};

/// Prepends an Ethernet header to an overlay packet that has none. The MAC addresses are zero,
/// because nothing reads them before delivery to an endpoint. Other traffic of the host is left
/// unchanged, because a bridge may still need its original addresses.
#[inline(always)]
pub fn restore(ctx: &TcContext, config: &Config) {
    let ethertype = ctx.protocol();
    if !matches!(ethertype, ether_type::IPV4 | ether_type::IPV6) {
        return;
    }
    let [high, low] = ethertype.to_be_bytes();
    match ctx.bytes::<2>(12) {
        Some(&[h, l]) if h == high && l == low => return,
        _ => {}
    }
    let is_overlay = match ethertype {
        ether_type::IPV4 => match ctx.bytes::<20>(0).map(Ipv4::parse) {
            Some(Ok(ip)) if !ip.has_options() => is_overlay_packet(ctx, config, ip.protocol, 20),
            _ => false,
        },
        _ => match ctx.bytes::<40>(0).map(Ipv6::parse) {
            Some(Ok(ip)) => is_overlay_packet(ctx, config, ip.next_header, 40),
            _ => false,
        },
    };
    if !is_overlay {
        return;
    }
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if unsafe { bpf_skb_change_head(ctx.skb.skb, 14, 0) } == 0 {
        // If the write fails, the packet is not recognized as overlay traffic, and `ovl-gro` drops
        // it.
        let _ = store(ctx, 12, &[high, low]);
    }
}

#[inline(always)]
fn is_overlay_packet(ctx: &TcContext, config: &Config, protocol: u8, l4: usize) -> bool {
    match protocol {
        ip_protocol::ESP => true,
        ip_protocol::UDP => match outer::udp(ctx, l4) {
            Some(udp) => {
                let port = udp.destination_port;
                port == config.port || outer::is_esp_in_udp(config, port)
            }
            None => false,
        },
        _ => false,
    }
}
