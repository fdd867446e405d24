//! Where in etcd the managers store the cluster state, and how they connect to it.

use std::{
    fmt,
    net::{Ipv4Addr, Ipv6Addr},
};

use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Serialize};

const MAX_ENDPOINTS: usize = 16;
const MAX_PREFIX_BYTES: usize = 256;
/// Maximum size of a location as JSON, so that it fits in one replicated row.
const MAX_JSON_BYTES: usize = 3500;
/// Limits of a DNS name, from RFC 1035 section 2.3.4.
const MAX_HOST_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// An etcd cluster, a key prefix in it, and the TLS files that the managers use to connect.
///
/// The files are PEM files, and have the same paths on every manager's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdLocation {
    /// Client URLs of the etcd members: `https://HOST:PORT` or `http://HOST:PORT`.
    pub endpoints: Vec<String>,
    /// The cluster's keys start with this prefix and `/.`.
    pub prefix: String,
    /// CA certificates that verify etcd. If `None`, the host's CA bundle is used.
    pub ca_file: Option<String>,
    /// The client certificate.
    pub cert_file: Option<String>,
    /// The private key of the client certificate.
    pub key_file: Option<String>,
}

/// The reason why an [`EtcdLocation`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EtcdLocationError {
    /// There are no endpoints, or too many.
    #[error("{0} etcd endpoints were specified{REMEDY}specify 1 to {MAX_ENDPOINTS} URLs")]
    EndpointCount(usize),
    /// An endpoint contains `@`. The error omits the URL, which may contain a password.
    #[error(
        "an etcd endpoint contains a user name or password{REMEDY}remove it, and authenticate \
         with a client certificate"
    )]
    Credentials,
    /// An endpoint is not of the form `SCHEME://HOST:PORT`.
    #[error("the etcd endpoint {url:?} {reason}{REMEDY}write a URL such as https://etcd-1:2379")]
    Endpoint { url: String, reason: &'static str },
    /// Some endpoints use TLS and others do not.
    #[error("the etcd endpoints mix http and https{REMEDY}use the same scheme for all of them")]
    MixedSchemes,
    /// The prefix is malformed.
    #[error("the etcd key prefix {prefix:?} {reason}{REMEDY}write a prefix such as /overlay/prod")]
    Prefix {
        prefix: String,
        reason: &'static str,
    },
    /// The prefix is too long.
    #[error("the etcd key prefix has {0} bytes{REMEDY}use at most {MAX_PREFIX_BYTES}")]
    PrefixTooLong(usize),
    /// The path of a TLS file is relative or contains a control character.
    #[error(
        "{0:?} is not a valid path for a TLS file{REMEDY}specify an absolute path without control \
         characters"
    )]
    Path(String),
    /// Only one of the client certificate and its key is set.
    #[error(
        "a client certificate for etcd needs a certificate and a key{REMEDY}specify both files"
    )]
    IncompleteIdentity,
    /// TLS files are set, but the endpoints do not use TLS.
    #[error(
        "TLS files were specified for http endpoints of etcd{REMEDY}use https URLs, or omit the \
         files"
    )]
    FilesWithoutTls,
    /// The location as a whole is too large.
    #[error(
        "the etcd settings exceed {MAX_JSON_BYTES} bytes{REMEDY}use fewer endpoints or shorter \
         paths"
    )]
    TooLarge,
}

impl EtcdLocation {
    /// The key prefix that is used if the operator specifies none.
    pub const DEFAULT_PREFIX: &'static str = "/overlay";

    /// Checks the syntax and the size of all fields. Does not resolve names or read files.
    pub fn check(&self) -> Result<(), EtcdLocationError> {
        let count = self.endpoints.len();
        if !(1..=MAX_ENDPOINTS).contains(&count) {
            return Err(EtcdLocationError::EndpointCount(count));
        }
        // This check comes first, so that no other error quotes a password.
        if self.endpoints.iter().any(|url| url.contains('@')) {
            return Err(EtcdLocationError::Credentials);
        }
        for url in &self.endpoints {
            check_endpoint(url).map_err(|reason| EtcdLocationError::Endpoint {
                url: url.clone(),
                reason,
            })?;
        }
        let uses_tls = |url: &String| url.starts_with("https://");
        let tls = self.endpoints.iter().all(uses_tls);
        if !tls && self.endpoints.iter().any(uses_tls) {
            return Err(EtcdLocationError::MixedSchemes);
        }
        check_prefix(&self.prefix)?;
        self.check_files(tls)?;
        match serde_json::to_vec(self) {
            Ok(json) if json.len() <= MAX_JSON_BYTES => Ok(()),
            _ => Err(EtcdLocationError::TooLarge),
        }
    }

    fn check_files(&self, tls: bool) -> Result<(), EtcdLocationError> {
        let files = [&self.ca_file, &self.cert_file, &self.key_file];
        for path in files.into_iter().flatten() {
            if !tls {
                return Err(EtcdLocationError::FilesWithoutTls);
            }
            if !path.starts_with('/') || path.contains(char::is_control) {
                return Err(EtcdLocationError::Path(path.clone()));
            }
        }
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err(EtcdLocationError::IncompleteIdentity);
        }
        Ok(())
    }
}

impl fmt::Display for EtcdLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = self.endpoints.join(",");
        write!(f, "etcd at {endpoints}, prefix {}", self.prefix)
    }
}

/// Returns what is wrong with `url`, as the predicate of a sentence.
fn check_endpoint(url: &str) -> Result<(), &'static str> {
    let address = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"))
        .ok_or("does not start with https:// or http://")?;
    if address.contains(['/', '?', '#']) {
        return Err("has a path or a query");
    }
    let (host, port) = address
        .rsplit_once(':')
        .filter(|_| !address.ends_with(']'))
        .ok_or("has no port")?;
    if !is_host(host) {
        return Err("has no valid hostname, IPv4 address or IPv6 address in brackets");
    }
    if port.starts_with('+') || !matches!(port.parse::<u16>(), Ok(1..)) {
        return Err("has a port that is not a number from 1 to 65535");
    }
    Ok(())
}

fn is_host(host: &str) -> bool {
    if let Some(rest) = host.strip_prefix('[') {
        let address = rest.strip_suffix(']');
        return address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    // The resolver would read a name such as `10.1` or `010.0.0.1` as some other IPv4 address.
    let last_label = name.rsplit_once('.').map_or(name, |(_, last)| last);
    if last_label.bytes().all(|byte| byte.is_ascii_digit()) {
        return host.parse::<Ipv4Addr>().is_ok();
    }
    name.len() <= MAX_HOST_BYTES && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=MAX_LABEL_BYTES).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(is_allowed)
}

fn check_prefix(prefix: &str) -> Result<(), EtcdLocationError> {
    if prefix.len() > MAX_PREFIX_BYTES {
        return Err(EtcdLocationError::PrefixTooLong(prefix.len()));
    }
    let reason = if !prefix.starts_with('/') {
        "does not start with a slash"
    } else if prefix.ends_with('/') {
        "ends with a slash"
    } else if prefix.contains("//") {
        "has an empty segment"
    } else if prefix.contains("/.") {
        // A cluster's keys start with `PREFIX/.`, so they never collide with a nested prefix.
        "has a segment that starts with a dot"
    } else if prefix.contains(char::is_control) {
        "contains a control character"
    } else {
        return Ok(());
    };
    Err(EtcdLocationError::Prefix {
        prefix: prefix.to_owned(),
        reason,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn location(urls: &[&str]) -> EtcdLocation {
        EtcdLocation {
            endpoints: urls.iter().map(|url| (*url).to_owned()).collect(),
            prefix: EtcdLocation::DEFAULT_PREFIX.to_owned(),
            ca_file: None,
            cert_file: None,
            key_file: None,
        }
    }

    fn with_prefix(prefix: &str) -> EtcdLocation {
        EtcdLocation {
            prefix: prefix.to_owned(),
            ..location(&["https://a:1"])
        }
    }

    fn with_files(url: &str, files: [Option<&str>; 3]) -> EtcdLocation {
        let [ca_file, cert_file, key_file] = files.map(|path| path.map(str::to_owned));
        EtcdLocation {
            ca_file,
            cert_file,
            key_file,
            ..location(&[url])
        }
    }

    #[track_caller]
    fn assert_rejected(location: &EtcdLocation, expected: &str) {
        let error = location.check().expect_err(expected).to_string();
        assert!(error.contains(expected), "{location:?}: {error}");
    }

    #[test]
    fn endpoints_may_have_names_or_addresses() {
        for url in [
            "https://etcd-1:2379",
            "https://Etcd_1.example.org.:443",
            "http://192.0.2.1:65535",
            "https://[2001:db8::1]:2379",
        ] {
            assert_eq!(location(&[url]).check(), Ok(()), "{url}");
        }
    }

    #[test]
    fn malformed_endpoint_is_rejected_with_its_reason() {
        for (url, expected) in [
            ("etcd-1:2379", "does not start with"),
            ("unix://etcd:2379", "does not start with"),
            ("https://a:2379/", "has a path"),
            ("https://a:2379?x", "has a path"),
            ("https://a", "has no port"),
            ("https://[2001:db8::1]", "has no port"),
            ("https://a:", "from 1 to 65535"),
            ("https://a:0", "from 1 to 65535"),
            ("https://a:+1", "from 1 to 65535"),
            ("https://a:65536", "from 1 to 65535"),
            ("https://:2379", "no valid hostname"),
            ("https://2001:db8::1:2379", "no valid hostname"),
            ("https://[a]:2379", "no valid hostname"),
            ("https://192.0.2:2379", "no valid hostname"),
            ("https://a..b:2379", "no valid hostname"),
            ("https://-a:2379", "no valid hostname"),
            ("https://a b:2379", "no valid hostname"),
        ] {
            assert_rejected(&location(&["https://ok:1", url]), expected);
        }
    }

    #[test]
    fn endpoints_are_limited_in_number_and_share_one_scheme() {
        assert_rejected(&location(&[]), "specify 1 to 16");
        assert_eq!(location(&["http://a:1"; 16]).check(), Ok(()));
        assert_rejected(&location(&["http://a:1"; 17]), "specify 1 to 16");
        assert_rejected(&location(&["http://a:1", "https://b:1"]), "mix");
    }

    #[test]
    fn password_in_endpoint_is_rejected_without_being_quoted() {
        // The second case is a password with a comma, after a list of URLs was split.
        for urls in [&["https://root:pw@a:1"][..], &["https://root:p", "w@a:1"]] {
            assert_eq!(location(urls).check(), Err(EtcdLocationError::Credentials));
        }
    }

    #[test]
    fn prefix_cannot_reach_into_the_keys_of_another_cluster() {
        let longest = format!("/{}", "a".repeat(255));
        for prefix in ["/a", "/overlay/prod.eu", "/zürich 1", longest.as_str()] {
            assert_eq!(with_prefix(prefix).check(), Ok(()), "{prefix}");
        }
        assert_rejected(&with_prefix(&format!("{longest}a")), "257 bytes");
        for (prefix, expected) in [
            ("", "does not start"),
            ("overlay", "does not start"),
            ("/", "ends with"),
            ("/a/", "ends with"),
            ("/a//b", "empty segment"),
            ("/overlay/.log", "starts with a dot"),
            ("/a\nb", "control character"),
        ] {
            assert_rejected(&with_prefix(prefix), expected);
        }
    }

    #[test]
    fn tls_files_are_absolute_complete_and_only_for_https() {
        let (url, file) = ("https://a:1", Some("/etc/a.pem"));
        for files in [[file, None, None], [None, file, file], [file; 3]] {
            assert_eq!(with_files(url, files).check(), Ok(()));
            assert_rejected(&with_files("http://a:1", files), "use https URLs");
        }
        assert_rejected(&with_files(url, [None, file, None]), "both files");
        assert_rejected(&with_files(url, [None, None, file]), "both files");
        for path in ["", "a.pem", "/a\0"] {
            assert_rejected(&with_files(url, [file, file, Some(path)]), "absolute");
        }
    }

    #[test]
    fn size_limit_counts_json_bytes() {
        let with_path = |path: &str| with_files("https://a:1", [Some(path), None, None]);
        let room = MAX_JSON_BYTES - serde_json::to_vec(&with_path("")).unwrap().len();
        assert_eq!(with_path(&"/".repeat(room)).check(), Ok(()));
        // JSON needs two bytes for the quotation mark.
        let escaped = "/".repeat(room - 1) + "\"";
        assert_rejected(&with_path(&escaped), "exceed 3500 bytes");
    }

    #[test]
    fn location_is_displayed_with_endpoints_and_prefix() {
        assert_eq!(
            location(&["https://a:1", "https://b:2"]).to_string(),
            "etcd at https://a:1,https://b:2, prefix /overlay"
        );
    }

    proptest! {
        #[test]
        fn accepted_endpoint_is_an_http_authority(address in r"[a1.:/@ \[\]é-]{0,6}(:1)?") {
            if location(&[format!("https://{address}").as_str()]).check().is_ok() {
                prop_assert!(address.is_ascii() && !address.contains(['/', '@', ' ']));
                let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
                prop_assert!(matches!(port, Some(Ok(1..))));
            }
        }
    }
}
