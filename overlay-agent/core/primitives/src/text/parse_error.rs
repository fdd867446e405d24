//! Turns the errors of the TOML and JSON parsers into messages that help a user fix the input.

use super::mistake::find_mistake;

/// The message for an invalid IP address, with examples of the expected format.
pub const INVALID_ADDRESS: &str =
    "not a valid IP address: write an address such as 192.0.2.1 or 2001:db8::1";
const INVALID_SOCKET_ADDRESS: &str = "not a valid address with a port: write an address such as 192.0.2.1:7790 or \
     [2001:db8::1]:7790";

/// Explains a TOML parse error in `text`. The message does not include the line and column.
pub fn explain_toml(error: &toml::de::Error, text: &str) -> String {
    let span = error.span().unwrap_or_default();
    let value = text.get(span.clone()).unwrap_or_default();
    // Do not search a multi-line span for mistakes. It may be a table whose comments contain
    // arbitrary characters.
    let value = if value.contains('\n') { "" } else { value };
    let message = explain(error.message(), value);
    if message != error.message().trim_end() {
        return message;
    }
    // The text that the error points to contains no hard-to-see mistake. If the parser found no
    // value at all, the cause may be a character on either side of the error position.
    let (before, after) = text.split_at_checked(span.start).unwrap_or_default();
    let adjacent = [before.chars().next_back(), after.chars().next()];
    explain(
        &message,
        &adjacent.into_iter().flatten().collect::<String>(),
    )
}

/// Explains a JSON parse error in `text`. The message does not include the line and column.
pub fn explain_json(error: &serde_json::Error, text: &[u8]) -> String {
    let message = error.to_string();
    let location = format!(" at line {} column {}", error.line(), error.column());
    let message = message.strip_suffix(&location).unwrap_or(&message);
    explain(message, value_before(text, error.line(), error.column()))
}

/// Returns the JSON string that ends at the given position, or an empty string if there is none.
/// serde_json reports an invalid value only after it has read the value.
fn value_before(text: &[u8], line: usize, column: usize) -> &str {
    let line = text
        .split(|byte| *byte == b'\n')
        .nth(line.saturating_sub(1));
    let line = line.unwrap_or_default();
    let read = str::from_utf8(&line[..column.min(line.len())]).unwrap_or_default();
    let read = read.trim_end_matches([' ', ',', '}', ']']);
    let value = read
        .strip_suffix('"')
        .and_then(|read| read.rsplit_once('"'));
    value.map_or("", |(_, value)| value)
}

/// Rewords a parser's `message`, and appends a hint if `value` contains a hard-to-see mistake.
pub fn explain(message: &str, value: &str) -> String {
    let message = match message.trim_end() {
        "invalid IP address syntax" => INVALID_ADDRESS,
        "invalid socket address syntax" => INVALID_SOCKET_ADDRESS,
        message => message,
    };
    match find_mistake(value.trim_matches('"')).map(|found| found.to_string()) {
        Some(found) if !message.contains(&found) => format!("{message}; {found}"),
        _ => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "read and never used")]
    struct SampleConfig {
        #[serde(default)]
        ip: Vec<IpAddr>,
        #[serde(default)]
        listen: Option<SocketAddr>,
        #[serde(default)]
        number: u32,
    }

    #[test]
    fn json_and_toml_errors_explain_why_a_value_is_rejected() {
        for (json, expected) in [
            (
                r#"{"ip": ["10.0.0.1", "010.0.0.2"], "number": 1}"#,
                "octal or decimal",
            ),
            (
                r#"{"ip": ["10.0.0.1"], "listen": "10.0.0.1"}"#,
                "not a valid address with a port",
            ),
            ("{\"ip\":\n[\"10.0.0.1\u{200b}\"]}", "invisible character"),
            (r#"{"ip": ["é", "x"]}"#, "not a valid IP address: write"),
        ] {
            let error = serde_json::from_str::<SampleConfig>(json).expect_err(json);
            let message = explain_json(&error, json.as_bytes());
            assert!(
                message.contains(expected) && !message.contains("column"),
                "{json}: {message}"
            );
        }
        for (toml, expected) in [
            (
                "# –\nip = [\"10.0.0.1\", \"010.0.0.2\"]",
                "octal or decimal",
            ),
            ("ip = [\"10.0.0−1\"]", "U+2212"),
            ("listen = \"x\"", "not a valid address with a port"),
            ("number = \u{a0}1", "U+00A0"),
            ("listen =\u{a0}\"192.0.2.1:80\"", "U+00A0"),
        ] {
            let error = toml::from_str::<SampleConfig>(toml).expect_err(toml);
            let message = explain_toml(&error, toml);
            assert!(message.contains(expected), "{toml}: {message}");
        }
    }

    proptest! {
        #[test]
        fn every_parse_error_has_a_message(text in "[{}\\[\\]\":,a-z0-9 \n–\u{a0}]{0,40}") {
            if let Err(error) = serde_json::from_str::<SampleConfig>(&text) {
                prop_assert!(!explain_json(&error, text.as_bytes()).is_empty());
            }
            if let Err(error) = toml::from_str::<SampleConfig>(&text) {
                prop_assert!(!explain_toml(&error, &text).is_empty());
            }
        }
    }
}
