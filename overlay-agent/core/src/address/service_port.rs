//! Service ports, which map a port of a service to a port on its backends.

use std::{fmt, num::NonZeroU16, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{address::port::Protocol, diagnostic::REMEDY};

/// A service port and the backend port to which it is forwarded. The text form is
/// `PORT[:TARGET][/udp]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServicePort {
    pub port: NonZeroU16,
    pub protocol: Protocol,
    pub target: NonZeroU16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a valid service port{REMEDY}write PORT[:TARGET][/tcp|/udp] with ports from 1 to 65535, \
     such as 80:8080"
)]
pub struct ParseServicePortError;

impl FromStr for ServicePort {
    type Err = ParseServicePortError;

    fn from_str(text: &str) -> Result<Self, ParseServicePortError> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (port, target) = ports.split_once(':').unwrap_or((ports, ports));
        Ok(Self {
            port: port.parse().map_err(|_| ParseServicePortError)?,
            protocol: Protocol::named(protocol).ok_or(ParseServicePortError)?,
            target: target.parse().map_err(|_| ParseServicePortError)?,
        })
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.port, self.target, self.protocol)
    }
}

impl TryFrom<String> for ServicePort {
    type Error = ParseServicePortError;

    fn try_from(text: String) -> Result<Self, ParseServicePortError> {
        text.parse()
    }
}

impl From<ServicePort> for String {
    fn from(port: ServicePort) -> Self {
        port.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_port_parses_without_target_port_or_protocol() {
        let read = |text: &str| text.parse::<ServicePort>().map(|port| port.to_string());
        assert_eq!(read("80").unwrap(), "80:80/tcp");
        assert_eq!(read("53:5353/UDP").unwrap(), "53:5353/udp");
        for invalid in ["", "0", "80:", ":80", "1:2:3", "65536", "80/sctp", "80/"] {
            assert_eq!(read(invalid), Err(ParseServicePortError), "{invalid}");
        }
    }
}
