//! Tests the kernel's features by trying them.

pub mod features;
pub mod offload_probe;
pub mod option_probe;
pub(crate) mod probe_sa;
pub mod probe_thread;
pub mod redirect_peer;
