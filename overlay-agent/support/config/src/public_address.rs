//! Parses the addresses at which nodes in other sites reach a host that is behind NAT.

use std::net::IpAddr;

use overlay_paths::traversal::{HostPort, HostPortError};
use overlay_primitives::address::subnet::{SpecialUse, special_use};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

/// The first four segments of `100::/64`, the discard-only prefix of RFC 6666.
const DISCARD_PREFIX: [u16; 4] = [0x100, 0, 0, 0];
/// Maximum length of a name. A host's names and addresses must fit into one gossip record.
const MAX_NAME_LEN: usize = 100;

/// Why a public address, or a list of them, is not valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublicAddressError {
    #[error(transparent)]
    Syntax(#[from] HostPortError),
    #[error("`{0}` is longer than {MAX_NAME_LEN} characters: use a shorter DNS name")]
    LongName(String),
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

/// A unicast address or a DNS name with an optional port, which NAT forwards to a host's control
/// port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicAddress(HostPort);

impl PublicAddress {
    pub const MAX_PER_HOST: usize = 4;

    pub fn get(&self) -> HostPort {
        self.0.clone()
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
        let host: HostPort = text.parse()?;
        let ip = match &host {
            HostPort::Address(address) => address.ip(),
            HostPort::Name(name, _) if name.len() > MAX_NAME_LEN => {
                return Err(PublicAddressError::LongName(name.clone()));
            }
            HostPort::Name(..) => return Ok(Self(host)),
        };
        if let Some(range) = special_use(&ip.into()) {
            return Err(PublicAddressError::SpecialUse(ip, range));
        }
        if matches!(ip, IpAddr::V6(ip) if ip.segments().starts_with(&DISCARD_PREFIX)) {
            return Err(PublicAddressError::DiscardOnly(ip));
        }
        Ok(Self(host))
    }
}

impl From<PublicAddress> for String {
    fn from(address: PublicAddress) -> Self {
        address.0.into()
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
