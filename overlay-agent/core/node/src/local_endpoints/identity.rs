//! Publishes the identities of this node's endpoints through gossip.
//!
//! An identity is published whole or not at all. If it cannot be published, this node still applies
//! it, and other nodes treat it as unknown.

use std::{collections::BTreeMap, time::Duration};

use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::identity_row::{self, IdentityRowError};
use overlay_gossip::{engine::PublishError, record::RecordKey, store::MAX_RECORDS_PER_OWNER};
use overlay_policy::{EndpointIdentity, Identity};
use overlay_primitives::{diagnostic::REMEDY, time::Instant};

use crate::{
    local_endpoints::{OwnEndpoints, endpoint_record},
    shared::SharedState,
};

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
pub(crate) struct UnpublishedIdentities {
    errors: BTreeMap<(Vni, MacAddr), IdentityPublishError>,
    retry_at: Option<Instant>,
}

impl UnpublishedIdentities {
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }
}

/// Returns the identity of a local endpoint, or `None` if policies ignore it or its labels are pending.
pub(crate) fn local_identity(endpoint: &LocalEndpoint) -> Option<Identity> {
    match &endpoint.exposed.identity {
        _ if !endpoint.has_policies() => None,
        EndpointIdentity::FromLabels => Some(Identity::from_labels(endpoint.labels.iter())),
        EndpointIdentity::Pending => None,
        EndpointIdentity::Known(identity) => Some(identity.clone()),
    }
}

impl OwnEndpoints {
    /// Iterates over the local endpoints whose identities could not be published.
    pub fn unpublished_identities(
        &self,
    ) -> impl Iterator<Item = (&LocalEndpoint, &IdentityPublishError)> {
        let errors = &self.unpublished.errors;
        let endpoints = self.endpoints.iter();
        endpoints.filter_map(move |it| Some((it, errors.get(&(it.vni, it.mac))?)))
    }

    /// Publishes an endpoint's identity. Withdraws its earlier identity instead if the endpoint has
    /// none, or if publishing fails.
    pub(crate) fn publish_identity(
        &mut self,
        shared: &mut SharedState,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) {
        let key = (endpoint.vni, endpoint.mac);
        let Some(identity) = local_identity(endpoint) else {
            return self.withdraw_identity(shared, key, now);
        };
        self.unpublished.errors.remove(&key);
        if let Err(error) = publish_rows(shared, endpoint, &identity, now) {
            self.withdraw_identity(shared, key, now);
            if !matches!(error, IdentityPublishError::Rows(_)) {
                self.unpublished
                    .retry_at
                    .get_or_insert(now + RETRY_INTERVAL);
            }
            self.unpublished.errors.insert(key, error);
        }
    }

    pub(crate) fn withdraw_identity(
        &mut self,
        shared: &mut SharedState,
        endpoint: (Vni, MacAddr),
        now: Instant,
    ) {
        self.unpublished.errors.remove(&endpoint);
        let key_of = |part| identity_row::row_key(endpoint, part);
        // A tombstone needs no room, so this fails only if the node has been removed.
        let _removed = shared.replace_rows(Vec::new(), key_of, now);
    }

    pub(crate) fn retry_unpublished_identities(&mut self, shared: &mut SharedState, now: Instant) {
        if self.unpublished.retry_at.take_if(|at| *at <= now).is_some() {
            let endpoints = self.unpublished_identities().map(|(it, _)| it.clone());
            for endpoint in Vec::from_iter(endpoints) {
                self.publish_identity(shared, &endpoint, now);
            }
        }
    }
}

fn publish_rows(
    shared: &mut SharedState,
    endpoint: &LocalEndpoint,
    identity: &Identity,
    now: Instant,
) -> Result<(), IdentityPublishError> {
    let rows = identity_row::to_rows(identity, &endpoint_record(endpoint))?;
    let (store, node) = (shared.gossip.store(), shared.view.node);
    let keys = rows.iter().map(|row| RecordKey::Row(row.key.hash()));
    let added = keys.filter(|key| !store.contains(node, key)).count();
    let limit = MAX_RECORDS_PER_OWNER - RESERVED_RECORDS;
    if added > 0 && store.record_count_of(node) + added > limit {
        shared.gossip.compact_tombstones(now);
        return Err(IdentityPublishError::NoRoom);
    }
    let key_of = |part| identity_row::row_key((endpoint.vni, endpoint.mac), part);
    Ok(shared.replace_rows(rows, key_of, now)?)
}
