//! Decides which packets take a peer's *express lane*, with the maps `express_flows` and
//! `express_usage`.
//!
//! To a qdisc, a heavy lane is one flow. On the express lane, each inner flow keeps its hash, so a light
//! flow need not wait behind a backlog. The packets of that SA can then overtake each other. The lane's
//! rate is therefore limited, so that they stay within the receiver's replay window.
//!
//! All counters are halved at each tick. Their unit is a small packet.

use bytemuck::{Pod, Zeroable};

use crate::packet::flow;

/// Fewer lanes are all needed to spread bulk traffic over CPUs.
const MIN_LANES: u8 = 4;
/// A tick lasts 2²⁶ ns, which is 67 ms.
const TICK_SHIFT: u32 = 26;
/// The limit of a lane's counter. Two consecutive ticks then admit fewer packets than the replay window
/// of 4,096, so the receiver accepts every packet that has waited for less than a tick.
pub const CAPACITY: u32 = 2730;
/// A packet costs another unit for this many bytes. Large packets could otherwise fill a slow link.
const BYTES_PER_UNIT: u32 = 256;
/// A TCP flow is a bulk stream after this many full segments in a row, however slow it is.
const BULK_RUN: u8 = 64;
/// This many full segments in a row keep a flow off the express lane.
const CONTINUED_RUN: u8 = 8;
/// A heavy flow returns to the express lane after it has been light for this many ticks.
const HOLD_TICKS: u8 = 16;
/// A new flow may take the entry of a light flow that has been idle for this many ticks.
const IDLE_TICKS: u8 = 8;

/// Returns the number of lanes that carry heavy flows. If that is less than `lanes`, it is also the
/// number of the express lane.
#[inline(always)]
pub const fn heavy_lanes(lanes: u8) -> u8 {
    lanes - (lanes >= MIN_LANES) as u8
}

/// The properties of a packet that decide its lane.
#[derive(Debug, Clone, Copy)]
pub struct Packet {
    /// The hash of the inner flow.
    pub hash: u32,
    pub tick: u32,
    pub cost: u32,
    /// The number of segments if the last one has the full size, and 0 otherwise.
    pub full_segments: u32,
}

impl Packet {
    /// Describes a frame of `len` bytes and `segments` segments at the time `nanoseconds`.
    #[inline(always)]
    pub const fn new(hash: u32, nanoseconds: u64, len: u32, segments: u32, is_full: bool) -> Self {
        Self {
            hash,
            tick: (nanoseconds >> TICK_SHIFT) as u32,
            cost: segments + len / BYTES_PER_UNIT,
            // A light UDP flow, such as video, may consist of full datagrams.
            full_segments: segments * (is_full & flow::is_tcp(hash)) as u32,
        }
    }
}

/// Value of `express_usage`: the tick in the upper half, and the counter in the lower half.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage(pub u64);

impl Usage {
    pub const ENTRIES: usize = 1 << 13;

    /// Identifies a peer by its VTEP, as two words in memory order.
    #[inline(always)]
    pub const fn peer_id([high, low]: [u64; 2]) -> u64 {
        high.rotate_left(32) ^ low
    }

    /// Returns the index of an endpoint's counter for a [peer](Self::peer_id). The ifindex 0 selects the
    /// counter of the whole lane. A collision only makes a limit stricter.
    #[inline(always)]
    pub const fn index(peer: u64, ifindex: u32) -> u32 {
        flow::mix(peer, ifindex as u64) % Self::ENTRIES as u32
    }

    /// Advances the counter to `tick`. Another CPU may be one tick ahead.
    #[inline(always)]
    pub const fn at(self, tick: u32) -> Self {
        match tick.wrapping_sub((self.0 >> 32) as u32) {
            0 | u32::MAX => self,
            age => Self((tick as u64) << 32 | decay(self.units(), age) as u64),
        }
    }

    #[inline(always)]
    pub const fn units(self) -> u32 {
        self.0 as u32
    }
}

#[inline(always)]
const fn decay(units: u32, ticks: u32) -> u32 {
    units >> if ticks < 31 { ticks } else { 31 }
}

/// The current counters of a peer's express lane, and of the sending endpoint on that lane.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub lane: u32,
    pub sender: u32,
}

impl Load {
    /// Whether `cost` fits for a flow whose own counter is `used`, even if its endpoint sent `margin`
    /// times as much.
    ///
    /// An endpoint may use half of the capacity that its neighbours leave free, so it cannot displace them.
    /// The flow's counter is part of the demand, so the heaviest flows leave the lane first.
    #[inline(always)]
    const fn admits(self, cost: u32, used: u32, margin: u32) -> bool {
        let others = self.lane.saturating_sub(self.sender);
        2 * (margin * self.sender + cost + used) + others <= CAPACITY
    }
}

/// The recent traffic of one flow.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct FlowMeter {
    /// The upper half of the flow's hash.
    tag: u16,
    /// The lower half of the tick of the latest packet.
    tick: u16,
    /// The counter, which includes the packets on other lanes.
    used: u16,
    /// The number of full TCP segments in a row.
    run: u8,
    /// The number of ticks after `tick` for which the flow stays off the express lane.
    hold: u8,
}

impl FlowMeter {
    /// Returns the ticks since the latest packet, whose CPU may have been one tick ahead.
    #[inline(always)]
    const fn age(&self, tick: u32) -> u32 {
        match (tick as u16).wrapping_sub(self.tick) {
            u16::MAX => 0,
            age => age as u32,
        }
    }

    #[inline(always)]
    const fn is_replaceable(&self, tick: u32) -> bool {
        let age = self.age(tick);
        (self.used == 0) | ((age >= self.hold as u32) & (age >= IDLE_TICKS as u32))
    }

    #[inline(always)]
    fn admit(&mut self, packet: &Packet, load: Load) -> u32 {
        let (age, was_held) = (self.age(packet.tick), self.hold != 0);
        let used = (decay(self.used.into(), age) + packet.cost).min(u16::MAX.into());
        let run = match packet.full_segments {
            0 => 0,
            segments => (u32::from(self.run) + segments).min(u8::MAX.into()) as u8,
        };
        // A returning flow pays for its rate in advance. Otherwise, all flows that an overload has
        // displaced would return in the same tick, and cause the next overload.
        let (charge, margin, max_run) = match was_held {
            true => (2 * used, 2, CONTINUED_RUN),
            false => (packet.cost, 1, BULK_RUN),
        };
        let hold = match run <= max_run && load.admits(charge, used, margin) {
            true => u32::from(self.hold).saturating_sub(age) as u8,
            false => HOLD_TICKS,
        };
        (self.tick, self.used, self.run, self.hold) = (packet.tick as u16, used as u16, run, hold);
        if hold == 0 { charge } else { 0 }
    }
}

/// Value of `express_flows`. CPUs update it without locks, because a lost update only delays a decision.
#[repr(C, align(8))]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct FlowBucket([FlowMeter; 4]);

impl FlowBucket {
    pub const ENTRIES: usize = 1 << 14;
    /// Each endpoint uses its own selection of this many buckets, so it cannot fill the table.
    const PER_ENDPOINT: u32 = 1 << 10;

    /// Returns the index of a flow's bucket. It ignores the hash's lowest bit, in which a SYN differs.
    #[inline(always)]
    pub const fn index(ifindex: u32, hash: u32) -> u32 {
        let own = (hash >> 1) % Self::PER_ENDPOINT;
        flow::mix(ifindex as u64, own as u64) % Self::ENTRIES as u32
    }

    /// Counts a packet. Returns the units that the caller must add to both counters of `load`, or 0 if
    /// the packet must not take the express lane.
    #[inline(always)]
    pub fn admit(&mut self, packet: &Packet, load: Load) -> u32 {
        let tag = (packet.hash >> 16) as u16;
        let meter = match self.0.iter().position(|it| it.tag == tag) {
            Some(way) => &mut self.0[way & 3],
            None => match self.0.iter_mut().find(|it| it.is_replaceable(packet.tick)) {
                Some(meter) => {
                    *meter = FlowMeter {
                        tag,
                        ..FlowMeter::zeroed()
                    };
                    meter
                }
                // Nothing can keep this flow on one lane, so only a quiet endpoint may use the express lane.
                None => return packet.cost * u32::from(load.admits(packet.cost, 0, 4)),
            },
        };
        meter.admit(packet, load)
    }
}
