//! Key management: the cluster's epochs, the derivation of IPsec keys, and key rotation without
//! packet loss.

pub mod epochs;
pub mod rotation;
pub mod sas;
pub mod schedule;
