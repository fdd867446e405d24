//! The envelope that encrypts and authenticates each gossip datagram with AES-256-GCM.
//!
//! ```text
//!  0        1               5           9          25           41          49
//! +---------+---------------+-----------+----------+------------+-----------+------------------+
//! | version | incarnation   | number    | sender   | boot nonce | counter   | ciphertext ‖ tag |
//! |   (1)   |     (4)       |    (4)    |   (16)   |    (16)    |    (8)    |   (… ‖ 16)       |
//! +---------+---------------+-----------+----------+------------+-----------+------------------+
//! ```
//!
//! Integers are big-endian. `incarnation` and `number` identify the epoch. The first 49 bytes are
//! not encrypted, and are authenticated as associated data.
//!
//! - key = HKDF-SHA256(ikm = the epoch's gossip secret, no salt, info =
//!   `"overlay gossip datagram v1"` ‖ sender ‖ boot nonce), 32 bytes
//! - nonce = 4 zero bytes ‖ counter
//!
//! A nonce is never reused with the same key: an agent generates a new boot nonce at every start
//! and after a resume from a snapshot, and its counter keeps increasing across epochs.
//! `vectors.txt` in this directory has test vectors.

mod header;
mod open;
mod replay;
mod seal;

pub use header::{BootNonce, EnvelopeHeader, EpochId, HEADER_LEN, HeaderError};
pub use open::{
    EnvelopeOpener, MAX_CACHED_KEYS, MAX_EPOCHS, OpenError, OpenedEnvelope, SenderLookup,
};
pub use replay::ReplayWindow;
pub use seal::{EnvelopeSealError, EnvelopeSealer};

use aes_gcm::{Aes256Gcm, KeyInit as _};
use hkdf::Hkdf;
use overlay_cluster::id::NodeId;
use overlay_primitives::secret::Secret;
use sha2::Sha256;
use zeroize::Zeroizing;

/// Maximum length of a datagram in bytes, including header and tag. With the IPv6 and UDP headers,
/// the packet fits the minimum IPv6 MTU of 1280 bytes (RFC 8200 section 5).
pub const MAX_DATAGRAM_LEN: usize = 1280 - 40 - 8;
pub const TAG_LEN: usize = 16;
/// Maximum length of a datagram's payload, in bytes.
pub const MAX_PAYLOAD_LEN: usize = MAX_DATAGRAM_LEN - HEADER_LEN - TAG_LEN;

const KEY_LABEL: &[u8] = b"overlay gossip datagram v1";

/// Derives the AES key that `sender` uses during one epoch and one run of its agent.
fn datagram_key(secret: &Secret, sender: NodeId, boot: BootNonce) -> Box<Secret> {
    let mut key = Zeroizing::new([0; Secret::LEN]);
    Hkdf::<Sha256>::new(None, secret.expose())
        .expand_multi_info(&[KEY_LABEL, sender.as_bytes(), boot.as_bytes()], &mut *key)
        .expect("one block is no longer than 255 blocks");
    Box::new(Secret::new(*key))
}

fn cipher(key: &Secret) -> Aes256Gcm {
    Aes256Gcm::new(key.expose().into())
}

fn nonce(counter: u64) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    nonce
}

#[cfg(test)]
mod tests;
