//! Parses JSON request bodies, and reports errors without echoing strings that may be secrets.

use overlay_primitives::text::{encoding, parse_error};
use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;

use super::{ApiError, Code};

/// Deserializes a JSON request body. An empty body is treated as `{}`.
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    let text;
    let bytes = match bytes {
        [] => b"{}",
        [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            // The body starts with a byte-order mark, which some editors write to files.
            text = encoding::decode(bytes)
                .map_err(|error| ApiError::bad_request(&format_args!("the request {error}")))?;
            // Strip further byte-order marks: PowerShell adds one even if the text already has one.
            text.trim_start_matches('\u{feff}').as_bytes()
        }
        _ => bytes,
    };
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let (field, error) = match serde_path_to_error::deserialize(&mut json) {
        Ok(request) => match json.end() {
            Ok(()) => return Ok(request),
            Err(error) => (String::new(), error),
        },
        Err(error) => (format_field_path(error.path()), error.into_inner()),
    };
    let location = if field.is_empty() {
        "the request"
    } else {
        &field
    };
    if error.classify() != serde_json::error::Category::Data {
        let problem = if field.is_empty() {
            "is not valid JSON"
        } else {
            "is malformed"
        };
        let (line, column) = (error.line(), error.column());
        return Err(ApiError::new(
            Code::BadRequest,
            format!("{location} {problem} (line {line}, column {column})"),
            SAME_RELEASE_REMEDY,
        ));
    }
    // Redact quoted values: `invalid type: string "…"` would echo a secret that was put in the
    // wrong field.
    let message = redact_quoted(&parse_error::explain_json(&error, bytes));
    Err(data_error(&field, location, &message))
}

/// Converts a serde data error into an API error. serde's own messages contain no remedy. Messages
/// from this project's value parsers have a remedy after the last colon.
fn data_error(field: &str, location: &str, message: &str) -> ApiError {
    const SCHEMA_ERROR_PREFIXES: [&str; 4] = [
        "unknown field",
        "missing field",
        "duplicate field",
        "invalid type",
    ];
    const VALUE_ERROR_PREFIXES: [&str; 3] = ["unknown variant", "invalid value", "invalid length"];
    let has_prefix = |words: &[&str]| words.iter().any(|words| message.starts_with(words));
    let mut error = if has_prefix(&SCHEMA_ERROR_PREFIXES) {
        let message = format!("{location} does not match the API schema: {message}");
        return ApiError::new(Code::BadRequest, message, SAME_RELEASE_REMEDY);
    } else if has_prefix(&VALUE_ERROR_PREFIXES) {
        ApiError::new(Code::BadRequest, message, "")
    } else {
        value_error(message)
    };
    if !field.is_empty() {
        error.message = format!("{field}: {}", error.message);
    }
    error
}

/// Builds the API error for a field value that its type's parser rejected.
///
/// `serde_json` has already flattened the parser's error into a string, so the remedy is not
/// marked. Value parsers therefore write `<problem>: <remedy>`, and the text is split at the last
/// colon.
fn value_error(text: &str) -> ApiError {
    let (message, remedy) = text.rsplit_once(": ").unwrap_or((text, ""));
    ApiError::new(Code::BadRequest, message, remedy)
}

const SAME_RELEASE_REMEDY: &str = "use an `overlay` command from the same release as the agent";

/// Formats the path of the rejected field, such as `subnets[0].gateway`. The path is cut at the
/// first key that does not look like an API field name, because that key may be a misplaced secret.
fn format_field_path(path: &serde_path_to_error::Path) -> String {
    let mut text = String::new();
    for segment in path {
        match segment {
            Segment::Seq { index } => text += &format!("[{index}]"),
            Segment::Map { key } if key.bytes().all(|b| b.is_ascii_lowercase() || b == b'_') => {
                text += if text.is_empty() { "" } else { "." };
                text += key;
            }
            _ => break,
        }
    }
    match text.as_str() {
        "" => text,
        _ => format!("`{text}`"),
    }
}

/// Replaces everything from the first to the last double quote in `text` with an ellipsis.
fn redact_quoted(text: &str) -> String {
    let Some((before, rest)) = text.split_once('"') else {
        return text.to_owned();
    };
    match rest.rsplit_once('"') {
        Some((_, after)) => format!("{before}…{after}"),
        None => format!("{before}…"),
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::names::{NetworkName, NodeName};
    use overlay_primitives::address::{port::PublishedPort, service_port::ServicePort};
    use overlay_service::http_check::HealthCheck;

    use super::*;
    use crate::{
        Empty,
        cluster::{AutolockRequest, UnlockRequest},
        endpoint::EndpointAttach,
        network::NetworkCreate,
    };

    #[test]
    fn api_parse_errors_do_not_quote_the_request_body() {
        for body in [
            r#"{"key":"OVLKEY-secret","extra":"OVLKEY-secret"}"#,
            r#"{"key":["OVLKEY-secret"]}"#,
            r#""OVLKEY-secret""#,
            r#"{"key":"OVLKEY-secret"#,
            r#"[["OVLKEY-secret"]]"#,
        ] {
            let error = parse::<UnlockRequest>(body.as_bytes()).unwrap_err();
            assert!(!error.to_string().contains("secret"), "{body}: {error}");
            assert_eq!(error.code, Code::BadRequest);
        }
    }

    #[test]
    fn invalid_value_error_names_the_field_and_matches_the_cli() {
        let create = |fields: &str| {
            let body = format!(r#"{{"name":"n",{fields}}}"#);
            parse::<NetworkCreate>(body.as_bytes())
                .expect_err(fields)
                .to_string()
        };
        for (fields, expected) in [
            (
                r#""subnets":[{"subnet":"10.0.9.0"}]"#,
                "`subnets[0].subnet`: not a valid subnet: write ADDRESS/PREFIX, such as 10.0.9.0/24",
            ),
            (
                r#""subnets":[{"subnet":"010.0.9.0/24"}]"#,
                "octal or decimal",
            ),
            (
                r#""subnets":[{"subnet":"10.0.9.0/24","gateway":"10.0.9"}]"#,
                "`subnets[0].gateway`: not a valid IP address: write an address such as 192.0.2.1 or 2001:db8::1",
            ),
            (
                r#""subnets":[{"subnet":"10.0.9.0/24","gateway":"10.0.9.01"}]"#,
                "10.0.9.01 has a leading zero",
            ),
            (r#""vni":1"#, "`vni`: VNI 1 is reserved"),
            (
                r#""vni":-1"#,
                "`vni`: invalid value: integer `-1`, expected u32",
            ),
            (
                r#""mtu":"big""#,
                "`mtu` does not match the API schema: invalid type",
            ),
            (
                r#""labels":{"a b":"1"}"#,
                "`labels`: `a b` is not a valid label key",
            ),
        ] {
            let error = create(fields);
            assert!(error.contains(expected), "{fields}: {error}");
        }
        let body = br#"{"network":"n","netns":{"name":"a"},"mac":"02:42"}"#;
        let error = parse::<EndpointAttach>(body).unwrap_err();
        assert_eq!(error.message, "`mac`: not a valid MAC address");
        assert_eq!(error.remedy, "write six bytes, such as 02:42:0a:00:00:01");
    }

    #[test]
    fn split_of_a_flattened_error_agrees_with_the_marker_of_its_parser() {
        fn check<T: DeserializeOwned + TryFrom<String, Error: std::fmt::Display>>() {
            let text = "? a: b";
            let marked = ApiError::bad_request(&T::try_from(text.to_owned()).err().unwrap());
            assert!(!marked.remedy.is_empty(), "{marked}");
            assert_eq!(
                parse::<T>(format!("{text:?}").as_bytes()).err(),
                Some(marked)
            );
        }
        check::<NetworkName>();
        check::<NodeName>();
        check::<PublishedPort>();
        check::<ServicePort>();
        check::<HealthCheck>();
    }

    #[test]
    fn body_with_bom_or_utf16_is_decoded() {
        let body = "\u{feff}{\"enabled\":true}\r\n";
        let utf16: Vec<u8> = body.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [body.as_bytes(), &utf16] {
            assert!(parse::<AutolockRequest>(bytes).unwrap().enabled);
        }
        let marks: Vec<u8> = [0xff, 0xfe].repeat(100_000);
        assert!(
            parse::<AutolockRequest>(&[&marks, &utf16[..]].concat())
                .unwrap()
                .enabled
        );
        let error = parse::<AutolockRequest>(&utf16[..5]).unwrap_err();
        assert!(error.to_string().contains("save it as UTF-8"), "{error}");
    }

    #[test]
    fn empty_api_body_parses_and_unknown_fields_are_reported() {
        assert_eq!(parse::<Empty>(b""), Ok(Empty {}));
        let error = parse::<Empty>(br#"{"wait":true}"#).unwrap_err();
        assert!(error.message.contains("wait"), "{error}");
    }

    #[test]
    fn new_label_values_must_not_contain_bidirectional_overrides() {
        use crate::{node::NodeUpdate, service::ServiceUpdate};
        for (value, is_valid) in [("b", true), ("b\u{202e}", false)] {
            let labels = format!(r#"{{"a":"{value}"}}"#);
            let node = format!(r#"{{"labels_add":{labels}}}"#);
            let service = format!(r#"{{"selector":{labels}}}"#);
            assert_eq!(parse::<NodeUpdate>(node.as_bytes()).is_ok(), is_valid);
            assert_eq!(parse::<ServiceUpdate>(service.as_bytes()).is_ok(), is_valid);
        }
    }
}
