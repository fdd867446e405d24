//! Types and packet code that the BPF programs share with the agent.
//!
//! - [`abi`]: the map ABI, which defines the keys and values of all BPF maps.
//! - [`packet`]: pure functions for parsing, header construction, checksums and flow hashing.
//!
//! The crate is `no_std` and performs no I/O, so all of it can be tested in user space.
#![cfg_attr(not(test), no_std)]

pub mod abi;
pub mod packet;
