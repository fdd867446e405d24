//! Escapes the characters that a terminal would interpret, so that untrusted names, labels, file
//! names and messages can be printed safely.
//!
//! This covers control characters, which start escape sequences (ECMA-48), and bidirectional
//! formatting characters, which reorder the displayed text (UAX 9).

use std::borrow::Cow;

/// Returns whether a terminal would interpret `character` instead of displaying it.
pub const fn is_control(character: char) -> bool {
    matches!(
        character,
        '\0'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{61c}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}'
    )
}

/// Escapes all control characters except newlines and tabs. Escapes have the form `\u001b`, so
/// escaping JSON text does not change its meaning.
pub fn escape_text(text: &str) -> Cow<'_, str> {
    escape(text, |character| {
        is_control(character) && !matches!(character, '\n' | '\t')
    })
}

/// Escapes all control characters, including newlines and tabs, so that an untrusted name cannot
/// fake another line of output.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape(text, is_control)
}

fn escape(text: &str, needs_escape: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&needs_escape) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if needs_escape(character) {
            escaped += &format!("\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (given, shown) in [
            ("\u{1b}[31mred\u{1b}[0m", r"\u001b[31mred\u001b[0m"),
            ("\u{9b}2J", r"\u009b2J"),
            ("gpj.\u{202e}exe", r"gpj.\u202eexe"),
            ("a\u{2066}b\u{2069}\u{200f}", r"a\u2066b\u2069\u200f"),
            ("a\rb\u{7f}", r"a\u000db\u007f"),
            ("a\n\tb", "a\n\tb"),
            ("Zürich – 東京 😀", "Zürich – 東京 😀"),
        ] {
            assert_eq!(escape_text(given), shown);
        }
        assert_eq!(escape_line("a\n\tb"), r"a\u000a\u0009b");
    }

    proptest! {
        #[test]
        fn escaping_is_idempotent_and_preserves_json(given in any::<String>()) {
            prop_assert!(!escape_line(&given).contains(is_control));
            let escaped = escape_text(&given);
            prop_assert_eq!(&escape_text(&escaped), &escaped);
            let json = serde_json::to_string(&given).unwrap();
            prop_assert_eq!(serde_json::from_str::<String>(&escape_text(&json)).unwrap(), given);
        }
    }
}
