//! Encodes join grants without serializing every member again for each of them.
//!
//! A grant lists all members and their leases, so the work for all joins grows with the square of
//! the cluster's size. The encoder reduces that work to copying bytes.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::NodeId,
    replicated::view::{ClusterView, Leases, ViewPeer},
};
use overlay_primitives::shared_map::SharedMap;
use serde::Serialize;

use super::{
    join::{JoinGrant, JoinResponse},
    message::ControlMessage as _,
};

/// The position of [`JoinResponse::Joined`] among the variants.
const JOINED: u8 = 0;

/// Keeps the encoded peers and leases of the previous grant.
#[derive(Debug, Default)]
pub struct GrantEncoder {
    peers: EncodedTable<ViewPeer>,
    leases: EncodedTable<Leases>,
}

impl GrantEncoder {
    /// Returns the encoded message [`JoinResponse::Joined`]. It contains no secrets.
    pub fn encode(&mut self, grant: &JoinGrant) -> Vec<u8> {
        let JoinGrant {
            certificate,
            trust,
            cluster,
            index,
            role,
            view,
        } = grant;
        let mut out = vec![JoinResponse::VERSION, JOINED];
        append(&mut out, &(certificate, trust, cluster, index, role));
        let ClusterView {
            cluster,
            version,
            time,
            trust,
            node,
            labels,
            peers,
            networks,
            leases,
            epochs,
            settings,
            rows: _,
        } = view;
        append(&mut out, &(cluster, version, time, trust, node, labels));
        self.peers.append(&mut out, peers);
        append(&mut out, networks);
        self.leases.append(&mut out, leases);
        append(&mut out, &(epochs, settings));
        out
    }
}

fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    out.extend(postcard::to_vec(value).expect("the fields of a grant have an encoding"));
}

#[derive(Debug)]
struct EncodedTable<V> {
    table: SharedMap<NodeId, V>,
    /// The encoded key and value of each entry of `table`.
    entries: BTreeMap<NodeId, Vec<u8>>,
}

impl<V> Default for EncodedTable<V> {
    fn default() -> Self {
        Self {
            table: SharedMap::new(),
            entries: BTreeMap::new(),
        }
    }
}

impl<V: Serialize + PartialEq> EncodedTable<V> {
    /// Appends the encoding of `table`. Only the entries that differ from those of the previous
    /// table are serialized.
    fn append(&mut self, out: &mut Vec<u8>, table: &SharedMap<NodeId, V>) {
        for change in self.table.diff(table) {
            self.entries.remove(change.key);
            if let Some(value) = change.new {
                let entry = self.entries.entry(*change.key).or_default();
                append(entry, &(change.key, value));
            }
        }
        self.table = table.clone();
        append(out, &table.len());
        for entry in self.entries.values() {
            out.extend_from_slice(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        identity::Role,
        member::Availability,
        testing::{self, id},
    };

    use super::*;
    use crate::message;

    #[test]
    fn successive_grants_have_the_ordinary_encoding() {
        let mut encoder = GrantEncoder::default();
        let mut check = |view: &ClusterView| {
            let grant = JoinGrant {
                certificate: vec![7; 300],
                trust: view.trust.clone(),
                cluster: view.cluster,
                index: testing::index(1),
                role: Role::Worker,
                view: view.clone(),
            };
            let encoded = encoder.encode(&grant);
            let expected = message::encode(&JoinResponse::Joined(Box::new(grant)));
            assert_eq!(encoded, *expected.unwrap());
        };
        let mut view = testing::view();
        check(&view);
        // More than 127 entries need a second byte for their number.
        view.peers
            .extend((6..140).map(|n| (id(n), testing::peer(n))));
        view.leases.insert(id(9), testing::leases(9));
        check(&view);
        view.peers.remove(&id(3));
        view.peers.get_mut(&id(2)).unwrap().availability = Availability::Drain;
        view.leases.clear();
        check(&view);
        check(&testing::view());
    }
}
