//! The cluster's networks in the replicated state: their names, VNIs, subnets and attachment
//! policies.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::{
    address::{
        family::{Family, nets_overlap},
        subnet::{Subnet, SubnetError, SubnetRequest},
    },
    diagnostic::REMEDY,
    time::Timestamp,
};
use serde::{Deserialize, Serialize};

use super::{
    growth::GrowthError,
    rules::{Rule, RuleSubject},
    vnis::{VniAllocator, VniError},
};
use crate::{
    log::settings::{SettingsError, check_mtu},
    names::{Labels, NetworkName, NodeName},
};

/// The parameters for creating a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRequest {
    pub name: NetworkName,
    /// The VNI to use. If `None`, the cluster allocates one.
    pub vni: Option<Vni>,
    pub encrypted: bool,
    /// Whether users may attach endpoints manually. If `false`, only an orchestrator may attach
    /// them.
    pub attachable: bool,
    /// Broadcast and multicast reach every node with an endpoint (head-end replication).
    pub replicate: bool,
    /// The largest inner IP packet in bytes. If `None`, the cluster's MTU policy applies.
    pub mtu: Option<u32>,
    /// One subnet, or one IPv4 and one IPv6 subnet. The leader records further subnets in the labels.
    pub subnets: Vec<SubnetRequest>,
    pub rules: Vec<Rule>,
    pub labels: Labels,
}

/// A network as stored in the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetwork {
    pub name: NetworkName,
    pub vni: Vni,
    pub encrypted: bool,
    pub attachable: bool,
    pub replicate: bool,
    pub mtu: Option<u32>,
    /// The initial subnets. [`Self::all_subnets`] also has those that were added later.
    pub subnets: BTreeMap<Family, Subnet>,
    pub rules: Vec<Rule>,
    pub labels: Labels,
    pub created: Timestamp,
}

/// Why a change to the cluster's networks is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum NetworkError {
    /// No network has this VNI.
    #[error("no network has VNI {0}{REMEDY}list the networks with `overlay network ls`")]
    Unknown(Vni),
    /// Another network already has this name.
    #[error(
        "network {name} already exists (VNI {holder}){REMEDY}choose another name that differs in \
         more than letter case"
    )]
    NameTaken { name: NetworkName, holder: Vni },
    /// The VNI is not available.
    #[error(transparent)]
    Vni(#[from] VniError),
    /// A subnet is not valid.
    #[error(transparent)]
    Subnet(#[from] SubnetError),
    /// The network has no subnet, or two of one family.
    #[error(
        "network {name} has no subnet, or has two subnets of the same IP family{REMEDY}specify \
         one IPv4 subnet, one IPv6 subnet, or one of each"
    )]
    Subnets { name: NetworkName },
    /// The subnet overlaps a subnet of another network.
    #[error(
        "subnet {subnet} overlaps {other} of network {holder}{REMEDY}choose another subnet, or \
         remove that network"
    )]
    Overlap {
        subnet: IpNet,
        other: IpNet,
        holder: NetworkName,
    },
    /// The subnet contains a node's underlay address, which would become unreachable from the
    /// network.
    #[error(
        "subnet {subnet} contains {address}, the address of node {holder}{REMEDY}choose another \
         subnet"
    )]
    HidesNode {
        subnet: IpNet,
        address: IpAddr,
        holder: NodeName,
    },
    /// A node's underlay address is inside the subnet of an existing network.
    #[error(
        "address {address} is within {subnet} of network {holder}{REMEDY}advertise another \
         address, or remove that network"
    )]
    HiddenNode {
        address: IpAddr,
        subnet: IpNet,
        holder: NetworkName,
    },
    /// The MTU is out of range.
    #[error(transparent)]
    Mtu(#[from] SettingsError),
    /// The network has more rules than allowed.
    #[error("the network has {given} constraints, but the limit is {max}{REMEDY}specify fewer \
         constraints", max = ClusterNetwork::MAX_RULES)]
    TooManyRules { given: usize },
    /// The cluster has reached its limit of networks.
    #[error("the cluster has reached the limit of {limit} networks{REMEDY}remove unused networks")]
    Full { limit: usize },
    /// Too many VNIs of removed networks are still waiting for a key epoch to retire.
    #[error(
        "{limit} removed networks are still waiting for a key epoch to be retired{REMEDY}run \
         `overlay keys rotate --wait` first"
    )]
    TooManyClosing { limit: usize },
    /// The network still has endpoints.
    #[error("network {name} still has attached endpoints ({endpoints}){REMEDY}detach them first")]
    HasEndpoints { name: NetworkName, endpoints: u32 },
    /// Nodes still hold addresses of the network.
    #[error(
        "nodes still hold {blocks} address blocks of network {name}, but the command allows \
         discarding {discarded}{REMEDY}detach the network's endpoints, or specify the number of \
         blocks to discard"
    )]
    HasBlocks {
        name: NetworkName,
        blocks: usize,
        discarded: usize,
    },
    /// The node may not host endpoints of the network.
    #[error(transparent)]
    Attach(#[from] AttachPolicyError),
    /// An edit would give the network invalid labels.
    #[error("cannot change the network's labels: {0}")]
    Labels(String),
    /// The cluster refuses new unencrypted networks.
    #[error(
        "cannot create an unencrypted network, because this cluster requires \
         encryption{REMEDY}add `--opt encrypted`, or run `overlay network require-encryption off` \
         on a manager (for a Swarm network that you have encrypted before, \
         `overlay network forget-encryption NAME`)"
    )]
    EncryptionRequired,
    /// A subnet cannot be added.
    #[error(transparent)]
    Growth(#[from] GrowthError),
}

/// Why an endpoint may not attach.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AttachPolicyError {
    /// The network was created without `--attachable`, so only an orchestrator may attach
    /// endpoints.
    #[error(
        "network {network} is managed and not attachable{REMEDY}attach through the orchestrator \
         that manages the network, or run `overlay network update --attachable {network}`"
    )]
    Managed { network: NetworkName },
    /// The labels of the node or the endpoint do not satisfy a rule.
    #[error(
        "network {network} requires `{rule}`, but the labels of the {subject} do not satisfy \
         that constraint{REMEDY}change the labels, or choose another {subject}",
        subject = rule.subject()
    )]
    Rule { network: NetworkName, rule: Rule },
}

impl ClusterNetwork {
    pub const MAX_RULES: usize = 16;

    /// Checks that a node with these labels may host endpoints of the network.
    pub fn may_host(&self, node: &Labels) -> Result<(), AttachPolicyError> {
        self.check_rules(RuleSubject::Node, node)
    }

    /// Checks that an endpoint may attach, given the labels of its node and its own labels.
    /// `managed` is whether the request comes from an orchestrator.
    pub fn may_attach(
        &self,
        managed: bool,
        node: &Labels,
        endpoint: &Labels,
    ) -> Result<(), AttachPolicyError> {
        if !managed && !self.attachable {
            let network = self.name.clone();
            return Err(AttachPolicyError::Managed { network });
        }
        self.may_host(node)?;
        self.check_rules(RuleSubject::Endpoint, endpoint)
    }

    fn check_rules(&self, subject: RuleSubject, labels: &Labels) -> Result<(), AttachPolicyError> {
        let violated = self
            .rules
            .iter()
            .find(|rule| rule.subject() == subject && !rule.holds(labels));
        match violated {
            None => Ok(()),
            Some(rule) => Err(AttachPolicyError::Rule {
                network: self.name.clone(),
                rule: rule.clone(),
            }),
        }
    }
}

/// All networks, by VNI.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Networks {
    networks: BTreeMap<Vni, ClusterNetwork>,
    vnis: VniAllocator,
}

impl Networks {
    /// Maximum number of networks in a cluster.
    pub const MAX: usize = 4096;
    /// Maximum number of VNIs of removed networks that can be waiting for a key epoch to retire.
    pub const MAX_CLOSING: usize = 65_536;

    pub fn get(&self, vni: Vni) -> Result<&ClusterNetwork, NetworkError> {
        self.networks.get(&vni).ok_or(NetworkError::Unknown(vni))
    }

    pub fn iter(&self) -> impl Iterator<Item = &ClusterNetwork> {
        self.networks.values()
    }

    pub fn by_name(&self, name: &NetworkName) -> Option<&ClusterNetwork> {
        self.networks.values().find(|network| network.name == *name)
    }

    /// The subnets of all networks, which a new subnet must not overlap.
    pub fn subnets(&self) -> impl Iterator<Item = (&ClusterNetwork, Subnet)> {
        let networks = self.networks.values();
        networks.flat_map(|network| network.all_subnets().map(move |subnet| (network, subnet)))
    }

    /// Returns the VNIs of removed networks that cannot be reused yet.
    pub fn closing(&self) -> impl Iterator<Item = Vni> {
        self.vnis.closing()
    }

    /// Creates a network and returns its VNI. `nodes` holds the underlay addresses of all nodes,
    /// and `vnis` is the configured range for VNI allocation.
    pub fn create<'a>(
        &mut self,
        now: Timestamp,
        request: NetworkRequest,
        nodes: impl IntoIterator<Item = (IpAddr, &'a NodeName)>,
        vnis: (Vni, Vni),
    ) -> Result<Vni, NetworkError> {
        let subnets = self.check_request(&request, nodes)?;
        let vni = match request.vni {
            Some(vni) => {
                let holder = self.networks.get(&vni).map(|network| &network.name);
                self.vnis.allocate_specific(vni, holder)?;
                vni
            }
            None => {
                let networks = &self.networks;
                self.vnis
                    .allocate(vnis, |vni| networks.contains_key(&vni))?
            }
        };
        let network = ClusterNetwork {
            name: request.name,
            vni,
            encrypted: request.encrypted,
            attachable: request.attachable,
            replicate: request.replicate,
            mtu: request.mtu,
            subnets,
            rules: request.rules,
            labels: request.labels,
            created: now,
        };
        self.networks.insert(vni, network);
        Ok(vni)
    }

    /// Replaces the network that has the same VNI with the result of a
    /// [`NetworkEdit`](super::edit::NetworkEdit).
    pub(crate) fn replace(&mut self, edited: ClusterNetwork) {
        self.networks.insert(edited.vni, edited);
    }

    /// Validates everything in `request` except the VNI, and returns the validated subnets.
    fn check_request<'a>(
        &self,
        request: &NetworkRequest,
        nodes: impl IntoIterator<Item = (IpAddr, &'a NodeName)>,
    ) -> Result<BTreeMap<Family, Subnet>, NetworkError> {
        if let Some(holder) = self.by_name(&request.name) {
            return Err(NetworkError::NameTaken {
                name: request.name.clone(),
                holder: holder.vni,
            });
        }
        if self.networks.len() >= Self::MAX {
            return Err(NetworkError::Full { limit: Self::MAX });
        }
        if self.vnis.closing().count() >= Self::MAX_CLOSING {
            let limit = Self::MAX_CLOSING;
            return Err(NetworkError::TooManyClosing { limit });
        }
        if request.rules.len() > ClusterNetwork::MAX_RULES {
            let given = request.rules.len();
            return Err(NetworkError::TooManyRules { given });
        }
        let mut subnets = BTreeMap::new();
        for subnet in &request.subnets {
            let subnet = Subnet::new(subnet)?;
            if let Some(mtu) = request.mtu {
                check_mtu(mtu, subnet.family())?;
            }
            subnets.insert(subnet.family(), subnet);
        }
        if subnets.is_empty() || subnets.len() != request.subnets.len() {
            let name = request.name.clone();
            return Err(NetworkError::Subnets { name });
        }
        let nets = Vec::from_iter(subnets.values().map(Subnet::net));
        self.check_free(&nets, None, nodes)?;
        Ok(subnets)
    }

    /// Checks that `subnets` contain no address of `nodes`, and overlap no network except `own`.
    pub fn check_free<'a>(
        &self,
        subnets: &[IpNet],
        own: Option<Vni>,
        nodes: impl IntoIterator<Item = (IpAddr, &'a NodeName)>,
    ) -> Result<(), NetworkError> {
        for &subnet in subnets {
            let conflict = self.subnets().find(|(holder, other)| {
                Some(holder.vni) != own && nets_overlap(&other.net(), &subnet)
            });
            if let Some((holder, other)) = conflict {
                return Err(NetworkError::Overlap {
                    subnet,
                    other: other.net(),
                    holder: holder.name.clone(),
                });
            }
        }
        for (address, holder) in nodes {
            if let Some(&subnet) = subnets.iter().find(|it| it.contains(&address)) {
                return Err(NetworkError::HidesNode {
                    subnet,
                    address,
                    holder: holder.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that none of a node's underlay addresses is inside the subnet of a network.
    pub fn check_node_addresses(
        &self,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Result<(), NetworkError> {
        for address in addresses {
            let containing = self
                .subnets()
                .find(|(_, subnet)| subnet.net().contains(&address));
            if let Some((holder, subnet)) = containing {
                return Err(NetworkError::HiddenNode {
                    address,
                    subnet: subnet.net(),
                    holder: holder.name.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that a network may be removed. It must have no endpoints, and its number of leased
    /// `blocks` must equal the number that the caller agreed to discard.
    pub fn check_remove(
        &self,
        vni: Vni,
        endpoints: u32,
        blocks: usize,
        discarded: usize,
    ) -> Result<(), NetworkError> {
        let name = self.get(vni)?.name.clone();
        if endpoints > 0 {
            return Err(NetworkError::HasEndpoints { name, endpoints });
        }
        if blocks != discarded {
            return Err(NetworkError::HasBlocks {
                name,
                blocks,
                discarded,
            });
        }
        Ok(())
    }

    /// Removes a network. If the network had leased blocks, its VNI cannot be reused until `epoch`
    /// has retired.
    pub fn remove(&mut self, vni: Vni, had_blocks: bool, epoch: u32) -> Option<ClusterNetwork> {
        let network = self.networks.remove(&vni)?;
        if had_blocks {
            self.vnis.close(vni, epoch);
        }
        Some(network)
    }

    /// Frees the VNIs of removed networks whose epoch has retired. `oldest` is the oldest epoch
    /// that is still live.
    pub fn free_retired(&mut self, oldest: u32) {
        self.vnis.free_retired(oldest);
    }

    pub fn skip_vnis_after_restore(&mut self) {
        self.vnis.skip_after_restore();
    }

    /// Checks the invariants of the networks, and returns a description of the first violation.
    pub fn find_inconsistency(&self) -> Option<String> {
        if self.networks.len() > Self::MAX {
            return Some(format!(
                "there are too many networks ({})",
                self.networks.len()
            ));
        }
        let mut names = std::collections::BTreeSet::new();
        let mut subnets: Vec<(u128, u128, Family, &ClusterNetwork)> = Vec::new();
        for (vni, network) in &self.networks {
            if network.vni != *vni {
                return Some(format!(
                    "network {} is stored under the wrong VNI {vni}",
                    network.name
                ));
            }
            if !names.insert(&network.name) {
                return Some(format!("two networks are named {}", network.name));
            }
            if network.subnets.is_empty() || network.rules.len() > ClusterNetwork::MAX_RULES {
                return Some(format!(
                    "network {} has no subnet, or too many constraints",
                    network.name
                ));
            }
            if self.vnis.closing().any(|closing| closing == *vni) {
                return Some(format!(
                    "network {} has a VNI that is not free",
                    network.name
                ));
            }
            for (family, subnet) in &network.subnets {
                if *family != subnet.family() {
                    return Some(format!(
                        "subnet {} of network {} is stored under the wrong IP family",
                        subnet.net(),
                        network.name
                    ));
                }
                let (first, last) = overlay_primitives::address::family::bounds(&subnet.net());
                subnets.push((first, last, *family, network));
            }
        }
        subnets.sort_unstable_by_key(|(first, _, family, _)| (*family, *first));
        subnets
            .windows(2)
            .find(|pair| pair[0].2 == pair[1].2 && pair[0].1 >= pair[1].0)
            .map(|pair| format!("networks {} and {} overlap", pair[0].3.name, pair[1].3.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        log::settings::ClusterSettings,
        replicated::fixtures::{labels, network, now},
    };

    fn create(networks: &mut Networks, request: NetworkRequest) -> Result<Vni, NetworkError> {
        networks.create(now(0), request, [], ClusterSettings::default().vnis)
    }

    #[test]
    fn network_gets_next_free_or_requested_vni() {
        let mut networks = Networks::default();
        let first = create(&mut networks, network("a", "10.0.1.0/24")).expect("created");
        assert_eq!(first.get(), 4096);
        let explicit = NetworkRequest {
            vni: Vni::new(4097).ok(),
            ..network("b", "10.0.2.0/24")
        };
        create(&mut networks, explicit.clone()).expect("created");
        let third = create(&mut networks, network("c", "10.0.3.0/24")).expect("created");
        assert_eq!(third.get(), 4098);
        let again = NetworkRequest {
            name: NetworkName::new("d").expect("a name"),
            ..explicit
        };
        let again = NetworkRequest {
            subnets: network("d", "10.0.4.0/24").subnets,
            ..again
        };
        let error = create(&mut networks, again).expect_err("taken").to_string();
        assert!(error.contains("belongs to network b"), "{error}");
        assert_eq!(networks.find_inconsistency(), None);
    }

    #[test]
    fn overlap_error_identifies_conflicting_network_or_node() {
        let mut networks = Networks::default();
        create(&mut networks, network("web", "10.0.0.0/16")).expect("created");
        for subnet in ["10.0.9.0/24", "10.0.0.0/8", "10.0.0.0/16"] {
            let error = create(&mut networks, network("db", subnet))
                .expect_err(subnet)
                .to_string();
            assert!(error.contains("10.0.0.0/16 of network web"), "{error}");
        }
        let name = NodeName::new("node-1").expect("a name");
        let vtep: IpAddr = [192, 168, 0, 7].into();
        let error = networks
            .create(
                now(0),
                network("db", "192.168.0.0/24"),
                [(vtep, &name)],
                ClusterSettings::default().vnis,
            )
            .expect_err("hides a node")
            .to_string();
        assert!(
            error.contains("192.168.0.7, the address of node node-1"),
            "{error}"
        );
        let error = networks
            .check_node_addresses([[10, 0, 3, 3].into()])
            .expect_err("hidden");
        assert!(error.to_string().contains("network web"), "{error}");
    }

    #[test]
    fn rejected_network_consumes_no_vni() {
        let mut networks = Networks::default();
        let before = networks.clone();
        for request in [
            network("a", "10.0.0.1/24"),
            NetworkRequest {
                subnets: Vec::new(),
                ..network("a", "10.0.0.0/24")
            },
            NetworkRequest {
                subnets: [network("a", "10.0.0.0/24"), network("a", "10.0.1.0/24")]
                    .map(|request| request.subnets[0].clone())
                    .to_vec(),
                ..network("a", "10.0.0.0/24")
            },
            NetworkRequest {
                mtu: Some(60),
                ..network("a", "10.0.0.0/24")
            },
        ] {
            assert!(create(&mut networks, request).is_err());
        }
        assert_eq!(networks, before);
    }

    #[test]
    fn network_with_endpoints_or_blocks_cannot_be_removed() {
        let mut networks = Networks::default();
        let vni = create(&mut networks, network("a", "10.0.0.0/24")).expect("created");
        assert!(networks.check_remove(vni, 1, 0, 0).is_err());
        assert!(networks.check_remove(vni, 0, 2, 0).is_err());
        assert!(networks.check_remove(vni, 0, 2, 1).is_err());
        assert_eq!(networks.check_remove(vni, 0, 2, 2), Ok(()));
        networks.remove(vni, true, 3).expect("removed");
        assert_eq!(networks.closing().collect::<Vec<_>>(), [vni]);
        networks.free_retired(4);
        assert_eq!(networks.closing().count(), 0);
    }

    #[test]
    fn attach_policy_violations_are_rejected_with_reason() {
        let mut networks = Networks::default();
        let request = NetworkRequest {
            attachable: false,
            rules: vec![
                "node.zone==a".parse().expect("a rule"),
                "endpoint.tier!=db".parse().expect("a rule"),
            ],
            ..network("a", "10.0.0.0/24")
        };
        let vni = create(&mut networks, request).expect("created");
        let network = networks.get(vni).expect("exists");
        let (node, endpoint) = (labels(&[("zone", "a")]), labels(&[]));
        let error = network
            .may_attach(false, &node, &endpoint)
            .expect_err("managed");
        assert!(error.to_string().contains("--attachable"), "{error}");
        assert_eq!(network.may_attach(true, &node, &endpoint), Ok(()));
        let error = network.may_host(&labels(&[])).expect_err("another zone");
        assert!(error.to_string().contains("`node.zone==a`"), "{error}");
        let error = network
            .may_attach(true, &node, &labels(&[("tier", "db")]))
            .expect_err("a database");
        assert!(error.to_string().contains("the endpoint"), "{error}");
    }
}
