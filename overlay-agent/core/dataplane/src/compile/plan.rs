//! Determines the MTU and the flood targets of each network, and which networks must stay closed.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use overlay_ebpf::{
    abi::{self, PeerIndex, Vni},
    packet::mtu::{Encapsulation, MIN_INNER_MTU_IPV6},
};
use overlay_primitives::{address::subnet::RouteConflict, diagnostic::ProblemCode};

use super::{inputs::Inputs, peer_summary::PeerSummary, shaping};
use crate::{
    desired::{DataPlane, DesiredNetwork, LocalEndpoint, NetnsRef},
    mtu::{self, MtuError, Path, PathName},
    objects::SharedFirewall,
    path::PathKind,
    problem::{Problem, ProblemSubject},
    underlay::UnderlayState,
};

/// An analysis of a desired data plane on this host, from which the later compilation stages derive
/// this node's own kernel objects.
pub struct Plan<'a> {
    pub desired: &'a DataPlane,
    pub underlay: &'a UnderlayState,
    pub peers: &'a PeerSummary,
    /// The networks that may carry traffic, each with its MTU. Traffic of a desired network without
    /// an entry is blocked.
    pub open_networks: BTreeMap<Vni, u32>,
    /// The flood targets of each network that replicates broadcasts: local endpoints first, then
    /// peers.
    pub flood: BTreeMap<Vni, Vec<FloodDestination<'a>>>,
    /// The endpoint MTU of every network. Closed networks are included, because a container keeps
    /// its interface while its network is closed.
    pub endpoint_mtu: BTreeMap<Vni, u32>,
    /// For each mixed network, the largest inner packet on the kind of path that this node does not
    /// send on. There is no entry if a proposed network could not carry traffic.
    mixed_mtu: BTreeMap<Vni, u32>,
    /// The hidden networks that carry probes. The plain or encrypted probe network is open if any
    /// user network of the same kind is open.
    pub probes: Vec<ProbeNetwork<'a>>,
    /// Whether an encrypted network is desired and the kernel supports IPsec.
    pub ipsec: bool,
    /// See [`Inputs::shared_firewall`].
    pub shared_firewall: Option<SharedFirewall>,
}

/// A hidden network for probes. This node and each probed peer have one endpoint in it.
pub struct ProbeNetwork<'a> {
    pub path: PathKind,
    pub netns: &'a NetnsRef,
    pub mtu: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloodDestination<'a> {
    Local(&'a LocalEndpoint),
    Peer(PeerIndex),
}

impl<'a> Plan<'a> {
    pub fn new(inputs: Inputs<'a>, peers: &'a PeerSummary, problems: &mut Vec<Problem>) -> Self {
        let Inputs { desired, underlay } = inputs;
        let mut plan = Self {
            desired,
            underlay,
            peers,
            open_networks: BTreeMap::new(),
            flood: BTreeMap::new(),
            endpoint_mtu: BTreeMap::new(),
            mixed_mtu: BTreeMap::new(),
            probes: Vec::new(),
            ipsec: inputs.has_ipsec(),
            shared_firewall: inputs.shared_firewall(),
        };
        for network in desired.networks.values() {
            let proposed = network.proposed.as_deref();
            let mut mixed_mtu = proposed.and_then(|it| plan.check_proposed(it, problems));
            if network.mixed && (network.encrypted || proposed.is_none()) {
                let other = DesiredNetwork {
                    encrypted: !network.encrypted,
                    ..network.clone()
                };
                mixed_mtu = plan.try_network(&other, &mut Vec::new());
            }
            let mixed_mtu = mixed_mtu.filter(|_| network.mixed);
            plan.mixed_mtu.extend(mixed_mtu.map(|it| (network.vni, it)));
            plan.plan_network(network, problems);
        }
        let probes = desired.probes.iter();
        plan.probes = probes
            .filter_map(|(path, netns)| plan.probe_network(*path, netns))
            .collect();
        plan
    }

    /// Plans the probe network for one kind of path. Returns `None` if there is no peer to probe on
    /// that kind of path.
    fn probe_network(&self, path: PathKind, netns: &'a NetnsRef) -> Option<ProbeNetwork<'a>> {
        // Use the largest MTU among the open networks of this kind (plain or encrypted), so that a
        // probe can be as large as any container's packet.
        let mtus =
            self.open_networks.iter().filter_map(|(vni, mtu)| {
                match PathKind::from_encrypted(self.desired.networks[vni].encrypted) == path {
                    true => Some(mtu),
                    false => self.mixed_mtu.get(vni),
                }
            });
        let mtu = *mtus.max()?;
        let is_probed = self.peers.path_kinds.contains(&path);
        is_probed.then_some(ProbeNetwork { path, netns, mtu })
    }

    /// Returns the MTU of an endpoint's interface.
    ///
    /// While a mixed network encrypts, other nodes may still send larger cleartext frames. An interface
    /// that would drop those frames keeps its MTU, and its own large packets get ICMP errors.
    pub fn interface_mtu(&self, endpoint: &LocalEndpoint) -> u32 {
        let (mtu, features) = (self.endpoint_mtu[&endpoint.vni], &self.underlay.features);
        let differs_from_vteps = |(address, _): &(IpAddr, u8)| {
            (self.desired.node.vteps.iter()).any(|vtep| vtep.is_ipv4() != address.is_ipv4())
        };
        // Only `bpf_redirect_peer` delivers a frame without checking the interface's MTU.
        let checks_mtu = || {
            endpoint.is_gateway()
                || shaping::has_upper_device(self, endpoint)
                || !features.redirect_peer
                || (!features.decap_l3 && endpoint.addresses.iter().any(differs_from_vteps))
        };
        match self.mixed_mtu.get(&endpoint.vni) {
            Some(&cleartext) if self.desired.networks[&endpoint.vni].encrypted && checks_mtu() => {
                mtu.max(cleartext)
            }
            _ => mtu,
        }
    }

    /// Returns the MTU that `network` would have, or `None` if it would be closed. Leaves no entry
    /// for the network's VNI in the plan.
    fn try_network(
        &mut self,
        network: &DesiredNetwork,
        problems: &mut Vec<Problem>,
    ) -> Option<u32> {
        self.plan_network(network, problems);
        self.flood.remove(&network.vni);
        self.endpoint_mtu.remove(&network.vni);
        self.open_networks.remove(&network.vni)
    }

    /// Like [`Self::try_network`], but reports each obstacle as a warning.
    fn check_proposed(
        &mut self,
        proposed: &DesiredNetwork,
        problems: &mut Vec<Problem>,
    ) -> Option<u32> {
        let mut found = Vec::new();
        let mtu = self.try_network(proposed, &mut found);
        found.retain(|it| it.closes);
        for problem in found.iter_mut().filter(|_| proposed.mtu.is_some()) {
            if problem.code == ProblemCode::NETWORK_MTU_INVALID {
                problem.remedy = "lower `mtu`, or set it to 0 to derive it".into();
            }
        }
        let added = Vec::from_iter(self.desired.networks[&proposed.vni].proposed_subnets());
        let conflicts = self.underlay.route_conflicts.iter();
        for clash in conflicts.filter(|it| added.contains(&it.subnet)) {
            let problem = Problem::closing(
                ProblemCode::NETWORK_ROUTE_OVERLAP,
                ProblemSubject::Network(proposed.vni, proposed.name.clone()),
                format!(
                    "subnet {} would overlap this host's route to {} ({})",
                    clash.subnet, clash.route, clash.what
                ),
            );
            found.push(problem.with_remedy("choose another subnet, or remove the route"));
        }
        let has_ipv6 = proposed.subnets.iter().any(|it| it.addr().is_ipv6());
        if let Some(mtu) = mtu.filter(|mtu| has_ipv6 && *mtu < MIN_INNER_MTU_IPV6) {
            found.push(Problem::closing(
                ProblemCode::NETWORK_MTU_INVALID,
                ProblemSubject::Network(proposed.vni, proposed.name.clone()),
                format!("the network's MTU is {mtu}, and IPv6 needs at least {MIN_INNER_MTU_IPV6}"),
            ));
        }
        let mtu = mtu.filter(|_| found.is_empty());
        problems.extend(found.into_iter().map(|it| Problem {
            code: ProblemCode::NETWORK_CHANGE_BLOCKED,
            closes: false,
            reason: format!("after the change, {}", it.reason),
            ..it
        }));
        mtu
    }

    fn plan_network(&mut self, network: &DesiredNetwork, problems: &mut Vec<Problem>) {
        let subject = || ProblemSubject::Network(network.vni, network.name.clone());
        for clash in self.route_conflicts(network.vni) {
            problems.push(Problem::warning(
                ProblemCode::NETWORK_ROUTE_OVERLAP,
                subject(),
                format!(
                    "the network's subnet {} overlaps this host's route to {} ({}), so the \
                     network's containers on this host cannot reach those addresses",
                    clash.subnet, clash.route, clash.what
                ),
            ));
        }
        let others = self
            .underlay
            .shared_port
            .iter()
            .flat_map(|port| &port.devices);
        for (device, _) in others.filter(|(_, vni)| **vni == Some(network.vni.get())) {
            problems.push(Problem::warning(
                ProblemCode::NETWORK_VNI_SHARED,
                subject(),
                format!(
                    "device {device} uses the same VNI and UDP port, so it receives no traffic \
                     from the other nodes"
                ),
            ));
        }

        let limit = |mtu: Option<u32>| mtu.map(|it| it.min(network.mtu_at_most.unwrap_or(it)));
        let mtu = match self.network_mtu(network, network.mtu) {
            Ok(derived) if network.mtu.is_none() => Ok(limit(derived)),
            Err(MtuError::ManualTooLarge { .. }) if network.mtu_at_most.is_some() => {
                self.network_mtu(network, None).map(limit)
            }
            result => result,
        };
        let usable = match mtu {
            Ok(usable) => usable,
            Err(_) => self.network_mtu(network, None).ok().flatten(),
        };
        self.endpoint_mtu
            .insert(network.vni, usable.unwrap_or(MIN_INNER_MTU_IPV6));
        let mut open = true;
        if network.encrypted
            && let Some(reason) = super::host_policy::ipsec_forbidden_reason(self.underlay)
        {
            open = false;
            problems.push(Problem::closing(
                ProblemCode::NETWORK_MODULE_FORBIDDEN,
                subject(),
                reason,
            ));
        } else if network.encrypted && !self.underlay.features.ipsec {
            open = false;
            problems.push(Problem::closing(
                ProblemCode::NETWORK_IPSEC_UNAVAILABLE,
                subject(),
                "the network is encrypted, but this kernel cannot do IPsec (ESP with AES-GCM and \
                 XFRM interfaces are required)",
            ));
        }
        if network.encrypted && !self.underlay.features.nft {
            open = false;
            problems.push(Problem::closing(
                ProblemCode::NETWORK_NFT_MISSING,
                subject(),
                "the network is encrypted, but the kernel has no nftables, so the agent cannot \
                 prevent local processes from injecting packets",
            ));
        }
        if network.replicate {
            let targets = self.flood_targets(network.vni);
            if targets.len() > abi::network::FLOOD_TARGETS_MAX as usize {
                open = false;
                problems.push(Problem::closing(
                    ProblemCode::NETWORK_FLOOD_LIMIT,
                    subject(),
                    format!(
                        "the network replicates broadcasts to {} targets, but the limit is {}",
                        targets.len(),
                        abi::network::FLOOD_TARGETS_MAX
                    ),
                ));
            } else {
                self.flood.insert(network.vni, targets);
            }
        }
        if network.encrypted
            && self
                .underlay
                .xfrm_conflicts
                .iter()
                .any(|conflict| conflict.leaks_cleartext)
        {
            open = false;
            problems.push(Problem::closing(
                ProblemCode::NETWORK_XFRM_CONFLICT,
                subject(),
                "the network is encrypted, but XFRM policies of other software would let its \
                 traffic leave the host unencrypted",
            ));
        }
        let invalid_mtu =
            |reason: String| Problem::closing(ProblemCode::NETWORK_MTU_INVALID, subject(), reason);
        match mtu {
            Ok(Some(mtu)) => {
                if open {
                    self.open_networks.insert(network.vni, mtu);
                }
            }
            Ok(None) => {
                let reason = "the network's MTU cannot be determined, because there is no path to \
                              a peer and no device has a VTEP address of this node";
                let remedy = "assign this node's address to an underlay device; with a data-plane \
                              file, you can also correct node.vteps";
                problems.push(invalid_mtu(reason.into()).with_remedy(remedy));
            }
            Err(error @ MtuError::ManualTooLarge { .. }) => {
                let remedy = "omit mtu so that it is calculated automatically, lower it, or raise \
                              the MTU of the underlay";
                problems.push(invalid_mtu(error.to_string()).with_remedy(remedy));
            }
            Err(error @ MtuError::ManualTooSmall { .. }) => {
                let remedy = "omit mtu so that it is calculated automatically, or raise it";
                problems.push(invalid_mtu(error.to_string()).with_remedy(remedy));
            }
            Err(error @ MtuError::PathTooSmall { .. }) => {
                problems.push(invalid_mtu(error.to_string()));
            }
        }
    }

    /// Returns the host routes that overlap the subnets of the local endpoints in network `vni`.
    fn route_conflicts(&self, vni: Vni) -> impl Iterator<Item = &RouteConflict> {
        let is_in_network = move |conflict: &&RouteConflict| {
            let local = self.desired.local_endpoints.iter();
            let mut local = local.filter(|endpoint| endpoint.vni == vni);
            local.any(|it| (self.desired.routing.link_subnets(it)).any(|it| it == conflict.subnet))
        };
        self.underlay.route_conflicts.iter().filter(is_in_network)
    }

    /// Computes the network's MTU from the routes to all peers that share the network. If there is
    /// no such route, uses the MTUs of the devices that hold the local VTEPs.
    fn network_mtu(
        &self,
        network: &DesiredNetwork,
        manual: Option<u32>,
    ) -> Result<Option<u32>, MtuError> {
        let paths = self.peers.paths.get(&network.vni).into_iter().flatten();
        let paths: Vec<Path<'_>> = paths
            .map(|path| Path {
                name: PathName::Peer(&path.name),
                family: mtu::family(path.vtep),
                outer_mtu: path.outer_mtu,
            })
            .collect();
        let devices = self.desired.node.vteps.iter().filter_map(|vtep| {
            let device = self.underlay.vteps.get(vtep)?;
            Some(Path {
                name: PathName::Device(&device.device),
                family: mtu::family(*vtep),
                outer_mtu: device.mtu,
            })
        });
        let port = self.desired.settings.esp_in_udp_port.unwrap_or(0);
        let carrier = Encapsulation::new(network.encrypted, port);
        if paths.is_empty() {
            mtu::network_mtu(devices, carrier, manual)
        } else {
            mtu::network_mtu(paths, carrier, manual)
        }
    }

    fn flood_targets(&self, vni: Vni) -> Vec<FloodDestination<'a>> {
        let local = self
            .desired
            .local_endpoints
            .iter()
            .filter(|endpoint| endpoint.vni == vni)
            .map(FloodDestination::Local);
        let peers = self.peers.flood_peers.get(&vni).into_iter().flatten();
        local
            .chain(peers.copied().map(FloodDestination::Peer))
            .collect()
    }
}

/// Reports the conditions of the host that affect the whole node.
pub fn report_node_problems(inputs: Inputs<'_>, problems: &mut Vec<Problem>) {
    let Inputs { desired, underlay } = inputs;
    for vtep in &desired.node.vteps {
        if !underlay.vteps.contains_key(vtep) {
            problems.push(
                Problem::closing(
                    ProblemCode::VTEP_UNASSIGNED,
                    ProblemSubject::Node,
                    format!("VTEP address {vtep} is not assigned to any device"),
                )
                .with_remedy(format!(
                    "assign the address to an underlay device (`ip address add {vtep}/… dev \
                         …`); with a data-plane file, you can also correct node.vteps"
                )),
            );
        }
    }
    for conflict in &underlay.xfrm_conflicts {
        let new_problem = if conflict.leaks_cleartext {
            Problem::closing
        } else {
            Problem::warning
        };
        problems.push(new_problem(
            ProblemCode::XFRM_CONFLICT,
            ProblemSubject::Node,
            format!(
                "conflict with the XFRM (IPsec) configuration of other software: {}: {}",
                conflict.object, conflict.effect
            ),
        ));
    }
    if let Some(port) = desired.settings.esp_in_udp_port
        && !underlay.esp_in_udp_sockets.is_empty()
    {
        let sockets: Vec<String> = underlay
            .esp_in_udp_sockets
            .iter()
            .map(|address| SocketAddr::new(*address, port).to_string())
            .collect();
        problems.push(Problem::warning(
            ProblemCode::ESP_PORT_SHARED,
            ProblemSubject::Node,
            format!(
                "esp_in_udp_port = {port} is also used by other software ({}), which will \
                     not receive ESP packets that have the overlay's SPIs",
                sockets.join(", ")
            ),
        ));
    }
    if !underlay.features.nft {
        problems.push(Problem::warning(
            ProblemCode::NFT_MISSING,
            ProblemSubject::Node,
            "the kernel has no nftables, so local processes can inject packets into \
                 unencrypted networks",
        ));
    }
    for table in underlay.owned_tables.iter().filter(|_| inputs.has_ipsec()) {
        let remedy = table.remedy();
        problems.push(
            Problem::warning(
                ProblemCode::FIREWALL_TABLE_OWNED,
                ProblemSubject::Node,
                table.to_string(),
            )
            .with_remedy(remedy),
        );
    }
}
