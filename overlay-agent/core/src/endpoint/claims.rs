//! Validates the endpoints that other nodes announce through gossip.
//!
//! A record's signature proves its author, but not that its content is true. The content is checked
//! against the cluster state: the owner must be a member, this node must be allowed to host the
//! network, and each address must be in a block that is leased to the owner. A node therefore
//! cannot take over another node's addresses. If the lease of an accepted address ends, the
//! endpoint keeps the address until another node leases it.
//!
//! MAC addresses are not leased. A default MAC (`02:42:` followed by an IPv4 address) belongs to
//! the endpoint with that IPv4 address. Any other MAC belongs to the endpoint that already has it
//! or, failing that, to the claimant with the lowest peer index.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, mem,
    net::IpAddr,
};

use overlay_ebpf::abi::{MacAddr, Vni};

use super::attach::leases::is_leased;
use super::gateway::{is_gateway_of, placeholder_address};
use crate::{
    cluster::{gossip::record::EndpointRecord, id::NodeId},
    dataplane::copy_on_write::CopyOnWrite,
    replicated::view::ClusterView,
};

/// The accepted endpoints of other nodes.
///
/// If a node's endpoints have not changed, its list is shared with the previous value, because
/// these lists account for much of an agent's memory in a large cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AcceptedEndpoints {
    /// The endpoints of each node, sorted by [`endpoint_key`].
    owners: BTreeMap<NodeId, CopyOnWrite<Vec<EndpointRecord>>>,
    /// The total number of endpoints.
    count: usize,
}

/// Returns the key that identifies an endpoint among the endpoints of its node.
fn endpoint_key(endpoint: &EndpointRecord) -> (Vni, MacAddr) {
    (endpoint.vni, endpoint.mac)
}

impl AcceptedEndpoints {
    /// Builds the set from the endpoints that the previous agent process accepted.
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

    /// Iterates over all endpoints, sorted by owner, VNI and MAC address.
    pub fn endpoints(&self) -> impl Iterator<Item = (&NodeId, &EndpointRecord)> {
        self.owners
            .iter()
            .flat_map(|(owner, endpoints)| endpoints.iter().map(move |endpoint| (owner, endpoint)))
    }

    /// Returns the endpoints of one node, sorted by VNI and MAC address.
    pub fn endpoints_of(&self, owner: &NodeId) -> &[EndpointRecord] {
        self.owners.get(owner).map_or(&[], |it| it.as_slice())
    }

    pub const fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Returns the endpoint of node `owner` with the given VNI and MAC address.
    pub fn get(&self, owner: &NodeId, key: (Vni, MacAddr)) -> Option<&EndpointRecord> {
        let endpoints = self.owners.get(owner)?;
        let found = endpoints.binary_search_by_key(&key, endpoint_key).ok()?;
        endpoints.get(found)
    }

    /// Whether this set already contains the endpoint with `address` among its addresses.
    fn has_address(&self, owner: &NodeId, endpoint: &EndpointRecord, address: IpAddr) -> bool {
        let known = self.get(owner, endpoint_key(endpoint));
        known.is_some_and(|known| known.ips.contains(&address))
    }

    /// Adds endpoints of one owner. If the resulting list equals the owner's list in `previous`,
    /// the two share one allocation.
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

/// Why a remote endpoint was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionReason {
    /// The address is not in a block that is leased to the owner. Either the owner has returned the
    /// block, or it is claiming another node's address.
    NotLeased(IpAddr),
    /// The address is outside the network's subnets or is reserved, like the gateway address.
    NotUsable(IpAddr),
    /// The MAC address is multicast, all zeros, or reserved for services.
    BadMac,
    /// An endpoint on the given node, which may be this node, already has the MAC address.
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

/// Validates the endpoints that other nodes have announced, and returns the accepted and the
/// rejected ones.
///
/// `previous` is the result of the previous call, and `local_macs` holds the MAC addresses of this
/// node's endpoints. This node's own records are skipped. Records of non-members and of unknown
/// networks are skipped instead of rejected, because a record can arrive before the Raft log entry
/// that makes it valid. If one owner has two records for the same VNI and MAC address, the first is
/// used.
pub fn validate_claims(
    view: &ClusterView,
    previous: &AcceptedEndpoints,
    local_macs: &BTreeSet<(Vni, MacAddr)>,
    announced: impl IntoIterator<Item = (NodeId, EndpointRecord)>,
) -> (AcceptedEndpoints, Vec<RejectedEndpoint>) {
    let mut rejected = Vec::new();
    let mut accepted = AcceptedEndpoints::default();
    // The records of one owner are usually adjacent, so they are collected and added together.
    let mut claimed: (NodeId, Vec<EndpointRecord>) = (view.node, Vec::new());
    for (owner, mut endpoint) in announced {
        if owner == view.node || !view.peers.contains_key(&owner) {
            continue;
        }
        let (vni, mac) = (endpoint.vni, endpoint.mac);
        let Some(network) = view.networks.get(&vni) else {
            continue;
        };
        if endpoint.ips[..] == [placeholder_address(mac)] && is_gateway_of(view, &owner, mac) {
            endpoint.ips.clear();
        }
        let bad_mac = !mac.is_for_endpoints();
        let bad_address = endpoint.ips.iter().copied().find_map(|address| {
            let usable = network
                .subnets
                .values()
                .any(|subnet| subnet.is_usable(address));
            match usable {
                false => Some(RejectionReason::NotUsable(address)),
                true if view.is_leased_to(&owner, vni, address) => None,
                // The address is temporarily unleased, because its block is being split or the
                // managers were restored from a backup. The owner will claim it again.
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

/// Whether the endpoint's MAC address is derived from one of its IPv4 addresses.
fn has_default_mac(endpoint: &EndpointRecord) -> bool {
    endpoint.ips.iter().any(|ip| match ip {
        IpAddr::V4(v4) => MacAddr::from_ipv4(v4.octets()) == endpoint.mac,
        IpAddr::V6(_) => false,
    })
}
