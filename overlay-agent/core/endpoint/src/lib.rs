//! Endpoints, which are the network interfaces of containers. This crate attaches local endpoints,
//! defines the attributes that are gossiped about them, and validates the endpoints of other nodes.
#![forbid(unsafe_code)]

pub mod aliases;
pub mod assigned;
pub mod attach;
pub mod claims;
pub mod floating;
pub mod gateway;
pub mod growth;
pub mod host;
pub mod identity_row;
pub mod owned;
pub mod owned_blocks;
pub mod owned_limits;
pub mod owned_standby;
#[cfg(test)]
mod owned_tests;
pub mod owner_table;
pub mod pending_rejections;
pub mod route;
pub mod row;
pub mod scope;
pub mod superseded;
