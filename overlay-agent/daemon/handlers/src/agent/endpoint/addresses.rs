//! API handlers that list, create and release this node's IP address reservations.

use std::{net::IpAddr, sync::Arc};

use overlay_api::{
    ApiError, Code,
    address::{Reservation, ReserveRequest},
};
use overlay_endpoint::attach::reservation;
use overlay_node_runtime::{NodeRuntime, ReleaseError, api_errors as errors};
use overlay_primitives::text::parse_error;

use super::engine_range::check_addresses;
use crate::agent::{cluster::lookup, node::current_node::CurrentNode};

/// Handles the API calls for IP address reservations.
pub struct AddressApi {
    pub(crate) current: Arc<CurrentNode>,
}

impl AddressApi {
    pub fn reservations(&self) -> Result<Vec<Reservation>, ApiError> {
        let runtime = self.current.runtime()?;
        let reservation = runtime.reservations().into_iter();
        Ok(reservation
            .map(|reservation| to_api_reservation(&runtime, reservation))
            .collect())
    }

    pub async fn reserve(&self, request: ReserveRequest) -> Result<Reservation, ApiError> {
        check_addresses(&*self.current.runtime()?, &request.network, request.address)?;
        self.reserve_address(request).await
    }

    /// Reserves an address without checking it against the range that the Docker daemon allocates
    /// from. The Docker driver calls this directly, because it knows which addresses its daemon
    /// assigns.
    pub async fn reserve_address(&self, request: ReserveRequest) -> Result<Reservation, ApiError> {
        let runtime = self.current.runtime()?;
        let reservation = runtime.reserve(request.into_request()?).await;
        let reservation = reservation.map_err(|error| errors::attach_error(&error))?;
        Ok(to_api_reservation(&runtime, reservation))
    }

    pub async fn end_reservation(&self, network: String, address: String) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let address: IpAddr = address.parse().map_err(|_| {
            let remedy = parse_error::explain(
                "specify an address such as 192.0.2.1 or 2001:db8::1",
                &address,
            );
            ApiError::new(Code::BadRequest, "invalid IP address", remedy)
        })?;
        let result = runtime.unreserve(&network, address).await;
        result.map_err(|error| match error {
            ReleaseError::NotReserved(none) => ApiError::not_found(&none),
            error => errors::internal(&error),
        })
    }
}

fn to_api_reservation(runtime: &NodeRuntime, reservation: reservation::Reservation) -> Reservation {
    let reservation::Reservation {
        vni,
        address,
        owner,
        host: _,
    } = reservation;
    let view = runtime.view();
    let network = view.networks.get(&vni);
    let subnet = network.and_then(|network| network.subnet_of(address));
    let endpoints = runtime.endpoints();
    let holder = endpoints.iter().find(|endpoint| {
        endpoint.vni == vni && endpoint.addresses.iter().any(|(ip, _)| *ip == address)
    });
    Reservation {
        network: lookup::network_name(runtime, vni),
        vni,
        address,
        prefix_length: subnet.map_or(0, |subnet| subnet.net().prefix_len()),
        owner,
        endpoint: holder.map(|endpoint| endpoint.name.clone()),
    }
}
