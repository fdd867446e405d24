//! Services: a virtual address and DNS name that load-balance connections across endpoints of a
//! network.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`row`] | the representation of a service in the cluster state |
//! | [`index`] | the decoded services and drains of a table of rows |
//! | [`admission`] | address allocation and validation on the leader |
//! | [`backends`] | the endpoints that each service selects as its backends |
//! | [`readiness`] | the faults that a node publishes for its backends |
//! | [`local_readiness`], [`damping`] | the tracking of those faults on the backend's node |
//! | [`http_check`] | HTTP health checks |
//! | [`drain`] | backends that an operator has drained |
//! | [`selection`] | the choice of the backends that receive new connections |
//! | [`site`] | the sites of the nodes, for services that prefer the client's site |
//! | [`publication`] | the ports that the routing mesh opens on the nodes |
//! | [`declared`] | the published ports that a network's options declare |
//! | [`table_usage`] | the use of a node's connection tables, and the reasons for rejected connections |
#![forbid(unsafe_code)]

pub mod admission;
pub mod backends;
pub mod cluster_ip_listing;
pub mod damping;
pub mod declared;
pub mod drain;
pub mod http_check;
pub mod index;
pub mod local_readiness;
mod port_fields;
pub mod publication;
pub mod readiness;
pub mod row;
pub mod selection;
pub mod site;
pub mod table_usage;
