//! Publishes the identities of this node's endpoints through gossip.
//!
//! An identity is published whole or not at all. If it cannot be published, this node still applies
//! it, and other nodes treat it as unknown.

use std::{collections::BTreeMap, time::Duration};

use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::identity_row::{self, IdentityRowError};
use overlay_gossip::{
    engine::PublishError,
    record::{RecordBody, RecordKey},
    store::MAX_RECORDS_PER_OWNER,
};
use overlay_policy::{EndpointIdentity, Identity};
use overlay_primitives::{diagnostic::REMEDY, time::Instant};
use rand::CryptoRng;

use crate::{NodeMachine, local_endpoints::endpoint_record};

/// The number of this node's gossip records that identities must leave free. Without room for new
/// records, the node could neither attach endpoints nor rotate its keys.
const RESERVED_RECORDS: usize = 512;
/// Interval between attempts to publish an identity for which gossip had no room.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Why the identity of a local endpoint is not published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityPublishError {
    #[error(transparent)]
    Rows(#[from] IdentityRowError),
    #[error(
        "this node is close to its limit of {MAX_RECORDS_PER_OWNER} gossip records{REMEDY}run fewer \
         endpoints on this node, or give them fewer labels"
    )]
    NoRoom,
    #[error(transparent)]
    Gossip(#[from] PublishError),
}

#[derive(Debug, Default)]
pub(super) struct UnpublishedIdentities {
    errors: BTreeMap<(Vni, MacAddr), IdentityPublishError>,
    retry_at: Option<Instant>,
}

impl UnpublishedIdentities {
    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }
}

/// Returns the identity of a local endpoint, or `None` if it is a gateway or its labels are pending.
pub(super) fn local_identity(endpoint: &LocalEndpoint) -> Option<Identity> {
    match &endpoint.exposed.identity {
        _ if endpoint.is_gateway() => None,
        EndpointIdentity::FromLabels => Some(Identity::from_labels(endpoint.labels.iter())),
        EndpointIdentity::Pending => None,
        EndpointIdentity::Known(identity) => Some(identity.clone()),
    }
}

impl NodeMachine {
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
        let changed = self.endpoints.set_identity(vni, endpoint, identity);
        let Some(endpoint) = changed.cloned() else {
            return false;
        };
        self.publish_identity(&endpoint, now);
        self.on_local_identity_changed(&endpoint);
        self.recompute(now, rng);
        true
    }

    /// Iterates over the local endpoints whose identities could not be published.
    pub fn unpublished_identities(
        &self,
    ) -> impl Iterator<Item = (&LocalEndpoint, &IdentityPublishError)> {
        let errors = &self.policies.unpublished.errors;
        let endpoints = self.endpoints.iter();
        endpoints.filter_map(move |it| Some((it, errors.get(&(it.vni, it.mac))?)))
    }

    /// Updates the policy set after a local endpoint was attached, detached or relabeled.
    pub(crate) fn on_local_identity_changed(&mut self, endpoint: &LocalEndpoint) {
        let key = (endpoint.vni, endpoint.mac);
        self.policies.identities.remove(key);
        self.plan_changed = true;
    }

    /// Publishes an endpoint's identity. Withdraws its earlier identity instead if the endpoint has
    /// none, or if publishing fails.
    pub(crate) fn publish_identity(&mut self, endpoint: &LocalEndpoint, now: Instant) {
        let key = (endpoint.vni, endpoint.mac);
        let published = match local_identity(endpoint) {
            Some(identity) => self.publish_identity_rows(endpoint, &identity, now),
            None => Ok(0),
        };
        self.withdraw_identity(key, published.as_ref().map_or(0, |parts| *parts), now);
        if let Err(error) = published {
            let unpublished = &mut self.policies.unpublished;
            if !matches!(error, IdentityPublishError::Rows(_)) {
                unpublished.retry_at.get_or_insert(now + RETRY_INTERVAL);
            }
            unpublished.errors.insert(key, error);
        }
    }

    /// Returns the number of rows.
    fn publish_identity_rows(
        &mut self,
        endpoint: &LocalEndpoint,
        identity: &Identity,
        now: Instant,
    ) -> Result<usize, IdentityPublishError> {
        let rows = identity_row::to_rows(identity, &endpoint_record(endpoint))?;
        let (store, node) = (self.gossip.store(), self.view.node);
        let keys = rows.iter().map(|row| RecordKey::Row(row.key.hash()));
        let added = keys.filter(|key| !store.contains(node, key)).count();
        let limit = MAX_RECORDS_PER_OWNER - RESERVED_RECORDS;
        if added > 0 && store.record_count_of(node) + added > limit {
            self.gossip.compact_tombstones(now);
            return Err(IdentityPublishError::NoRoom);
        }
        let parts = rows.len();
        for row in rows {
            let actions = self.gossip.publish(now, RecordBody::Row(row))?;
            self.handle_gossip_actions(actions, now);
        }
        Ok(parts)
    }

    /// Withdraws an endpoint's identity rows, starting at part number `first_part`.
    pub(crate) fn withdraw_identity(
        &mut self,
        endpoint: (Vni, MacAddr),
        first_part: usize,
        now: Instant,
    ) {
        self.policies.unpublished.errors.remove(&endpoint);
        for part in first_part.. {
            let key = RecordKey::Row(identity_row::row_key(endpoint, part).hash());
            if self.gossip.store().get(self.view.node, &key).is_none() {
                break;
            }
            // A tombstone needs no room, so this fails only if the node has been removed.
            if let Ok(actions) = self.gossip.withdraw(now, key) {
                self.handle_gossip_actions(actions, now);
            }
        }
    }

    pub(super) fn retry_unpublished_identities(&mut self, now: Instant) {
        let retry_at = &mut self.policies.unpublished.retry_at;
        if retry_at.take_if(|at| *at <= now).is_some() {
            let endpoints = self.unpublished_identities().map(|(it, _)| it.clone());
            for endpoint in Vec::from_iter(endpoints) {
                self.publish_identity(&endpoint, now);
            }
        }
    }
}
