//! Tracks the claims to floating addresses, and ranks them.
//!
//! A node claims an address while one of its allowed endpoints has that address on its interface.
//! A new claim gets a higher *term* than every claim that the node knows, so the newest claim wins
//! without synchronized clocks. A gratuitous ARP renews a claim that is no longer the newest.
//! A claim from an unreachable host loses against all others.
//!
//! The health checks for service backends decide whether a claim's host is reachable. Gossip cannot
//! decide that, because it also reports a host as down while only its agent restarts.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_cluster::{
    id::NodeId,
    network::floating::{ClusterFloating, FloatingAttributes, all_floating},
    rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject, RowValue, log::Rows},
};
use overlay_dataplane::routing::FloatingClaim;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

/// The value of a claim's row. The row's subject is the endpoint, and its name is the address.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ClaimAttributes {
    term: u64,
}

impl RowValue for ClaimAttributes {
    const KIND: &'static str = "floating claim";
}

impl NodeRowValue for ClaimAttributes {}

/// Returns the row with which a node gossips `claim`.
pub fn to_row(claim: &FloatingClaim) -> NodeRow {
    let &FloatingClaim { vni, mac, term, .. } = claim;
    let subject = RowSubject::Endpoint { vni, mac };
    NodeRow {
        key: RowKey::new::<ClaimAttributes>(subject, &claim.address.to_string()),
        fields: RowFields::from_value(&ClaimAttributes { term }),
    }
}

/// Decodes a row that `node` has gossiped. Returns `None` if the row is not a claim.
pub fn from_row(node: NodeId, row: &NodeRow) -> Option<FloatingClaim> {
    let ClaimAttributes { term } = row.read()?;
    let RowSubject::Endpoint { vni, mac } = row.key.of else {
        return None;
    };
    Some(FloatingClaim {
        vni,
        address: row.key.name.parse().ok()?,
        node,
        mac,
        term,
    })
}

/// A floating address on the interface of a local endpoint.
pub type Assignment = (Vni, IpAddr, MacAddr);

const fn assignment(claim: &FloatingClaim) -> Assignment {
    (claim.vni, claim.address, claim.mac)
}

/// The floating addresses in a node's view, and the claims to them.
#[derive(Debug, Default)]
pub struct FloatingClaims {
    all: Vec<ClusterFloating>,
    /// The position in `all` of each address.
    by_address: BTreeMap<(Vni, IpAddr), usize>,
    pub local: Vec<FloatingClaim>,
    /// The valid claims of other nodes.
    pub remote: Vec<FloatingClaim>,
    /// The claims that the previous agent process knew. They count as allowed while the labels and
    /// aliases of their endpoints may still be unknown.
    pub restored: Vec<FloatingClaim>,
}

impl FloatingClaims {
    /// Updates the floating addresses from `rows`. Returns whether they have changed.
    pub fn sync_with_rows(&mut self, rows: &Rows) -> bool {
        let all: Vec<_> = all_floating(rows).collect();
        if all == self.all {
            return false;
        }
        let mut restored = std::mem::take(&mut self.restored);
        restored.retain(|claim| {
            let known = self.by_address.get(&(claim.vni, claim.address));
            known.is_some_and(|position| all.contains(&self.all[*position]))
        });
        self.restored = restored;
        self.by_address.clear();
        for (position, floating) in all.iter().enumerate() {
            let addresses = floating.attributes.addresses.iter();
            self.by_address
                .extend(addresses.map(|it| ((floating.network, *it), position)));
        }
        self.all = all;
        true
    }

    pub fn all(&self) -> &[ClusterFloating] {
        &self.all
    }

    /// Whether there is neither a floating address nor a claim that this node must withdraw.
    pub const fn is_empty(&self) -> bool {
        self.all.is_empty() && self.local.is_empty()
    }

    pub fn attributes(&self, vni: Vni, address: IpAddr) -> Option<&FloatingAttributes> {
        Some(&self.all[*self.by_address.get(&(vni, address))?].attributes)
    }

    /// Makes the local claims match `assigned`. The claims in `announced` get a new term. Returns
    /// the new or renewed claims, and the withdrawn ones.
    pub fn set_local(
        &mut self,
        node: NodeId,
        assigned: &BTreeSet<Assignment>,
        announced: &BTreeSet<Assignment>,
    ) -> (Vec<FloatingClaim>, Vec<FloatingClaim>) {
        let renewed: BTreeSet<_> = announced.intersection(assigned).collect();
        self.local.retain(|it| !renewed.contains(&assignment(it)));
        let mut new = Vec::new();
        for &(vni, address, mac) in assigned {
            if self
                .local
                .iter()
                .any(|it| assignment(it) == (vni, address, mac))
            {
                continue;
            }
            let known = self.local.iter().chain(&self.remote);
            let rivals = known.filter(|it| (it.vni, it.address) == (vni, address));
            let term = rivals
                .map(|it| it.term)
                .max()
                .unwrap_or(0)
                .saturating_add(1);
            new.push(FloatingClaim {
                vni,
                address,
                node,
                mac,
                term,
            });
        }
        let is_gone = |claim: &mut FloatingClaim| !assigned.contains(&assignment(claim));
        let withdrawn = self.local.extract_if(.., is_gone).collect();
        self.local.extend(&new);
        (new, withdrawn)
    }

    /// Whether another claim takes precedence over `claim` while all hosts are reachable.
    pub fn is_outranked(&self, claim: &FloatingClaim) -> bool {
        let rank = |it: &FloatingClaim| (Reverse(it.term), it.node, it.mac);
        let mut all = self.local.iter().chain(&self.remote);
        all.any(|it| (it.vni, it.address) == (claim.vni, claim.address) && rank(it) < rank(claim))
    }

    /// Returns all claims, sorted by network and address. The holder is first among the claims to
    /// an address.
    pub fn ranked(&self, is_reachable: impl Fn(&FloatingClaim) -> bool) -> Vec<FloatingClaim> {
        let all = self.local.iter().chain(&self.remote);
        let all = all.filter(|it| self.by_address.contains_key(&(it.vni, it.address)));
        let mut ranked: Vec<_> = all.copied().collect();
        ranked.sort_by_cached_key(|it| {
            let rank = Reverse((is_reachable(it), it.term));
            (it.vni, it.address, rank, it.node, it.mac)
        });
        ranked.dedup();
        ranked
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        rows::log,
        testing::{BLUE, id, vni},
    };
    use proptest::prelude::*;

    use super::*;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 9, 100));

    fn claim(node: u8, term: u64) -> FloatingClaim {
        FloatingClaim {
            vni: vni(BLUE),
            address: ADDRESS,
            node: id(node),
            mac: MacAddr([2, 0, 0, 0, 0, node]),
            term,
        }
    }

    fn claims() -> FloatingClaims {
        let floating = ClusterFloating {
            network: vni(BLUE),
            name: "vip".into(),
            attributes: FloatingAttributes {
                addresses: vec![ADDRESS],
                ..FloatingAttributes::default()
            },
        };
        let mut rows = Rows::new();
        let write = floating.to_row_write(&rows);
        log::write(&mut rows, 1, write, |_| true).unwrap();
        let mut claims = FloatingClaims::default();
        assert!(claims.sync_with_rows(&rows));
        claims
    }

    #[test]
    fn newest_claim_of_a_reachable_host_wins() {
        let mut claims = claims();
        claims.remote = vec![claim(2, 7)];
        let assigned = [assignment(&claim(1, 0))].into();
        let none = BTreeSet::new();
        assert_eq!(
            claims.set_local(id(1), &assigned, &none),
            (vec![claim(1, 8)], vec![])
        );
        assert_eq!(claims.ranked(|_| true)[0], claim(1, 8));

        claims.remote = vec![claim(2, 9)];
        assert_eq!(claims.set_local(id(1), &assigned, &none), (vec![], vec![]));
        assert_eq!(claims.ranked(|_| true)[0], claim(2, 9));
        assert_eq!(claims.ranked(|it| it.node != id(2))[0], claim(1, 8));

        assert!(claims.is_outranked(&claim(1, 8)));
        assert_eq!(
            claims.set_local(id(1), &assigned, &assigned),
            (vec![claim(1, 10)], vec![])
        );
        assert!(!claims.is_outranked(&claim(1, 10)));

        assert_eq!(
            claims.set_local(id(1), &none, &assigned),
            (vec![], vec![claim(1, 10)])
        );
        assert!(claims.sync_with_rows(&Rows::new()));
        assert_eq!(claims.ranked(|_| true), []);
    }

    proptest! {
        #[test]
        fn all_nodes_select_the_same_holder(terms in proptest::collection::vec(0..3_u64, 1..5)) {
            let all: Vec<_> = (1..).zip(terms).map(|(node, term)| claim(node, term)).collect();
            let holders = all.iter().map(|own| {
                let mut claims = claims();
                claims.local = vec![*own];
                let others = all.iter().filter(|it| *it != own);
                claims.remote = others.filter_map(|it| from_row(it.node, &to_row(it))).collect();
                claims.ranked(|_| true)[0].node
            });
            prop_assert_eq!(holders.collect::<BTreeSet<_>>().len(), 1);
        }
    }
}
