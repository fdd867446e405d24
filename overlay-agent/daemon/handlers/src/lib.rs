//! The [`agent`], which handles API calls and starts and stops the node, with its [`metrics`] and
//! [`logging`].

pub mod agent;
#[cfg(test)]
#[path = "../../../../tests/src/docs.rs"]
mod docs;
pub mod integration;
pub mod logging;
pub mod metrics;
pub mod recent_log;
pub mod restore_routes;
pub mod service;
