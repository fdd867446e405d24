//! Services: a virtual address and DNS name that load-balance connections across endpoints of a
//! network.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`row`] | the representation of a service in the cluster state |
//! | [`admission`] | address allocation and validation on the leader |
//! | [`backends`] | the selection of backends, and of those that receive new connections |
//! | [`health`] | health checks of the paths to the backends' nodes |

pub mod admission;
pub mod backends;
pub mod health;
mod port_fields;
pub mod row;
