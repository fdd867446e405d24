//! An IP address or a DNS name with a port, at which a node may be reachable.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

/// Port 0 stands for the node's control port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostPort {
    Address(SocketAddr),
    Name(String, u16),
}

/// Why a text is not a [`HostPort`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostPortError {
    #[error(
        "`{0}` is not an IP address or a DNS name with an optional port: write it as 203.0.113.7, \
         203.0.113.7:7791, 2001:db8::7, [2001:db8::7]:7791 or node.example.org:7791"
    )]
    Syntax(String),
    #[error("`{0}` has the port 0: use 1 to 65535, or omit the port to use the control port")]
    ZeroPort(String),
}

impl HostPort {
    pub const fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Address(address) => Some(*address),
            Self::Name(..) => None,
        }
    }

    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Address(_) => None,
            Self::Name(name, _) => Some(name),
        }
    }

    pub const fn port(&self) -> u16 {
        match self {
            Self::Address(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }

    /// Replaces port 0 with `control_port`.
    #[must_use]
    pub fn or_port(mut self, control_port: u16) -> Self {
        match &mut self {
            Self::Address(address) if address.port() == 0 => address.set_port(control_port),
            Self::Name(_, port @ 0) => *port = control_port,
            Self::Address(_) | Self::Name(..) => {}
        }
        self
    }

    /// Whether `text` has the form of a DNS name, with an optional final dot.
    pub fn is_name(text: &str) -> bool {
        let is_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
            (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
        };
        let name = text.strip_suffix('.').unwrap_or(text);
        // A name whose last label is numeric is a mistyped IP address (RFC 3696 section 2).
        // Resolvers also interpret hexadecimal numbers as addresses.
        let is_numeric = name.rsplit('.').next().is_some_and(|last| {
            last.bytes().all(|it| it.is_ascii_digit())
                || last.starts_with("0x")
                || last.starts_with("0X")
        });
        !is_numeric && name.len() <= 253 && name.split('.').all(is_label)
    }
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Self::Address((ip, 0).into()));
        }
        if Self::is_name(text) {
            return Ok(Self::Name(text.to_owned(), 0));
        }
        let named = text.split_once(':').filter(|(name, _)| Self::is_name(name));
        let named = named.and_then(|(name, port)| Some((name, port.parse::<u16>().ok()?)));
        let (port, parsed) = match (text.parse::<SocketAddr>(), named) {
            // The conversion drops the scope of an IPv6 address.
            (Ok(it), _) => (it.port(), Self::Address((it.ip(), it.port()).into())),
            (_, Some((name, port))) => (port, Self::Name(name.to_owned(), port)),
            _ => return Err(HostPortError::Syntax(text.to_owned())),
        };
        match port {
            0 => Err(HostPortError::ZeroPort(text.to_owned())),
            _ => Ok(parsed),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) if address.port() == 0 => address.ip().fmt(f),
            Self::Address(address) => address.fmt(f),
            Self::Name(name, 0) => name.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self::Address(address)
    }
}

overlay_primitives::string_conversions!(HostPort, HostPortError);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mistyped_addresses_are_not_names() {
        for text in [
            "",
            "203.0.113",
            "0x7f",
            "a..b",
            "a b",
            "a:b",
            "a:1:2",
            "a/24",
        ] {
            let error = HostPortError::Syntax(text.into());
            assert_eq!(text.parse::<HostPort>(), Err(error));
        }
        let name = "node.example.:7791".parse();
        assert_eq!(name, Ok(HostPort::Name("node.example.".into(), 7791)));
    }

    proptest! {
        #[test]
        fn accepted_text_survives_printing(text in r"\[?[a-c0-2.:%_ ]{0,12}\]?(:[+0-9]{1,5})?") {
            if let Ok(host) = text.parse::<HostPort>() {
                prop_assert_eq!(host.to_string().parse(), Ok(host));
            }
        }
    }
}
