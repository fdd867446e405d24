//! Clamps the maximum segment size (MSS) in a SYN or SYN-ACK to the network's MTU and the path MTU,
//! so that TCP does not depend on ICMP errors. An endpoint that forwards packets, such as a gateway or
//! a container with nested containers, sends handshakes that assume a larger MTU.
//!
//! The MSS limits the segments that the other end sends. The other direction is clamped where the
//! other end's handshake enters the network: at its endpoint, or at a gateway.
//!
//! A pair can switch from native ESP to ESP in UDP at any time, but a connection keeps its MSS. The
//! MSS on an encrypted network therefore always leaves room for the UDP header.

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_l4_csum_replace, bpf_skb_store_bytes},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{NetworkFlags, SentFlow},
    packet::{
        ethernet::{self, ether_type},
        ip_protocol::TCP,
        ipv4, ipv6,
        mtu::{self, Encapsulation, MIN_PATH_MTU_IPV4},
        tcp,
    },
};

use super::inner_flow::family;
use crate::programs::{
    frame::Frame as _,
    maps,
    subprog::{Unit, argument, without_unrolling},
};

const L3: usize = ethernet::HEADER_LEN;

/// The kinds of TCP options (RFC 9293 section 3.2).
const END_OF_OPTIONS: u8 = 0;
const NO_OPERATION: u8 = 1;
const MSS: u8 = 2;
const MSS_OPTION_LEN: u8 = 4;
/// The TCP Authentication Option (RFC 5925), whose signature covers the MSS.
const AUTHENTICATION: u8 = 29;
/// Maximum number of options, including padding, among which the MSS is searched.
const MAX_OPTIONS: u32 = 16;

/// Whether the frame can be a TCP segment with the SYN flag. The check runs for every frame, so it
/// accepts a few other frames too.
#[inline(always)]
pub fn may_be_syn(ctx: &TcContext) -> bool {
    const V4_FLAGS: usize = L3 + ipv4::HEADER_LEN + tcp::FLAGS_OFFSET;
    const V6_FLAGS: usize = L3 + ipv6::HEADER_LEN + tcp::FLAGS_OFFSET;
    const V4_WITHOUT_OPTIONS: u8 = 0x45;
    let Some(headers) = ctx.bytes::<{ V4_FLAGS + 1 }>(0) else {
        return false;
    };
    // The second byte of the Ethertype is enough to rule out nearly all frames.
    match headers[L3 - 1] == ether_type::IPV4 as u8 {
        true => {
            headers[L3 + 9] == TCP
                && (headers[V4_FLAGS] & tcp::SYN != 0 || headers[L3] != V4_WITHOUT_OPTIONS)
        }
        false => {
            let flags = ctx.bytes::<1>(V6_FLAGS);
            headers[L3 + 6] == TCP && flags.is_some_and(|it| it[0] & tcp::SYN != 0)
        }
    }
}

/// Global function that returns the largest inner packet that reaches the flow's destination. For
/// a peer, that size fits every transport that the pair can use.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn lasting_path_mtu(flow: *const SentFlow) -> u32 {
    let (Some(config), Some(flow)) = (maps::config(), argument(flow)) else {
        return u32::MAX;
    };
    if flow.peer_index == 0 {
        return flow.network.mtu;
    }
    let carrier = match flow.network.flags & NetworkFlags::ENCRYPTED != 0 {
        false => Encapsulation::Plain,
        // For a peer that alone uses ESP in UDP, the agent has already subtracted the UDP header.
        true if config.esp_in_udp_port == 0 && flow.peer.tx.is_in_udp() => Encapsulation::Esp,
        true => Encapsulation::EspInUdp,
    };
    let inner = mtu::inner_mtu(flow.peer.underlay_mtu, family(&flow.peer), carrier);
    let path_mtu = inner.unwrap_or(0).max(MIN_PATH_MTU_IPV4);
    path_mtu.min(flow.network.mtu)
}

/// Global function that lowers the MSS of a SYN or SYN-ACK to fit [`lasting_path_mtu`]. Any other
/// frame, and one with IPv6 extension headers, stays unchanged.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn clamp_mss(skb: *mut __sk_buff, flow: *const SentFlow) -> Unit {
    if let Some(flow) = argument(flow) {
        clamp(&TcContext::new(skb), flow);
    }
    Unit::Unit
}

#[inline(always)]
fn clamp(ctx: &TcContext, flow: &SentFlow) -> Option<()> {
    let &[high, low, first, _, _, _, _, _, b6, b7, _, b9] = ctx.bytes::<12>(L3 - 2)?;
    let (header_len, fixed_len) = match u16::from_be_bytes([high, low]) {
        // Only the fragment at offset 0 has a TCP header.
        ether_type::IPV4 if b9 == TCP && (b6 & 0x1f) | b7 == 0 => {
            (usize::from(first & 0xf) * 4, ipv4::HEADER_LEN)
        }
        ether_type::IPV6 if b6 == TCP => (ipv6::HEADER_LEN, ipv6::HEADER_LEN),
        _ => return None,
    };
    let l4 = (L3 + header_len) as u32;
    // The MSS excludes only the fixed headers (RFC 9293 section 3.7.1).
    let limit = lasting_path_mtu(flow).saturating_sub((fixed_len + tcp::HEADER_LEN) as u32);
    // Nearly every handshake starts its options with an MSS that fits, and needs no search.
    if let [MSS, MSS_OPTION_LEN, high, low] =
        ctx.load::<[u8; 4]>(l4 as usize + tcp::HEADER_LEN).ok()?
        && u32::from(u16::from_be_bytes([high, low])) <= limit
    {
        return None;
    }
    let at = find_mss_of_syn(ctx.skb.skb, l4);
    if at == 0 {
        return None;
    }
    let old = ctx.load::<u16>(at as usize).ok()?;
    if u32::from(u16::from_be(old)) <= limit {
        return None;
    }
    let new = (limit as u16).to_be();
    // A value at an odd offset enters the checksum with its bytes swapped (RFC 1071 section 2).
    let summed = |word: u16| u64::from(word.rotate_left((at & 1) * 8));
    let (skb, checksum) = (ctx.skb.skb, l4 + tcp::CHECKSUM_OFFSET as u32);
    // Without `BPF_F_PSEUDO_HDR`, the kernel leaves a checksum that is still to be computed alone.
    // SAFETY: the context pointer is the one that the kernel passed to this program, and `new` has
    // two bytes.
    let is_written = unsafe {
        bpf_skb_store_bytes(skb, at, (&raw const new).cast(), 2, 0) == 0
            && bpf_l4_csum_replace(skb, checksum, summed(old), summed(new), 2) == 0
    };
    is_written.then_some(())
}

/// Global function that returns the offset of the MSS value in the frame. Returns 0 if the TCP
/// header at `l4` has no SYN flag or no such value, or is signed.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_mss_of_syn(skb: *mut __sk_buff, l4: u32) -> u32 {
    find(&TcContext::new(skb), l4).unwrap_or(0)
}

#[inline(always)]
fn find(ctx: &TcContext, l4: u32) -> Option<u32> {
    let [offset, flags] = ctx
        .load::<[u8; 2]>(l4 as usize + tcp::FLAGS_OFFSET - 1)
        .ok()?;
    if flags & tcp::SYN == 0 {
        return None;
    }
    let (mut at, end) = (l4 + tcp::HEADER_LEN as u32, l4 + u32::from(offset >> 4) * 4);
    let mut found = None;
    for _ in without_unrolling(MAX_OPTIONS) {
        if at + u32::from(MSS_OPTION_LEN) > end {
            break;
        }
        match tcp_option_len(ctx.skb.skb, at) {
            0 => break,
            IS_SIGNATURE => return None,
            IS_MSS => (found, at) = (Some(at + 2), at + u32::from(MSS_OPTION_LEN)),
            length => at += length,
        }
    }
    found
}

/// The results of [`tcp_option_len`] for a valid MSS option, and for an authentication option.
const IS_MSS: u32 = 256;
const IS_SIGNATURE: u32 = 257;

/// Global function that returns the length of the option at offset `at`, [`IS_MSS`] or
/// [`IS_SIGNATURE`]. Returns 0 at the end of the list, and for a malformed option.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tcp_option_len(skb: *mut __sk_buff, at: u32) -> u32 {
    match TcContext::new(skb).load::<[u8; 2]>(at as usize) {
        Ok([NO_OPERATION, _]) => 1,
        Ok([MSS, MSS_OPTION_LEN]) => IS_MSS,
        Ok([AUTHENTICATION, _]) => IS_SIGNATURE,
        Ok([END_OF_OPTIONS, _] | [_, 0 | 1]) | Err(_) => 0,
        Ok([_, length]) => length.into(),
    }
}
