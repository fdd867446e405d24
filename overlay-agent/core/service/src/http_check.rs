//! HTTP health checks: their text form, and the interpretation of a backend's response.

use std::{fmt, net::SocketAddr, num::NonZeroU16, str::FromStr};

use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Deserializer, Serialize};

/// Maximum length of a health check's path and query, in bytes.
const MAX_PATH_LEN: usize = 256;

/// The check that a service's backends must pass. The text form is `none` or `http:[PORT]/PATH`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HealthCheck {
    #[default]
    None,
    Http(HttpCheck),
}

/// A `GET` request that a healthy backend answers with a status from 200 to 399.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpCheck {
    /// The port on the backend. If `None`, the service's ports determine it.
    pub port: Option<NonZeroU16>,
    /// The path and query. Parsing guarantees that they cannot break out of the request line.
    path: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseHealthCheckError {
    #[error(
        "not a valid health check{REMEDY}write http:[PORT]/PATH, such as http:/healthz or \
         http:8081/healthz, or write none"
    )]
    Syntax,
    #[error(
        "the path of a health check must have at most {MAX_PATH_LEN} printable ASCII characters, \
         without spaces or `#`{REMEDY}percent-encode other characters, such as %20 for a space"
    )]
    Path,
}

impl HealthCheck {
    pub const fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Deserializes a check from a row. A kind of check that a later release has added reads as no
    /// check, because an error would discard the whole service.
    pub fn deserialize_or_none<'de, D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(String::deserialize(from)?.parse().unwrap_or_default())
    }
}

impl FromStr for HealthCheck {
    type Err = ParseHealthCheckError;

    fn from_str(text: &str) -> Result<Self, ParseHealthCheckError> {
        use ParseHealthCheckError::{Path, Syntax};
        if text == "none" {
            return Ok(Self::None);
        }
        let rest = text.strip_prefix("http:").ok_or(Syntax)?;
        let (port, path) = rest.split_at(rest.find('/').ok_or(Syntax)?);
        // Reject a URL, whose host would otherwise silently become part of the path.
        if path.starts_with("//") || !port.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(Syntax);
        }
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && byte != b'#';
        if path.len() > MAX_PATH_LEN || !path.bytes().all(is_allowed) {
            return Err(Path);
        }
        let port = (!port.is_empty()).then(|| port.parse().map_err(|_| Syntax));
        Ok(Self::Http(HttpCheck {
            port: port.transpose()?,
            path: path.to_owned(),
        }))
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Http(check) => match check.port {
                Some(port) => write!(f, "http:{port}{}", check.path),
                None => write!(f, "http:{}", check.path),
            },
        }
    }
}

overlay_primitives::string_conversions!(HealthCheck, ParseHealthCheckError);

impl HttpCheck {
    /// Returns the request to send to the backend at `server`.
    pub fn request(&self, server: SocketAddr) -> String {
        format!(
            "GET {} HTTP/1.1\r\nHost: {server}\r\nUser-Agent: overlay-health-check\r\n\
             Accept: */*\r\nConnection: close\r\n\r\n",
            self.path
        )
    }
}

/// Why a backend does not pass its HTTP health check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HttpFailure {
    Status(u16),
    InvalidResponse,
    Timeout,
    NoConnection,
    /// The first check has not finished.
    Pending,
}

impl fmt::Display for HttpFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "returned status {status}"),
            Self::InvalidResponse => f.write_str("returned no valid HTTP response"),
            Self::Timeout => f.write_str("timed out"),
            Self::NoConnection => f.write_str("failed to connect"),
            Self::Pending => f.write_str("has not finished yet"),
        }
    }
}

/// Evaluates the beginning of a response. Returns `None` if more bytes are needed. Interim
/// responses, such as "103 Early Hints", are skipped (RFC 9110 section 15.2).
pub fn evaluate_response(bytes: &[u8]) -> Option<Result<(), HttpFailure>> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let mut lines = lines.filter(|line| line.ends_with(b"\n"));
    loop {
        match parse_status_line(lines.next()?) {
            None => return Some(Err(HttpFailure::InvalidResponse)),
            Some(100..200) => lines.find(|line| line.trim_ascii().is_empty())?,
            Some(200..400) => return Some(Ok(())),
            Some(status) => return Some(Err(HttpFailure::Status(status))),
        };
    }
}

fn parse_status_line(line: &[u8]) -> Option<u16> {
    let mut words = line.trim_ascii_end().split(|byte| *byte == b' ');
    let (version, status) = (words.next()?, words.next()?);
    let is_valid = matches!(version, b"HTTP/1.0" | b"HTTP/1.1")
        && status.len() == 3
        && status.iter().all(u8::is_ascii_digit);
    let status = str::from_utf8(status).ok().filter(|_| is_valid)?;
    status.parse().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn health_check_rejects_urls_and_header_injection() {
        for valid in ["none", "http:/", "http:8081/a/b?c=%20"] {
            assert_eq!(valid.parse::<HealthCheck>().unwrap().to_string(), valid);
        }
        let long = format!("http:/{}", "a".repeat(MAX_PATH_LEN));
        let paths = [
            "http:/a b",
            "http:/a\r\nHost: b",
            "http:/é",
            "http:/#",
            &long,
        ];
        for text in paths {
            assert_eq!(
                text.parse::<HealthCheck>(),
                Err(ParseHealthCheckError::Path)
            );
        }
        for text in ["", "tcp:/", "http:a", "http://a/", "http:0/", "http:+1/"] {
            let parsed = text.parse::<HealthCheck>();
            assert_eq!(parsed, Err(ParseHealthCheckError::Syntax), "{text}");
        }
    }

    #[test]
    fn final_status_decides_the_health_check() {
        let invalid = Some(Err(HttpFailure::InvalidResponse));
        for (response, expected) in [
            ("HTTP/1.0 200 OK\r\n", Some(Ok(()))),
            ("HTTP/1.1 302\n", Some(Ok(()))),
            ("HTTP/1.1 200", None),
            ("HTTP/1.1 103 Early Hints\r\nLink: a\r\n", None),
            (
                "HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 503 Busy\r\n",
                Some(Err(HttpFailure::Status(503))),
            ),
            ("HTTP/1.1 2000 OK\r\n", invalid),
            ("SSH-2.0 200\r\n", invalid),
        ] {
            let result = evaluate_response(response.as_bytes());
            assert_eq!(result, expected, "{response}");
        }
    }

    proptest! {
        #[test]
        fn accepted_health_check_yields_one_request_line(text in "http:[0-9]{0,2}/[ -~\r\n]{0,12}") {
            if let Ok(HealthCheck::Http(check)) = text.parse() {
                let request = check.request(([10, 0, 0, 2], 80).into());
                prop_assert_eq!(request.lines().count(), 6);
                prop_assert_eq!(request.lines().next().unwrap().split(' ').count(), 3);
            }
        }

        #[test]
        fn more_bytes_never_change_a_result(
            response in "(HTTP/1\\.1 [1-5]0[03]|\r\n|\n| OK){0,8}",
            cut in 0..100_usize,
        ) {
            let bytes = response.as_bytes();
            let early = evaluate_response(&bytes[..cut.min(bytes.len())]);
            prop_assert!(early.is_none() || early == evaluate_response(bytes));
        }
    }
}
