//! Attaches, detaches and renames this node's endpoints, and manages their addresses.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::Vni;
use rand::CryptoRng;

use super::NodeMachine;
use crate::{
    cluster::gossip::{
        engine::PublishError,
        record::{EndpointRecord, RecordBody, RecordKey},
    },
    dataplane::desired::{LocalEndpoint, NetnsRef},
    endpoint::attach::{
        self,
        reservation::{Reservation, ReservationNotFound, ReservationRequest},
    },
    network::blocks::AddressReleaseRequest,
    replicated::command::Command,
    time::Instant,
};

/// Why an endpoint is not attached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeAttachError {
    #[error(transparent)]
    Endpoint(#[from] attach::EndpointError),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Why an endpoint is not detached, or why the other nodes are not informed of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeDetachError {
    #[error(transparent)]
    Endpoint(#[from] attach::EndpointNotFound),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

impl NodeMachine {
    /// Attaches an endpoint and publishes it. If the error is [`attach::EndpointError::LeaseNeeded`], the
    /// caller proposes the command in it, pulls the view and tries again; if that is refused, an
    /// [`AddressSearch`](super::address_search::AddressSearch) says what else there is, and whether `rested` addresses are given.
    pub fn attach(
        &mut self,
        request: attach::EndpointRequest,
        reuse_quarantined: bool,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, NodeAttachError> {
        let network = request.network.clone();
        let attached = self
            .endpoints
            .attach(&self.view, request, reuse_quarantined, now);
        let endpoint = attached?.clone();
        if let Err(error) = self.publish_endpoint(&endpoint, now) {
            // The endpoint was attached just above, so this cannot fail.
            let _rolled_back = self
                .endpoints
                .detach(&self.view, &network, &endpoint.name, now);
            return Err(error.into());
        }
        // Without them it works, too.
        let _unpublished = self.publish_attributes(&endpoint, now);
        self.on_local_endpoint_changed(&endpoint);
        self.recompute(now, rng);
        Ok(endpoint)
    }

    /// Detaches an endpoint and withdraws its record.
    pub fn detach(
        &mut self,
        network: &str,
        name: &str,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, NodeDetachError> {
        let endpoint = self.endpoints.detach(&self.view, network, name, now)?;
        let key = RecordKey::Endpoint {
            vni: endpoint.vni,
            mac: endpoint.mac,
        };
        let withdrawn = self.gossip.withdraw(now, key);
        self.on_local_endpoint_changed(&endpoint);
        let actions = withdrawn?;
        self.handle_gossip_actions(actions, now);
        self.publish_aliases(endpoint.vni, name, &BTreeSet::new(), now)?;
        self.withdraw_attributes(&endpoint, now)?;
        self.recompute(now, rng);
        Ok(endpoint)
    }

    /// Reaches an endpoint by another name of its network namespace from now on.
    pub fn set_endpoint_netns(
        &mut self,
        vni: Vni,
        name: &str,
        netns: NetnsRef,
        interface: String,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if self.endpoints.set_netns(vni, name, netns, interface) {
            self.plan_changed = true;
            self.recompute(now, rng);
        }
    }

    /// Gives an endpoint another name, if that is free; whether it has it now.
    pub fn rename_endpoint(
        &mut self,
        vni: Vni,
        from: &str,
        to: &str,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<bool, PublishError> {
        let Some(endpoint) = self.endpoints.rename(vni, from, to).cloned() else {
            return Ok(from == to);
        };
        self.aliases.rename(vni, from, to);
        self.publish_endpoint(&endpoint, now)?;
        self.plan_changed = true;
        self.backends_changed = true;
        self.recompute(now, rng);
        Ok(true)
    }

    /// Keeps an address for who names it. The errors are those of [`Self::attach`].
    pub fn reserve(
        &mut self,
        request: ReservationRequest,
        reuse_quarantined: bool,
        now: Instant,
    ) -> Result<Reservation, attach::EndpointError> {
        self.endpoints
            .reserve(&self.view, request, reuse_quarantined, now)
    }

    pub fn unreserve(
        &mut self,
        network: &str,
        address: IpAddr,
    ) -> Result<Reservation, ReservationNotFound> {
        self.endpoints.unreserve(&self.view, network, address)
    }

    /// The addresses that endpoints of a network have, on all nodes.
    pub fn used_addresses(&self, network: Vni) -> BTreeSet<IpAddr> {
        let own = self.endpoints.iter().filter(|it| it.vni == network);
        let own = own.flat_map(|endpoint| endpoint.addresses.iter().map(|(ip, _)| *ip));
        let others = self.accepted.endpoints();
        let others = others.filter(|(_, endpoint)| endpoint.vni == network);
        let others = others.flat_map(|(_, endpoint)| endpoint.ips.iter().copied());
        own.chain(others).collect()
    }

    /// The next change of this node's leases, if one is due, see [`Endpoints::next_lease_command`](attach::LocalEndpoints::next_lease_command).
    pub fn next_lease_command(&mut self, now: Instant) -> Option<Command> {
        self.endpoints.next_lease_command(&self.view, now)
    }

    /// What to propose so that another node gets an address that this one can do without, see [`Endpoints::yield_address`](attach::LocalEndpoints::yield_address).
    pub fn yield_address(
        &mut self,
        request: &AddressReleaseRequest,
        split: bool,
        now: Instant,
    ) -> Option<Command> {
        self.endpoints
            .yield_address(&self.view, request, split, now)
    }

    /// Whether [`Self::yield_address`] would find an address at this time if nothing changes.
    pub fn can_yield_address(
        &self,
        request: &AddressReleaseRequest,
        split: bool,
        at: Instant,
    ) -> bool {
        self.endpoints.can_yield_address(request, split, at)
    }

    pub(super) fn publish_endpoint(
        &mut self,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) -> Result<(), PublishError> {
        let body = RecordBody::Endpoint(EndpointRecord {
            vni: endpoint.vni,
            mac: endpoint.mac,
            ips: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
            name: endpoint.name.as_str().into(),
        });
        let actions = self.gossip.publish(now, body)?;
        self.handle_gossip_actions(actions, now);
        Ok(())
    }

    /// Handles that an endpoint of this node was attached or detached. The endpoints of other nodes
    /// are checked again only if one of them has the same MAC, because a check takes longer the
    /// more endpoints there are.
    fn on_local_endpoint_changed(&mut self, endpoint: &LocalEndpoint) {
        for (address, _) in &endpoint.addresses {
            self.services.remove_restored(endpoint.vni, *address);
        }
        let key = (endpoint.vni, endpoint.mac);
        let accepted = |(_, endpoint): (_, &EndpointRecord)| (endpoint.vni, endpoint.mac) == key;
        if self.accepted.endpoints().any(accepted)
            || self.rejections.contains(endpoint.vni, endpoint.mac)
        {
            self.request_validation();
        }
        self.topology_changed = true;
    }
}
