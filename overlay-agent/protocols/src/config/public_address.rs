//! Parses the addresses at which nodes in other sites reach a host that is behind NAT.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
};

use overlay_primitives::address::subnet::{SpecialUse, special_use};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

/// The first four segments of `100::/64`, the discard-only prefix of RFC 6666.
const DISCARD_PREFIX: [u16; 4] = [0x100, 0, 0, 0];

/// Why a public address, or a list of them, is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublicAddressError {
    #[error(
        "`{0}` is not an IP address with an optional port, and host names are not supported: \
         write it as 203.0.113.7, 203.0.113.7:7791, 2001:db8::7 or [2001:db8::7]:7791"
    )]
    Syntax(String),
    #[error("`{0}` has the port 0: use 1 to 65535, or omit the port to use the control port")]
    ZeroPort(String),
    #[error(
        "{0} is in the {1} range, so other hosts cannot reach it: specify the external address of \
         the NAT router"
    )]
    SpecialUse(IpAddr, SpecialUse),
    #[error(
        "{0} is in the discard-only range (RFC 6666), so other hosts cannot reach it: specify the \
         external address of the NAT router"
    )]
    DiscardOnly(IpAddr),
    #[error(
        "{0} public addresses are listed, but the limit is {limit}: remove some",
        limit = PublicAddress::MAX_PER_HOST
    )]
    TooMany(usize),
}

/// A unicast address with an optional port, which NAT forwards to a host's control port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicAddress(SocketAddr);

impl PublicAddress {
    pub const MAX_PER_HOST: usize = 4;

    /// Returns the address. Port 0 stands for the control port.
    pub const fn get(self) -> SocketAddr {
        self.0
    }

    /// Parses one host's addresses from a comma-separated list.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, PublicAddressError> {
        let items = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        let addresses = items.map(|it| Self::try_from(it.to_owned()));
        check_count(addresses.collect::<Result<_, _>>()?)
    }
}

impl TryFrom<String> for PublicAddress {
    type Error = PublicAddressError;

    fn try_from(text: String) -> Result<Self, PublicAddressError> {
        let (ip, port) = match (text.parse::<IpAddr>(), text.parse::<SocketAddr>()) {
            (Ok(ip), _) => (ip, 0),
            (_, Ok(address)) if address.port() != 0 => (address.ip(), address.port()),
            (_, Ok(_)) => return Err(PublicAddressError::ZeroPort(text)),
            _ => return Err(PublicAddressError::Syntax(text)),
        };
        if let Some(range) = special_use(&ip.into()) {
            return Err(PublicAddressError::SpecialUse(ip, range));
        }
        if matches!(ip, IpAddr::V6(ip) if ip.segments().starts_with(&DISCARD_PREFIX)) {
            return Err(PublicAddressError::DiscardOnly(ip));
        }
        Ok(Self(SocketAddr::new(ip, port)))
    }
}

impl fmt::Display for PublicAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.port() {
            0 => self.0.ip().fmt(f),
            _ => self.0.fmt(f),
        }
    }
}

impl From<PublicAddress> for String {
    fn from(address: PublicAddress) -> Self {
        address.to_string()
    }
}

pub(super) fn deserialize_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<PublicAddress>, D::Error> {
    check_count(Vec::deserialize(deserializer)?).map_err(D::Error::custom)
}

fn check_count(addresses: Vec<PublicAddress>) -> Result<Vec<PublicAddress>, PublicAddressError> {
    match addresses.len() {
        0..=PublicAddress::MAX_PER_HOST => Ok(addresses),
        count => Err(PublicAddressError::TooMany(count)),
    }
}
