//! The options that locate the cluster state in etcd, which `init`, `restore` and `store move`
//! share.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use overlay_api::cluster::EtcdStore;
use overlay_cluster::replicated::store::EtcdLocation;

use super::CliError;

/// The port on which etcd serves clients by default.
const ETCD_PORT: u16 = 2379;

#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
pub struct StoreOptions {
    /// Prefix of this cluster's keys in etcd. Clusters that share an etcd need different prefixes
    /// [default: /overlay]
    #[arg(long, value_name = "PREFIX")]
    store_prefix: Option<String>,
    /// PEM file with the CA certificate of etcd, at the same path on every manager [default: the
    /// host's CA bundle]
    #[arg(long, value_name = "FILE")]
    store_ca: Option<PathBuf>,
    /// PEM file with the client certificate for etcd, at the same path on every manager
    #[arg(long, value_name = "FILE")]
    store_cert: Option<PathBuf>,
    /// PEM file with the private key of the client certificate, at the same path on every manager
    #[arg(long, value_name = "FILE")]
    store_key: Option<PathBuf>,
}

impl StoreOptions {
    /// Combines the options with the endpoints `urls`, and validates the result. Returns `None`,
    /// which selects the built-in Raft log, if there are neither URLs nor options.
    pub fn resolve(&self, urls: &[String]) -> Result<Option<EtcdStore>, CliError> {
        if urls.is_empty() {
            if *self == Self::default() {
                return Ok(None);
            }
            return Err(CliError::Input(anyhow!(
                "--store-prefix, --store-ca, --store-cert and --store-key apply only to etcd: \
                 specify the URLs of etcd, or omit these options"
            )));
        }
        let mut endpoints = Vec::new();
        for url in urls.iter().map(|url| normalize_url(url)) {
            if !url.is_empty() && !endpoints.contains(&url) {
                endpoints.push(url);
            }
        }
        let prefix = self.store_prefix.as_deref();
        let location = EtcdLocation {
            endpoints,
            prefix: normalize_prefix(prefix.unwrap_or(EtcdLocation::DEFAULT_PREFIX)),
            ca_file: self.store_ca.as_deref().map(absolute).transpose()?,
            cert_file: self.store_cert.as_deref().map(absolute).transpose()?,
            key_file: self.store_key.as_deref().map(absolute).transpose()?,
        };
        location.check().map_err(CliError::input)?;
        Ok(Some(location.into()))
    }
}

/// Converts `text` to lower case, removes trailing slashes, and adds `https://` or etcd's port if
/// one of the two is missing. A single word stays invalid, because it may be a misspelled `raft`.
fn normalize_url(text: &str) -> String {
    let url = text.trim().trim_end_matches('/').to_ascii_lowercase();
    let has_port = |address: &str| {
        let port = address.rsplit_once(':').map(|(_, port)| port);
        port.is_some_and(|port| !port.is_empty() && !port.ends_with(']'))
    };
    match url.split_once("://") {
        Some((_, address)) if !has_port(address) && !address.contains('/') => {
            format!("{}:{ETCD_PORT}", url.trim_end_matches(':'))
        }
        None if has_port(&url) => format!("https://{url}"),
        _ => url,
    }
}

/// Adds a missing leading slash, and removes trailing slashes.
fn normalize_prefix(text: &str) -> String {
    format!("/{}", text.trim().trim_matches('/'))
}

/// Symbolic links are not resolved, because tools that renew certificates replace their targets.
fn absolute(path: &Path) -> Result<String, CliError> {
    let absolute = std::path::absolute(path)
        .with_context(|| format!("cannot determine the absolute path of {}", path.display()))
        .map_err(CliError::Input)?;
    absolute.into_os_string().into_string().map_err(|path| {
        CliError::Input(anyhow!(
            "the path {} is not valid UTF-8: rename or move the file",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_completed_only_where_the_meaning_is_clear() {
        for (text, expected) in [
            (" HTTPS://Etcd-1:2379/ ", "https://etcd-1:2379"),
            ("http://etcd-1/", "http://etcd-1:2379"),
            ("https://[2001:db8::1]", "https://[2001:db8::1]:2379"),
            ("etcd-1:12379", "https://etcd-1:12379"),
            ("[2001:db8::1]:2379", "https://[2001:db8::1]:2379"),
            ("https://etcd-1/v3", "https://etcd-1/v3"),
            ("rfat", "rfat"),
        ] {
            assert_eq!(normalize_url(text), expected);
        }
    }

    #[test]
    fn prefix_gets_a_leading_slash_and_no_trailing_slash() {
        for text in ["/a/b", "a/b", "/a/b/", " /a/b// "] {
            assert_eq!(normalize_prefix(text), "/a/b");
        }
    }
}
