//! Which endpoint gets a frame from a peer: remembered of the first frame of a flow, for the next ones.
//!
//! Over IPv4 only, and for one endpoint: the rest is asked of the maps each time.

use aya_ebpf::programs::TcContext;
use overlay_ebpf::{
    abi::{Config, DropReason, FLOWS, ReceivedFlow},
    packet::{
        flow_key::{self, FlowKey},
        outer as headers,
    },
};

use super::{
    arrival::{self, Arrival, Path, Target},
    deliver, flows,
    frame::{self, Frame as _},
    maps,
    outer::Outer,
    underlay_rx::HEADERS,
};

/// Place of a frame's flow in the cache.
pub struct Place {
    flow: &'static mut ReceivedFlow,
    generation: u64,
}

pub enum Recipient {
    Known(Outer, Arrival),
    /// Without a place, what the maps say is not remembered.
    Unknown(Option<Place>),
}

/// Looks for the flow of a packet that came by the SA `spi`, or as cleartext.
#[inline(always)]
pub fn remembered(ctx: &TcContext, config: &Config, path: Path, spi: u32) -> Recipient {
    match find(ctx, config, path, spi) {
        Some(found) => found,
        None => Recipient::Unknown(None),
    }
}

#[inline(always)]
fn find(ctx: &TcContext, config: &Config, path: Path, spi: u32) -> Option<Recipient> {
    let outer = headers::ordinary_v4(ctx.bytes(0)?, config.port, ctx.len())?;
    let vteps = flow_key::word(*frame::words(ctx, 14 + 12)?);
    frame::make_linear(ctx, HEADERS);
    let from = outer.vni | (path as u32) << 24;
    let key = match FlowKey::ipv4(frame::words(ctx, deliver::V4)?, from) {
        Some(key) => key,
        None => FlowKey::ipv6(frame::words(ctx, deliver::V4)?, from)?,
    };
    let generation = maps::generation();
    let flow = maps::received_flow(key.slot(FLOWS))?;
    if generation != 0
        && flow.generation == generation
        && flow.key == key
        && flow.vteps == vteps
        && flow.spi == spi
    {
        let &[high, low] = ctx.bytes::<2>(deliver::V4 + 12)?;
        return Some(Recipient::Known(
            Outer {
                ipv6: false,
                dscp_ecn: outer.dscp_ecn,
                peer: flow.peer,
                vni: outer.vni,
            },
            Arrival {
                peer: flow.peer,
                target: Target::Endpoint {
                    ifindex: flow.ifindex,
                },
                ether_type: u16::from_be_bytes([high, low]),
            },
        ));
    }
    flow.generation = 0;
    flow.key = key;
    flow.vteps = vteps;
    flow.spi = spi;
    // While flows are counted, each frame must come to `look_up`.
    let generation = if maps::is_counting() { 0 } else { generation };
    Some(Recipient::Unknown(Some(Place { flow, generation })))
}

/// Asks the maps, keeps what they say, and counts the frame.
#[inline(always)]
pub fn look_up(
    ctx: &TcContext,
    outer: &Outer,
    path: Path,
    place: Option<Place>,
) -> Result<Arrival, DropReason> {
    let arrival = arrival::of_skb(ctx, outer, path).inspect_err(|reason| {
        flows::received(ctx, outer, Some(*reason));
    })?;

    if let Some(Place { flow, generation }) = place
        && let Target::Endpoint { ifindex } = arrival.target
    {
        flow.peer = arrival.peer;
        flow.ifindex = ifindex;
        flow.generation = generation;
    }
    flows::received(ctx, outer, None);
    Ok(arrival)
}
