//! Attaches, detaches and renames this node's endpoints, and manages their addresses.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{network::blocks::AddressReleaseRequest, replicated::command::Command};
use overlay_dataplane::desired::{LocalEndpoint, NetnsRef};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::{
    self,
    reservation::{Reservation, ReservationNotFound, ReservationRequest},
};
use overlay_gossip::{
    engine::PublishError,
    record::{EndpointRecord, RecordBody, RecordKey},
};
use overlay_policy::link_scope::link_local_address;
use overlay_primitives::time::Instant;
use overlay_service::readiness::RuntimeHealth;
use rand::CryptoRng;

use super::NodeMachine;

/// Why an endpoint could not be attached or published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeAttachError {
    #[error(transparent)]
    Endpoint(#[from] attach::EndpointError),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Why an endpoint could not be detached, or why its removal could not be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeDetachError {
    #[error(transparent)]
    Endpoint(#[from] attach::EndpointNotFound),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

impl NodeMachine {
    /// Attaches an endpoint and publishes it through gossip.
    ///
    /// On [`attach::EndpointError::LeaseNeeded`], the caller should propose the included command,
    /// pull the view and retry. If the managers reject the command, an
    /// [`AddressSearch`](super::address_search::AddressSearch) determines the next step and the
    /// value of `reuse_quarantined`.
    pub fn attach(
        &mut self,
        request: attach::EndpointRequest,
        reuse_quarantined: bool,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, NodeAttachError> {
        let (network, has_mac) = (request.network.clone(), request.mac.is_some());
        let attached = self
            .endpoints
            .attach(&self.view, request, reuse_quarantined, now);
        let mut endpoint = attached?.clone();
        if !has_mac {
            endpoint.mac = self.mac_for_new_endpoint(endpoint.vni, endpoint.mac, rng);
            self.endpoints.set_mac(&endpoint);
        }
        if let Err(error) = self.publish_endpoint(&endpoint, now) {
            // The endpoint was attached just above, so this cannot fail.
            let _rolled_back = self
                .endpoints
                .detach(&self.view, &network, &endpoint.name, now);
            return Err(error.into());
        }
        let health = match endpoint.netns {
            NetnsRef::Runtime(_) => RuntimeHealth::Starting,
            _ => RuntimeHealth::Healthy,
        };
        self.readiness.attach((endpoint.vni, endpoint.mac), health);
        // Ignore a failure, because the endpoint works without its labels and aliases being
        // published.
        let _unpublished = self.publish_attributes(&endpoint, now);
        self.on_local_endpoint_changed(&endpoint);
        self.recompute(now, rng);
        Ok(endpoint)
    }

    /// Detaches an endpoint and withdraws its gossip records.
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
        self.readiness.detach((endpoint.vni, endpoint.mac));
        self.withdraw_identity((endpoint.vni, endpoint.mac), 0, now);
        let actions = withdrawn?;
        self.handle_gossip_actions(actions, now);
        self.publish_aliases(endpoint.vni, name, &BTreeSet::new(), now)?;
        self.withdraw_attributes(&endpoint, now)?;
        if !endpoint.exposed.ports.is_empty() {
            // The container's other endpoints may have taken over the ports.
            let siblings = self
                .endpoints
                .iter()
                .filter(|it| it.netns == endpoint.netns);
            for sibling in Vec::from_iter(siblings.cloned()) {
                let _unpublished = self.publish_attributes(&sibling, now);
            }
        }
        self.publish_readiness((endpoint.vni, endpoint.mac), now)?;
        self.recompute(now, rng);
        Ok(endpoint)
    }

    /// Updates the reference to an endpoint's network namespace, and the name of its interface
    /// there.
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

    /// Renames an endpoint if `to` is a valid and unused name. Returns whether the endpoint has the
    /// name `to` afterwards.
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
        // An identity's rows are bound to the endpoint's name.
        self.publish_identity(&endpoint, now);
        self.publish_endpoint(&endpoint, now)?;
        self.plan_changed = true;
        self.backends_changed = true;
        self.recompute(now, rng);
        Ok(true)
    }

    /// Reserves an address, so that it is assigned only on explicit request. Handle errors as for
    /// [`Self::attach`].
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

    /// Returns the addresses of all local and remote endpoints in a network.
    pub fn used_addresses(&self, network: Vni) -> BTreeSet<IpAddr> {
        self.address_use().addresses(network, None)
    }

    /// Whether a local or remote endpoint in a network has one of `addresses`.
    pub fn uses_any(&self, network: Vni, addresses: &[IpAddr]) -> bool {
        let own = self.endpoints.iter().filter(|it| it.vni == network);
        let mut own = own.flat_map(|endpoint| &endpoint.addresses);
        let is_remote = |address: &IpAddr| self.accepted.by_address(network, *address).is_some();
        own.any(|(address, _)| addresses.contains(address)) || addresses.iter().any(is_remote)
    }

    /// Returns the command for the next due change of this node's leases, if any. See
    /// [`LocalEndpoints::next_lease_command`](attach::LocalEndpoints::next_lease_command).
    pub fn next_lease_command(&mut self, now: Instant) -> Option<Command> {
        self.endpoints.next_lease_command(&self.view, now)
    }

    /// Returns the command to propose in order to free a spare address for another node. See
    /// [`LocalEndpoints::yield_address`](attach::LocalEndpoints::yield_address).
    pub fn yield_address(
        &mut self,
        request: &AddressReleaseRequest,
        split: bool,
        now: Instant,
    ) -> Option<Command> {
        self.endpoints
            .yield_address(&self.view, request, split, now)
    }

    /// Whether [`Self::yield_address`] would find an address at time `at`, assuming that nothing
    /// else changes.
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
        let body = RecordBody::Endpoint(endpoint_record(endpoint));
        let actions = self.gossip.publish(now, body)?;
        self.handle_gossip_actions(actions, now);
        Ok(())
    }

    /// Updates the derived state after a local endpoint was attached or detached. The nodes that
    /// claim the same MAC or IP address are validated again.
    fn on_local_endpoint_changed(&mut self, endpoint: &LocalEndpoint) {
        for (address, _) in &endpoint.addresses {
            self.services.remove_restored(endpoint.vni, *address);
        }
        let rivals = self.rivals_of(endpoint);
        if !rivals.is_empty() {
            self.validation.request(rivals);
        }
        self.on_local_identity_changed(endpoint);
        self.topology_changed = true;
    }
}

/// Returns the gossip record that announces a local endpoint.
pub(super) fn endpoint_record(endpoint: &LocalEndpoint) -> EndpointRecord {
    // Every release requires at least one address in an endpoint record.
    let placeholder = endpoint.is_ingress_only();
    let placeholder = placeholder.then(|| link_local_address(endpoint.mac));
    let addresses = endpoint.addresses.iter().map(|(ip, _)| *ip);
    EndpointRecord {
        vni: endpoint.vni,
        mac: endpoint.mac,
        ips: addresses.chain(placeholder).collect(),
        name: endpoint.name.as_str().into(),
    }
}
