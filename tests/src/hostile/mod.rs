//! Who works against a node: an attacker on the underlay, a process on the node's own host, an
//! administrator who takes away what it stands on; and the counters that tell what refused them.

mod attack_fixture;
mod attacker;
mod barriers;
mod counters;
pub mod craft;
pub mod faults;
pub mod maps;
mod marker_traffic;
mod outbound_sas;
pub mod sockets;

pub use self::{
    attack_fixture::{AttackFixture, VNI, check_no_cleartext},
    attacker::{Attacker, device_mac},
    barriers::BarrierDrops,
    counters::{DropCounts, local_injections},
    marker_traffic::{MARKER, MarkerTraffic},
    outbound_sas::{OutboundSa, outbound_sas},
};
