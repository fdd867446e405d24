//! Generates the SA keys for all pairs of lab nodes, and writes each node's keys file.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs::{self, OpenOptions},
    io::{Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use anyhow::{Context as _, Result};
use overlay_primitives::secret::KeyMaterial;

/// Identifies the SA that a key belongs to. `sender` and `receiver` are node indices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SaKey {
    pub sender: u32,
    pub receiver: u32,
    pub slot: u8,
    pub lane: u8,
}

/// The SA keys of a cluster, each with its epoch.
#[derive(Debug, Default)]
pub struct Keyring {
    keys: BTreeMap<SaKey, (u32, KeyMaterial)>,
}

impl SaKey {
    /// Returns the SPI, which consists of the sender (20 bits), the slot (8 bits) and the lane (4
    /// bits).
    pub fn spi(self) -> u32 {
        self.sender << 12 | u32::from(self.slot) << 4 | u32::from(self.lane)
    }
}

impl Keyring {
    /// Generates a random key in `slot` for each lane of every ordered pair of `nodes`.
    pub fn generate(&mut self, nodes: &[u32], epoch: u32, slot: u8, lanes: u8) -> Result<()> {
        for &sender in nodes {
            for &receiver in nodes.iter().filter(|&&receiver| receiver != sender) {
                for lane in 0..lanes {
                    let key = SaKey {
                        sender,
                        receiver,
                        slot,
                        lane,
                    };
                    self.keys.insert(key, (epoch, random_key()?));
                }
            }
        }
        Ok(())
    }

    /// Iterates over all SAs and their keys.
    pub fn iter(&self) -> impl Iterator<Item = (SaKey, &KeyMaterial)> {
        self.keys
            .iter()
            .map(|(&key, (_, material))| (key, material))
    }

    /// Removes the keys for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(SaKey) -> bool) {
        self.keys.retain(|&key, _| keep(key));
    }

    /// Removes all keys in `slot`.
    pub fn remove_slot(&mut self, slot: u8) {
        self.retain(|key| key.slot != slot);
    }

    /// Writes the keys that `node` sends or receives with to `path`, with mode 0600.
    pub fn write(&self, node: u32, path: &Path) -> Result<()> {
        let own = |key: &SaKey| key.sender == node || key.receiver == node;
        let mut text = zeroizing_text(256 * self.keys.len());
        for (key, (epoch, material)) in self.keys.iter().filter(|(key, _)| own(key)) {
            let SaKey {
                sender,
                receiver,
                slot,
                lane,
            } = key;
            write!(
                text.0,
                "[[key]]\nsender = {sender}\nreceiver = {receiver}\nepoch = {epoch}\n\
                 slot = {slot}\nlane = {lane}\nkey = \""
            )?;
            push_hex(&mut text.0, material);
            text.0.push_str("\"\n\n");
        }
        let attempt = || format!("write the keys file {}", path.display());
        match fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).with_context(attempt);
            }
            _ => {}
        }
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .and_then(|mut file| file.write_all(text.0.as_bytes()))
            .with_context(attempt)
    }
}

/// A string that contains keys. It is zeroed when dropped.
pub(super) struct SecretText(pub String);

pub(super) fn zeroizing_text(capacity: usize) -> SecretText {
    SecretText(String::with_capacity(capacity))
}

impl Drop for SecretText {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.0).into_bytes();
        bytes.fill(0);
        std::hint::black_box(&bytes);
    }
}

/// Appends a key to `text` as 72 hexadecimal digits.
pub(super) fn push_hex(text: &mut String, material: &KeyMaterial) {
    for byte in material.expose() {
        let digit = |value: u8| char::from_digit(value.into(), 16).unwrap_or('0');
        text.extend([digit(byte >> 4), digit(byte & 0xf)]);
    }
}

pub fn random_key() -> Result<KeyMaterial> {
    let mut bytes = [0; KeyMaterial::LEN];
    fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .context("read /dev/urandom")?;
    Ok(KeyMaterial::new(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyring_has_one_key_per_ordered_pair_and_lane() {
        let mut ring = Keyring::default();
        ring.generate(&[1, 2, 3], 1, 1, 2).unwrap();
        assert_eq!(ring.keys.len(), 12);
        let spi = |sender, slot, lane| {
            SaKey {
                sender,
                receiver: 9,
                slot,
                lane,
            }
            .spi()
        };
        assert_eq!(spi(1, 2, 3), 0x1023);
        assert_eq!(spi(0xfffff, 0xff, 0xf), 0xffff_ffff);
    }
}
