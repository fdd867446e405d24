//! The inputs that change this node's endpoints and their addresses.

use std::collections::BTreeSet;

use overlay_cluster::{id::NodeId, names::Labels};
use overlay_dataplane::desired::{LocalEndpoint, NetnsRef};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::{self, Allocation};
use overlay_endpoint::host::HostOptions;
use overlay_gossip::engine::PublishError;
use overlay_policy::Identity;
use overlay_primitives::time::Instant;
use overlay_service::readiness::EndpointKey;
use rand::CryptoRng;

use super::NodeMachine;
use crate::{
    local_endpoints::{NodeAttachError, NodeDetachError, addresses::LocalAddresses},
    policies::fresh_mac::fresh_mac,
    shared::SharedState,
};

impl NodeMachine {
    /// Attaches an endpoint and publishes it through gossip.
    ///
    /// On [`attach::EndpointError::LeaseNeeded`], the caller should propose the included command,
    /// pull the view and retry. If the managers reject the command, an
    /// [`AddressSearch`](crate::address_search::AddressSearch) determines the next step and the
    /// value of `reuse_quarantined`.
    pub fn attach(
        &mut self,
        request: attach::EndpointRequest,
        reuse_quarantined: bool,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, NodeAttachError> {
        self.attach_with(request, Allocation::leased(reuse_quarantined), now, rng)
    }

    /// Like [`Self::attach`], for any kind of allocation. An address that a gateway or a running node
    /// uses always needs its lease.
    pub fn attach_with(
        &mut self,
        request: attach::EndpointRequest,
        allocation: Allocation,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, NodeAttachError> {
        let allocation = match allocation {
            Allocation::Unleased if self.lookup().is_address_defended(&request) => Allocation::Free,
            allocation => allocation,
        };
        let policies = &self.policies.set;
        let choose_mac =
            |shared: &SharedState, vni, derived| fresh_mac(shared, policies, vni, derived, rng);
        let endpoint = self
            .local
            .attach(&mut self.shared, request, allocation, choose_mac, now)?;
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
        let endpoint = self
            .local
            .endpoints
            .detach(&self.shared.view, network, name, now)?;
        self.on_local_endpoint_changed(&endpoint);
        self.local.withdraw(&mut self.shared, &endpoint, now)?;
        self.recompute(now, rng);
        Ok(endpoint)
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
        if !self.local.rename(&mut self.shared, vni, from, to, now)? {
            return Ok(from == to);
        }
        self.outdated.plan = true;
        self.services.is_outdated = true;
        self.recompute(now, rng);
        Ok(true)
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
        if self.local.endpoints.set_netns(vni, name, netns, interface) {
            self.outdated.plan = true;
            self.recompute(now, rng);
        }
    }

    pub const fn addresses(&mut self) -> LocalAddresses<'_> {
        LocalAddresses {
            view: &self.shared.view,
            endpoints: &mut self.local.endpoints,
            is_plan_outdated: &mut self.outdated.plan,
        }
    }

    /// Stores the host's options. Call it after every change of the gateway's reservations.
    pub fn set_host_options(
        &mut self,
        vni: Vni,
        options: &HostOptions,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.local.endpoints.set_host_options(vni, options);
        self.outdated.plan = true;
        self.recompute(now, rng);
    }

    /// Records the result of a connection to one of the
    /// [suspects](crate::EndpointLookup::absence_suspects). A suspect is forgotten once no address
    /// depends on its absence.
    pub fn record_connection(
        &mut self,
        node: NodeId,
        has_answered: bool,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let is_cleared = has_answered || !self.lookup().is_absence_relevant(node);
        if (self.remote.absences).record(&self.shared.view, node, is_cleared, now) {
            self.remote.validation.request([node]);
            self.recompute(now, rng);
        }
    }

    /// Updates the derived state after a local endpoint was attached or detached. The nodes that
    /// claim the same MAC or IP address are validated again.
    fn on_local_endpoint_changed(&mut self, endpoint: &LocalEndpoint) {
        for (address, _) in &endpoint.addresses {
            self.services
                .backends
                .remove_restored(endpoint.vni, *address);
        }
        self.remote
            .validate_rivals_of(self.shared.view.node, endpoint);
        self.on_local_identity_changed(endpoint);
        self.outdated.topology = true;
    }

    /// Replaces an endpoint's DNS aliases and publishes the change.
    pub fn set_aliases(
        &mut self,
        vni: Vni,
        endpoint: &str,
        names: &BTreeSet<String>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), PublishError> {
        self.services.is_outdated = true;
        self.local
            .publish_aliases(&mut self.shared, vni, endpoint, names, now)?;
        self.recompute(now, rng);
        Ok(())
    }

    /// Replaces an endpoint's labels and publishes the change. The network's label constraints are
    /// not checked again.
    pub fn relabel(
        &mut self,
        vni: Vni,
        endpoint: &str,
        labels: Labels,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), PublishError> {
        if let Some(endpoint) = self.local.endpoints.relabel(vni, endpoint, labels).cloned() {
            self.on_local_identity_changed(&endpoint);
            self.local
                .publish_attributes(&mut self.shared, &endpoint, now)?;
            self.services.is_outdated = true;
            self.recompute(now, rng);
        }
        Ok(())
    }

    /// Stores the identity that Kubernetes or the container runtime has reported for a local
    /// endpoint. Returns `false` if the endpoint already has it, does not exist, or is a gateway.
    pub fn set_identity(
        &mut self,
        vni: Vni,
        endpoint: &str,
        identity: Identity,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> bool {
        let changed = self.local.endpoints.set_identity(vni, endpoint, identity);
        let Some(endpoint) = changed.cloned() else {
            return false;
        };
        self.local
            .publish_identity(&mut self.shared, &endpoint, now);
        self.on_local_identity_changed(&endpoint);
        self.recompute(now, rng);
        true
    }

    /// Updates the policy set after a local endpoint was attached, detached or relabeled.
    fn on_local_identity_changed(&mut self, endpoint: &LocalEndpoint) {
        let key = (endpoint.vni, endpoint.mac);
        self.policies.identities.remove(key);
        self.outdated.plan = true;
    }

    /// Hides a new local endpoint from clients until [`Self::finish_attaching`]. Call this directly
    /// after [`Self::attach`], so that gossip sends the row together with the endpoint.
    pub fn start_attaching(&mut self, endpoint: EndpointKey, now: Instant) {
        self.attaching.start(&mut self.shared, endpoint, now);
    }

    /// Ends [`Self::start_attaching`], once the kernel has the endpoint or it was detached.
    pub fn finish_attaching(&mut self, endpoint: EndpointKey, now: Instant) {
        self.attaching.finish(&mut self.shared, endpoint, now);
    }
}
