//! Parsers and validators for command-line values. Each error message explains what to write
//! instead.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::anyhow;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use ipnet::IpNet;
use overlay_api::{DEFAULT_PORT, cluster::SubnetPool};
use overlay_cluster::{
    identity::Role,
    key::epochs::RotationPolicy,
    member::{Contact, Vteps},
    names::{Labels, SoftwareVersion, check_new_label},
};
use overlay_config::HostPort;
use overlay_primitives::{
    address::family::Family,
    text::{
        parse_error,
        subnet::{self, SubnetParseError},
    },
};

use super::CliError;

pub fn parse_address(text: &str) -> Result<IpAddr, String> {
    text.trim()
        .parse()
        .map_err(|_| parse_error::INVALID_ADDRESS.to_owned())
}

/// Parses `ADDRESS` or `ADDRESS:PORT`. The port defaults to [`DEFAULT_PORT`].
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, String> {
    parse_socket_address(text).ok_or_else(|| {
        format!(
            "not a valid listen address: write ADDRESS or ADDRESS:PORT (the default port is \
             {DEFAULT_PORT}), such as 192.0.2.1:{DEFAULT_PORT} or [2001:db8::1]:{DEFAULT_PORT}"
        )
    })
}

fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let text = text.trim();
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'))
        .unwrap_or(text);
    text.parse()
        .ok()
        .or_else(|| Some(SocketAddr::new(bare.parse().ok()?, DEFAULT_PORT)))
}

/// Parses the IP address or hostname of a manager. The port defaults to [`DEFAULT_PORT`].
pub fn parse_manager(text: &str) -> Result<HostPort, String> {
    if let Some(address) = parse_socket_address(text) {
        return Ok(address.into());
    }
    let host = text.trim().parse::<HostPort>().map_err(|_| {
        format!(
            "not a valid manager address: write ADDRESS, ADDRESS:PORT, HOST or HOST:PORT (the \
             default port is {DEFAULT_PORT})"
        )
    })?;
    Ok(host.or_port(DEFAULT_PORT))
}

/// Returns a manager's socket addresses, looking up a hostname with the system resolver.
pub async fn resolve_manager(manager: &HostPort) -> Result<Vec<SocketAddr>, CliError> {
    match manager {
        HostPort::Address(address) => Ok(vec![*address]),
        HostPort::Name(host, port) => {
            let found = tokio::net::lookup_host((host.as_str(), *port)).await;
            let found = found.map_err(|error| {
                anyhow!("cannot resolve hostname {host} ({error}): specify an IP address instead")
            })?;
            Ok(found.collect())
        }
    }
}

pub fn parse_subnet(text: &str) -> Result<IpNet, String> {
    subnet::parse(text).map_err(|error| error.to_string())
}

pub fn role_parser() -> impl TypedValueParser<Value = Role> {
    PossibleValuesParser::new(["worker", "manager"]).try_map(|it| it.parse::<Role>())
}

/// Parses an address pool in the form `NET[,size=PREFIX]`.
pub fn parse_pool(text: &str) -> Result<SubnetPool, String> {
    let bad = || {
        "not a valid address pool: write NET or NET,size=PREFIX, such as 10.20.0.0/16,size=24 \
         (the default size is 24 for IPv4 and 64 for IPv6)"
            .to_owned()
    };
    let (net, size) = match text.split_once(',') {
        None => (text, None),
        Some((net, size)) => {
            let size = size.strip_prefix("size=").ok_or_else(bad)?;
            (net, Some(size.parse().map_err(|_| bad())?))
        }
    };
    let net = subnet::parse(net).map_err(|error| match error {
        SubnetParseError::Malformed => bad(),
        error => error.to_string(),
    })?;
    let prefix = size.unwrap_or(match Family::from_address(net.addr()) {
        Family::V4 => 24,
        Family::V6 => 64,
    });
    Ok(SubnetPool { net, prefix })
}

/// Parses `KEY=VALUE`, or a bare `KEY` with an empty value.
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    check_new_label(key, value).map_err(|error| error.to_string())?;
    Ok((key.to_owned(), value.to_owned()))
}

pub fn collect_labels(labels: &[(String, String)]) -> Result<Labels, CliError> {
    let mut all = BTreeMap::new();
    for (key, value) in labels {
        if all.insert(key.clone(), value.clone()).is_some() {
            return Err(CliError::Input(anyhow!(
                "label `{key}` is specified more than once: specify it only once"
            )));
        }
    }
    Labels::new(all).map_err(CliError::input)
}

pub fn parse_duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text).map_err(|_| {
        "not a valid duration: write a number and a unit, such as 30s, 90m, 12h or 7d".to_owned()
    })
}

/// Parses a key rotation interval, which must be between 10 minutes and 7 days.
pub fn parse_rotation_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    let policy = RotationPolicy {
        interval,
        ..RotationPolicy::default()
    };
    match policy.check() {
        Ok(()) => Ok(interval),
        Err(_) => Err(
            "the interval must be between 10 minutes and 7 days: write a value such as 10m, 12h \
             or 7d"
                .into(),
        ),
    }
}

/// Checks a node's advertised addresses and listen port locally, with the same rules that the
/// managers apply.
pub fn validate_node_addresses(
    advertise: &[IpAddr],
    listen: Option<SocketAddr>,
) -> Result<(), CliError> {
    let Some(first) = advertise.first() else {
        return Ok(());
    };
    for family in [Family::V4, Family::V6] {
        let of_family = |address: &&IpAddr| Family::from_address(**address) == family;
        if let [first, second, ..] = advertise.iter().filter(of_family).collect::<Vec<_>>()[..] {
            return Err(CliError::Input(anyhow!(
                "--advertise has two addresses of the same IP family, {first} and {second}: \
                 specify at most one IPv4 and one IPv6 address"
            )));
        }
    }
    let contact = Contact {
        vteps: advertise.iter().copied().collect::<Vteps>(),
        control: SocketAddr::new(*first, listen.map_or(DEFAULT_PORT, |listen| listen.port())),
        software: SoftwareVersion::new(env!("CARGO_PKG_VERSION"))?,
    };
    contact.check().map_err(CliError::input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_argument_parses_as_address_or_hostname() {
        let address = |text: &str| HostPort::Address(text.parse().unwrap());
        for (text, expected) in [
            ("192.0.2.1", address("192.0.2.1:7790")),
            ("192.0.2.1:80", address("192.0.2.1:80")),
            ("2001:db8::1", address("[2001:db8::1]:7790")),
            ("[2001:db8::1]", address("[2001:db8::1]:7790")),
            ("[2001:db8::1]:80", address("[2001:db8::1]:80")),
            ("m1", HostPort::Name("m1".into(), 7790)),
            (
                "m1.example.org:80",
                HostPort::Name("m1.example.org".into(), 80),
            ),
        ] {
            assert_eq!(parse_manager(text), Ok(expected), "{text}");
        }
        for bad in [
            "",
            ":80",
            "m1:",
            "m1:0",
            "m1:99999",
            "a b",
            "192.0.2.300",
            "m1:80:80",
            "[m1]",
            "..",
            "http://m1",
            "10.0.0",
            "OVL1-W-x y",
            "010.0.0.1",
            "10.0.0.01:7790",
            "0x0a000001",
        ] {
            assert!(parse_manager(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn address_pool_subnet_size_is_parsed_or_defaulted() {
        let size = |text| parse_pool(text).map(|pool| pool.prefix);
        assert_eq!(size("10.20.0.0/16"), Ok(24));
        assert_eq!(size("10.20.0.0/16,size=26"), Ok(26));
        assert_eq!(size("fd00::/48"), Ok(64));
        assert!(parse_pool("010.20.0.0/16").unwrap_err().contains("octal"));
        for bad in ["10.20.0.0", "10.20.0.0/16,26", "10.20.0.0/16,size=x", ""] {
            assert!(parse_pool(bad).unwrap_err().contains("size=24"), "{bad}");
        }
    }

    #[test]
    fn rotation_interval_is_bounded() {
        for (text, seconds) in [
            ("10m", 600),
            ("12h", 43_200),
            ("7d", 604_800),
            ("1h 30m", 5400),
        ] {
            assert_eq!(
                parse_rotation_interval(text),
                Ok(Duration::from_secs(seconds)),
                "{text}"
            );
        }
        for (bad, message) in [
            ("9m", "between"),
            ("8d", "between"),
            ("12", "unit"),
            ("", "unit"),
        ] {
            assert!(
                parse_rotation_interval(bad).unwrap_err().contains(message),
                "{bad}"
            );
        }
    }

    #[test]
    fn labels_parse_and_reject_duplicates() {
        assert_eq!(parse_label("zone=a"), Ok(("zone".into(), "a".into())));
        assert!(parse_label("zone=a\u{202e}b").is_err());
        assert_eq!(parse_label("gpu"), Ok(("gpu".into(), String::new())));
        assert!(
            parse_label("=a")
                .unwrap_err()
                .contains("not a valid label key")
        );
        let twice = [
            ("a".to_owned(), "1".to_owned()),
            ("a".to_owned(), "2".to_owned()),
        ];
        assert!(matches!(collect_labels(&twice), Err(CliError::Input(_))));
    }

    #[test]
    fn invalid_advertise_addresses_are_rejected() {
        let message = |addresses: &[&str]| {
            let addresses: Vec<_> = addresses.iter().map(|a| a.parse().unwrap()).collect();
            match validate_node_addresses(&addresses, None) {
                Ok(()) => String::new(),
                Err(CliError::Input(error) | CliError::Runtime(error)) => error.to_string(),
            }
        };
        assert_eq!(message(&["192.0.2.1", "2001:db8::1"]), "");
        assert!(message(&["192.0.2.1", "192.0.2.2"]).contains("192.0.2.2"));
        assert!(message(&["127.0.0.1"]).contains("loopback"));
        assert!(message(&["0.0.0.0"]).contains("0.0.0.0"));
    }
}
