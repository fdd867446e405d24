//! Whole nodes in one process, with virtual time and one seed: their gossip, rotation, leases and endpoints are real, with
//! real keys; the managers' commands are applied to the real log. Models are the clock, the network, the kernels and the
//! managers' consensus. Two runs with one seed are the same run.
//!
//! While it runs, [`Simulation`] holds the nodes to their promises: no address is used twice, no key is sent under twice, no
//! packet between nodes that are well is lost, and managers have the same state of the same log. [`Simulation::settle`] waits until
//! traffic and names lead to the living.

mod check;
mod conditions;
mod host;
pub mod kernel;
mod leases;
mod log;
mod losses;
mod managers;
mod measure;
mod report;
mod simulation;
mod wire;

pub use check::FrameVerdict;
pub use conditions::{NetworkConditions, ms, seconds};
pub use host::{Host, Traffic};
pub use leases::container_request;
pub use managers::Managers;
pub use measure::{measure_gossip, measure_rotation};
pub use report::{GossipReport, RotationReport};
pub use simulation::{DEFAULT_NETWORK, LostPacket, Simulation, network_request};
