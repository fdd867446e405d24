//! Reads and writes the objects of the Kubernetes API.

pub(crate) mod client;
pub(crate) mod informer;
pub mod list_response;
pub(crate) mod manager_client;
pub(crate) mod objects;
pub(crate) mod ownership;
pub(crate) mod raw_object;
pub(crate) mod reflector;
pub(crate) mod request;
pub(crate) mod selector;
