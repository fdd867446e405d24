//! Explains why a rejected value is invalid even though it looks correct.
//!
//! It detects Unicode look-alike characters pasted from web pages or documents, IPv4 addresses with
//! ambiguous leading zeros, and misspelled keywords.

use std::fmt;

/// A mistake in user input that is hard to see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputMistake<'a> {
    /// An invisible or look-alike Unicode character, which was probably pasted instead of typed.
    Character(char),
    /// An IPv4 address with a leading zero. Some parsers, such as `inet_aton`, read the number as
    /// octal, while others read it as decimal.
    LeadingZero { address: &'a str },
}

/// Returns the first hard-to-see mistake in a rejected value.
///
/// The result quotes at most an IPv4 address, so `text` may be a secret.
pub fn find_mistake(text: &str) -> Option<InputMistake<'_>> {
    let confusable = text
        .chars()
        .find(|character| describe_confusable(*character).is_some());
    confusable
        .map(InputMistake::Character)
        .or_else(|| find_leading_zero(text).map(|address| InputMistake::LeadingZero { address }))
}

/// Returns the first IPv4 address in `text` that has an octet with a leading zero.
pub fn find_leading_zero(text: &str) -> Option<&str> {
    let words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    let is_padded = |part: &str| part.len() > 1 && part.starts_with('0');
    words.into_iter().find(|word| {
        let parts = || word.split('.');
        parts().count() == 4 && parts().all(|part| !part.is_empty()) && parts().any(is_padded)
    })
}

/// Returns `word` in lower case, with only its ASCII letters and digits.
pub fn normalize_word(word: &str) -> String {
    let kept = word.chars().filter(char::is_ascii_alphanumeric);
    kept.map(|it| it.to_ascii_lowercase()).collect()
}

/// Returns the keyword of which `word` is most likely a misspelling. Case and punctuation are
/// ignored. A short keyword may differ by one edit, and a long keyword by two.
pub fn closest_word<'a>(word: &str, keywords: &[&'a str]) -> Option<&'a str> {
    const LONG_KEYWORD: usize = 7;
    let word = normalize_word(word);
    (0..=2).find_map(|edits| {
        keywords.iter().copied().find(|keyword| {
            (edits < 2 || keyword.len() >= LONG_KEYWORD)
                && is_within_edits(word.as_bytes(), normalize_word(keyword).as_bytes(), edits)
        })
    })
}

/// Whether at most `edits` insertions, deletions, replacements or swaps of adjacent bytes turn `a`
/// into `b`.
fn is_within_edits(a: &[u8], b: &[u8], edits: usize) -> bool {
    let common = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let (a, b) = (&a[common..], &b[common..]);
    if a.is_empty() || b.is_empty() || edits == 0 {
        return a.len().max(b.len()) <= edits;
    }
    let is_swap = matches!((a, b), ([a0, a1, ..], [b0, b1, ..]) if a0 == b1 && a1 == b0);
    let mut skips = [(1, 0), (0, 1), (1, 1)]
        .into_iter()
        .chain(is_swap.then_some((2, 2)));
    skips.any(|(in_a, in_b)| is_within_edits(&a[in_a..], &b[in_b..], edits - 1))
}

/// Returns a description of `character` if it is invisible or resembles an ASCII character.
const fn describe_confusable(character: char) -> Option<&'static str> {
    Some(match character {
        '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}' => {
            "a non-ASCII space"
        }
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' => {
            "an invisible character"
        }
        '\u{feff}' => "a byte-order mark",
        '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{fe58}' | '\u{fe63}' | '\u{ff0d}' => {
            "a dash that is not an ASCII hyphen"
        }
        '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => "a typographic quotation mark",
        '\u{ff01}'..='\u{ff5e}' => "a full-width character",
        _ => return None,
    })
}

impl fmt::Display for InputMistake<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Character(found) => write!(
                f,
                "the text contains {} (U+{:04X}): retype it instead of pasting it",
                describe_confusable(*found).unwrap_or_default(),
                u32::from(*found)
            ),
            Self::LeadingZero { address } => write!(
                f,
                "{address} has a leading zero, so it could be read as octal or decimal: remove \
                 the leading zeros"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn confusable_characters_and_leading_zeros_are_reported() {
        for (text, expected) in [
            ("my\u{a0}net", "contains a non-ASCII space"),
            ("–subnet", "contains a dash"),
            ("a−b", "U+2212"),
            ("“web”", "quotation"),
            ("web\u{200b}1", "invisible"),
            ("a\u{feff}b", "byte-order mark"),
            ("010.0.0.1", "octal or decimal"),
            ("10.0.0.08/24", "10.0.0.08 has"),
            ("192.168.001.1:7790", "192.168.001.1 has"),
            ("10.0.9.0/24,010.0.9.1", "010.0.9.1 has"),
        ] {
            let found = find_mistake(text).expect(text).to_string();
            assert!(found.contains(expected), "{text}: {found}");
        }
        for text in [
            "",
            "web-1",
            "10.0.0.1",
            "0.0.0.0/0",
            "2001:db8::01",
            "1.2.3.04.5",
            "é",
        ] {
            assert_eq!(find_mistake(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn typo_detection_never_panics_on_random_input(text in any::<String>()) {
            if let Some(found) = find_mistake(&text) {
                let _ = found.to_string();
            }
        }
    }
}
