//! Fetches, keeps and checks the secrets of the key rotation.

pub(crate) mod handover;
pub(crate) mod key_safety;
pub(crate) mod key_sync;
