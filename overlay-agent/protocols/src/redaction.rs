//! Removes secrets from the text of a support bundle.
//!
//! The agent never prints its own secrets. This module removes the ones that an operator has put
//! into a label, a name or a URL, and that the agent therefore repeats.

use serde_json::Value;

const REDACTED: &str = "[redacted]";
/// The beginnings of join tokens, and of unlock, backup and cluster keys, in lower case.
const SECRET_PREFIXES: [&str; 5] = ["ovl1-w-", "ovl1-m-", "ovlkey-", "ovlbak-", "ovlclu-"];
/// Words in the key of a label whose value is probably a secret.
const SECRET_WORDS: [&str; 8] = [
    "auth",
    "credential",
    "apikey",
    "api-key",
    "api_key",
    "passw",
    "secret",
    "token",
];

/// Replaces the overlay's tokens and keys, and the credentials in URLs.
pub fn redact_text(text: &str) -> String {
    // The conversion keeps all offsets.
    let lower = text.to_ascii_lowercase();
    let (bytes, mut redacted) = (lower.as_bytes(), String::with_capacity(text.len()));
    let (mut copied, mut at) = (0, 0);
    while at < bytes.len() {
        match secret_len(&bytes[..at], &bytes[at..]) {
            0 => at += 1,
            len => {
                redacted += &text[copied..at];
                redacted += REDACTED;
                at += len;
                copied = at;
            }
        }
    }
    redacted + &text[copied..]
}

/// Returns the length of the secret at the start of `rest`, or 0. Both ends of a secret are next to
/// an ASCII character, so they are character boundaries.
fn secret_len(before: &[u8], rest: &[u8]) -> usize {
    if before.ends_with(b"://") {
        let ends_authority = |it: &u8| it.is_ascii_whitespace() || b"/\"".contains(it);
        let authority = rest.split(ends_authority).next().unwrap_or_default();
        if let Some(len @ 1..) = authority.iter().rposition(|it| *it == b'@') {
            return len;
        }
    }
    if !SECRET_PREFIXES
        .iter()
        .any(|it| rest.starts_with(it.as_bytes()))
    {
        return 0;
    }
    let is_part = |it: &&u8| it.is_ascii_alphanumeric() || **it == b'-';
    rest.iter().take_while(is_part).count()
}

/// Formats `value` as the text of a file. Replaces each string whose key suggests a secret, such as
/// the value of a label `db-password`.
pub fn redact_json(mut value: Value) -> String {
    redact_fields(&mut value);
    format!("{value:#}\n")
}

fn redact_fields(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact_fields),
        Value::Object(fields) => {
            for (key, value) in fields {
                let key = key.to_ascii_lowercase();
                match value.is_string() && SECRET_WORDS.iter().any(|it| key.contains(it)) {
                    true => *value = REDACTED.into(),
                    false => redact_fields(value),
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_keys_and_url_credentials_are_removed_and_other_text_is_kept() {
        for (text, expected) in [
            ("a=OVL1-M-AB2-C3, é", "a=[redacted], é"),
            ("\"ovlkey-1-abc\"xOVLBAK-1-D", "\"[redacted]\"x[redacted]"),
            (
                "https://me:pä@ss@proxy:3128/a@b",
                "https://[redacted]@proxy:3128/a@b",
            ),
            (
                "http://etcd-1:2379 me@example.org ovl1-db",
                "http://etcd-1:2379 me@example.org ovl1-db",
            ),
        ] {
            assert_eq!(redact_text(text), expected);
        }
    }

    #[test]
    fn only_values_of_secret_looking_keys_are_removed() {
        let mut value = json!([{"labels": {"DB_Password": "x", "tier": "web"}, "tokens": 2}]);
        redact_fields(&mut value);
        let expected = json!([{"labels": {"DB_Password": REDACTED, "tier": "web"}, "tokens": 2}]);
        assert_eq!(value, expected);
    }
}
