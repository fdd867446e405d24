//! Validates the endpoints that other nodes announce through gossip.
//!
//! A record's signature proves its author, but not that its content is true. The content is checked
//! against the cluster state: the owner must be a member, this node must be allowed to host the
//! network, and each address must be in a block that is leased to the owner. A node therefore
//! cannot take over another node's addresses. If the lease of an accepted address ends, the
//! endpoint keeps the address until another node leases it. Only an [assigned](super::assigned)
//! address needs no lease.
//!
//! MAC addresses are not leased. A default MAC ends in an IPv4 address, and belongs to the endpoint
//! with that address. Any other MAC belongs to the endpoint that already has it or, failing that,
//! to the claimant with the lowest peer index.
//!
//! The data plane has one endpoint for each address, and rejects every change while it has two. A
//! local endpoint therefore keeps its addresses, and [`superseded`](super::superseded) decides
//! between the records of one node.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::EndpointRecord;
use overlay_policy::link_scope::link_local_address;

use super::{
    assigned::{AssignedContext, contest::Contest, has_assigned_addresses, may_skip_lease},
    attach::leases::is_leased,
    gateway::is_gateway_of,
    owner_table::{Indexed, LookupKey, OwnerTable},
    scope::{Scope, Scopes},
};

/// The accepted endpoints of other nodes.
pub type AcceptedEndpoints = OwnerTable<EndpointRecord>;

impl Indexed for EndpointRecord {
    fn lookup_keys(&self) -> impl Iterator<Item = LookupKey<'_>> {
        let addresses = self.ips.iter().map(|it| LookupKey::Address(self.vni, *it));
        let name = (!self.name.is_empty()).then(|| LookupKey::Name(self.vni, &self.name));
        let mac = LookupKey::Mac(self.vni, self.mac);
        addresses.chain(name).chain([mac])
    }
}

/// The MAC and IP addresses of this node's endpoints, which no remote endpoint may have.
#[derive(Debug, Default)]
pub struct LocalClaims {
    pub macs: BTreeSet<(Vni, MacAddr)>,
    pub addresses: BTreeSet<(Vni, IpAddr)>,
}

impl<'a> FromIterator<&'a LocalEndpoint> for LocalClaims {
    fn from_iter<I: IntoIterator<Item = &'a LocalEndpoint>>(endpoints: I) -> Self {
        let mut claims = Self::default();
        for endpoint in endpoints {
            claims.macs.insert((endpoint.vni, endpoint.mac));
            let addresses = endpoint.addresses.iter();
            (claims.addresses).extend(addresses.map(|(address, _)| (endpoint.vni, *address)));
        }
        claims
    }
}

/// Returns the key that identifies an endpoint among the endpoints of its node.
pub const fn endpoint_key(endpoint: &EndpointRecord) -> (Vni, MacAddr) {
    (endpoint.vni, endpoint.mac)
}

fn find(endpoints: &[EndpointRecord], key: (Vni, MacAddr)) -> Option<&EndpointRecord> {
    endpoints.get(endpoints.binary_search_by_key(&key, endpoint_key).ok()?)
}

/// Sorts the endpoints of one node. Of two with the same key, the first is kept.
fn sorted(mut endpoints: Vec<EndpointRecord>) -> Vec<EndpointRecord> {
    endpoints.sort_by_key(endpoint_key);
    endpoints.dedup_by_key(|endpoint| endpoint_key(endpoint));
    endpoints
}

fn group_by_owner(
    endpoints: impl IntoIterator<Item = (NodeId, EndpointRecord)>,
) -> BTreeMap<NodeId, Vec<EndpointRecord>> {
    let mut owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (owner, endpoint) in endpoints {
        owners.entry(owner).or_default().push(endpoint);
    }
    owners
}

impl AcceptedEndpoints {
    /// Builds the set from the endpoints that the previous agent process accepted.
    pub fn from_restored(endpoints: Vec<(NodeId, EndpointRecord)>) -> Self {
        let mut accepted = Self::default();
        for (owner, endpoints) in group_by_owner(endpoints) {
            accepted.set(owner, sorted(endpoints));
        }
        accepted
    }

    /// Iterates over all endpoints, sorted by owner, VNI and MAC address.
    pub fn endpoints(&self) -> impl Iterator<Item = (&NodeId, &EndpointRecord)> {
        self.iter()
    }

    /// Returns the endpoints of one node, sorted by VNI and MAC address.
    pub fn endpoints_of(&self, owner: &NodeId) -> &[EndpointRecord] {
        self.items_of(owner)
    }

    /// Returns the endpoint of node `owner` with the given VNI and MAC address.
    pub fn get(&self, owner: &NodeId, key: (Vni, MacAddr)) -> Option<&EndpointRecord> {
        find(self.items_of(owner), key)
    }

    /// Iterates over the nodes that have an endpoint with the given VNI and MAC address. Outside a
    /// validation, there is at most one.
    pub fn holders(&self, key: (Vni, MacAddr)) -> impl Iterator<Item = NodeId> {
        let candidates = self.candidates(LookupKey::Mac(key.0, key.1));
        candidates.filter_map(move |(owner, endpoints)| find(endpoints, key).map(|_| *owner))
    }

    /// Returns the endpoint that has `address` in network `vni`, and its node.
    pub fn by_address(&self, vni: Vni, address: IpAddr) -> Option<(&NodeId, &EndpointRecord)> {
        let mut candidates = self.candidates(LookupKey::Address(vni, address));
        candidates.find_map(|(owner, endpoints)| {
            let has_address = |it: &&EndpointRecord| it.vni == vni && it.ips.contains(&address);
            Some((owner, endpoints.iter().find(has_address)?))
        })
    }

    /// Iterates over the endpoints that have `address` in network `vni`, except those of `owner`.
    pub fn rivals(
        &self,
        owner: NodeId,
        vni: Vni,
        address: IpAddr,
    ) -> impl Iterator<Item = (NodeId, &EndpointRecord)> {
        let candidates = self.candidates(LookupKey::Address(vni, address));
        let others = candidates.filter(move |(node, _)| **node != owner);
        others.filter_map(move |(node, endpoints)| {
            let has_address = |it: &&EndpointRecord| it.vni == vni && it.ips.contains(&address);
            Some((*node, endpoints.iter().find(has_address)?))
        })
    }

    /// Replaces the endpoints in `scopes` with the valid ones that `announced` returns for each
    /// scope, and returns the rejected ones.
    ///
    /// If an endpoint is in a scope, so must be all that compete for its MAC or assigned addresses.
    /// The result is then the same as that of validating all endpoints.
    ///
    /// This node's own records are skipped. Records of non-members and of unknown networks are
    /// skipped instead of rejected, because a record can arrive before the Raft log entry that makes
    /// it valid. If one owner has two records for the same VNI and MAC address, the first is used.
    pub fn revalidate(
        &mut self,
        view: &ClusterView,
        local: &LocalClaims,
        context: AssignedContext<'_>,
        scopes: &Scopes,
        mut announced: impl FnMut(NodeId, &Scope) -> Vec<EndpointRecord>,
    ) -> Vec<RejectedEndpoint> {
        let before = self.clone();
        let previous = |owner: &NodeId, key: (Vni, MacAddr)| before.get(owner, key);
        let contest = Contest {
            view,
            absences: context.absences,
            previous: &before,
        };
        let mut rejected = Vec::new();
        for (&owner, scope) in scopes {
            let mut endpoints = sorted(announced(owner, scope));
            let is_other_member = owner != view.node && view.peers.contains_key(&owner);
            endpoints.retain(|it| is_other_member && view.networks.contains_key(&it.vni));
            endpoints.retain_mut(|endpoint| {
                let (vni, mac) = endpoint_key(endpoint);
                // An ingress-only gateway is announced with a placeholder address.
                if is_gateway_of(view, &owner, mac) && endpoint.ips[..] == [link_local_address(mac)]
                {
                    endpoint.ips = Default::default();
                }
                let is_local = |it: &&IpAddr| local.addresses.contains(&(vni, **it));
                let check = |previous| check_endpoint(view, context, &owner, endpoint, previous);
                let checked = match endpoint.ips.iter().find(is_local) {
                    Some(&address) if has_assigned_addresses(view, vni) => {
                        check(None).and(Err(contest.reason(owner, address, view.node)))
                    }
                    Some(&address) => check(None).and(Err(RejectionReason::AddressTaken(address))),
                    None => check(previous(&owner, (vni, mac))),
                };
                let Err(reason) = checked else {
                    return true;
                };
                rejected.push(RejectedEndpoint {
                    owner,
                    vni,
                    mac,
                    reason,
                });
                false
            });
            let known = self.items_of(&owner).iter();
            let kept = known.filter(|it| !scope.contains(endpoint_key(it)));
            endpoints.extend(kept.cloned());
            self.set(owner, endpoints);
        }

        // The addresses are decided first, so that the loser of an address cannot win its MAC.
        let lost_address = |all: &Self, owner, it: &EndpointRecord| contest.defeat(all, owner, it);
        rejected.extend(self.reject(scopes, lost_address));
        rejected.extend(self.reject(scopes, |all, owner, endpoint| {
            let key = endpoint_key(endpoint);
            let rank = |claimant: &NodeId| {
                let record = all.get(claimant, key);
                let default = record.is_some_and(|it| has_default_mac(view, claimant, it));
                let held = previous(claimant, key).is_some();
                (!default, !held, view.peers.get(claimant).map(|it| it.index))
            };
            let winner = all.holders(key).filter(|_| !local.macs.contains(&key));
            let winner = winner.reduce(|a, b| std::cmp::min_by_key(a, b, rank));
            let holder = winner.unwrap_or(view.node);
            (holder != owner).then(|| {
                // A rejected endpoint loses its right to an unleased address.
                let fault = check_endpoint(view, context, &owner, endpoint, None).err();
                fault.unwrap_or(RejectionReason::MacTaken(holder))
            })
        }));
        rejected
    }

    /// Removes and returns the endpoints in `scopes` for which `fault` returns a reason. Every call
    /// of `fault` sees the table as it was before the first removal.
    fn reject(
        &mut self,
        scopes: &Scopes,
        fault: impl Fn(&Self, NodeId, &EndpointRecord) -> Option<RejectionReason>,
    ) -> Vec<RejectedEndpoint> {
        let mut losers = Vec::new();
        for (&owner, scope) in scopes {
            let endpoints = self.items_of(&owner).iter();
            for endpoint in endpoints.filter(|it| scope.contains(endpoint_key(it))) {
                losers.extend(fault(self, owner, endpoint).map(|reason| RejectedEndpoint {
                    owner,
                    vni: endpoint.vni,
                    mac: endpoint.mac,
                    reason,
                }));
            }
        }
        for lost in losers.chunk_by(|a, b| a.owner == b.owner) {
            let mut endpoints = self.items_of(&lost[0].owner).to_vec();
            endpoints.retain(|it| {
                let found = lost.binary_search_by_key(&endpoint_key(it), RejectedEndpoint::key);
                found.is_err()
            });
            self.set(lost[0].owner, endpoints);
        }
        losers
    }
}

/// An endpoint that another node has published and this node does not accept.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RejectedEndpoint {
    pub owner: NodeId,
    pub vni: Vni,
    pub mac: MacAddr,
    pub reason: RejectionReason,
}

impl RejectedEndpoint {
    pub const fn key(&self) -> (Vni, MacAddr) {
        (self.vni, self.mac)
    }
}

/// Why a remote endpoint was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
    /// An endpoint on this node has the address although the owner holds its lease. A restore from
    /// a backup can cause this.
    AddressTaken(IpAddr),
    /// An endpoint on the given node, which may be this node, has won the assigned address.
    AddressUsed(IpAddr, NodeId),
    /// The owner is absent, and another endpoint has the assigned address. This is not a problem.
    Replaced(IpAddr),
}

impl RejectionReason {
    /// Returns the address that the rejected endpoint has lost to another endpoint.
    pub const fn lost_address(self) -> Option<IpAddr> {
        match self {
            Self::AddressTaken(it) | Self::AddressUsed(it, _) | Self::Replaced(it) => Some(it),
            Self::NotLeased(_) | Self::NotUsable(_) | Self::BadMac | Self::MacTaken(_) => None,
        }
    }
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
            RejectionReason::AddressTaken(address) => {
                write!(f, "an endpoint on this node also has the address {address}")
            }
            RejectionReason::AddressUsed(address, user) => {
                write!(
                    f,
                    "an endpoint on node {user} also has the address {address}"
                )
            }
            RejectionReason::Replaced(address) => {
                write!(f, "that node is down, and another endpoint has {address}")
            }
        }
    }
}

/// Validates the endpoints of all nodes, and returns the accepted and the rejected ones. `previous`
/// is the result of the previous call. See [`AcceptedEndpoints::revalidate`].
#[cfg(any(test, feature = "testing"))]
pub fn validate_claims(
    view: &ClusterView,
    previous: &AcceptedEndpoints,
    local: &LocalClaims,
    announced: impl IntoIterator<Item = (NodeId, EndpointRecord)>,
) -> (AcceptedEndpoints, Vec<RejectedEndpoint>) {
    let mut announced = group_by_owner(announced);
    let owners = announced.keys().chain(previous.lists().keys());
    let scopes: Scopes = owners.map(|it| (*it, Scope::All)).collect();
    let mut accepted = previous.clone();
    let announced = |owner: NodeId, _: &Scope| announced.remove(&owner).unwrap_or_default();
    let context = AssignedContext {
        services: &overlay_service::index::ServiceIndex::default().for_rows(&view.rows),
        absences: &super::assigned::absence::Absences::default(),
    };
    let rejected = accepted.revalidate(view, local, context, &scopes, announced);
    (accepted, rejected)
}

/// Checks the addresses of an endpoint in a known network. `previous` is the endpoint as it was last
/// accepted. It does not affect the reason for a rejection, so the next check gives the same reason.
fn check_endpoint(
    view: &ClusterView,
    context: AssignedContext<'_>,
    owner: &NodeId,
    endpoint: &EndpointRecord,
    previous: Option<&EndpointRecord>,
) -> Result<(), RejectionReason> {
    let network = &view.networks[&endpoint.vni];
    let address_faults =
        endpoint
            .ips
            .iter()
            .filter_map(|&address| match network.is_usable(address) {
                false => Some(RejectionReason::NotUsable(address)),
                true if view.is_leased_to(owner, endpoint.vni, address) => None,
                true if !may_skip_lease(view, owner, endpoint.vni) => {
                    Some(RejectionReason::NotLeased(address))
                }
                true => (context.is_virtual(view, endpoint.vni, address))
                    .then_some(RejectionReason::NotUsable(address)),
            });
    let mac_fault = (!endpoint.mac.is_for_endpoints()).then_some(RejectionReason::BadMac);
    let faults: Vec<_> = address_faults.chain(mac_fault).collect();
    // An address is temporarily unleased if its block is being split or the managers were restored
    // from a backup. The owner will claim it again.
    let is_temporary = |fault: &RejectionReason| match fault {
        RejectionReason::NotLeased(address) => {
            previous.is_some_and(|it| it.ips.contains(address))
                && !is_leased(view, endpoint.vni, *address)
        }
        _ => false,
    };
    match faults.iter().all(is_temporary) {
        true => Ok(()),
        false => Err(faults[0]),
    }
}

/// Whether the endpoint's MAC address is derived from one of its IPv4 addresses. An assigned address
/// counts only with its lease, because `owner` could otherwise choose one that matches any MAC.
fn has_default_mac(view: &ClusterView, owner: &NodeId, endpoint: &EndpointRecord) -> bool {
    let vni = endpoint.vni;
    let counts = |ip| !has_assigned_addresses(view, vni) || view.is_leased_to(owner, vni, ip);
    endpoint.ips.iter().any(|ip| match ip {
        IpAddr::V4(v4) => endpoint.mac.0[2..] == v4.octets() && counts(*ip),
        IpAddr::V6(_) => false,
    })
}
