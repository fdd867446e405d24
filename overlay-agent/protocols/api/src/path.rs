//! Substitutes parameters into the path templates of the API.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters to percent-encode in a path segment: all except the unreserved characters of RFC
/// 3986 section 2.3. The dot is encoded too, so that `.` and `..` are not interpreted as relative
/// segments.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');

/// Replaces the `{placeholder}` segments of `path` with the percent-encoded `parts`, in order.
pub fn fill(path: &str, parts: &[&str]) -> String {
    let mut text = String::with_capacity(path.len() + 32);
    let mut parts = parts.iter();
    for segment in path.split('/').skip(1) {
        text.push('/');
        match parts.as_slice().first() {
            Some(part) if segment.starts_with('{') => {
                parts.next();
                text.extend(utf8_percent_encode(part, SEGMENT));
            }
            _ => text.push_str(segment),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_parameters_are_percent_encoded() {
        assert_eq!(
            fill("/v1/endpoints/{network}/{name}", &["my-net", "../x?y=1"]),
            "/v1/endpoints/my-net/%2E%2E%2Fx%3Fy%3D1"
        );
        assert_eq!(fill("/v1/nodes/{node}", &["self"]), "/v1/nodes/self");
        assert_eq!(fill("/v1/keys", &[]), "/v1/keys");
        assert_eq!(
            fill("/v1/cluster/tokens/{role}/rotate", &["worker"]),
            "/v1/cluster/tokens/worker/rotate"
        );
    }
}
