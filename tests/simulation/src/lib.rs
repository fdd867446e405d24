//! A deterministic simulation of whole clusters in one process, with virtual time.
//!
//! The nodes run the real code for gossip, key rotation, leases and endpoints, with real keys. The
//! managers apply commands to the real cluster state. The clock, the network, the kernels and Raft
//! consensus are models. Two runs with the same seed are identical.
//!
//! While it runs, [`Simulation`] checks these invariants:
//!
//! - No address is in use on two hosts.
//! - No key is installed for sending twice.
//! - No packet between healthy nodes is lost. Violations are recorded in [`Simulation::lost`].
//! - Managers that have applied the same log entries have the same state.
//!
//! [`Simulation::wait_for_convergence`] waits until traffic flows and every node knows the existing
//! endpoints.

mod check;
mod churn;
mod conditions;
mod host;
pub mod kernel;
mod leases;
mod log;
mod losses;
mod managers;
mod measure;
mod network_changes;
mod recovery;
mod relocation;
mod report;
mod resume;
mod shared_secrets;
mod simulation;
mod sites;
mod snapshots;
mod wire;

pub use check::FrameVerdict;
pub use churn::{ChurnReport, ChurnSettings, measure_churn};
pub use conditions::{NetworkConditions, ms, seconds};
pub use host::{Host, Traffic};
pub use leases::container_request;
pub use managers::Managers;
pub use measure::{measure_gossip, measure_rotation};
pub use report::{GossipReport, RotationReport};
pub use simulation::{DEFAULT_NETWORK, LostPacket, Simulation, network_request};
pub use snapshots::DiskSnapshot;
