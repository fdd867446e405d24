//! Attaches, detaches and renames this node's endpoints, and manages their addresses.

pub(crate) mod addresses;
pub(crate) mod attributes;
pub(crate) mod identity;
pub(crate) mod readiness;

use std::collections::BTreeSet;

use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::{
    desired::{LocalEndpoint, NetnsRef},
    validate::ValidationError,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    aliases::LocalAliases,
    attach::{self, LocalEndpoints},
    gateway::has_network,
};
use overlay_gossip::{
    engine::PublishError,
    record::{EndpointRecord, RecordBody, RecordKey},
};
use overlay_policy::link_scope::link_local_address;
use overlay_primitives::time::Instant;
use overlay_service::{local_readiness::LocalReadiness, readiness::RuntimeHealth};

use self::{attributes::withdraw_attributes, identity::UnpublishedIdentities};
use crate::shared::SharedState;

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

/// This node's endpoints, with everything that it publishes about them.
#[derive(Debug, Default)]
pub struct OwnEndpoints {
    pub(crate) endpoints: LocalEndpoints,
    pub(crate) aliases: LocalAliases,
    pub(crate) readiness: LocalReadiness,
    pub(crate) unpublished: UnpublishedIdentities,
}

impl OwnEndpoints {
    /// Returns the networks in which this node has endpoints.
    pub(crate) fn hosted_networks(&self, view: &ClusterView) -> BTreeSet<Vni> {
        let connected = self.endpoints.iter().filter(|it| has_network(view, it));
        connected.map(|endpoint| endpoint.vni).collect()
    }

    /// Adds and publishes an endpoint. Unless the request has a MAC address, `choose_mac` can replace
    /// the one that is derived from the IP address.
    pub(crate) fn attach(
        &mut self,
        shared: &mut SharedState,
        request: attach::EndpointRequest,
        allocation: attach::Allocation,
        choose_mac: impl FnOnce(&SharedState, Vni, MacAddr) -> MacAddr,
        now: Instant,
    ) -> Result<LocalEndpoint, NodeAttachError> {
        let (network, has_mac) = (request.network.clone(), request.mac.is_some());
        let attached = self
            .endpoints
            .attach_with(&shared.view, request, allocation, now);
        let mut endpoint = attached?.clone();
        if !has_mac {
            endpoint.mac = choose_mac(shared, endpoint.vni, endpoint.mac);
            self.endpoints.set_mac(&endpoint);
        }
        if let Err(error) = publish_endpoint(shared, &endpoint, now) {
            // The endpoint was attached just above, so this cannot fail.
            let _rolled_back = self
                .endpoints
                .detach(&shared.view, &network, &endpoint.name, now);
            return Err(error.into());
        }
        let health = match endpoint.netns {
            NetnsRef::Runtime(_) => RuntimeHealth::Starting,
            _ => RuntimeHealth::Healthy,
        };
        self.readiness.attach((endpoint.vni, endpoint.mac), health);
        // Ignore a failure, because the endpoint works without its labels and aliases being
        // published.
        let _unpublished = self.publish_attributes(shared, &endpoint, now);
        Ok(endpoint)
    }

    /// Takes over and publishes the endpoints of the previous agent process. Returns the invalid ones.
    pub(crate) fn adopt(
        &mut self,
        shared: &mut SharedState,
        endpoints: Vec<LocalEndpoint>,
        now: Instant,
    ) -> Result<Vec<(LocalEndpoint, ValidationError)>, PublishError> {
        let invalid = self.endpoints.adopt(&shared.view, endpoints, now);
        for endpoint in self.endpoints.to_vec() {
            publish_endpoint(shared, &endpoint, now)?;
            let _unpublished = self.publish_attributes(shared, &endpoint, now);
        }
        Ok(invalid)
    }

    /// Withdraws all records of an endpoint that has been detached.
    pub(crate) fn withdraw(
        &mut self,
        shared: &mut SharedState,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) -> Result<(), PublishError> {
        let (vni, mac) = (endpoint.vni, endpoint.mac);
        let withdrawn = shared.withdraw(RecordKey::Endpoint { vni, mac }, now);
        self.readiness.detach((vni, mac));
        self.withdraw_identity(shared, (vni, mac), now);
        withdrawn?;
        self.publish_aliases(shared, vni, &endpoint.name, &BTreeSet::new(), now)?;
        withdraw_attributes(shared, endpoint, now)?;
        if !endpoint.exposed.ports.is_empty() {
            // The container's other endpoints may have taken over the ports.
            let siblings = self
                .endpoints
                .iter()
                .filter(|it| it.netns == endpoint.netns);
            for sibling in Vec::from_iter(siblings.cloned()) {
                let _unpublished = self.publish_attributes(shared, &sibling, now);
            }
        }
        self.publish_readiness(shared, (vni, mac), now)
    }

    /// Returns `false` if the endpoint does not exist, or if `to` is not a valid and unused name.
    pub(crate) fn rename(
        &mut self,
        shared: &mut SharedState,
        vni: Vni,
        from: &str,
        to: &str,
        now: Instant,
    ) -> Result<bool, PublishError> {
        let Some(endpoint) = self.endpoints.rename(vni, from, to).cloned() else {
            return Ok(false);
        };
        self.aliases.rename(vni, from, to);
        // An identity's rows are bound to the endpoint's name.
        self.publish_identity(shared, &endpoint, now);
        publish_endpoint(shared, &endpoint, now)?;
        Ok(true)
    }
}

fn publish_endpoint(
    shared: &mut SharedState,
    endpoint: &LocalEndpoint,
    now: Instant,
) -> Result<(), PublishError> {
    shared.publish(RecordBody::Endpoint(endpoint_record(endpoint)), now)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{NOW, endpoint, shared};

    #[test]
    fn rename_publishes_the_new_name_unless_it_is_invalid() {
        let (mut shared, mut own, endpoint) = (shared(), OwnEndpoints::default(), endpoint());
        own.adopt(&mut shared, vec![endpoint.clone()], NOW).unwrap();
        for (to, is_renamed, published) in [("", false, "web-1"), ("api", true, "api")] {
            assert_eq!(
                own.rename(&mut shared, endpoint.vni, "web-1", to, NOW),
                Ok(is_renamed)
            );
            let names = shared.endpoints_of(shared.view.node).map(|it| it.name);
            assert_eq!(Vec::from_iter(names), [published]);
        }
    }
}
