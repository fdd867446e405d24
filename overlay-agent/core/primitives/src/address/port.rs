//! Published ports, which forward traffic from a port on the host to a port of an endpoint.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
    str::FromStr,
};

use overlay_ebpf::packet::ip_protocol;
use serde::{Deserialize, Serialize};

use super::port_range::{PortRange, PortRangeError};
use crate::diagnostic::REMEDY;

/// Maximum number of published ports per endpoint. A range counts as one.
pub const MAX_PORTS: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// A host port that is forwarded to an endpoint port, or a range of host ports that is forwarded to
/// a range of the same length. The text form is `[ADDR:]HOST[-LAST]:ENDPOINT[-LAST][/udp]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublishedPort {
    /// The host address on which the port is published. `None` means all addresses, and `0.0.0.0`
    /// or `::` means all addresses of that family.
    pub address: Option<IpAddr>,
    /// The first host port.
    pub host: NonZeroU16,
    /// The first endpoint port.
    pub endpoint: NonZeroU16,
    pub protocol: Protocol,
    /// The number of consecutive ports.
    pub count: NonZeroU16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParsePublishedPortError {
    #[error(
        "not a valid published port{REMEDY}write [ADDR:]HOST:ENDPOINT[/udp] with ports from 1 to \
         65535, such as 8080:80 or 8000-8009:9000-9009"
    )]
    Syntax,
    #[error("unsupported protocol for a published port{REMEDY}use tcp or udp")]
    Protocol,
    #[error(
        "cannot publish a port on {0}, because the kernel does not forward packets for that \
         address{REMEDY}use 127.0.0.1, or the address of a network interface"
    )]
    Address(IpAddr),
    #[error(transparent)]
    Range(PortRangeError),
}

impl PublishedPort {
    pub const fn host_ports(&self) -> PortRange {
        PortRange::starting_at(self.host, self.count)
    }

    pub const fn endpoint_ports(&self) -> PortRange {
        PortRange::starting_at(self.endpoint, self.count)
    }

    /// Returns the endpoint port to which `host_port` is forwarded, or `None` if it is not one of
    /// the host ports.
    pub fn endpoint_port_for(&self, host_port: u16) -> Option<NonZeroU16> {
        self.host_ports().map_onto(self.endpoint_ports(), host_port)
    }

    /// Splits a range into its single ports.
    pub fn singles(&self) -> impl Iterator<Item = Self> + use<> {
        let range = *self;
        (0..range.count.get()).map(move |offset| Self {
            host: range.host.saturating_add(offset),
            endpoint: range.endpoint.saturating_add(offset),
            count: NonZeroU16::MIN,
            ..range
        })
    }

    /// Whether the port is published in the IP family of `other`.
    pub fn serves(&self, other: IpAddr) -> bool {
        self.address
            .is_none_or(|own| own.is_ipv4() == other.is_ipv4())
    }

    /// Returns the specific host address to which the port is restricted, or `None` for a wildcard.
    pub fn only_at(&self) -> Option<IpAddr> {
        self.address.filter(|address| !address.is_unspecified())
    }

    /// Whether the published port covers `destination`, which must have an address of the host.
    pub fn matches(&self, destination: SocketAddr) -> bool {
        self.host_ports().contains(destination.port())
            && self.serves(destination.ip())
            && self.only_at().is_none_or(|at| at == destination.ip())
    }

    /// Whether a packet could match both published ports.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.protocol == other.protocol
            && self.host_ports().overlaps(other.host_ports())
            && other.address.is_none_or(|address| self.serves(address))
            && self
                .only_at()
                .zip(other.only_at())
                .is_none_or(|(one, other)| one == other)
    }
}

impl FromStr for PublishedPort {
    type Err = ParsePublishedPortError;

    fn from_str(text: &str) -> Result<Self, ParsePublishedPortError> {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = ports.rsplitn(3, ':');
        let (Some(endpoint), Some(host)) = (parts.next(), parts.next()) else {
            return Err(ParsePublishedPortError::Syntax);
        };
        let (host, endpoint) =
            PortRange::parse_pair(host, endpoint).map_err(|error| match error {
                PortRangeError::Syntax => ParsePublishedPortError::Syntax,
                other => ParsePublishedPortError::Range(other),
            })?;
        Ok(Self {
            address: parts.next().map(parse_host_address).transpose()?,
            host: host.first(),
            endpoint: endpoint.first(),
            count: host.count(),
            protocol: Protocol::named(protocol).ok_or(ParsePublishedPortError::Protocol)?,
        })
    }
}

fn parse_host_address(text: &str) -> Result<IpAddr, ParsePublishedPortError> {
    let bare = text
        .strip_prefix('[')
        .and_then(|text| text.strip_suffix(']'));
    let address: IpAddr = bare
        .unwrap_or(text)
        .parse()
        .map_err(|_| ParsePublishedPortError::Syntax)?;
    let address = address.to_canonical();
    match address.is_multicast() || (address.is_ipv6() && address.is_loopback()) {
        true => Err(ParsePublishedPortError::Address(address)),
        false => Ok(address),
    }
}

impl Protocol {
    /// Returns the protocol's number in the IP header.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => ip_protocol::TCP,
            Self::Udp => ip_protocol::UDP,
        }
    }

    pub fn named(text: &str) -> Option<Self> {
        match text.to_ascii_lowercase().as_str() {
            "tcp" => Some(Self::Tcp),
            "udp" => Some(Self::Udp),
            _ => None,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        let (host, endpoint) = (self.host_ports(), self.endpoint_ports());
        write!(f, "{host}:{endpoint}/{}", self.protocol)
    }
}

crate::string_conversions!(PublishedPort, ParsePublishedPortError);

#[cfg(test)]
mod tests {
    use super::*;

    fn port(text: &str) -> PublishedPort {
        text.parse().unwrap()
    }

    #[test]
    fn published_ports_parse_in_docker_syntax() {
        assert_eq!(port("8080:80").to_string(), "8080:80/tcp");
        assert_eq!(
            port("[fd00::1]:53:5353/UDP").to_string(),
            "[fd00::1]:53:5353/udp"
        );
        for invalid in [
            "",
            "80",
            "0:80",
            "80:65536",
            ":80:80",
            "host:80:80",
            "80:80/sctp",
            "[::1]:80:80",
        ] {
            assert!(invalid.parse::<PublishedPort>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn published_ranges_map_each_port_by_its_position() {
        let range = port("[fd00::1]:8000-8009:9000-9009/udp");
        assert_eq!(range.to_string(), "[fd00::1]:8000-8009:9000-9009/udp");
        let mapped = [7999, 8000, 8009, 8010].map(|it| range.endpoint_port_for(it).map(u16::from));
        assert_eq!(mapped, [None, Some(9000), Some(9009), None]);
        assert_eq!(port("80-80:81-81"), port("80:81"));
        assert_eq!(port("1-65535:1-65535").count.get(), 65535);
        for (invalid, reason) in [
            ("90-80:90-80", "ends before it starts"),
            ("80-89:80-88", "differ in their number of ports"),
            ("80-89:80", "differ in their number of ports"),
            ("80:80-89", "differ in their number of ports"),
            ("0-9:0-9", "not a valid published port"),
            ("80-:80-", "not a valid published port"),
            ("1-2-3:1-2-3", "not a valid published port"),
        ] {
            let error = invalid.parse::<PublishedPort>().unwrap_err().to_string();
            assert!(error.contains(reason), "{invalid}: {error}");
        }
    }

    #[test]
    fn published_ports_overlap_when_a_packet_could_match_both() {
        for (one, other, overlap) in [
            ("80:1", "80:2", true),
            ("80:1", "[fd00::1]:80:1", true),
            ("0.0.0.0:80:1", "192.0.2.1:80:1", true),
            ("0.0.0.0:80:1", "[::]:80:1", false),
            ("192.0.2.2:80:1", "192.0.2.1:80:1", false),
            ("80:1", "80:1/udp", false),
            ("80:1", "81:1", false),
            ("80-89:1-10", "89:1", true),
            ("80-89:1-10", "90-99:1-10", false),
            ("80-89:1-10", "1-65535:1-65535", true),
        ] {
            assert_eq!(port(one).overlaps(&port(other)), overlap, "{one} {other}");
            assert_eq!(port(other).overlaps(&port(one)), overlap, "{other} {one}");
        }
    }
}
