//! Service ports, which map a port of a service to a port on its backends.

use std::{fmt, num::NonZeroU16, str::FromStr};

use overlay_ebpf::abi::{AddressKey, PortRangeKey};
use serde::{Deserialize, Serialize};

use crate::{
    address::{
        port::Protocol,
        port_range::{PortRange, PortRangeError},
    },
    diagnostic::REMEDY,
};

/// A service port and the backend port to which it is forwarded, or two ranges of the same length.
/// The text form is `PORT[-LAST][:TARGET[-LAST]][/udp]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ServicePort {
    /// The first service port.
    pub port: NonZeroU16,
    pub protocol: Protocol,
    /// The first backend port.
    pub target: NonZeroU16,
    /// The number of consecutive ports.
    pub count: NonZeroU16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseServicePortError {
    #[error(
        "not a valid service port{REMEDY}write PORT[:TARGET][/tcp|/udp] with ports from 1 to \
         65535, such as 80:8080 or 100-109:200-209"
    )]
    Syntax,
    #[error(transparent)]
    Range(PortRangeError),
}

impl ServicePort {
    pub const fn ports(&self) -> PortRange {
        PortRange::starting_at(self.port, self.count)
    }

    pub const fn targets(&self) -> PortRange {
        PortRange::starting_at(self.target, self.count)
    }

    /// Returns the backend port to which `port` is forwarded, or `None` if it is not one of the
    /// service ports.
    pub fn target_for(&self, port: u16) -> Option<NonZeroU16> {
        self.ports().map_onto(self.targets(), port)
    }

    /// Returns the part of this mapping whose service ports are in `range`, if there is one.
    pub fn restricted_to(&self, range: PortRange) -> Option<Self> {
        let common = self.ports().intersection(range)?;
        Some(Self {
            port: common.first(),
            protocol: self.protocol,
            target: self.target_for(common.first().get())?,
            count: common.count(),
        })
    }

    /// Returns the keys of the `service_ranges` BPF map that match these ports at `address`.
    pub fn range_keys(&self, address: AddressKey) -> impl Iterator<Item = PortRangeKey> + use<> {
        let (first, last) = (self.port.get(), self.ports().last().get());
        PortRangeKey::covering(address, self.protocol.number(), first, last)
    }

    /// Whether a packet could match both service ports.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.ports().overlaps(other.ports())
    }
}

impl FromStr for ServicePort {
    type Err = ParseServicePortError;

    fn from_str(text: &str) -> Result<Self, ParseServicePortError> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let (port, target) = ports.split_once(':').unwrap_or((ports, ports));
        let (port, target) = PortRange::parse_pair(port, target).map_err(|error| match error {
            PortRangeError::Syntax => ParseServicePortError::Syntax,
            other => ParseServicePortError::Range(other),
        })?;
        Ok(Self {
            port: port.first(),
            protocol: Protocol::named(protocol).ok_or(ParseServicePortError::Syntax)?,
            target: target.first(),
            count: port.count(),
        })
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}/{}", self.ports(), self.targets(), self.protocol)
    }
}

crate::string_conversions!(ServicePort, ParseServicePortError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_port_parses_without_target_port_or_protocol() {
        let read = |text: &str| text.parse::<ServicePort>().map(|port| port.to_string());
        assert_eq!(read("80").unwrap(), "80:80/tcp");
        assert_eq!(read("53:5353/UDP").unwrap(), "53:5353/udp");
        for invalid in ["", "0", "80:", ":80", "1:2:3", "65536", "80/sctp", "80/"] {
            assert_eq!(
                read(invalid),
                Err(ParseServicePortError::Syntax),
                "{invalid}"
            );
        }
    }

    #[test]
    fn service_port_range_can_be_restricted_to_a_part() {
        let range: ServicePort = "100-109:200-209/udp".parse().unwrap();
        let part = |text: &str| range.restricted_to(text.parse().unwrap());
        assert_eq!(part("1-65535"), Some(range));
        assert_eq!(part("108-120").unwrap().to_string(), "108-109:208-209/udp");
        assert_eq!(part("1-100").unwrap().to_string(), "100:200/udp");
        assert_eq!(part("110"), None);
        for invalid in ["109-100", "100-109:200", "100:200-209"] {
            let read = invalid.parse::<ServicePort>();
            assert!(
                matches!(read, Err(ParseServicePortError::Range(_))),
                "{invalid}"
            );
        }
    }
}
