//! Tracks the identities of the local and remote endpoints in the networks that this node hosts.
//!
//! The table is empty while no policy exists. Afterwards, it reads only the rows of the endpoints
//! that were marked as outdated.
//!
//! The first policy, and a node's first endpoint in a network, make the node decode all identities
//! of the affected networks in one pass, because a partial table would deny allowed connections.
//! That pass holds the lock of the state machine. No benchmark measures this pass.
//!
//! Records arrive in any order. If a later part is missing or the digest does not match, an
//! endpoint with an unchanged record keeps its previous identity. So does a restored endpoint, until
//! its node's records have arrived or a row contradicts the identity. In all other cases, incomplete
//! or invalid rows make the identity unknown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    attach::LocalEndpoints,
    claims::{AcceptedEndpoints, endpoint_key},
    identity_row::{self, Assembly},
    owner_table::{OwnerLists, missing_from},
};
use overlay_gossip::record::{EndpointRecord, RecordBody, RecordKey};
use overlay_policy::Identity;
use overlay_primitives::{shared_map::SharedMap, time::Instant};

use crate::{
    local_endpoints::identity::local_identity, remote_endpoints::RemoteEndpoints,
    shared::SharedState,
};

/// Minimum number of interned identities at which the unused ones are freed.
const MIN_SWEEP_LEN: usize = 64;

type Key = (Vni, MacAddr);

#[derive(Debug, Default)]
pub(crate) struct IdentityTable {
    known: SharedMap<Key, Arc<Identity>>,
    /// The networks that `known` covers.
    hosted: BTreeSet<Vni>,
    /// The accepted endpoints at the last update.
    endpoints: OwnerLists<EndpointRecord>,
    outdated: BTreeSet<Key>,
    /// The rows that each node has withdrawn since the last update. A tombstone has only the hash
    /// of its row's key, so it does not name an endpoint.
    withdrawn: BTreeMap<NodeId, BTreeSet<RecordKey>>,
    /// The endpoints whose identity comes from the previous agent process.
    restored: BTreeSet<Key>,
    /// One allocation for each distinct identity, which the replicas of a workload share.
    interned: BTreeSet<Arc<Identity>>,
    /// The size of `interned` at which its unused entries are freed.
    sweep_at: usize,
    /// The number of times that an identity was read.
    #[cfg(test)]
    pub(crate) reads: usize,
}

impl IdentityTable {
    pub(crate) fn restored(identities: &SharedMap<Key, Arc<Identity>>) -> Self {
        let mut table = Self::default();
        for (key, identity) in identities {
            let identity = table.intern(Identity::clone(identity));
            table.known.insert(*key, identity);
            table.restored.insert(*key);
            table.outdated.insert(*key);
        }
        table
    }

    /// Whether the table has the identities of network `vni`.
    pub(crate) fn covers(&self, vni: Vni) -> bool {
        self.hosted.contains(&vni)
    }

    /// Makes the next update read an endpoint's identity again.
    fn mark(&mut self, key: Key) {
        if self.covers(key.0) {
            self.outdated.insert(key);
        }
    }

    #[cfg(test)]
    pub(crate) fn mark_all(&mut self) {
        self.hosted.clear();
        self.outdated.extend(self.known.keys().copied());
    }

    /// Removes an identity, so that a later endpoint with the same key cannot inherit it.
    pub(crate) fn remove(&mut self, key: Key) {
        self.known.remove(&key);
        self.restored.remove(&key);
        self.mark(key);
    }

    /// Marks the remote endpoints whose records have changed or whose identities were withdrawn.
    fn set_endpoints(&mut self, endpoints: &OwnerLists<EndpointRecord>) {
        let old = std::mem::replace(&mut self.endpoints, endpoints.clone());
        for change in old.diff(endpoints) {
            let before = change.old.map_or(&[][..], |it| it.as_slice());
            let after = change.new.map_or(&[][..], |it| it.as_slice());
            for removed in missing_from(after, before) {
                match is_restored(removed) {
                    true => self.mark(endpoint_key(removed)),
                    false => self.remove(endpoint_key(removed)),
                }
            }
            for added in missing_from(before, after) {
                self.mark(endpoint_key(added));
            }
        }
        for (owner, rows) in std::mem::take(&mut self.withdrawn) {
            let records = endpoints.get(&owner).map_or(&[][..], |it| it.as_slice());
            for key in records.iter().map(endpoint_key) {
                if rows.contains(&first_row(key)) {
                    self.remove(key);
                }
            }
        }
    }

    fn intern(&mut self, identity: Identity) -> Arc<Identity> {
        if let Some(shared) = self.interned.get(&identity) {
            return shared.clone();
        }
        if self.interned.len() >= self.sweep_at {
            self.interned.retain(|it| Arc::strong_count(it) > 1);
            self.sweep_at = MIN_SWEEP_LEN.max(2 * self.interned.len());
        }
        let shared = Arc::new(identity);
        self.interned.insert(shared.clone());
        shared
    }

    fn set(&mut self, key: Key, identity: Option<Identity>) {
        let identity = identity.map(|it| self.intern(it));
        self.known.set(key, identity);
        self.restored.remove(&key);
    }
}

/// Whether a record comes from the previous agent process, which does not preserve names.
fn is_restored(record: &EndpointRecord) -> bool {
    record.name.is_empty()
}

fn first_row(key: Key) -> RecordKey {
    RecordKey::Row(identity_row::row_key(key, 0).hash())
}

impl IdentityTable {
    /// Removes the restored identities, except those of the `kept` endpoints. Returns whether it has
    /// removed any.
    pub fn retain_restored(&mut self, kept: &AcceptedEndpoints) -> bool {
        let mut dropped = self.restored.clone();
        dropped.retain(|key| kept.holders(*key).next().is_none());
        for &key in &dropped {
            self.remove(key);
        }
        !dropped.is_empty()
    }

    /// Handles a changed record of another node if it is an identity row, and returns whether it is
    /// one. Such a row does not make the node validate any endpoint.
    pub(crate) fn on_row_changed(
        &mut self,
        shared: &SharedState,
        remote: &mut RemoteEndpoints,
        owner: NodeId,
        key: &RecordKey,
        now: Instant,
    ) -> bool {
        let Some(RecordBody::Row(row)) = shared.gossip.store().get(owner, key) else {
            if !self.hosted.is_empty() {
                self.withdrawn.entry(owner).or_default().insert(*key);
            }
            return false;
        };
        let Some(endpoint) = identity_row::subject_of(&row.key) else {
            return false;
        };
        // An endpoint that is accepted later is marked then.
        if remote.accepted.get(&owner, endpoint).is_none() {
            return true;
        }
        // Another endpoint may have taken over the address while the agent was down.
        let is_other = |it: &Arc<Identity>| !identity_row::is_part_of(&row, it);
        if self.restored.contains(&endpoint) && self.known.get(&endpoint).is_some_and(is_other) {
            self.remove(endpoint);
        }
        if self.covers(endpoint.0) {
            self.mark(endpoint);
            remote.validation.schedule([], now);
        }
        true
    }

    /// Brings the identities up to date, and returns them.
    pub fn update(
        &mut self,
        shared: &SharedState,
        local: &LocalEndpoints,
        remote: &RemoteEndpoints,
    ) -> SharedMap<Key, Arc<Identity>> {
        self.set_endpoints(remote.accepted.lists());
        // A local endpoint keeps its identity while its network is missing.
        let hosted = BTreeSet::from_iter(local.iter().map(|it| it.vni));
        if hosted != self.hosted {
            let own = local.iter().map(|it| (it.vni, it.mac));
            let others = remote.accepted.endpoints().map(|(_, it)| endpoint_key(it));
            let is_new = |(vni, _): &Key| hosted.contains(vni) && !self.hosted.contains(vni);
            self.outdated.extend(own.chain(others).filter(is_new));
            self.known.retain(|(vni, _), _| hosted.contains(vni));
            self.hosted = hosted;
        }
        self.read_outdated(shared, local, remote);
        self.known.clone()
    }

    fn read_outdated(
        &mut self,
        shared: &SharedState,
        local: &LocalEndpoints,
        remote: &RemoteEndpoints,
    ) {
        let outdated = std::mem::take(&mut self.outdated);
        #[cfg(test)]
        {
            self.reads += outdated.len();
        }
        let local = local.iter().map(|it| ((it.vni, it.mac), it));
        let local: BTreeMap<_, _> = local.filter(|(key, _)| outdated.contains(key)).collect();
        for key in outdated {
            if let Some(endpoint) = local.get(&key) {
                self.set(key, local_identity(endpoint));
                continue;
            }
            let Some((owner, record)) = remote_endpoint(remote, key).filter(|_| self.covers(key.0))
            else {
                self.set(key, None);
                continue;
            };
            let was_restored = self.restored.contains(&key);
            let has_arrived = || shared.gossip.store().contains(owner, &first_row(key));
            match gossiped_identity(shared, owner, record) {
                Assembly::Complete(identity) => self.set(key, Some(identity)),
                Assembly::Missing if !was_restored || has_arrived() => self.set(key, None),
                _ if !was_restored || is_restored(record) => {}
                _ if remote.awaits_rows(shared, owner, record) => _ = self.outdated.insert(key),
                // Only the rows can prove that the record belongs to the same endpoint as before.
                _ => self.set(key, None),
            }
        }
    }
}

/// Returns the accepted endpoint with this key, and its node.
pub(crate) fn remote_endpoint(
    remote: &RemoteEndpoints,
    key: Key,
) -> Option<(NodeId, &EndpointRecord)> {
    let owner = remote.accepted.holders(key).next()?;
    Some((owner, remote.accepted.get(&owner, key)?))
}

/// Reads the identity of an accepted endpoint from the rows of its own node.
pub(crate) fn gossiped_identity(
    shared: &SharedState,
    owner: NodeId,
    record: &EndpointRecord,
) -> Assembly {
    identity_row::assemble(record, |key| shared.row(owner, &key))
}
