//! Head-end replication: sends a copy of a broadcast or multicast frame to every endpoint of the
//! network.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_skb_change_head, programs::TcContext};
use overlay_ebpf::{
    abi::{
        Direction, DropReason, FLOOD_TARGETS_MAX, FloodKey, Location, NetworkFlags, NetworkKey,
        PeerKey,
    },
    packet::outer::{OVERHEAD_V4, OVERHEAD_V6},
};

use super::{encapsulate, inner_flow::InnerFlow};
use crate::programs::{
    TC_DROP,
    frame::SkBuffFields as _,
    maps, policy,
    subprog::{Bool, Replication},
    words,
};

const V4: u32 = OVERHEAD_V4 as u32;
const V6: u32 = OVERHEAD_V6 as u32;

/// Flag in a packed [`CloneState`]: a target has not received its clone.
const FAILED: u32 = 1 << 24;
/// Flag in a packed [`CloneState`]: the flood list has no more targets.
const END: u32 = 1 << 25;

/// Clones the frame for every target in the flood list. The list has local endpoints first, then
/// IPv4 peers, then IPv6 peers, so the headroom for outer headers only has to grow.
#[inline(always)]
pub fn to_all(ctx: &TcContext, flow: &InnerFlow) -> Result<i32, DropReason> {
    let state = CloneState {
        room: 0,
        dscp_ecn: flow.dscp_ecn,
        ip_version: flow.ip_version as u8,
    };
    if replicate(ctx.skb.skb, flow.vni, flow.hash, state.pack()) != Replication::Complete {
        return Err(DropReason::MulticastReplicationFailed);
    }
    // The targets have received clones. Discarding the original is not counted as a drop.
    Ok(TC_DROP)
}

/// Clones the frame for all targets. `packed` is a [`CloneState`].
///
/// This is a global function, so that the verifier checks the loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn replicate(skb: *mut __sk_buff, vni: u32, hash: u32, packed: u32) -> Replication {
    let has_policies = policy::is_used_in(vni);
    let mut packed = packed;
    for position in 0..FLOOD_TARGETS_MAX {
        if is_denied_at(skb, vni, position, has_policies).is_true() {
            continue;
        }
        packed = replicate_to(skb, vni, hash, position, packed);
        if packed >= END {
            break;
        }
    }
    Replication::incomplete_if(packed & FAILED != 0)
}

/// Global function that checks whether the target at `position` is a local endpoint whose policies
/// deny the frame. It is separate from [`replicate_to`], which has no stack left.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_denied_at(
    skb: *mut __sk_buff,
    vni: u32,
    position: u32,
    has_policies: Bool,
) -> Bool {
    if !has_policies.is_true() {
        return Bool::False;
    }
    let ctx = TcContext::new(skb);
    let Some(target) = maps::flood_target(&FloodKey { vni, position }) else {
        return Bool::False;
    };
    let is_receiver = target.location == Location::Local && target.ifindex != ctx.ifindex();
    Bool::from(is_receiver && policy::denies_clone(&ctx, target.ifindex, Direction::FromEndpoint))
}

/// The state of the replication loop and the frame's IP fields. It is packed into one integer,
/// because a BPF function has at most five arguments.
struct CloneState {
    /// Number of bytes in front of the inner frame: 0, or the length of the outer headers.
    room: u32,
    dscp_ecn: u8,
    ip_version: u8,
}

impl CloneState {
    #[inline(always)]
    const fn pack(&self) -> u32 {
        self.room << 16 | (self.dscp_ecn as u32) << 8 | self.ip_version as u32
    }

    #[inline(always)]
    const fn unpack(packed: u32) -> Self {
        Self {
            room: packed >> 16 & 0xff,
            dscp_ecn: (packed >> 8) as u8,
            ip_version: packed as u8,
        }
    }
}

/// Clones the frame for the target at `position`. Returns `packed`, a [`CloneState`], with the new
/// headroom and flags. A failed attempt may still add headroom.
///
/// This is a global function, so that the verifier checks it once and not once per loop iteration.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn replicate_to(
    skb: *mut __sk_buff,
    vni: u32,
    hash: u32,
    position: u32,
    packed: u32,
) -> u32 {
    let Some(target) = maps::flood_target(&FloodKey { vni, position }) else {
        return packed | END;
    };
    let (ctx, mut state) = (TcContext::new(skb), CloneState::unpack(packed));
    let is_done = if target.location == Location::Local {
        state.room != 0
            || target.ifindex == ctx.ifindex()
            || ctx.clone_redirect(target.ifindex, 0).is_ok()
    } else {
        to_peer(&ctx, vni, hash, target.peer, &mut state).is_some()
    };
    state.pack() | if is_done { packed & FAILED } else { FAILED }
}

/// Encapsulates the frame for the peer with node index `index`, and sends a clone. Updates
/// [`CloneState::room`] even on failure.
#[inline(always)]
fn to_peer(ctx: &TcContext, vni: u32, hash: u32, index: u32, state: &mut CloneState) -> Option<()> {
    let config = maps::config()?;
    let network = maps::network(&NetworkKey { vni })?;
    let peer = maps::peer(&PeerKey { peer: index })?;
    let room = &mut state.room;
    let flow = InnerFlow {
        vni,
        encrypted: network.flags & NetworkFlags::ENCRYPTED != 0,
        frame_len: ctx.len() - *room,
        hash,
        dscp_ecn: state.dscp_ecn,
        ip_version: state.ip_version.into(),
        packet_len: 0,
    };
    let needed = if words::has_ipv4_vtep(peer) { V4 } else { V6 };
    let egress = encapsulate::select_egress(ctx, config, peer, &flow).ok()?;
    if *room == 0 {
        encapsulate::make_room(ctx, needed == V6, flow.ip_version != 0).ok()?;
    } else if needed == V6 && *room == V4 {
        // SAFETY: the context pointer is the one that the kernel passed to this program.
        if unsafe { bpf_skb_change_head(ctx.skb.skb, V6 - V4, 0) } != 0 {
            return None;
        }
    } else if needed != *room {
        return None;
    }
    *room = needed;
    if !encapsulate::write(ctx, config, peer, &flow, &egress) {
        return None;
    }
    ctx.clone_redirect(egress.ifindex, egress.flags()).ok()?;
    maps::count_tx(index, flow.frame_len);
    Some(())
}
