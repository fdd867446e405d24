//! Address reservations. A reserved address is assigned only to an endpoint that requests it
//! explicitly.
//!
//! A reservation outlives its container and survives a reboot of the host. Its address stays leased
//! to this node.

use std::net::IpAddr;

use overlay_cluster::{
    network::{networks::ClusterNetwork, pool::AddressPool},
    replicated::view::ClusterView,
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{address::family::Family, diagnostic::REMEDY, time::Instant};

use crate::{gateway::RESERVATION_OWNER, host::HostOptions};

use super::{ADDRESS_QUARANTINE, EndpointError, LocalEndpoints, to_endpoint_error};

/// An address that is excluded from automatic allocation on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    pub vni: Vni,
    pub address: IpAddr,
    /// A free-form description of the reservation's owner, chosen by the requester.
    pub owner: String,
    /// The options of the host, if the address is reserved for its gateway.
    pub host: HostOptions,
}

/// A request to reserve an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReservationRequest {
    /// The name of the network in which to reserve the address.
    pub network: String,
    pub address: RequestedAddress,
    pub owner: String,
}

/// The address that a [`ReservationRequest`] reserves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedAddress {
    Specific(IpAddr),
    /// Any free address of the given IP family. `None` selects the network's first family.
    Any(Option<Family>),
}

/// The error for an address that is not reserved on this node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node has no reservation for address {address} in network {network}{REMEDY}list the \
     reservations with `overlay address ls`"
)]
pub struct ReservationNotFound {
    pub address: IpAddr,
    pub network: String,
}

impl LocalEndpoints {
    pub fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.values()
    }

    /// Takes over the address reservations of the previous agent process.
    pub fn adopt_reservations(
        &mut self,
        view: &ClusterView,
        reservations: Vec<Reservation>,
        now: Instant,
    ) {
        let reservations = reservations.into_iter();
        self.reservations = reservations.map(|it| ((it.vni, it.address), it)).collect();
        self.sync_with_view(view, now);
    }

    /// Reserves an address. Repeating a request for a specific address with the same owner returns
    /// the existing reservation.
    pub fn reserve(
        &mut self,
        view: &ClusterView,
        request: ReservationRequest,
        reuse_quarantined: bool,
        now: Instant,
    ) -> Result<Reservation, EndpointError> {
        let network = network_by_name(view, &request.network)
            .ok_or_else(|| EndpointError::UnknownNetwork(request.network.clone()))?;
        let family = match request.address {
            RequestedAddress::Specific(address) => Some(Family::from_address(address)),
            RequestedAddress::Any(family) => family,
        };
        let family = family.or_else(|| network.subnets.keys().next().copied());
        let Some(subnets) = family.and_then(|it| network.family_subnets(it)) else {
            return Err(EndpointError::NoFamily(request.network));
        };
        let family = subnets.family();
        if let RequestedAddress::Specific(address) = request.address
            && let Some(existing) = self.reservations.get(&(network.vni, address))
        {
            return if existing.owner == request.owner {
                Ok(existing.clone())
            } else {
                Err(EndpointError::Reserved {
                    address,
                    owner: existing.owner.clone(),
                })
            };
        }
        let pool = self
            .pools
            .entry((network.vni, family))
            .or_insert_with(|| AddressPool::new(subnets, ADDRESS_QUARANTINE));
        let reserved = match request.address {
            RequestedAddress::Specific(address) => pool.reserve(address).map(|()| address),
            RequestedAddress::Any(_) => {
                let allocated = if reuse_quarantined {
                    pool.allocate_or_reuse(now)
                } else {
                    pool.allocate(now)
                };
                allocated.and_then(|address| {
                    pool.release(address, now);
                    pool.reserve(address).map(|()| address)
                })
            }
        };
        let address = reserved
            .map_err(|reason| to_endpoint_error(view, &self.services, network, family, reason))?;
        let reservation = Reservation {
            vni: network.vni,
            address,
            owner: request.owner,
            host: HostOptions::default(),
        };
        self.reservations
            .insert((network.vni, address), reservation.clone());
        Ok(reservation)
    }

    /// Stores the host's options with the addresses that are reserved for its gateway in `vni`.
    pub fn set_host_options(&mut self, vni: Vni, options: &HostOptions) {
        let reserved = self.reservations.values_mut();
        for reservation in reserved.filter(|it| it.vni == vni && it.owner == RESERVATION_OWNER) {
            reservation.host = options.clone();
        }
    }

    /// Releases a reservation. An endpoint that is using the address keeps it.
    pub fn unreserve(
        &mut self,
        view: &ClusterView,
        network: &str,
        address: IpAddr,
    ) -> Result<Reservation, ReservationNotFound> {
        let vni = network_by_name(view, network).map(|network| network.vni);
        let removed = vni.and_then(|vni| self.reservations.remove(&(vni, address)));
        let removed = removed.ok_or_else(|| ReservationNotFound {
            address,
            network: network.to_owned(),
        })?;
        if let Some(pool) = self
            .pools
            .get_mut(&(removed.vni, Family::from_address(address)))
        {
            pool.unreserve(address);
        }
        Ok(removed)
    }
}

fn network_by_name<'a>(view: &'a ClusterView, name: &str) -> Option<&'a ClusterNetwork> {
    let mut networks = view.networks.values();
    networks.find(|network| network.name.as_str() == name)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use overlay_cluster::testing::{BLUE, view, vni};

    use super::*;

    const NOW: Instant = Instant::from_start(Duration::from_secs(1));

    fn request(address: RequestedAddress, owner: &str) -> ReservationRequest {
        ReservationRequest {
            network: "net-4096".into(),
            address,
            owner: owner.into(),
        }
    }

    #[test]
    fn address_is_reserved_for_one_owner_until_released() {
        let view = view();
        let mut all = LocalEndpoints::default();
        all.sync_with_view(&view, NOW);
        let any = request(RequestedAddress::Any(None), "db");
        let first = all.reserve(&view, any.clone(), false, NOW).unwrap();
        let second = all.reserve(&view, any, false, NOW).unwrap();
        assert_ne!(first.address, second.address);
        let same = RequestedAddress::Specific(first.address);
        let again = all.reserve(&view, request(same, "db"), false, NOW);
        assert_eq!(again, Ok(first.clone()));
        let other = all.reserve(&view, request(same, "web"), false, NOW);
        assert!(other.unwrap_err().to_string().contains("db"));

        let mut later = LocalEndpoints::default();
        later.adopt_reservations(&view, all.reservations().cloned().collect(), NOW);
        let third = later.reserve(
            &view,
            request(RequestedAddress::Any(None), "web"),
            false,
            NOW,
        );
        let third = third.unwrap().address;
        assert!(third != first.address && third != second.address);
        assert_eq!(
            later.unreserve(&view, "net-4096", first.address),
            Ok(first.clone())
        );
        let twice = later.unreserve(&view, "net-4096", first.address);
        assert!(twice.unwrap_err().to_string().contains("address ls"));
        let mut without = view.clone();
        without.networks.remove(&vni(BLUE));
        later.sync_with_view(&without, NOW);
        later.sync_with_view(&view, NOW);
        assert_eq!(
            later.reservations().count(),
            0,
            "reservations must be removed with their network"
        );
        assert_eq!(second.vni, vni(BLUE));
    }
}
