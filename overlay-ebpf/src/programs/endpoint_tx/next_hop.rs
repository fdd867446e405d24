//! Cached lookup of the underlay route to a peer: the output device, the MAC addresses and the path
//! MTU.

use core::{mem::MaybeUninit, ptr};

use aya_ebpf::{
    bindings::{__sk_buff, BPF_FIB_LKUP_RET_FRAG_NEEDED, bpf_fib_lookup as FibLookup},
    helpers::{bpf_fib_lookup, bpf_ktime_get_coarse_ns},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, DropReason, NEXT_HOPS, NextHop, Peer},
    packet::{flow, outer::Macs},
};

use crate::programs::{
    maps,
    subprog::{argument, scratch_mut},
    words,
};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// The device to which an encapsulated packet is redirected, and its outer MAC addresses.
#[derive(Clone, Copy)]
pub struct Egress {
    pub ifindex: u32,
    /// The lower 16 bits are the flags for `bpf_redirect`. The upper 16 bits are the identification
    /// field of the outer IPv4 header, or 0 if the packet must not be fragmented.
    ///
    /// If the identification were a separate field, the compiler would copy it while it is
    /// uninitialized, and the verifier would reject the program.
    pub flags_and_identification: u32,
    pub macs: Macs,
}

impl Egress {
    #[inline(always)]
    pub const fn flags(&self) -> u64 {
        (self.flags_and_identification & 0xffff) as u64
    }
}

/// The reason why a packet cannot be routed to a peer.
pub enum RouteError {
    /// There is no route, or the next hop's neighbour entry is not resolved.
    NoRoute,
    /// The outer packet is longer than `path_mtu` bytes.
    TooBig { path_mtu: u16 },
}

impl RouteError {
    #[inline(always)]
    pub fn reason(self) -> DropReason {
        match self {
            Self::NoRoute => DropReason::NoRoute,
            Self::TooBig { .. } => DropReason::FrameTooBig,
        }
    }
}

/// Looks up the route to `peer` for an outer packet of `outer_len` bytes. The kernel's result
/// reflects path MTU discovery. The agent keeps the next hop's neighbour entry resolved.
///
/// A result is cached for at most 17 ms, because BPF programs are not notified when a route or
/// neighbour changes.
#[inline(always)]
pub fn lookup(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    outer_len: u16,
) -> Result<Egress, RouteError> {
    let mut egress = Egress {
        ifindex: 0,
        flags_and_identification: 0,
        macs: Macs {
            destination: [0; 3],
            source: [0; 3],
        },
    };
    decode(find_next_hop(
        ctx.skb.skb,
        config.reentry_ifindex,
        peer,
        outer_len,
        &mut egress,
    ))?;
    Ok(egress)
}

/// Like [`lookup`], for a caller that needs only the error.
#[inline(always)]
pub fn check(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    outer_len: u16,
) -> Result<(), RouteError> {
    decode(find_next_hop(
        ctx.skb.skb,
        config.reentry_ifindex,
        peer,
        outer_len,
        ptr::null_mut(),
    ))
}

#[inline(always)]
fn decode(found: u32) -> Result<(), RouteError> {
    match found {
        FOUND => Ok(()),
        NO_ROUTE => Err(RouteError::NoRoute),
        path_mtu => Err(RouteError::TooBig {
            path_mtu: path_mtu as u16,
        }),
    }
}

/// Global function behind [`lookup`] and [`check`]. It has the results of [`fib_lookup`], and fills in
/// `egress` unless that is null.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn find_next_hop(
    skb: *mut __sk_buff,
    ifindex: u32,
    peer: *const Peer,
    outer_len: u16,
    egress: *mut Egress,
) -> u32 {
    let Some(peer) = argument(peer) else {
        return NO_ROUTE;
    };
    // SAFETY: the helper has no preconditions.
    let time_slice = NextHop::moment_of(unsafe { bpf_ktime_get_coarse_ns() });
    let &[_, _, low, ..] = words::of_peer(peer);
    let slot = flow::mix(low, 0) & (NEXT_HOPS as u32 - 1);
    let Some(hop) = maps::next_hop(slot) else {
        return NO_ROUTE;
    };
    let &[_, a, b, c, d, _] = words::of_peer(peer);
    let [e, f, g, h] = hop.vteps;
    if hop.moment != time_slice
        || (a ^ e) | (b ^ f) | (c ^ g) | (d ^ h) != 0
        || u32::from(outer_len) > hop.mtu
    {
        hop.moment = time_slice;
        let found = fib_lookup(skb, ifindex, peer, outer_len, hop);
        if found != FOUND {
            hop.moment = 0;
            return found;
        }
    }
    if let Some(egress) = scratch_mut(egress) {
        egress.ifindex = hop.ifindex;
        egress.macs = Macs {
            destination: hop.destination_mac,
            source: hop.source_mac,
        };
    }
    FOUND
}

const FOUND: u32 = 0;
const NO_ROUTE: u32 = u32::MAX;

/// Queries the kernel's routing table and stores the result in `hop`. Returns [`FOUND`],
/// [`NO_ROUTE`], or the path MTU if `outer_len` exceeds it.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn fib_lookup(
    skb: *mut __sk_buff,
    ifindex: u32,
    peer: *const Peer,
    outer_len: u16,
    hop: *mut NextHop,
) -> u32 {
    let (Some(peer), Some(hop)) = (argument(peer), scratch_mut(hop)) else {
        return NO_ROUTE;
    };
    let &[_, a, b, c, d, _] = words::of_peer(peer);
    hop.vteps = [a, b, c, d];
    let mut uninit = MaybeUninit::uninit();
    // SAFETY: an all-zero parameter block is valid.
    let params: &mut FibLookup = unsafe { words::clear(&mut uninit) };
    // The helper does a forwarding lookup, so it needs an input device with forwarding enabled.
    // `ovl-in` is one.
    params.ifindex = ifindex;
    params.__bindgen_anon_1.tot_len = outer_len;
    if words::has_ipv4_vtep(peer) {
        params.family = AF_INET;
        let [.., a, b, c, d] = peer.local_vtep;
        params.__bindgen_anon_3.ipv4_src = u32::from_ne_bytes([a, b, c, d]);
        let [.., a, b, c, d] = peer.vtep;
        params.__bindgen_anon_4.ipv4_dst = u32::from_ne_bytes([a, b, c, d]);
    } else {
        params.family = AF_INET6;
        // SAFETY: both VTEP fields are 4-byte aligned in the map value. They hold 16 bytes in
        // network order, as the parameter block expects.
        unsafe {
            params.__bindgen_anon_3.ipv6_src = *(&raw const peer.local_vtep).cast::<[u32; 4]>();
            params.__bindgen_anon_4.ipv6_dst = *(&raw const peer.vtep).cast::<[u32; 4]>();
        }
    }
    // SAFETY: the context pointer comes from the kernel, and `params` is writable for the given
    // size.
    let found = unsafe {
        bpf_fib_lookup(
            skb.cast(),
            ptr::from_mut(params),
            size_of::<FibLookup>() as i32,
            0,
        )
    };
    if found == BPF_FIB_LKUP_RET_FRAG_NEEDED as i64 {
        // SAFETY: the kernel sets `mtu_result` when it returns `FRAG_NEEDED`.
        return u32::from(unsafe { params.__bindgen_anon_1.mtu_result });
    }
    if found != 0 {
        return NO_ROUTE;
    }
    hop.ifindex = params.ifindex;
    // SAFETY: the kernel sets `mtu_result` because `tot_len` was given. Both MACs are at even
    // offsets in the parameter block.
    unsafe {
        hop.mtu = u32::from(params.__bindgen_anon_1.mtu_result);
        hop.destination_mac = *(&raw const params.dmac).cast::<[u16; 3]>();
        hop.source_mac = *(&raw const params.smac).cast::<[u16; 3]>();
    }
    FOUND
}
