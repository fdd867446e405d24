//! Routes and routing rules.

pub(crate) mod device_routes;
pub mod direct_subnets;
pub mod exit;
pub(crate) mod host_routes;
pub mod local_links;
pub(crate) mod owned_subnets;
pub(crate) mod policy_routing;
pub(crate) mod reentry_route;
pub(crate) mod return_paths;
pub(crate) mod route_conflicts;
pub(crate) mod route_ownership;
pub(crate) mod route_writer;
pub mod routes;
pub(crate) mod routing_rules;
pub mod routing_watch;
pub(crate) mod rule_upgrade;
pub mod scan_pacer;
pub(crate) mod stored_routes;
pub mod unreachable;
pub(crate) mod uplinks;
