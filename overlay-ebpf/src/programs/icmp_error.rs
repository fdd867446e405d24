//! Sends ICMP errors to a container: "packet too big" (RFC 1191, RFC 8201), and "port unreachable"
//! if a service has no backend for a packet.

use core::ptr;

use aya_ebpf::{
    bindings::__sk_buff,
    helpers::{bpf_csum_diff, bpf_redirect, bpf_skb_change_head, bpf_skb_change_tail},
    programs::TcContext,
};
use overlay_ebpf::packet::{
    checksum,
    ethernet::{Ethernet, ether_type},
    icmp::{
        self, HEADERS_V4_LEN, HEADERS_V6_LEN, MAX_MESSAGE_V4_LEN, MAX_MESSAGE_V6_LEN, Quote,
        SHORT_MESSAGE_V4_LEN, SHORT_MESSAGE_V6_LEN,
    },
};

use super::{
    frame::{Frame as _, SkBuffFields as _, store, store_words, words},
    subprog::OptionalVerdict,
};

/// Turns the frame into a "packet too big" error, or into "port unreachable" if `mtu` is
/// [`icmp::PORT_UNREACHABLE`], and redirects it to the container. Returns the TC verdict.
///
/// Returns `None` if no error may be sent: the frame is not IP, is a non-first fragment, or has a
/// multicast destination (RFC 1122 section 3.2.2, RFC 4443 section 2.4). An IPv4 packet without the
/// DF flag also gets the error. Its sender then learns the MTU and fragments later packets itself.
#[inline(always)]
pub fn send(ctx: &TcContext, mtu: u32) -> Option<i32> {
    OptionalVerdict(send_icmp_error(ctx.skb.skb, mtu)).get()
}

/// Global function behind [`send`]. Returns an [`OptionalVerdict`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn send_icmp_error(skb: *mut __sk_buff, mtu: u32) -> i32 {
    build_and_send(&TcContext::new(skb), mtu).unwrap_or(OptionalVerdict::NONE.0)
}

#[inline(always)]
fn build_and_send(ctx: &TcContext, mtu: u32) -> Option<i32> {
    let ethernet = Ethernet::parse(ctx.bytes::<14>(0)?);
    let ethertype = ethernet.ether_type;
    if ethernet.destination[0] & 1 != 0 {
        return None;
    }
    match ethertype {
        ether_type::IPV4 => {
            if !icmp::may_send_error_v4(ctx.bytes::<28>(14)?) {
                return None;
            }
            // The error must fit into `mtu`, or the container's device rejects it. The original
            // packet is longer than `mtu`, so it always has enough bytes to quote.
            let quote = if mtu >= MAX_MESSAGE_V4_LEN as u32 {
                quote::<HEADERS_V4_LEN, MAX_MESSAGE_V4_LEN>(ctx)
            } else {
                quote::<HEADERS_V4_LEN, SHORT_MESSAGE_V4_LEN>(ctx)
            }?;
            let original = words::<10>(ctx, 14 + HEADERS_V4_LEN)?;
            let headers = icmp::error_headers_v4(original, quote, mtu as u16);
            store_words(ctx, 14, headers).then_some(())?;
        }
        ether_type::IPV6 => {
            if !icmp::may_send_error_v6(ctx.bytes::<48>(14)?) {
                return None;
            }
            let quote = if mtu >= MAX_MESSAGE_V6_LEN as u32 {
                quote::<HEADERS_V6_LEN, MAX_MESSAGE_V6_LEN>(ctx)
            } else {
                quote::<HEADERS_V6_LEN, SHORT_MESSAGE_V6_LEN>(ctx)
            }?;
            let original = words::<20>(ctx, 14 + HEADERS_V6_LEN)?;
            let headers = icmp::error_headers_v6(original, quote, mtu);
            store_words(ctx, 14, headers).then_some(())?;
        }
        _ => return None,
    }
    let reply = Ethernet {
        destination: ethernet.source,
        source: ethernet.destination,
        ether_type: ethertype,
    };
    store(ctx, 0, &reply.to_bytes()).then_some(())?;
    // SAFETY: the helper has no preconditions.
    Some(unsafe { bpf_redirect(ctx.ifindex(), 0) } as i32)
}

/// Maximum number of bytes that one `bpf_csum_diff` call accepts before Linux 6.13.
const MAX_CSUM_DIFF_LEN: usize = 512;

/// Resizes the frame to hold an ICMP error of `MESSAGE` bytes: `HEADERS` bytes of space for the IP
/// and ICMP headers, followed by the start of the original packet. Returns the length and checksum
/// of the quoted part.
///
/// The sizes are constants because the verifier rejects variable ones.
#[inline(always)]
fn quote<const HEADERS: usize, const MESSAGE: usize>(ctx: &TcContext) -> Option<Quote> {
    let len = const { MESSAGE - HEADERS };
    let skb = ctx.skb.skb;
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    let trimmed = unsafe { bpf_skb_change_tail(skb, (14 + len) as u32, 0) };
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    if trimmed != 0 || unsafe { bpf_skb_change_head(skb, HEADERS as u32, 0) } != 0 {
        return None;
    }
    let start = ctx.data() + 14 + HEADERS;
    if start + len > ctx.data_end() {
        return None;
    }
    let (mut sum, mut summed) = (0, 0);
    while summed < len {
        let size = if len - summed < MAX_CSUM_DIFF_LEN {
            len - summed
        } else {
            MAX_CSUM_DIFF_LEN
        };
        // SAFETY: the range was checked against the end of the packet above, and the helper only
        // reads it.
        let total = unsafe {
            let bytes = (start + summed) as *mut u32;
            bpf_csum_diff(ptr::null_mut(), 0, bytes, size as u32, sum)
        };
        if total < 0 {
            return None;
        }
        sum = total as u32;
        summed += size;
    }
    Some(Quote {
        len: len as u16,
        sum: checksum::fold(sum),
    })
}
