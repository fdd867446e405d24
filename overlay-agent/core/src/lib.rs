//! The deciding part of the overlay network: no I/O, no clock, no randomness of its own.
//!
//! Time, random numbers and bytes are passed in; actions come out, which the agent does. So a thousand nodes run in one
//! process, from one seed. In the order in which a change passes through it:
//!
//! - [`cluster`]: how the nodes agree: the managers' log, gossip, certificates, and the rows that travel in both
//! - [`network`], [`address`], [`endpoint`], [`key`], [`probe`]: what is stored of each, and how a request is decided
//! - [`node`]: what one node makes of it: the data plane that it wants
//! - [`dataplane`]: the steps that make the kernel equal to that
//! - [`diagnostic`]: the codes and subjects of the problems and events that result
//! - [`dns_names`], [`firewall`], [`kubernetes`]: decisions for the agent's integrations; no other module imports them
#![forbid(unsafe_code)]

// What fuzz targets and tests share names the crate.
#[cfg(test)]
extern crate self as overlay_core;

pub mod address;
pub mod cluster;
pub mod control;
pub mod dataplane;
pub mod diagnostic;
pub mod dns_names;
pub mod endpoint;
pub mod firewall;
pub mod key;
pub mod kubernetes;
pub mod network;
pub mod node;
pub mod probe;
pub mod replicated;
pub mod secret;
pub mod service;
pub mod text;
pub mod time;
