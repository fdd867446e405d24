//! Finds the endpoints that a validation must cover.

use std::collections::BTreeSet;

use overlay_cluster::{id::NodeId, rows::RowSubject};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    assigned::has_assigned_addresses,
    claims::endpoint_key,
    identity_row,
    row::EndpointAttributes,
    scope::{Scope, Scopes},
};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_service::readiness::EndpointReadiness;

use super::{RemoteEndpoints, pending_validation::Changes};
use crate::{
    attaching::{self, AttachingEndpoints},
    local_endpoints::attributes::{LABELS_GROUP, NAMES_GROUP},
    shared::SharedState,
};

impl RemoteEndpoints {
    /// Returns the endpoints that `changes` affect, and those that compete with them for a MAC
    /// or assigned address.
    pub(crate) fn scopes_of(
        &self,
        shared: &SharedState,
        attaching: &AttachingEndpoints,
        Changes { owners, records }: Changes,
    ) -> Scopes {
        let mut scopes: Scopes = owners.into_iter().map(|it| (it, Scope::All)).collect();
        for (owner, keys) in records {
            let scope = || scope_of_records(shared, attaching, owner, keys);
            scopes.entry(owner).or_insert_with(scope);
        }
        scopes.remove(&shared.view.node);

        let mut rivals = Vec::new();
        for (&owner, scope) in &scopes {
            self.find_rivals(shared, owner, scope, &mut rivals);
        }
        // A rival can have further addresses, for which other endpoints compete.
        while let Some((rival, key)) = rivals.pop() {
            let scope = scopes.entry(rival).or_insert(Scope::Only(BTreeSet::new()));
            if !scope.contains(key) {
                scope.insert(key);
                if has_assigned_addresses(&shared.view, key.0) {
                    self.find_rivals(shared, rival, &Scope::Only([key].into()), &mut rivals);
                }
            }
        }
        scopes
    }

    /// Appends the endpoints of other nodes that compete with those of `owner` in `scope`.
    fn find_rivals(
        &self,
        shared: &SharedState,
        owner: NodeId,
        scope: &Scope,
        rivals: &mut Vec<(NodeId, (Vni, MacAddr))>,
    ) {
        let announced = self.announced_endpoints(shared, owner, scope);
        let endpoints = announced.iter().chain(self.accepted.endpoints_of(&owner));
        let endpoints = endpoints.filter(|it| scope.contains(endpoint_key(it)));
        let (mut keys, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        for endpoint in endpoints {
            keys.insert(endpoint_key(endpoint));
            if has_assigned_addresses(&shared.view, endpoint.vni) {
                addresses.extend(endpoint.ips.iter().map(|it| (endpoint.vni, *it)));
            }
        }
        for key in keys {
            let others = self.mac_claimants(key).filter(|it| *it != owner);
            rivals.extend(others.map(|rival| (rival, key)));
        }
        for (vni, address) in addresses {
            let accepted = self.accepted.rivals(owner, vni, address);
            rivals.extend(accepted.map(|(rival, it)| (rival, endpoint_key(it))));
            let rejected = self.rejections.rivals(owner, vni, address);
            rivals.extend(rejected.map(|it| (it.owner, it.key())));
        }
    }
}

/// Returns the endpoints that the changed records of `owner` describe.
fn scope_of_records(
    shared: &SharedState,
    attaching: &AttachingEndpoints,
    owner: NodeId,
    keys: BTreeSet<RecordKey>,
) -> Scope {
    let (mut endpoints, mut deleted_rows) = (BTreeSet::new(), Vec::new());
    for key in keys {
        match key {
            RecordKey::Endpoint { vni, mac } => {
                endpoints.insert((vni, mac));
            }
            RecordKey::Row(hash) => match shared.gossip.store().get(owner, &key) {
                Some(RecordBody::Row(row)) => {
                    if let RowSubject::Endpoint { vni, mac } = row.key.of {
                        endpoints.insert((vni, mac));
                    }
                }
                _ => deleted_rows.push(hash),
            },
            _ => return Scope::All,
        }
    }
    // A tombstone has only the hash of a row's key. Rows are usually deleted together with their
    // endpoint, so the hash is compared with the keys of the changed endpoints' rows.
    if !deleted_rows.is_empty() {
        let is_attached =
            |it: &(Vni, MacAddr)| deleted_rows.contains(&attaching::row_key(*it).hash());
        endpoints.extend(attaching.of(&owner).filter(is_attached));
        let usual: Vec<_> = endpoints.iter().copied().flat_map(usual_rows).collect();
        if !deleted_rows.iter().all(|it| usual.contains(it)) {
            return Scope::All;
        }
    }
    Scope::Only(endpoints)
}

/// Returns the key hashes of the rows that an endpoint has unless its attributes are large.
fn usual_rows((vni, mac): (Vni, MacAddr)) -> [[u8; 16]; 5] {
    [
        attaching::row_key((vni, mac)).hash(),
        EndpointAttributes::key(vni, mac, LABELS_GROUP, 0).hash(),
        EndpointAttributes::key(vni, mac, NAMES_GROUP, 0).hash(),
        EndpointReadiness::key((vni, mac), 0).hash(),
        identity_row::row_key((vni, mac), 0).hash(),
    ]
}
