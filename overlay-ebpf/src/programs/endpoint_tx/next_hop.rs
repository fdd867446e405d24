//! The underlay's route to a peer: device, MACs, and how much fits.

use core::{mem::MaybeUninit, ptr};

use aya_ebpf::{
    EbpfContext as _,
    bindings::{BPF_FIB_LKUP_RET_FRAG_NEEDED, bpf_fib_lookup as FibLookup},
    helpers::{bpf_fib_lookup, bpf_ktime_get_coarse_ns},
    programs::TcContext,
};
use overlay_ebpf::{
    abi::{Config, DropReason, NEXT_HOPS, NextHop, Peer},
    packet::{flow, outer::Macs},
};

use crate::programs::{maps, words};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;

/// Where an encapsulated frame goes next.
#[derive(Clone, Copy)]
pub struct Egress {
    pub ifindex: u32,
    /// Flags of `bpf_redirect` in the lower half. The upper one is the identification of the outer IPv4
    /// header, 0 if nobody may fragment it. As a field of its own the compiler would copy it before it
    /// is set, which the verifier refuses.
    pub flags_and_identification: u32,
    pub macs: Macs,
}

impl Egress {
    #[inline(always)]
    pub const fn flags(&self) -> u64 {
        (self.flags_and_identification & 0xffff) as u64
    }
}

/// Why a packet cannot go to a peer.
pub enum RouteError {
    /// No route, or the next hop's neighbour entry is not resolved.
    NoRoute,
    /// The path takes outer packets of at most so many bytes.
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

/// Looks the route up for an outer packet of `outer_len` bytes. The kernel's answer knows what path
/// MTU discovery has learnt; the agent keeps the next hop's neighbour entry resolved.
///
/// An answer serves for a moment, since nobody says when a route or neighbour changes.
///
/// Not inlined: it has several callers.
#[inline(never)]
pub fn lookup(
    ctx: &TcContext,
    config: &Config,
    peer: &Peer,
    outer_len: u16,
) -> Result<Egress, RouteError> {
    // SAFETY: the helper has no preconditions.
    let time_slice = NextHop::moment_of(unsafe { bpf_ktime_get_coarse_ns() });
    let &[_, _, low, ..] = words::of_peer(peer);
    let slot = flow::mix(low, 0) & (NEXT_HOPS as u32 - 1);
    let hop = maps::next_hop(slot).ok_or(RouteError::NoRoute)?;
    let &[_, a, b, c, d, _] = words::of_peer(peer);
    let [e, f, g, h] = hop.vteps;
    if hop.moment != time_slice
        || (a ^ e) | (b ^ f) | (c ^ g) | (d ^ h) != 0
        || u32::from(outer_len) > hop.mtu
    {
        hop.moment = time_slice;
        let found = fib_lookup(ctx, config.reentry_ifindex, peer, outer_len, hop);
        if found != FOUND {
            hop.moment = 0;
            return Err(match found {
                NO_ROUTE => RouteError::NoRoute,
                path_mtu => RouteError::TooBig {
                    path_mtu: path_mtu as u16,
                },
            });
        }
    }
    Ok(Egress {
        ifindex: hop.ifindex,
        flags_and_identification: 0,
        macs: Macs {
            destination: hop.destination_mac,
            source: hop.source_mac,
        },
    })
}

const FOUND: u32 = 0;
const NO_ROUTE: u32 = u32::MAX;

/// Asks the kernel. Returns [`FOUND`], [`NO_ROUTE`] or the path's MTU, which is too small.
///
/// Not inlined: the parameter block's place on the stack is given back.
#[inline(never)]
fn fib_lookup(
    ctx: &TcContext,
    ifindex: u32,
    peer: &Peer,
    outer_len: u16,
    hop: &mut NextHop,
) -> u32 {
    let &[_, a, b, c, d, _] = words::of_peer(peer);
    hop.vteps = [a, b, c, d];
    let mut uninit = MaybeUninit::uninit();
    // SAFETY: an all-zero parameter block is valid.
    let params: &mut FibLookup = unsafe { words::clear(&mut uninit) };
    // The lookup is one for forwarding, which `ovl-in` has enabled.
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
        // SAFETY: both fields of a map value stand at multiples of four; sixteen bytes in network
        // order are what the parameters hold.
        unsafe {
            params.__bindgen_anon_3.ipv6_src = *(&raw const peer.local_vtep).cast::<[u32; 4]>();
            params.__bindgen_anon_4.ipv6_dst = *(&raw const peer.vtep).cast::<[u32; 4]>();
        }
    }
    // SAFETY: the context is the program's own; the block is writable and of the size given.
    let found = unsafe {
        bpf_fib_lookup(
            ctx.as_ptr(),
            ptr::from_mut(params),
            size_of::<FibLookup>() as i32,
            0,
        )
    };
    if found == BPF_FIB_LKUP_RET_FRAG_NEEDED as i64 {
        // SAFETY: the kernel has written the field before it answers so.
        return u32::from(unsafe { params.__bindgen_anon_1.mtu_result });
    }
    if found != 0 {
        return NO_ROUTE;
    }
    hop.ifindex = params.ifindex;
    // SAFETY: the kernel writes the path's MTU where it was asked for a length; the MACs stand at even
    // offsets of the parameter block.
    unsafe {
        hop.mtu = u32::from(params.__bindgen_anon_1.mtu_result);
        hop.destination_mac = *(&raw const params.dmac).cast::<[u16; 3]>();
        hop.source_mac = *(&raw const params.smac).cast::<[u16; 3]>();
    }
    FOUND
}
