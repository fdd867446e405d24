//! Makes the packets of one SA a single flow on their way to the peer.
//!
//! A packet still has the hash of its inner connection when XFRM gives it a sequence number. `fq`,
//! `fq_codel`, multiqueue NICs and bonds select a queue by that hash, and IPv6 routers do so by the
//! flow label. One connection would overtake another, and the receiver would drop the overtaken
//! packets as older than its replay window.
//!
//! Packets on the [express lane](overlay_ebpf::abi::express) keep the hash from `endpoint_tx`.

use aya_ebpf::{helpers::generated::bpf_set_hash, programs::TcContext};
use overlay_ebpf::{
    abi::Config,
    packet::{ethernet::ether_type, flow},
};

use super::{
    frame::{self, Frame as _, SkBuffFields as _},
    udp_tx::{L3, V4_L4, V6_L4},
};

/// Sets the hash and the IPv6 flow label of an encapsulated packet from its peer and lane.
/// `endpoint_tx` has written the outer headers, so they are in the packet's linear part.
#[inline(always)]
pub fn assign(ctx: &TcContext, config: &Config) -> Option<()> {
    let slot_and_lane = config.mark.slot_and_lane(ctx.mark());
    // The destination address is the last field of both IP headers.
    let hash = if ctx.protocol() == ether_type::IPV4 {
        flow::sa_hash(frame::words::<2>(ctx, V4_L4 - 4)?, slot_and_lane)
    } else {
        let hash = flow::sa_hash(frame::words::<8>(ctx, V6_L4 - 16)?, slot_and_lane);
        let [_, high, middle, low] = flow::flow_label(hash).to_be_bytes();
        let traffic_class = ctx.bytes::<2>(L3)?[1] & 0xf0;
        // `loopback_rx` allows no direct write.
        (ctx.store(L3 + 1, &[traffic_class | high, middle, low], 0)).ok()?;
        hash
    };
    if !flow::is_express(ctx.hash()) {
        // SAFETY: the context pointer is the one that the kernel passed to this program.
        unsafe { bpf_set_hash(ctx.skb.skb, hash) };
    }
    Some(())
}
