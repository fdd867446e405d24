//! Keeps the remote endpoints that the previous agent process left behind, until gossip replaces them.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_endpoint::{
    assigned::{has_assigned_addresses, lease_holder},
    claims::AcceptedEndpoints,
};
use overlay_gossip::record::{EndpointRecord, RecordKey};
use overlay_primitives::time::Instant;

use crate::{remote_endpoints::RemoteEndpoints, shared::SharedState};

/// How long after startup the agent waits for the records of all members. A member whose records are
/// still missing then counts as down.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the other records of a returning member may arrive after its node record.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The remote endpoints that the previous agent process accepted.
///
/// Containers keep running while their agent is down, and no running agent may have their records.
/// A member's endpoints therefore stay until its records arrive or it leaves the cluster.
#[derive(Debug, Default)]
pub(crate) struct RestoredEndpoints {
    endpoints: AcceptedEndpoints,
    /// When [`STARTUP_TIMEOUT`] ends, or `None` if it has ended.
    starting_until: Option<Instant>,
    /// The members that were down and have just returned, each with the end of [`RETURN_TIMEOUT`].
    returning: BTreeMap<NodeId, Instant>,
}

impl RestoredEndpoints {
    pub(crate) const fn is_starting(&self) -> bool {
        self.starting_until.is_some()
    }

    pub(crate) fn is_returning(&self, owner: NodeId) -> bool {
        self.returning.contains_key(&owner)
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let returning = self.returning.values().copied();
        returning.chain(self.starting_until).min()
    }
}

impl RemoteEndpoints {
    /// See [`NodeMachine::restore_remote_endpoints`](crate::NodeMachine::restore_remote_endpoints).
    pub(crate) fn restore(
        &mut self,
        view: &ClusterView,
        endpoints: Vec<(NodeId, EndpointRecord)>,
        now: Instant,
    ) {
        for (owner, endpoint) in &endpoints {
            let vni = endpoint.vni;
            for &address in endpoint.ips.iter() {
                if has_assigned_addresses(view, vni)
                    && !view.is_leased_to(owner, vni, address)
                    && let Some(holder) = lease_holder(view, vni, address)
                    && holder != view.node
                {
                    self.absences.set_unverified(holder);
                }
            }
        }
        self.accepted = AcceptedEndpoints::from_restored(endpoints);
        self.restored.endpoints = self.accepted.clone();
        self.restored.starting_until = Some(now + STARTUP_TIMEOUT);
        self.request_validation(view);
    }

    /// Whether the records of `owner` have arrived, and so replace its restored state.
    pub(crate) fn has_records_of(&self, shared: &SharedState, owner: NodeId) -> bool {
        (self.has_synced || !self.restored.is_starting())
            && !self.restored.is_returning(owner)
            && shared.gossip.store().get(owner, &RecordKey::Node).is_some()
    }

    /// Whether `record` has the addresses of a restored endpoint, and its rows may still be on their
    /// way. Datagrams and anti-entropy messages can both separate a record from its rows.
    pub(crate) fn awaits_rows(
        &self,
        shared: &SharedState,
        owner: NodeId,
        record: &EndpointRecord,
    ) -> bool {
        let restored = self
            .restored
            .endpoints
            .get(&owner, (record.vni, record.mac));
        restored.is_some_and(|it| record.ips.iter().all(|ip| it.ips.contains(ip)))
            && !self.has_records_of(shared, owner)
    }

    /// Starts to replace the restored state of `owner`, whose node record has arrived.
    pub(crate) fn replace_restored(&mut self, shared: &SharedState, owner: NodeId, now: Instant) {
        let is_restored = match self.restored.is_starting() {
            true => self.restored_owners.contains(&owner),
            false => !self.restored.endpoints.endpoints_of(&owner).is_empty(),
        };
        if !is_restored {
            return;
        }
        if shared.gossip.is_caught_up() || !self.restored.is_starting() {
            let until = now + RETURN_TIMEOUT;
            self.restored.returning.entry(owner).or_insert(until);
        }
        self.validation.schedule([owner], now);
    }

    /// Iterates over the restored endpoints of `owner` whose records may still arrive.
    pub(crate) fn restored_endpoints<'a>(
        &'a self,
        shared: &'a SharedState,
        owner: NodeId,
    ) -> impl Iterator<Item = &'a EndpointRecord> {
        let store = shared.gossip.store();
        let endpoints = self.restored.endpoints.endpoints_of(&owner);
        let is_used = !endpoints.is_empty() && !self.has_records_of(shared, owner);
        let endpoints = if is_used { endpoints } else { &[] };
        endpoints.iter().filter(move |it| {
            let (vni, mac) = (it.vni, it.mac);
            let record = store.get(owner, &RecordKey::Endpoint { vni, mac });
            record.is_none()
        })
    }

    /// Records that an anti-entropy exchange has succeeded, or that none is needed. The restored
    /// state then no longer applies to the nodes whose records have arrived.
    pub(crate) fn set_has_synced(&mut self, shared: &SharedState, now: Instant) {
        if !std::mem::replace(&mut self.has_synced, true) {
            let is_restored = self.restored.is_starting() || !self.restored.endpoints.is_empty();
            let owners = shared.view.peers.keys().filter(|_| is_restored);
            self.validation.schedule(owners.copied(), now);
        }
    }

    /// Runs the timers of the restored state that have expired at `now`. If one expires after
    /// the start-up period, returns the remaining endpoints, which belong to the members that are down.
    pub(crate) fn expire_restored(
        &mut self,
        shared: &SharedState,
        now: Instant,
    ) -> Option<&AcceptedEndpoints> {
        let restored = &mut self.restored;
        restored.deadline().filter(|at| *at <= now)?;
        restored.starting_until.take_if(|until| *until <= now);
        let returned = restored.returning.extract_if(.., |_, until| *until <= now);
        self.validation.request(returned.map(|(owner, _)| owner));
        if restored.is_starting() {
            return None;
        }
        let unsynced = shared.view.peers.keys().filter(|_| !self.has_synced);
        self.validation
            .request(unsynced.chain(&self.restored_owners).copied());
        let down = self.restored.endpoints.lists().keys().filter(|owner| {
            shared.view.peers.contains_key(*owner) && !self.has_records_of(shared, **owner)
        });
        let mut kept = AcceptedEndpoints::default();
        for owner in down {
            kept.set(*owner, self.restored.endpoints.endpoints_of(owner).to_vec());
        }
        self.restored.endpoints = kept;
        Some(&self.restored.endpoints)
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::id;

    use super::*;
    use crate::{
        local_endpoints::endpoint_record,
        testing::{NOW, endpoint, shared},
    };

    #[test]
    fn restored_endpoints_outlast_the_startup_only_for_members_that_are_down() {
        let (shared, mut remote) = (shared(), RemoteEndpoints::default());
        let (down, removed) = (id(2), id(9));
        let restored = [down, removed].map(|owner| (owner, endpoint_record(&endpoint())));
        remote.restore(&shared.view, restored.into(), NOW);
        assert_eq!(
            remote.expire_restored(&shared, NOW + STARTUP_TIMEOUT / 2),
            None
        );
        let kept = remote
            .expire_restored(&shared, NOW + STARTUP_TIMEOUT)
            .unwrap();
        assert_eq!(Vec::from_iter(kept.lists().keys()), [&down]);
    }
}
