//! Wrappers for key material, which is zeroized on drop and redacted in `Debug` output.

use std::fmt;

use rand::CryptoRng;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop};

/// A 32-byte secret, such as one of an epoch's secrets or the key that encrypts a manager's state.
///
/// It serializes as raw bytes, so it must only be sent over TLS or written to encrypted storage.
#[derive(Clone, Zeroize, ZeroizeOnDrop, Serialize, Deserialize)]
pub struct Secret([u8; Self::LEN]);

impl Secret {
    pub const LEN: usize = 32;

    pub const fn new(bytes: [u8; Self::LEN]) -> Self {
        Self(bytes)
    }

    pub fn random(rng: &mut impl CryptoRng) -> Self {
        let mut secret = Self([0; Self::LEN]);
        rng.fill_bytes(&mut secret.0);
        secret
    }

    /// Returns the raw bytes. Pass them only to the key derivation function or cipher that needs
    /// them.
    pub const fn expose(&self) -> &[u8; Self::LEN] {
        &self.0
    }
}

/// Compares the secrets in constant time, to avoid a timing side channel.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        subtle::ConstantTimeEq::ct_eq(self.0.as_slice(), other.0.as_slice()).into()
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The AES-256-GCM keying material of one ESP SA: a 32-byte key followed by a 4-byte salt (RFC 4106
/// section 8.1).
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct KeyMaterial(
    /// The bytes are boxed, so that moving the owner leaves no copy of the key in memory. Boxing
    /// also keeps types with an optional key small.
    Box<[u8; Self::LEN]>,
);

impl KeyMaterial {
    pub const LEN: usize = 36;

    pub fn new(mut bytes: [u8; Self::LEN]) -> Self {
        let key = Self(Box::new(bytes));
        bytes.zeroize();
        key
    }

    /// Returns the raw bytes. Pass them only to the system call that installs the SA.
    pub fn expose(&self) -> &[u8; Self::LEN] {
        &self.0
    }
}

impl fmt::Debug for KeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyMaterial(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_redacts_the_key() {
        let printed = format!("{:?}", KeyMaterial::new([0xab; KeyMaterial::LEN]));
        assert_eq!(printed, "KeyMaterial(…)");
        let printed = format!("{:?}", Secret::new([0xab; Secret::LEN]));
        assert_eq!(printed, "Secret(…)");
    }
}
