//! Fills in the tuple of the `policy_packet` scratch entry.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_skb_load_bytes, programs::TcContext};
use overlay_ebpf::{
    abi::{PolicyConnection as Flags, PolicyPacket},
    packet::{
        policy_tuple::{FrameBytes, PolicyTuple},
        tcp,
    },
};

use crate::programs::{
    frame::{self, Frame as _},
    maps,
    subprog::{Bool, Unit},
};

const _: () = assert!(Flags::INBOUND as usize == PolicyTuple::REMOTE);

/// Reads headers with a helper call, because they may be outside the packet's linear part.
struct SkbBytes(*mut __sk_buff);

impl FrameBytes for SkbBytes {
    #[inline(always)]
    fn load<const N: usize>(&self, offset: u32, words: &mut [u16; N]) -> bool {
        let (to, length) = (words.as_mut_ptr().cast(), 2 * N as u32);
        // SAFETY: `to` has space for `length` bytes, and the helper checks the packet's length.
        unsafe { bpf_skb_load_bytes(self.0.cast(), offset, to, length) == 0 }
    }
}

/// Returns the index of the packet's sender in [`PolicyTuple::ends`].
#[inline(always)]
const fn sender(packet: &PolicyPacket) -> usize {
    (packet.flags & Flags::INBOUND) as usize
}

/// Parses the frame. Returns `false` if it has no Ethernet header.
#[inline(always)]
pub fn frame(ctx: &TcContext, packet: &mut PolicyPacket) -> bool {
    let Some(&[a, b, c, x, y, z]) = frame::words(ctx, 0) else {
        return false;
    };
    let tcp_flags = ctx.bytes(14 + 20 + tcp::FLAGS_OFFSET).map(|&[it]| it);
    let headers = frame::words(ctx, 12);
    // Each branch gets its own copy of the parser, in which the sender's index is a constant.
    let is_common = if sender(packet) == PolicyTuple::LOCAL {
        packet.next_hop = [a, b, c];
        headers.is_some_and(|it| packet.tuple.read_common(it, tcp_flags, PolicyTuple::LOCAL))
    } else {
        packet.next_hop = [x, y, z];
        headers.is_some_and(|it| packet.tuple.read_common(it, tcp_flags, PolicyTuple::REMOTE))
    };
    let is_multicast = a.to_ne_bytes()[0] & 1;
    if !is_common {
        any_frame(ctx.skb.skb, packet);
    }
    packet.tuple.form |= u32::from(is_multicast) * PolicyTuple::MULTICAST;
    true
}

#[inline(always)]
pub fn any_frame(skb: *mut __sk_buff, packet: &mut PolicyPacket) {
    read_tuple(skb, packet, false);
}

/// Replaces the tuple of an ICMP error with that of the quoted packet. Returns `false` if the quote
/// is invalid.
#[inline(always)]
pub fn quote(skb: *mut __sk_buff, packet: &mut PolicyPacket) -> bool {
    read_tuple(skb, packet, true)
}

/// The global functions change the scratch entry through a pointer of their own. `black_box` makes
/// LLVM read it again.
#[inline(always)]
fn read_tuple(skb: *mut __sk_buff, packet: &mut PolicyPacket, is_quote: bool) -> bool {
    let is_ip = read_policy_network(skb, is_quote.into()).is_true();
    if is_ip {
        read_policy_transport(skb, is_quote.into());
    }
    core::hint::black_box(packet);
    is_ip
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_policy_network(skb: *mut __sk_buff, is_quote: Bool) -> Bool {
    let Some(packet) = maps::policy_packet(0) else {
        return Bool::False;
    };
    let (frame, sender) = (SkbBytes(skb), sender(packet));
    Bool::from(match is_quote.is_true() {
        true => packet.tuple.read_quote(&frame, sender ^ 1),
        false => packet.tuple.read_network(&frame, sender),
    })
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn read_policy_transport(skb: *mut __sk_buff, is_quote: Bool) -> Unit {
    let Some(packet) = maps::policy_packet(0) else {
        return Unit::Unit;
    };
    let (frame, is_quote) = (SkbBytes(skb), is_quote.is_true());
    // The verifier knows no bound for an argument, so LLVM must keep the parser's index masks.
    let sender = core::hint::black_box(sender(packet) ^ usize::from(is_quote));
    packet.tuple.skip_extension_headers(&frame);
    packet.tuple.read_transport(&frame, sender, is_quote);
    Unit::Unit
}
