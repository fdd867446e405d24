//! Creates the pod network, and applies changed settings to it.

pub(crate) mod mismatch;
pub(crate) mod pod_network;
pub(crate) mod reconfigure;
pub(crate) mod replace_network;
pub(crate) mod routes;
