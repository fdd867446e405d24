//! The agent: the local API, DNS and metrics.

pub mod agent;
pub mod api;
pub mod integration;
pub mod logging;
pub mod metrics;
pub mod readiness_probe;
pub mod recent_log;
pub mod restore_routes;
pub mod service;
