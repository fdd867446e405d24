//! Decodes text files as Windows, PowerShell and other editors save them: with a byte-order mark,
//! in UTF-16, or with CR or CRLF line endings.

use zeroize::Zeroizing;

use crate::diagnostic::REMEDY;

/// The UTF-8 encoding of the byte-order mark, U+FEFF.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// An error from decoding a text file. Errors never quote the content, because it may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TextEncodingError {
    /// The file is not valid UTF-8. It probably uses a legacy encoding such as Latin-1 or
    /// Windows-1252.
    #[error("has a character in line {line} that is not valid UTF-8{REMEDY}save it as UTF-8")]
    InvalidUtf8 { line: usize },
    /// The file contains NUL bytes, which suggests UTF-16 without a byte-order mark.
    #[error("contains NUL bytes and may be encoded as UTF-16{REMEDY}save it as UTF-8")]
    NulBytes,
    #[error("contains invalid UTF-16{REMEDY}save it as UTF-8")]
    InvalidUtf16,
    #[error("is encoded as UTF-32{REMEDY}save it as UTF-8")]
    Utf32,
}

/// Returns whether `bytes` starts with a UTF-16 byte-order mark.
pub fn is_utf16(bytes: &[u8]) -> bool {
    matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..])
}

/// Decodes UTF-8 or UTF-16, removes the byte-order mark, and converts all line endings to LF.
///
/// The text may be secret, so the result is zeroized on drop and no intermediate copy is left in
/// memory.
pub fn decode(bytes: &[u8]) -> Result<Zeroizing<String>, TextEncodingError> {
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(TextEncodingError::Utf32),
        [0xff, 0xfe, units @ ..] => decode_utf16(units, u16::from_le_bytes),
        [0xfe, 0xff, units @ ..] => decode_utf16(units, u16::from_be_bytes),
        _ => decode_utf8(bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes)),
    }
}

fn decode_utf8(bytes: &[u8]) -> Result<Zeroizing<String>, TextEncodingError> {
    if bytes.contains(&0) {
        return Err(TextEncodingError::NulBytes);
    }
    let text = str::from_utf8(bytes).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        let ends = before.iter().filter(|byte| **byte == b'\n');
        TextEncodingError::InvalidUtf8 {
            line: ends.count() + 1,
        }
    })?;
    let mut decoded = Zeroizing::new(String::with_capacity(text.len()));
    let mut lines = text.split('\r');
    decoded.extend(lines.next());
    for line in lines {
        if !line.starts_with('\n') {
            decoded.push('\n');
        }
        decoded.push_str(line);
    }
    Ok(decoded)
}

fn decode_utf16(
    bytes: &[u8],
    unit: fn([u8; 2]) -> u16,
) -> Result<Zeroizing<String>, TextEncodingError> {
    let (units, rest) = bytes.as_chunks();
    if !rest.is_empty() {
        return Err(TextEncodingError::InvalidUtf16);
    }
    // Reserve the worst case to avoid a reallocation: one UTF-16 code unit needs at most three
    // bytes in UTF-8.
    let mut text = Zeroizing::new(String::with_capacity(units.len() * 3));
    for character in char::decode_utf16(units.iter().map(|pair| unit(*pair))) {
        text.push(character.map_err(|_| TextEncodingError::InvalidUtf16)?);
    }
    decode_utf8(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes `text` as UTF-16 with a byte-order mark, like PowerShell's `>` and
    /// `Set-Content -Encoding Unicode`.
    fn to_utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
        units.flat_map(bytes).collect()
    }

    #[test]
    fn bom_utf16_and_line_endings_are_normalized() {
        let text = "name = \"n1\"\n# é 😀\n";
        let windows = text.replace('\n', "\r\n");
        for bytes in [
            text.into(),
            windows.clone().into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            format!("\u{feff}{text}").into_bytes(),
            format!("\u{feff}{windows}").into_bytes(),
            to_utf16(&windows, u16::to_le_bytes),
            to_utf16(&windows, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref().map(String::as_str), Ok(text));
        }
        assert_eq!(*decode(b"a\r\r\n\nb\r").unwrap(), "a\n\n\nb\n");
        assert_eq!(*decode(b"").unwrap(), "");
    }

    #[test]
    fn encoding_errors_advise_saving_as_utf8() {
        for (bytes, expected) in [
            (
                &b"a\nb\xe9\n"[..],
                TextEncodingError::InvalidUtf8 { line: 2 },
            ),
            (b"a\0b\0", TextEncodingError::NulBytes),
            (b"\xff\xfea\0b", TextEncodingError::InvalidUtf16),
            (b"\xff\xfe\0\xd8a\0", TextEncodingError::InvalidUtf16),
            (b"\xff\xfea\0\0\0", TextEncodingError::NulBytes),
            (b"\xff\xfe\0\0a\0\0\0", TextEncodingError::Utf32),
        ] {
            let error = decode(bytes).expect_err("invalid encoding");
            assert_eq!(error, expected);
            assert!(error.to_string().ends_with(": save it as UTF-8"));
        }
    }

    proptest! {
        #[test]
        fn random_input_never_decodes_to_cr_or_nul(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(text) = decode(&bytes) {
                prop_assert!(!text.contains(['\r', '\0']));
            }
        }

        #[test]
        fn text_round_trips(text in "[^\r\0\u{feff}]{0,40}") {
            for bytes in [text.clone().into(), to_utf16(&text, u16::to_le_bytes)] {
                let decoded = decode(&bytes).unwrap();
                prop_assert_eq!(&*decoded, &text);
                // A larger capacity would mean that the string was reallocated, which leaves a copy
                // of the text in memory.
                prop_assert!(decoded.capacity() <= bytes.len() * 3 / 2 + 1);
            }
        }
    }
}
