//! The sans-I/O core of the overlay network. This crate performs no I/O, reads no clock and has no
//! source of randomness.
//!
//! The agent passes in the time, random numbers and received bytes, and performs the actions that
//! are returned. This lets a deterministic simulation run a thousand nodes in one process from a
//! single seed.
//!
//! The modules form layers. Outside its tests, a module imports only modules that are listed before
//! it:
//!
//! 1. [`diagnostic`], [`secret`], [`time`], [`text`], [`address`], [`shared_map`]: value types,
//!    parsing, collections, and the codes of problems and events.
//! 2. [`cluster`]: node identity, the member list, gossip, rows, and the feature-independent parts
//!    of the Raft log.
//! 3. [`key`], [`network`]: the features whose state has its own Raft commands.
//! 4. [`replicated`]: the Raft state machine, which combines layers 2 and 3, and each node's view
//!    of its state.
//! 5. [`policy`], [`dataplane`], [`probe`], [`traversal`]: network policies, the steps that bring
//!    the kernel to a desired state, the probes of the data path, and the choice of each peer's
//!    address and transport.
//! 6. [`service`], [`endpoint`]: the features that read the replicated state and store their own
//!    state in rows.
//! 7. [`control`]: requests between nodes. The leader runs the features' checks here before it
//!    appends a command.
//! 8. [`node`]: the state machine of one node, which computes its desired data plane.
//! 9. [`denial`], [`dns_names`], [`firewall`], [`kubernetes`]: the reports of denied connections, and
//!    the logic for the agent's integrations. No other module imports them.
//!
//! The tests in `xtask/src/test/layers.rs` reject import cycles.
#![forbid(unsafe_code)]

// Code that the unit tests share with the fuzz targets refers to this crate as `overlay_core`.
#[cfg(test)]
extern crate self as overlay_core;

pub mod address;
pub mod cluster;
pub mod control;
pub mod counts;
pub mod dataplane;
pub mod denial;
pub mod diagnostic;
pub mod dns_names;
#[cfg(test)]
#[path = "../../../tests/src/docs.rs"]
mod docs;
pub mod endpoint;
pub mod firewall;
pub mod key;
pub mod kubernetes;
pub mod network;
pub mod node;
pub mod policy;
pub mod probe;
pub mod replicated;
pub mod secret;
pub mod service;
pub mod shared_map;
pub mod text;
pub mod time;
pub mod traversal;
