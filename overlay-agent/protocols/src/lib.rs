//! What the agent reads from others, and what it answers them: no I/O.
//!
//! Whoever reads bytes of others stands here or in [`overlay_core`], so that `tests/fuzz` has it without the agent.
#![forbid(unsafe_code)]

pub mod api;
pub mod cni;
pub mod config;
pub mod dns;
pub mod docker;
pub mod firewall;
pub mod managers;
pub mod metrics;
pub mod modprobe;
pub mod overview;
