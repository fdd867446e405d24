//! Attaches this node's endpoints, and maintains their addresses and readiness.

pub(crate) mod attach;
pub(crate) mod floating;
pub(crate) mod leases;
pub(crate) mod readiness;
pub(crate) mod reply_routes;
