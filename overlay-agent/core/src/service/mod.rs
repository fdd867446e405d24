//! Services: a virtual address and DNS name that load-balance connections across endpoints of a
//! network.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`row`] | the representation of a service in the cluster state |
//! | [`admission`] | address allocation and validation on the leader |
//! | [`backends`] | the selection of backends, and of those that receive new connections |
//! | [`health`] | health checks of the paths to the backends' nodes |
//! | [`publication`] | the ports that the routing mesh opens on the nodes |
//! | [`declared`] | the published ports that a network's options declare |
//! | [`table_usage`] | the use of a node's connection tables, and the reasons for rejected connections |

pub mod admission;
pub mod backends;
pub mod declared;
pub mod health;
mod port_fields;
pub mod publication;
pub mod row;
pub mod table_usage;
