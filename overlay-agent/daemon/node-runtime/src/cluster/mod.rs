//! Connects the node to the managers, and runs its own manager role.

pub mod autolock;
pub mod call_back;
pub(crate) mod evidence;
pub(crate) mod freshness;
pub(crate) mod lockout;
pub(crate) mod manager;
pub(crate) mod node_tls;
pub(crate) mod role;
pub(crate) mod superseded;
pub mod upstream;
pub(crate) mod views;
