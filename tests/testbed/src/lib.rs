//! Hosts in network namespaces, clusters of real agents on those hosts, and the demo.
//!
//! A new user waits for this crate to compile. Code that only tests need belongs in
//! `overlay-tests`.

pub mod cgroups;
pub mod cluster;
pub mod demo;
mod ensure_invariant;
pub mod http;
pub mod lab;
pub mod log_tail;
pub mod process_memory;
pub mod supervise;
