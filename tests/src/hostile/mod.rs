//! Tools for testing a lab node against an attacker on the underlay, a malicious local process, and
//! an administrator who deletes its kernel state. Also reads the counters that show which defence
//! rejected the traffic.

mod attack_fixture;
mod attacker;
mod barriers;
mod counters;
pub mod craft;
pub mod faults;
pub mod malicious_member;
pub mod maps;
mod marker_traffic;
mod outbound_sas;
mod sa_ageing;
pub mod sockets;
pub mod unauthenticated_peer;

pub use self::{
    attack_fixture::{AttackFixture, VNI, check_no_cleartext},
    attacker::{Attacker, device_mac},
    barriers::BarrierDrops,
    counters::{DropCounts, local_injections},
    marker_traffic::{MARKER, MarkerTraffic},
    outbound_sas::{OutboundSa, outbound_sas},
    sa_ageing::set_sa_counters,
};
