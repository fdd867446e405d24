//! Looks up the identities that policies see for addresses.

use std::net::IpAddr;

use overlay_api::{
    client::{ApiClient, ClientError},
    policy::{AddressIdentity, IdentityQuery},
};

/// Maximum number of addresses in one request, which keeps its body within the API's limit.
const ADDRESSES_PER_REQUEST: usize = 2048;

/// Returns one result for each of `addresses`, in the same order.
pub async fn look_up(
    client: &ApiClient,
    network: &str,
    addresses: &[IpAddr],
) -> Result<Vec<AddressIdentity>, ClientError> {
    let mut identities = Vec::new();
    for addresses in addresses.chunks(ADDRESSES_PER_REQUEST) {
        let query = IdentityQuery {
            network: network.to_owned(),
            addresses: addresses.to_vec(),
        };
        identities.extend(client.address_identities(&query).await?);
    }
    Ok(identities)
}
