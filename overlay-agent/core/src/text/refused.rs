//! What a parser of TOML or JSON says of a value, in words for people.

use super::mistake::mistake;

/// What to write where an address belongs.
pub const ADDRESS: &str =
    "not a valid IP address: write an address such as 192.0.2.1 or 2001:db8::1";
const SOCKET_ADDRESS: &str = "not a valid address with a port: write an address such as 192.0.2.1:7790 or \
     [2001:db8::1]:7790";

/// Why a TOML text is refused, without the place.
pub fn by_toml(error: &toml::de::Error, text: &str) -> String {
    let span = error.span().unwrap_or_default();
    let value = text.get(span.clone()).unwrap_or_default();
    // A table may have comments with anything.
    let value = if value.contains('\n') { "" } else { value };
    let message = explain(error.message(), value);
    if message != error.message().trim_end() {
        return message;
    }
    // Where no value begins, what stands on either side is at fault.
    let (before, after) = text.split_at_checked(span.start).unwrap_or_default();
    let beside = [before.chars().next_back(), after.chars().next()];
    explain(&message, &beside.into_iter().flatten().collect::<String>())
}

/// Why a JSON text is refused, without the place.
pub fn by_json(error: &serde_json::Error, text: &[u8]) -> String {
    let message = error.to_string();
    let place = format!(" at line {} column {}", error.line(), error.column());
    let message = message.strip_suffix(&place).unwrap_or(&message);
    explain(message, value_before(text, error.line(), error.column()))
}

/// The string that ends there: a value is refused when it has been read.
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

/// A message about a value, with the mistake that cannot be seen.
pub fn explain(message: &str, value: &str) -> String {
    let message = match message.trim_end() {
        "invalid IP address syntax" => ADDRESS,
        "invalid socket address syntax" => SOCKET_ADDRESS,
        message => message,
    };
    match mistake(value.trim_matches('"')).map(|found| found.to_string()) {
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
    struct Place {
        #[serde(default)]
        ip: Vec<IpAddr>,
        #[serde(default)]
        listen: Option<SocketAddr>,
        #[serde(default)]
        number: u32,
    }

    #[test]
    fn the_refused_value_is_explained() {
        for (json, why) in [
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
            let error = serde_json::from_str::<Place>(json).expect_err(json);
            let said = by_json(&error, json.as_bytes());
            assert!(
                said.contains(why) && !said.contains("column"),
                "{json}: {said}"
            );
        }
        for (toml, why) in [
            (
                "# –\nip = [\"10.0.0.1\", \"010.0.0.2\"]",
                "octal or decimal",
            ),
            ("ip = [\"10.0.0−1\"]", "U+2212"),
            ("listen = \"x\"", "not a valid address with a port"),
            ("number = \u{a0}1", "U+00A0"),
            ("listen =\u{a0}\"192.0.2.1:80\"", "U+00A0"),
        ] {
            let error = toml::from_str::<Place>(toml).expect_err(toml);
            let said = by_toml(&error, toml);
            assert!(said.contains(why), "{toml}: {said}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_refused_in_words(text in "[{}\\[\\]\":,a-z0-9 \n–\u{a0}]{0,40}") {
            if let Err(error) = serde_json::from_str::<Place>(&text) {
                prop_assert!(!by_json(&error, text.as_bytes()).is_empty());
            }
            if let Err(error) = toml::from_str::<Place>(&text) {
                prop_assert!(!by_toml(&error, &text).is_empty());
            }
        }
    }
}
