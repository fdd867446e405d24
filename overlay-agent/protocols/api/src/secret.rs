//! Wrappers for secrets and backups in API messages. Their `Debug` output hides the contents.

use std::fmt;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// A join token, unlock key or backup key in text form. It is zeroized on drop and redacted in
/// `Debug` output.
///
/// It serializes as plain text, so it must only be serialized for the API socket.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretText(Zeroizing<String>);

impl SecretText {
    pub fn new(text: impl Into<Zeroizing<String>>) -> Self {
        Self(text.into())
    }

    /// Returns the secret. Pass it only to its intended recipient, and never log it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for SecretText {
    fn from(text: String) -> Self {
        Self(Zeroizing::new(text))
    }
}

impl From<Zeroizing<String>> for SecretText {
    fn from(text: Zeroizing<String>) -> Self {
        Self(text)
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretText(…)")
    }
}

/// The encrypted bytes of a backup. In JSON they are encoded as base64 (RFC 4648 section 4).
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Blob(pub Vec<u8>);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Blob({} bytes)", self.0.len())
    }
}

impl Serialize for Blob {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&data_encoding::BASE64.encode_display(&self.0))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        data_encoding::BASE64
            .decode(text.as_bytes())
            .map(Self)
            .map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_serializes_but_is_redacted_in_debug() {
        let secret = SecretText::from("OVL1-W-hunter2".to_owned());
        assert_eq!(format!("{secret:?}"), "SecretText(…)");
        let json = serde_json::to_string(&secret).unwrap();
        assert_eq!(json, r#""OVL1-W-hunter2""#);
        assert_eq!(serde_json::from_str::<SecretText>(&json).unwrap(), secret);
    }

    #[test]
    fn blob_serializes_as_base64() {
        let blob = Blob(vec![0, 255, 16]);
        let json = serde_json::to_string(&blob).unwrap();
        assert_eq!(json, r#""AP8Q""#);
        assert_eq!(serde_json::from_str::<Blob>(&json).unwrap(), blob);
        assert!(serde_json::from_str::<Blob>(r#""A*""#).is_err());
        assert_eq!(format!("{blob:?}"), "Blob(3 bytes)");
    }
}
