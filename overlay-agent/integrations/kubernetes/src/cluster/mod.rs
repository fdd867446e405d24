//! Keeps the overlay's cluster consistent with the Kubernetes Nodes.

pub(crate) mod admission;
pub(crate) mod founding;
pub(crate) mod join_secret;
pub(crate) mod leader_tasks;
mod lease_annotations;
pub(crate) mod membership;
pub(crate) mod node_address;
pub(crate) mod node_sync;
pub(crate) mod public_addresses;
mod secret_writes;
pub(crate) mod state_secrets;
pub(crate) mod takeover;
