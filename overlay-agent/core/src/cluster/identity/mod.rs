//! The identity of a node, and the certificates that prove it.
//!
//! A node is identified by its Ed25519 key ([`node_key`]), whose hash is its
//! [`NodeId`](crate::cluster::id::NodeId). To join, it sends a [`token`] and a request ([`csr`]),
//! and gets a certificate from the cluster's [`authority`]. It shows that certificate to every
//! other node, which checks it ([`certificate`]) against the trusted roots ([`trust`]) and the
//! roster ([`revocation`]), and it renews the certificate in time ([`renewal`]). A manager's files
//! are sealed ([`seal`]) with a key that is itself sealed ([`unlock`]), and a
//! [`backup`](crate::replicated::backup) is sealed with a key of its own.

pub mod authority;
mod base32;
pub mod certificate;
mod certificate_error;
pub mod csr;
mod der;
pub mod key_text;
pub mod node_key;
pub mod pem;
pub mod renewal;
pub mod revocation;
pub mod role;
mod root_digest;
pub mod seal;
#[cfg(test)]
mod testing;
pub mod token;
pub mod trust;
pub mod unlock;
mod x509;

pub use role::Role;
