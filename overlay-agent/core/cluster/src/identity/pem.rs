//! PEM encoding of keys and certificates (RFC 7468). Each text holds a single block with lines of
//! 64 base64 characters.

use data_encoding::BASE64;
use zeroize::Zeroizing;

/// The PEM label of a PKCS#8 private key.
pub const PRIVATE_KEY: &str = "PRIVATE KEY";
/// The PEM label of an X.509 certificate.
pub const CERTIFICATE: &str = "CERTIFICATE";

/// Number of base64 characters per line.
const LINE_LEN: usize = 64;
/// Maximum accepted length of a PEM text, in bytes. A node certificate has about 1000 bytes.
pub const MAX_LEN: usize = 16 * 1024;

/// An error from decoding PEM. Errors never quote the input, because it may be a private key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The text is longer than [`MAX_LEN`].
    #[error("the PEM data is too large: {len} bytes, and the limit is {MAX_LEN}")]
    TooLong {
        /// The length of the text in bytes.
        len: usize,
    },
    /// The text is not exactly one block with the expected label.
    #[error(
        "the file must contain exactly one `-----BEGIN {label}-----` … `-----END {label}-----` \
         block and nothing else"
    )]
    Frame {
        /// The expected PEM label, such as `CERTIFICATE`.
        label: &'static str,
    },
    /// The content of the block is not valid base64.
    #[error("the `{label}` block is not valid base64: the file is corrupt")]
    Base64 { label: &'static str },
}

/// Encodes `der` as a PEM block. The result is zeroized on drop, because it may be a private key.
pub fn encode(label: &'static str, der: &[u8]) -> Zeroizing<String> {
    let digits = Zeroizing::new(BASE64.encode(der));
    // Allocate the full size up front, because a reallocation would leave a copy of the key in
    // memory.
    let mut text = Zeroizing::new(String::with_capacity(
        digits.len() + digits.len() / LINE_LEN + 2 * label.len() + 40,
    ));
    text.push_str("-----BEGIN ");
    text.push_str(label);
    text.push_str("-----\n");
    let mut rest = digits.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(rest.len().min(LINE_LEN));
        text.push_str(line);
        text.push('\n');
        rest = after;
    }
    text.push_str("-----END ");
    text.push_str(label);
    text.push_str("-----\n");
    text
}

/// Decodes a text that consists of exactly one PEM block with the given label.
pub fn decode(label: &'static str, text: &str) -> Result<Zeroizing<Vec<u8>>, PemError> {
    if text.len() > MAX_LEN {
        return Err(PemError::TooLong { len: text.len() });
    }
    let frame = PemError::Frame { label };
    let inner = text
        .trim()
        .strip_prefix("-----BEGIN ")
        .and_then(|text| text.strip_prefix(label))
        .and_then(|text| text.strip_prefix("-----"))
        .and_then(|text| text.strip_suffix("-----"))
        .and_then(|text| text.strip_suffix(label))
        .and_then(|text| text.strip_suffix("-----END "))
        .ok_or(frame)?;
    let mut digits = Zeroizing::new(String::with_capacity(inner.len()));
    digits.extend(inner.chars().filter(|c| !c.is_ascii_whitespace()));
    BASE64
        .decode(digits.as_bytes())
        .map(Zeroizing::new)
        .map_err(|_| PemError::Base64 { label })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pem_lines_wrap_at_64_characters() {
        let text = encode(CERTIFICATE, &[0; 60]);
        let lines: Vec<_> = text.lines().map(str::len).collect();
        assert_eq!(lines, [27, 64, 16, 25]);
        assert!(text.ends_with("-----END CERTIFICATE-----\n"));
    }

    #[test]
    fn wrong_label_error_names_the_expected_label() {
        let text = encode(CERTIFICATE, b"der");
        let error = decode(PRIVATE_KEY, &text).expect_err("invalid key");
        assert_eq!(error, PemError::Frame { label: PRIVATE_KEY });
        assert!(error.to_string().contains("BEGIN PRIVATE KEY"));
        assert!(decode(CERTIFICATE, &text.replace("ZGVy", "ZGV*")).is_err());
    }

    proptest! {
        #[test]
        fn pem_round_trips(der in proptest::collection::vec(any::<u8>(), 0..400)) {
            let text = encode(PRIVATE_KEY, &der);
            let read = decode(PRIVATE_KEY, &text).expect("valid encoding");
            prop_assert_eq!(read.as_slice(), der.as_slice());
        }

        #[test]
        fn pem_decoder_never_panics_on_random_input(text in ".{0,200}") {
            _ = decode(PRIVATE_KEY, &text);
            _ = decode(CERTIFICATE, &format!("-----BEGIN CERTIFICATE-----{text}-----END CERTIFICATE-----"));
        }
    }
}
