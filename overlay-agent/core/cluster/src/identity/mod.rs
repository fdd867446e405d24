//! Node identities, the certificates that prove them, and the encryption of a manager's stored
//! state.
//!
//! A node is identified by its Ed25519 key ([`node_key`]), whose hash is its
//! [`NodeId`](crate::id::NodeId). To join, the node sends a join [`token`] and a
//! certificate request ([`csr`]), and receives a certificate from the cluster's CA ([`authority`]).
//! Peers verify that certificate ([`certificate`]) against the trusted roots ([`trust`]) and the
//! member list ([`revocation`]). The node renews its certificate before it expires ([`renewal`]).
//!
//! A manager's files are encrypted ([`seal`]) with a data key, which is itself stored encrypted
//! ([`unlock`]). A [`backup`](crate::replicated::backup) is encrypted with a separate key.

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
