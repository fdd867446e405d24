//! The API's calls about addresses that this node keeps.

use std::{net::IpAddr, sync::Arc};

use overlay_core::{address::family::Family, endpoint::attach::reservation, text::parse_error};

use super::{current_node::CurrentNode, docker_range::check_addresses, errors, lookup};
use crate::{
    api::{
        ApiError, Code,
        address::{Reservation, ReserveRequest},
    },
    daemon::node::{Node, ReleaseError},
};

/// Handles the API's calls about reserved addresses.
pub struct AddressApi {
    pub(super) current: Arc<CurrentNode>,
}

impl AddressApi {
    pub(in crate::daemon) fn reservations(&self) -> Result<Vec<Reservation>, ApiError> {
        let running = self.current.running()?;
        let kept = running.reservations().into_iter();
        Ok(kept.map(|kept| describe(&running, kept)).collect())
    }

    pub(in crate::daemon) async fn reserve(
        &self,
        request: ReserveRequest,
    ) -> Result<Reservation, ApiError> {
        check_addresses(&*self.current.running()?, &request.network, request.address)?;
        self.keep_address(request).await
    }

    /// The same for a driver, which knows what its engine gives.
    pub(in crate::daemon) async fn keep_address(
        &self,
        request: ReserveRequest,
    ) -> Result<Reservation, ApiError> {
        let running = self.current.running()?;
        let kept = running.reserve(request.into_request()?).await;
        let kept = kept.map_err(|error| errors::attach_error(&error))?;
        Ok(describe(&running, kept))
    }

    pub(in crate::daemon) async fn end_reservation(
        &self,
        network: String,
        address: String,
    ) -> Result<(), ApiError> {
        let running = self.current.running()?;
        let address: IpAddr = address.parse().map_err(|_| {
            let remedy = parse_error::explain(
                "specify an address such as 192.0.2.1 or 2001:db8::1",
                &address,
            );
            ApiError::new(Code::BadRequest, "invalid IP address", remedy)
        })?;
        let ended = running.unreserve(&network, address).await;
        ended.map_err(|error| match error {
            ReleaseError::None(none) => ApiError::not_found(&none),
            error => errors::host(&error),
        })
    }
}

fn describe(running: &Node, kept: reservation::Reservation) -> Reservation {
    let reservation::Reservation {
        vni,
        address,
        owner,
    } = kept;
    let view = running.view();
    let network = view.networks.get(&vni);
    let subnet = network.and_then(|network| network.subnets.get(&Family::from_address(address)));
    let endpoints = running.endpoints();
    let holder = endpoints.iter().find(|endpoint| {
        endpoint.vni == vni && endpoint.addresses.iter().any(|(ip, _)| *ip == address)
    });
    Reservation {
        network: lookup::network_name(running, vni),
        vni,
        address,
        prefix_length: subnet.map_or(0, |subnet| subnet.net().prefix_len()),
        owner,
        endpoint: holder.map(|endpoint| endpoint.name.clone()),
    }
}
