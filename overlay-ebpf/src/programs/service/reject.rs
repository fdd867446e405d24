//! Rejects packets that no backend can accept. The client immediately gets a TCP reset or an ICMP
//! "port unreachable" error.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_PSEUDO_HDR},
    helpers::{bpf_l4_csum_replace, bpf_redirect, bpf_skb_change_tail},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Direction, DropReason, Translation},
    packet::{
        checksum, icmp,
        ip_protocol::TCP,
        tcp,
        tuple::{Packet, address_words},
    },
};

use super::{
    action::Action,
    cluster_ip,
    lookup::{self, Owner},
    mesh,
    parse::L3,
    refusal,
};
use crate::programs::{
    TC_DROP,
    connection_table::ConnectionRef,
    flow_stats,
    frame::{SkBuffFields as _, copy_words, store_words, words},
    icmp_error,
    mac::SERVICE_MAC_WORDS,
    report::{self, Drop},
    subprog::scratch_mut,
};

/// Rejects a packet for the reason in `rejection`. Returns [`Action::CONTINUE`] if there is no
/// reason, or if the packet should go to an endpoint or the gateway instead.
#[inline(always)]
pub fn packet(skb: *mut __sk_buff, scratch: &mut Translation, rejection: ConnectionRef) -> Action {
    Action(reject_packet(skb, scratch, rejection.0))
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn reject_packet(skb: *mut __sk_buff, scratch: *mut Translation, rejection: i32) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return TC_DROP;
    };
    let Some(reason) = ConnectionRef(rejection).rejection() else {
        return Action::CONTINUE.0;
    };
    let ctx = TcContext::new(skb);
    let is_unknown = matches!(
        reason,
        DropReason::ServiceNoPort | DropReason::ServiceNoConnection
    );
    if is_unknown && cluster_ip::is_via_gateway(&ctx) {
        return Action::CONTINUE.0;
    }
    match lookup::destination_owner(scratch) {
        // The destination address has been reassigned from a service to an endpoint.
        Owner::Endpoint => return Action::CONTINUE.0,
        Owner::None if mesh::reply_via_local_gateway(skb, scratch).is_ok() => {
            return Action::CONTINUE.0;
        }
        Owner::None | Owner::Service => {}
    }
    if reason == DropReason::ServiceNoBackend {
        let tuple = &scratch.packet.tuple;
        refusal::record_without_backend(&tuple.destination, tuple.device);
    }
    let drop = Drop::new(reason, Direction::FromEndpoint);
    report::count(&drop, ctx.len());
    flow_stats::count_rejected(&ctx, &drop);
    if scratch.packet.tuple.protocol != u64::from(TCP) {
        return icmp_error::send(&ctx, icmp::PORT_UNREACHABLE).unwrap_or(TC_DROP);
    }
    // TCP gets a reset instead of ICMP. The kernel records an ICMP error only as a soft error if it
    // arrives while `connect` holds the socket lock, but it always obeys a reset.
    if scratch.packet.flags as u8 & tcp::RST != 0 || scratch.packet.has(Packet::FRAGMENT) {
        return TC_DROP;
    }
    send_reset(skb, scratch)
}

/// Global function that turns the frame into a TCP reset and redirects it to the client. Returns
/// the TC verdict.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn send_reset(skb: *mut __sk_buff, scratch: *mut Translation) -> i32 {
    let Some(scratch) = scratch_mut(scratch) else {
        return TC_DROP;
    };
    let ctx = TcContext::new(skb);
    let built = match scratch.packet.has(Packet::IPV6) {
        true => reset::<true, { L3 + 40 }>(&ctx, &scratch.packet),
        false => reset::<false, { L3 + 20 }>(&ctx, &scratch.packet),
    };
    // SAFETY: the helper has no preconditions.
    built.map_or(TC_DROP, |()| unsafe {
        bpf_redirect(ctx.ifindex(), 0) as i32
    })
}

#[inline(always)]
fn reset<const IPV6: bool, const L4: usize>(ctx: &TcContext, packet: &Packet) -> Option<()> {
    const LENGTH: u16 = tcp::HEADER_LEN as u16;
    let skb = ctx.skb.skb;
    let header = tcp::build_reset(words(ctx, L4)?, ctx.len() - L4 as u32);
    let header_sum = checksum::sum_words(&header);
    store_words(ctx, L4, header).then_some(())?;
    let &client = words::<3>(ctx, 6)?;
    (copy_words(ctx, 0, &client) && store_words(ctx, 6, SERVICE_MAC_WORDS)).then_some(())?;
    let source = address_words(&packet.tuple.destination);
    let destination = address_words(&packet.tuple.source);
    let address_sum = if IPV6 {
        let stored = store_words(ctx, L3 + 4, [LENGTH.to_be()])
            && copy_words(ctx, L3 + 8, source)
            && copy_words(ctx, L3 + 24, destination);
        stored.then_some(checksum::sum_words(source) + checksum::sum_words(destination))?
    } else {
        let (&[.., s0, s1], &[.., d0, d1]) = (source, destination);
        let &[_, old, _, _, _, sum] = words(ctx, L3)?;
        let new = (20 + LENGTH).to_be();
        let sum = checksum::update(sum, old, new);
        let stored =
            store_words(ctx, L3 + 2, [new]) && store_words(ctx, L3 + 10, [sum, s0, s1, d0, d1]);
        stored.then_some(checksum::sum_words(&[s0, s1, d0, d1]))?
    };
    let pseudo_sum = address_sum + u32::from((LENGTH + u16::from(TCP)).to_be());
    let at = (L4 + tcp::CHECKSUM_OFFSET) as u32;
    // The checksum field starts at 0, and the kernel adds both sums to it. With checksum offload,
    // the kernel skips the header's sum and leaves it to the device.
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    let done = unsafe {
        bpf_skb_change_tail(skb, (L4 + tcp::HEADER_LEN) as u32, 0) == 0
            && bpf_l4_csum_replace(skb, at, 0, pseudo_sum.into(), BPF_F_PSEUDO_HDR.into()) == 0
            && bpf_l4_csum_replace(skb, at, 0, header_sum.into(), 0) == 0
    };
    done.then_some(())
}
