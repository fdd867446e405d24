//! Keeps the traffic of a slow guest off the express lanes.
//!
//! A real bulk stream leaves the express lane within milliseconds. In an emulated guest, the same
//! stream is so slow that it counts as a light flow, and all flows then share one SA.

use std::net::IpAddr;

use anyhow::Result;
use aya::maps::{Array, Map, MapData};
use overlay_dataplane::step::to_mapped_bytes;
use overlay_ebpf::abi::{
    express::{Packet, Usage},
    map,
};
use overlay_kernel::bpf;

use crate::{
    lab::{Family, Lab},
    repeater::Repeater,
};

/// Marks the express lanes between two nodes as full, until it is dropped.
pub struct FullExpressLanes {
    _filler: Repeater,
}

impl FullExpressLanes {
    /// Fills the IPv4 express lanes between nodes 1 and 2.
    pub fn start(lab: &Lab) -> Result<Self> {
        let vtep = |node| lab.underlay.vtep(node, Family::V4);
        Self::between(lab, (1, vtep(1)?), (2, vtep(2)?))
    }

    /// Fills the express lanes between two nodes, each of which is given with its VTEP.
    pub fn between(lab: &Lab, first: (u32, IpAddr), second: (u32, IpAddr)) -> Result<Self> {
        let mut counters = Vec::new();
        for ((node, _), (_, peer)) in [(first, second), (second, first)] {
            let path = lab.node(node)?.map_path(map::EXPRESS_USAGE);
            // The previous release has no express lane.
            if !path.exists() {
                continue;
            }
            let vtep = to_mapped_bytes(peer);
            let index = Usage::index(Usage::peer_id(bytemuck::cast(vtep)), 0);
            let array = Array::<_, u64>::try_from(Map::from_map_data(MapData::from_pin(path)?)?)?;
            counters.push((array, index));
        }
        let fill = move || {
            let now = bpf::monotonic_now().as_nanos() as u64;
            let full = Usage::default().at(Packet::new(0, now, 0, 0, false).tick).0 | 1 << 30;
            for (array, index) in &mut counters {
                array.set(*index, &full, 0).expect("the index is in range");
            }
        };
        Ok(Self {
            _filler: Repeater::start(fill),
        })
    }
}
