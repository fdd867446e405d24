//! Endpoints: the network interfaces of containers. Which attach here, what is told of them, and which of others are
//! accepted.

pub mod aliases;
pub mod attach;
pub mod claims;
pub mod gateway;
pub mod owned;
pub mod pending_rejections;
pub mod row;
