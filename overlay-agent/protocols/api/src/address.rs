//! API types for address reservations. A reserved IP address is only assigned to an endpoint that
//! requests it explicitly.

use std::net::IpAddr;

use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::reservation::{RequestedAddress, ReservationRequest};
use overlay_primitives::address::family::Family;
use serde::{Deserialize, Serialize};

use super::{ApiError, Code};

/// Maximum length of a reservation's `owner` text, in bytes.
const MAX_OWNER_BYTES: usize = 256;

/// Request body of `POST /v1/addresses`. The response is a [`Reservation`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReserveRequest {
    /// Name of the network in which to reserve the address.
    pub network: String,
    /// The address to reserve. If `None`, the agent allocates one.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// IP family of the address to allocate. If `None`, IPv4 is used if the network has an IPv4
    /// subnet.
    #[serde(default)]
    pub family: Option<IpFamily>,
    /// Free-form text that identifies the holder of the reservation. Reserving the same address
    /// again succeeds only with the same owner.
    #[serde(default)]
    pub owner: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpFamily {
    Ipv4,
    Ipv6,
}

impl ReserveRequest {
    /// Validates the request and converts it to the core crate's [`ReservationRequest`].
    pub fn into_request(self) -> Result<ReservationRequest, ApiError> {
        if self.owner.len() > MAX_OWNER_BYTES || self.owner.chars().any(char::is_control) {
            return Err(ApiError::new(
                Code::BadRequest,
                format!(
                    "the owner is longer than {MAX_OWNER_BYTES} bytes or contains control characters"
                ),
                "use a shorter owner without control characters",
            ));
        }
        let is_ipv4 = self.family.map(|family| family == IpFamily::Ipv4);
        if let (Some(address), Some(is_ipv4)) = (self.address, is_ipv4)
            && address.is_ipv4() != is_ipv4
        {
            return Err(ApiError::new(
                Code::BadRequest,
                format!("`family` does not match the IP family of `address` {address}"),
                "omit `family`",
            ));
        }
        Ok(ReservationRequest {
            network: self.network,
            address: match self.address {
                Some(address) => RequestedAddress::Specific(address),
                None => RequestedAddress::Any(self.family.map(|family| match family {
                    IpFamily::Ipv4 => Family::V4,
                    IpFamily::Ipv6 => Family::V6,
                })),
            },
            owner: self.owner,
        })
    }
}

/// An IP address that is reserved on this node. It is only assigned to an endpoint that requests it
/// explicitly, and it stays reserved when that endpoint is detached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    pub network: String,
    pub vni: Vni,
    pub address: IpAddr,
    /// Prefix length of the subnet that contains the address.
    pub prefix_length: u8,
    pub owner: String,
    /// Name of the local endpoint that currently uses the address, if any.
    #[serde(default)]
    pub endpoint: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_owner_must_be_one_short_line() {
        let request = |owner: &str| {
            serde_json::from_value::<ReserveRequest>(
                serde_json::json!({"network": "n", "owner": owner}),
            )
            .expect("a request")
            .into_request()
        };
        let reservation = request("docker · web").expect("a line");
        assert_eq!(
            (reservation.owner.as_str(), reservation.address),
            ("docker · web", RequestedAddress::Any(None))
        );
        for owner in ["a\nb", &"a".repeat(257)] {
            assert!(
                request(owner)
                    .unwrap_err()
                    .to_string()
                    .contains("256 bytes")
            );
        }
    }
}
