//! Which endpoints of other nodes are accepted.
//!
//! A record's signature proves who wrote it, not that its content is true. The managers' log
//! decides about the content: the owner is a member, this node may host the network, and each
//! address is in a block that the log leased to the owner. So no node can take another node's
//! addresses. An endpoint keeps an address that is leased to nobody any more until somebody leases it.
//!
//! MACs are not leased. The default MAC, `02:42:` and an IPv4 address, belongs to the endpoint with
//! that address. Any other MAC belongs to the endpoint that already has it, and otherwise to the
//! claimant with the lowest peer index.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, mem,
    net::IpAddr,
};

use overlay_ebpf::abi::{MacAddr, Vni};

use super::attach::leases::is_leased;
use crate::{
    cluster::{gossip::record::EndpointRecord, id::NodeId},
    dataplane::copy_on_write::CopyOnWrite,
    replicated::view::ClusterView,
};

/// The accepted endpoints of other nodes. An owner whose endpoints have not changed shares its list
/// with the previous value, because these lists are much of an agent's memory in a large cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AcceptedEndpoints {
    /// Endpoints by owner. Those of one owner ascend by [`endpoint_key`].
    owners: BTreeMap<NodeId, CopyOnWrite<Vec<EndpointRecord>>>,
    /// Endpoints of all owners.
    count: usize,
}

/// The key of an endpoint among all endpoints of its owner.
fn endpoint_key(endpoint: &EndpointRecord) -> (Vni, MacAddr) {
    (endpoint.vni, endpoint.mac)
}

impl AcceptedEndpoints {
    /// The endpoints that an earlier agent accepted.
    pub fn from_restored(endpoints: &[(NodeId, EndpointRecord)]) -> Self {
        let mut owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (owner, endpoint) in endpoints {
            owners.entry(*owner).or_default().push(endpoint.clone());
        }
        let mut accepted = Self::default();
        for (owner, endpoints) in owners {
            accepted.add(owner, endpoints, &Self::default());
        }
        accepted
    }

    /// All endpoints, ascending by owner, network and MAC.
    pub fn endpoints(&self) -> impl Iterator<Item = (&NodeId, &EndpointRecord)> {
        self.owners
            .iter()
            .flat_map(|(owner, endpoints)| endpoints.iter().map(move |endpoint| (owner, endpoint)))
    }

    pub const fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// The endpoint of an owner with this MAC in a network.
    pub fn get(&self, owner: &NodeId, key: (Vni, MacAddr)) -> Option<&EndpointRecord> {
        let endpoints = self.owners.get(owner)?;
        let found = endpoints.binary_search_by_key(&key, endpoint_key).ok()?;
        endpoints.get(found)
    }

    /// Whether the endpoint had this address before.
    fn has_address(&self, owner: &NodeId, endpoint: &EndpointRecord, address: IpAddr) -> bool {
        let known = self.get(owner, endpoint_key(endpoint));
        known.is_some_and(|known| known.ips.contains(&address))
    }

    /// Adds the endpoints of one owner, and shares the list in `before` if it is equal.
    fn add(&mut self, owner: NodeId, mut endpoints: Vec<EndpointRecord>, previous: &Self) {
        if endpoints.is_empty() {
            return;
        }
        if let Some(others) = self.owners.get(&owner) {
            self.count -= others.len();
            endpoints.splice(0..0, others.iter().cloned());
        }
        endpoints.sort_by_key(endpoint_key);
        endpoints.dedup_by_key(|endpoint| endpoint_key(endpoint));
        let same = previous
            .owners
            .get(&owner)
            .filter(|known| ***known == endpoints);
        let list = same.cloned().unwrap_or_else(|| {
            endpoints.shrink_to_fit();
            endpoints.into()
        });
        self.count += list.len();
        self.owners.insert(owner, list);
    }

    fn remove(&mut self, owner: &NodeId, key: (Vni, MacAddr)) {
        if let Some(endpoints) = self.owners.get_mut(owner) {
            let previous = endpoints.len();
            endpoints.retain(|endpoint| endpoint_key(endpoint) != key);
            self.count -= previous - endpoints.len();
            if endpoints.is_empty() {
                self.owners.remove(owner);
            }
        }
    }
}

/// An endpoint that another node has published and this node does not accept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedEndpoint {
    pub owner: NodeId,
    pub vni: Vni,
    pub mac: MacAddr,
    pub reason: RejectionReason,
}

/// Why an endpoint is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionReason {
    /// The log leases no block with this address to the owner: the owner has returned the block, or
    /// claims an address of another node.
    NotLeased(IpAddr),
    /// An address that no endpoint may have.
    NotUsable(IpAddr),
    /// A group address, all zeros, or that of services.
    BadMac,
    /// An endpoint of this node or of another one has the MAC.
    MacTaken(NodeId),
}

impl fmt::Display for RejectedEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            owner,
            vni,
            mac,
            reason,
        } = self;
        write!(
            f,
            "node {owner} announced endpoint {mac} in network {vni}, but "
        )?;
        match reason {
            RejectionReason::NotLeased(address) => {
                write!(f, "{address} is not leased to that node")
            }
            RejectionReason::NotUsable(address) => {
                write!(f, "{address} is not a valid endpoint address")
            }
            RejectionReason::BadMac => f.write_str("the MAC address is not valid for an endpoint"),
            RejectionReason::MacTaken(holder) => {
                write!(f, "node {holder} already has that MAC address")
            }
        }
    }
}

/// Decides which endpoints that other nodes have published are accepted.
///
/// `before` is the result of the previous call, and `own` holds the MACs of this node's endpoints.
/// Records of this node, of nodes that are not members and of networks that the view lacks are
/// skipped and not rejected, because a record can arrive before the log entry that makes it valid.
/// Of two records of one owner for the same network and MAC, the first counts.
pub fn validate_claims(
    view: &ClusterView,
    previous: &AcceptedEndpoints,
    local_macs: &BTreeSet<(Vni, MacAddr)>,
    announced: impl IntoIterator<Item = (NodeId, EndpointRecord)>,
) -> (AcceptedEndpoints, Vec<RejectedEndpoint>) {
    let mut rejected = Vec::new();
    let mut accepted = AcceptedEndpoints::default();
    // Records of one owner mostly follow each other, so they are added together.
    let mut claimed: (NodeId, Vec<EndpointRecord>) = (view.node, Vec::new());
    for (owner, endpoint) in announced {
        if owner == view.node || !view.peers.contains_key(&owner) {
            continue;
        }
        let (vni, mac) = (endpoint.vni, endpoint.mac);
        let Some(network) = view.networks.get(&vni) else {
            continue;
        };
        let bad_mac = !mac.is_for_endpoints();
        let bad_address = endpoint.ips.iter().copied().find_map(|address| {
            let usable = network
                .subnets
                .values()
                .any(|subnet| subnet.is_usable(address));
            match usable {
                false => Some(RejectionReason::NotUsable(address)),
                true if view.is_leased_to(&owner, vni, address) => None,
                // Its block is being split, or the managers were restored: it claims the address anew.
                true if previous.has_address(&owner, &endpoint, address)
                    && !is_leased(view, vni, address) =>
                {
                    None
                }
                true => Some(RejectionReason::NotLeased(address)),
            }
        });
        if let Some(reason) = bad_address.or(bad_mac.then_some(RejectionReason::BadMac)) {
            rejected.push(RejectedEndpoint {
                owner,
                vni,
                mac,
                reason,
            });
            continue;
        }
        if claimed.0 != owner {
            let (owner, endpoints) = mem::replace(&mut claimed, (owner, Vec::new()));
            accepted.add(owner, endpoints, previous);
        }
        claimed.1.push(endpoint);
    }
    let (owner, endpoints) = claimed;
    accepted.add(owner, endpoints, previous);

    let mut claims = Vec::with_capacity(accepted.len());
    claims.extend(
        accepted
            .endpoints()
            .map(|(owner, endpoint)| (endpoint_key(endpoint), owner)),
    );
    claims.sort_unstable();
    let index = |owner: &NodeId| view.peers.get(owner).map(|peer| peer.index);
    let mut lost = Vec::new();
    for claimants in claims.chunk_by(|one, other| one.0 == other.0) {
        let key = claimants[0].0;
        let is_local = local_macs.contains(&key);
        if claimants.len() == 1 && !is_local {
            continue;
        }
        let owners = claimants.iter().map(|(_, owner)| **owner);
        let winner = owners.clone().filter(|_| !is_local).min_by_key(|owner| {
            let default = accepted.get(owner, key).is_some_and(has_default_mac);
            let held = previous.get(owner, key).is_some();
            (!default, !held, index(owner))
        });
        let holder = winner.unwrap_or(view.node);
        lost.extend(
            owners
                .filter(|owner| *owner != holder)
                .map(|owner| RejectedEndpoint {
                    owner,
                    vni: key.0,
                    mac: key.1,
                    reason: RejectionReason::MacTaken(holder),
                }),
        );
    }
    for rejected in &lost {
        accepted.remove(&rejected.owner, (rejected.vni, rejected.mac));
    }
    rejected.extend(lost);
    (accepted, rejected)
}

/// Whether the MAC is made from an address of the endpoint.
fn has_default_mac(endpoint: &EndpointRecord) -> bool {
    endpoint.ips.iter().any(|ip| match ip {
        IpAddr::V4(v4) => MacAddr::from_ipv4(v4.octets()) == endpoint.mac,
        IpAddr::V6(_) => false,
    })
}
