//! Reads and writes the keys file, which holds the SA keys for a data-plane file and is readable
//! only by root.
//!
//! Errors give the line number but never quote the line, because it may contain a key.

use std::fmt::{self, Write as _};

use overlay_ebpf::abi::{Epoch, Lane, PeerIndex, Slot};
use overlay_primitives::secret::KeyMaterial;
use serde::{Deserialize, Deserializer, de};
use zeroize::{Zeroize as _, Zeroizing};

/// The key of one SA from node `sender` to node `receiver`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyEntry {
    pub sender: PeerIndex,
    pub receiver: PeerIndex,
    pub epoch: Epoch,
    pub slot: Slot,
    pub lane: Lane,
    #[serde(deserialize_with = "material")]
    pub key: KeyMaterial,
}

/// A syntax error or an invalid value in a keys file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line} of the keys file is not valid: each [[key]] must have exactly the fields \
     sender, receiver, epoch, slot, lane (numbers) and key (72 hexadecimal digits); generate a \
     keys file with `overlay dataplane keygen`"
)]
pub struct KeysError {
    pub line: usize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    #[serde(default)]
    key: Vec<KeyEntry>,
}

fn material<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeyMaterial, D::Error> {
    struct Hex;
    impl de::Visitor<'_> for Hex {
        type Value = KeyMaterial;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("72 hexadecimal digits")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<KeyMaterial, E> {
            decode_hex_key(text).ok_or_else(|| E::custom("expected 72 hexadecimal digits"))
        }

        fn visit_string<E: de::Error>(self, mut text: String) -> Result<KeyMaterial, E> {
            let result = self.visit_str(&text);
            text.zeroize();
            result
        }
    }
    deserializer.deserialize_str(Hex)
}

fn decode_hex_key(text: &str) -> Option<KeyMaterial> {
    if text.len() != 2 * KeyMaterial::LEN {
        return None;
    }
    let mut bytes = Zeroizing::new([0_u8; KeyMaterial::LEN]);
    let (pairs, _) = text.as_bytes().as_chunks();
    for (byte, &[high, low]) in bytes.iter_mut().zip(pairs) {
        let digit = |c: u8| char::from(c).to_digit(16);
        *byte = u8::try_from(digit(high)? << 4 | digit(low)?).ok()?;
    }
    Some(KeyMaterial::new(*bytes))
}

/// Parses the text of a keys file.
pub fn parse(text: &str) -> Result<Vec<KeyEntry>, KeysError> {
    let keys: Keys = toml::from_str(text).map_err(|error: toml::de::Error| {
        let at = error.span().map_or(0, |span| span.start.min(text.len()));
        let newlines = text.as_bytes()[..at].iter().filter(|&&b| b == b'\n');
        KeysError {
            line: newlines.count() + 1,
        }
    })?;
    Ok(keys.key)
}

/// Formats `entries` as a keys file that [`parse`] can read.
pub fn write(entries: &[KeyEntry]) -> Zeroizing<String> {
    // Reserve the full capacity in advance: a reallocation would leave copies of the keys in freed
    // memory.
    let mut text = Zeroizing::new(String::with_capacity(256 * entries.len()));
    for entry in entries {
        let _ = write!(
            text,
            "[[key]]\nsender = {}\nreceiver = {}\nepoch = {}\nslot = {}\nlane = {}\nkey = \"",
            entry.sender, entry.receiver, entry.epoch, entry.slot, entry.lane
        );
        for byte in entry.key.expose() {
            let _ = write!(text, "{byte:02x}");
        }
        text.push_str("\"\n\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(byte: u8) -> KeyEntry {
        KeyEntry {
            sender: PeerIndex::new(1).unwrap(),
            receiver: PeerIndex::new(PeerIndex::MAX).unwrap(),
            epoch: Epoch::new(u32::MAX),
            slot: Slot::new(255),
            lane: Lane::new(15).unwrap(),
            key: KeyMaterial::new([byte; KeyMaterial::LEN]),
        }
    }

    #[test]
    fn written_keys_parse_back() {
        let entries = [entry(0), entry(0xff)];
        let text = write(&entries);
        assert!(text.len() <= 256 * entries.len(), "{}", text.len());
        assert_eq!(parse(&text).unwrap(), entries);
    }

    #[test]
    fn keys_file_errors_report_the_line_but_never_the_key() {
        let good = write(&[entry(0xab)]);
        for (from, to, line) in [
            ("lane = 15", "lane = 16", 6),
            ("abab\"", "ababa\"", 7),
            ("abab\"", "abxb\"", 7),
            ("abab\"", "abab", 7),
            ("epoch", "epok", 4),
            ("sender = 1\n", "sender = 0\n", 2),
        ] {
            let error = parse(&good.replacen(from, to, 1)).unwrap_err();
            assert_eq!(error.line, line, "{to}");
            assert!(!format!("{error} {error:?}").contains("abab"));
        }
    }

    proptest! {
        #[test]
        fn keys_file_parser_never_panics_on_arbitrary_text(text in "\\PC*") {
            let _ = parse(&text);
        }

        #[test]
        fn corrupted_keys_file_never_panics(
            at in 0_usize..200,
            garbage in "[\\[\\]\"=a-f0-9\n é]{0,8}",
        ) {
            let mut text = write(&[entry(1)]).to_string();
            let at = at.min(text.len());
            text.insert_str(at, &garbage);
            let _ = parse(&text);
        }
    }
}
