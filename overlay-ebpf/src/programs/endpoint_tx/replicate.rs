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

/// Result of [`replicate_to`] for a position past the end of the flood list.
const END: i32 = -1;
/// On failure, [`replicate_to`] returns `FAILED - room`, where `room` is the headroom in bytes. The
/// caller needs it, because a failed attempt may still have added headroom.
const FAILED: i32 = -2;

/// Clones the frame for every target in the flood list. The list has local endpoints first, then
/// IPv4 peers, then IPv6 peers, so the headroom for outer headers only has to grow.
#[inline(always)]
pub fn to_all(ctx: &TcContext, flow: &InnerFlow) -> Result<i32, DropReason> {
    let state = CloneState {
        position: 0,
        room: 0,
        dscp_ecn: flow.dscp_ecn,
        ip_version: flow.ip_version,
    };
    if replicate(ctx.skb.skb, flow.vni, flow.hash, state.pack()) != Replication::Complete {
        return Err(DropReason::MulticastReplicationFailed);
    }
    // The targets have received clones. Discarding the original is not counted as a drop.
    Ok(TC_DROP)
}

/// Clones the frame for all targets. `packed` is a [`CloneState`], whose position is ignored.
///
/// This is a global function, so that the verifier checks the loop only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn replicate(skb: *mut __sk_buff, vni: u32, hash: u32, packed: u32) -> Replication {
    let mut failed = false;
    let mut state = CloneState::unpack(packed);
    for position in 0..FLOOD_TARGETS_MAX {
        state.position = position;
        if is_denied_at(skb, vni, position).is_true() {
            continue;
        }
        match replicate_to(skb, vni, hash, state.pack()) {
            END => break,
            grown if grown >= 0 => state.room = grown as u32,
            less => {
                failed = true;
                state.room = (FAILED - less) as u32;
            }
        }
    }
    Replication::incomplete_if(failed)
}

/// Global function that checks whether the target at `position` is a local endpoint whose policies
/// deny the frame. It is separate from [`replicate_to`], which has no stack left.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_denied_at(skb: *mut __sk_buff, vni: u32, position: u32) -> Bool {
    if skb.is_null() || !policy::is_used_in(vni) {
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
/// because the global functions take no pointer other than the context.
struct CloneState {
    position: u32,
    /// Number of bytes in front of the inner frame: 0, or the length of the outer headers.
    room: u32,
    dscp_ecn: u8,
    ip_version: u8,
}

impl CloneState {
    #[inline(always)]
    const fn pack(&self) -> u32 {
        self.position << 24 | self.room << 16 | (self.dscp_ecn as u32) << 8 | self.ip_version as u32
    }

    #[inline(always)]
    const fn unpack(packed: u32) -> Self {
        Self {
            position: packed >> 24,
            room: packed >> 16 & 0xff,
            dscp_ecn: (packed >> 8) as u8,
            ip_version: packed as u8,
        }
    }
}

/// Clones the frame for the target at the position in `packed`, a [`CloneState`]. Returns the new
/// headroom on success, `FAILED - room` on failure, or [`END`].
///
/// This is a global function, so that the verifier checks it once and not once per loop iteration.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn replicate_to(skb: *mut __sk_buff, vni: u32, hash: u32, packed: u32) -> i32 {
    let state = CloneState::unpack(packed);
    if skb.is_null() {
        return FAILED;
    }
    let ctx = TcContext::new(skb);
    let key = FloodKey {
        vni,
        position: state.position,
    };
    let Some(target) = maps::flood_target(&key) else {
        return END;
    };
    if target.location == Location::Local {
        return if state.room != 0 || target.ifindex == ctx.ifindex() {
            state.room as i32
        } else if ctx.clone_redirect(target.ifindex, 0).is_ok() {
            0
        } else {
            // The headroom is 0 here, because local targets come first in the list.
            FAILED
        };
    }
    let mut room = state.room;
    match to_peer(&ctx, vni, hash, target.peer, &state, &mut room) {
        Some(()) => room as i32,
        None => FAILED - room as i32,
    }
}

/// Encapsulates the frame for the peer with node index `index`, and sends a clone. Updates `room`,
/// the number of bytes in front of the inner frame, even on failure.
#[inline(always)]
fn to_peer(
    ctx: &TcContext,
    vni: u32,
    hash: u32,
    index: u32,
    state: &CloneState,
    room: &mut u32,
) -> Option<()> {
    let config = maps::config()?;
    let network = maps::network(&NetworkKey { vni })?;
    let peer = maps::peer(&PeerKey { peer: index })?;
    let &CloneState {
        dscp_ecn,
        ip_version,
        ..
    } = state;
    let flow = InnerFlow {
        vni,
        encrypted: network.flags & NetworkFlags::ENCRYPTED != 0,
        frame_len: ctx.len() - *room,
        hash,
        dscp_ecn,
        ip_version,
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
