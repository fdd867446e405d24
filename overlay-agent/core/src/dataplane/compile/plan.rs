//! The first compilation stage. Determines which networks each peer shares with this node, which
//! routes reach the peers, and which peers and networks must stay closed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_ebpf::{
    abi::{self, PeerIndex, Vni},
    packet::mtu::{Encapsulation, MIN_INNER_MTU_IPV6},
};

use crate::{
    address::subnet::RouteConflict,
    dataplane::{
        desired::{DataPlane, DesiredNetwork, LocalEndpoint, NetnsRef, Peer, RemoteEndpoint},
        mtu::{self, MtuError, Path},
        objects::{PacketMark, SharedFirewall},
        path::PathKind,
        problem::{Problem, ProblemSubject, REMEDY_SET_SLOT},
        underlay::{UnderlayRoute, UnderlayState},
    },
    diagnostic::ProblemCode,
};

/// An analysis of a desired data plane on this host, from which the later compilation stages derive
/// the kernel objects.
pub struct Plan<'a> {
    pub desired: &'a DataPlane,
    pub underlay: &'a UnderlayState,
    pub peers: BTreeMap<PeerIndex, PeerPlan<'a>>,
    /// The networks that may carry traffic, each with its MTU. Traffic of a desired network without
    /// an entry is blocked.
    pub open_networks: BTreeMap<Vni, u32>,
    /// The flood targets of each network that replicates broadcasts: local endpoints first, then
    /// peers.
    pub flood: BTreeMap<Vni, Vec<FloodDestination<'a>>>,
    /// The endpoint MTU of every network. Closed networks are included, because a container keeps
    /// its interface while its network is closed.
    pub endpoint_mtu: BTreeMap<Vni, u32>,
    /// The hidden networks that carry probes. The plain or encrypted probe network is open if any
    /// user network of the same kind is open.
    pub probes: Vec<ProbeNetwork<'a>>,
    /// Whether an encrypted network is desired and the kernel supports IPsec.
    pub ipsec: bool,
    /// Whether an encrypted network is desired. If so, the barriers against unencrypted leaks are
    /// installed even if that network cannot be opened.
    pub encrypted_desired: bool,
}

/// A peer and how this node reaches it.
pub struct PeerPlan<'a> {
    pub peer: &'a Peer,
    /// This node's VTEP address in the IP family of the peer's VTEP.
    pub local_vtep: IpAddr,
    /// The underlay route for unencrypted packets to the peer.
    pub plain_route: Option<&'a UnderlayRoute>,
    /// The underlay route for encrypted packets to the peer.
    pub encrypted_route: Option<&'a UnderlayRoute>,
    /// Whether the peer shares an encrypted network with this node.
    pub encrypted: bool,
    /// Whether the peer shares an unencrypted network with this node, and its route can carry that
    /// network's traffic.
    pub plain: bool,
    /// Whether this node may send encrypted traffic to the peer in the key slot given by
    /// [`Peer::transmit`]. Anything that prevents this is reported as a problem.
    pub may_transmit: bool,
}

impl<'a> PeerPlan<'a> {
    pub const fn route(&self, encrypted: bool) -> Option<&'a UnderlayRoute> {
        if encrypted {
            self.encrypted_route
        } else {
            self.plain_route
        }
    }

    /// Returns the route for encrypted or unencrypted traffic to the peer, or `None` if the peer
    /// shares no network of that kind.
    fn used_route(&self, encrypted: bool) -> Option<&'a UnderlayRoute> {
        let shares = if encrypted {
            self.encrypted
        } else {
            self.plain
        };
        self.route(encrypted).filter(|_| shares)
    }

    /// Returns the routes that this node uses to reach the peer. The route for encrypted packets
    /// comes first.
    pub fn routes(&self) -> impl Iterator<Item = &'a UnderlayRoute> {
        let kinds = [true, false].into_iter();
        kinds.filter_map(|encrypted| self.used_route(encrypted))
    }
}

/// A hidden network for probes. This node and each of the listed peers have one endpoint in it.
pub struct ProbeNetwork<'a> {
    pub path: PathKind,
    pub netns: &'a NetnsRef,
    pub mtu: u32,
    pub peers: Vec<PeerIndex>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloodDestination<'a> {
    Local(&'a LocalEndpoint),
    Peer(PeerIndex),
}

impl<'a> Plan<'a> {
    pub fn new(
        desired: &'a DataPlane,
        underlay: &'a UnderlayState,
        problems: &mut Vec<Problem>,
    ) -> Self {
        let encrypted_desired = desired.networks.values().any(|network| network.encrypted);
        let mut plan = Self {
            desired,
            underlay,
            peers: BTreeMap::new(),
            open_networks: BTreeMap::new(),
            flood: BTreeMap::new(),
            endpoint_mtu: BTreeMap::new(),
            probes: Vec::new(),
            ipsec: encrypted_desired && underlay.features.ipsec,
            encrypted_desired,
        };
        let shared = shared_networks(desired);
        for vtep in &desired.node.vteps {
            if !underlay.vteps.contains_key(vtep) {
                problems.push(Problem::closing(
                    ProblemCode::VTEP_UNASSIGNED,
                    ProblemSubject::Node,
                    format!("VTEP address {vtep} is not assigned to any device"),
                    format!(
                        "assign the address to an underlay device (`ip address add {vtep}/… dev \
                         …`), or correct node.vteps"
                    ),
                ));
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
                "remove the conflicting policy or SA, or change its priority and selector (see \
                 `ip xfrm policy` and `ip xfrm state`)",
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
                "set a different esp_in_udp_port on every node, unless the other software is an \
                 IKE daemon that uses different SPIs",
            ));
        }
        if !underlay.features.nft {
            problems.push(Problem::warning(
                ProblemCode::NFT_MISSING,
                ProblemSubject::Node,
                "the kernel has no nftables, so local processes can inject packets into \
                 unencrypted networks",
                "load the kernel module nf_tables, and restart the agent",
            ));
        }
        for table in underlay.owned_tables.iter().filter(|_| plan.ipsec) {
            let remedy = table.remedy();
            problems.push(Problem::warning(
                ProblemCode::FIREWALL_TABLE_OWNED,
                ProblemSubject::Node,
                table.to_string(),
                remedy,
            ));
        }
        for (&index, peer) in &desired.peers {
            let networks = shared.get(&index);
            let peer_plan = plan.plan_peer(peer, networks, problems);
            if let Some(peer_plan) = peer_plan {
                plan.peers.insert(index, peer_plan);
            }
        }
        for network in desired.networks.values() {
            plan.plan_network(network, &shared, problems);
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
        let encrypted = path == PathKind::Encrypted;
        // Use the largest MTU among the open networks of this kind (plain or encrypted), so that a
        // probe can be as large as any container's packet.
        let same_kind = self.open_networks.iter();
        let same_kind =
            same_kind.filter(|(vni, _)| self.desired.networks[vni].encrypted == encrypted);
        let mtu = same_kind.map(|(_, mtu)| *mtu).max()?;
        let peers = self.peers.values();
        let peers = peers.filter(|plan| plan.used_route(encrypted).is_some());
        let peers: Vec<_> = peers.map(|plan| plan.peer.index).collect();
        (!peers.is_empty()).then_some(ProbeNetwork {
            path,
            netns,
            mtu,
            peers,
        })
    }

    fn plan_peer(
        &self,
        peer: &'a Peer,
        networks: Option<&BTreeSet<Vni>>,
        problems: &mut Vec<Problem>,
    ) -> Option<PeerPlan<'a>> {
        let subject = || ProblemSubject::Peer(peer.index, peer.name.clone());
        // Validation guarantees a local VTEP of the peer's family. If there were none, the peer
        // would get no map entry and stay closed.
        let local_vtep = *self
            .desired
            .node
            .vteps
            .iter()
            .find(|vtep| vtep.is_ipv4() == peer.vtep.is_ipv4())?;
        let shares = |encrypted: bool| {
            networks.is_some_and(|vnis| {
                vnis.iter()
                    .any(|vni| self.desired.networks[vni].encrypted == encrypted)
            })
        };
        let (encrypted, mut plain) = (shares(true), shares(false));
        let has_local_vtep = self.underlay.vteps.contains_key(&local_vtep);
        let route = |encrypted| {
            let route = self.underlay.route(peer.vtep, encrypted);
            route.filter(|_| has_local_vtep)
        };
        let (plain_route, encrypted_route) = (route(false), route(true));
        if has_local_vtep && plain && plain_route.is_none() {
            problems.push(Problem::closing(
                ProblemCode::PEER_ROUTE_MISSING,
                subject(),
                format!("no route to the peer's VTEP {}", peer.vtep),
                format!(
                    "add a route (check the result with `ip route get {}`)",
                    peer.vtep
                ),
            ));
        } else if has_local_vtep && encrypted && encrypted_route.is_none() {
            let mark = self.desired.settings.mark.value;
            let (qualifier, mark) = match self.underlay.marked_routes {
                Some(_) => (" for encrypted packets", format!(" mark {mark:#x}")),
                None => ("", String::new()),
            };
            problems.push(Problem::closing(
                ProblemCode::PEER_ROUTE_MISSING,
                subject(),
                format!("no route to the peer's VTEP {}{qualifier}", peer.vtep),
                format!(
                    "add a route (check the result with `ip route get {}{mark}`)",
                    peer.vtep
                ),
            ));
        }
        if plain
            && let Some(route) = plain_route
            && let Some(device) = route
                .devices()
                .find(|device| self.underlay.lacks_ethernet(device))
        {
            plain = false;
            problems.push(Problem::closing(
                ProblemCode::PEER_DEVICE_UNSUPPORTED,
                subject(),
                format!(
                    "the route to the peer uses {device}, which does not carry Ethernet frames, \
                     so the peer's endpoints in unencrypted networks are unreachable"
                ),
                "encrypt the networks shared with the peer, or route to the peer through an \
                 Ethernet device",
            ));
        }
        let mut may_transmit =
            encrypted && self.underlay.features.ipsec && encrypted_route.is_some();
        if encrypted && self.underlay.features.ipsec {
            for (code, reason, remedy) in self.encryption_obstacles(peer, encrypted_route) {
                may_transmit = false;
                problems.push(Problem::closing(code, subject(), reason, remedy));
            }
        }
        Some(PeerPlan {
            peer,
            local_vtep,
            plain_route,
            encrypted_route,
            encrypted,
            plain,
            may_transmit,
        })
    }

    /// Returns the code, reason and remedy of each host setting or input that prevents sending
    /// encrypted traffic to the peer.
    fn encryption_obstacles(
        &self,
        peer: &Peer,
        route: Option<&UnderlayRoute>,
    ) -> Vec<(ProblemCode, String, String)> {
        let mut obstacles = Vec::new();
        if peer.transmit.is_none() {
            obstacles.push((
                ProblemCode::TRANSMIT_SLOT_MISSING,
                "the peer has no transmit slot".to_owned(),
                REMEDY_SET_SLOT.to_owned(),
            ));
        }
        let mut devices = route.into_iter().flat_map(UnderlayRoute::devices);
        if let Some(device) = devices
            .clone()
            .find(|device| self.underlay.disable_xfrm.contains(*device))
        {
            obstacles.push((
                ProblemCode::XFRM_DISABLED,
                format!(
                    "disable_xfrm is set for {device}, so packets sent through that device \
                     bypass all IPsec policies"
                ),
                format!(
                    "run `sysctl -w net.ipv4.conf.{device}.disable_xfrm=0 \
                     net.ipv4.conf.all.disable_xfrm=0`"
                ),
            ));
        }
        if let Some((device, kind)) = devices
            .clone()
            .find_map(|device| Some((device, self.underlay.unsupported_link_layers.get(device)?)))
        {
            obstacles.push((
                ProblemCode::PEER_DEVICE_UNSUPPORTED,
                format!(
                    "the route to the peer uses {device}, whose {kind} header the BPF program \
                     underlay_audit cannot parse, so overlay traffic cannot leave through that \
                     device"
                ),
                "route to the peer through an Ethernet or IP device".to_owned(),
            ));
        }
        if self.desired.settings.esp_in_udp_port.is_some()
            && let Some(device) = devices.find(|device| self.underlay.lacks_ethernet(device))
        {
            obstacles.push((
                ProblemCode::PEER_DEVICE_UNSUPPORTED,
                format!(
                    "esp_in_udp_port is set, but {device} has no Ethernet header, so the BPF \
                     program underlay_rx cannot parse its packets to remove the UDP encapsulation"
                ),
                "remove esp_in_udp_port on every node, or route to the peer through an Ethernet \
                 device"
                    .to_owned(),
            ));
        }
        if peer.vtep.is_ipv6() && !self.underlay.features.ipv6 {
            obstacles.push((
                ProblemCode::IPV6_UNAVAILABLE,
                "IPv6 is unavailable in this kernel".to_owned(),
                "boot without ipv6.disable=1, or use IPv4 VTEPs".to_owned(),
            ));
        }
        obstacles
    }

    fn plan_network(
        &mut self,
        network: &'a DesiredNetwork,
        shared: &BTreeMap<PeerIndex, BTreeSet<Vni>>,
        problems: &mut Vec<Problem>,
    ) {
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
                "recreate the network with a different subnet, or change that route",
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
                "recreate the network with a different VNI (`--opt vni=NUMBER`), or configure \
                 the other software to use a different port",
            ));
        }
        let mut close = |code, reason: String, remedy: &str| {
            problems.push(Problem::closing(code, subject(), reason, remedy));
        };
        let mtu = self
            .network_mtu(network, shared, network.mtu)
            .map(|mtu| match network.mtu {
                Some(_) => mtu,
                None => mtu.map(|mtu| mtu.min(network.mtu_at_most.unwrap_or(mtu))),
            });
        let usable = match mtu {
            Ok(usable) => usable,
            Err(_) => self.network_mtu(network, shared, None).ok().flatten(),
        };
        self.endpoint_mtu
            .insert(network.vni, usable.unwrap_or(MIN_INNER_MTU_IPV6));
        let mut open = true;
        if network.encrypted
            && let Some((reason, remedy)) =
                super::host_policy::ipsec_forbidden_reason(self.underlay)
        {
            open = false;
            close(ProblemCode::NETWORK_MODULE_FORBIDDEN, reason, remedy);
        } else if network.encrypted && !self.underlay.features.ipsec {
            open = false;
            close(
                ProblemCode::NETWORK_IPSEC_UNAVAILABLE,
                "the network is encrypted, but this kernel cannot do IPsec (ESP with \
                 AES-GCM and XFRM interfaces are required)"
                    .into(),
                "run `overlay doctor` to see what is missing; load the modules esp4, esp6 and \
                 xfrm_interface, or use a kernel that has them",
            );
        }
        if network.encrypted && !self.underlay.features.nft {
            open = false;
            close(
                ProblemCode::NETWORK_NFT_MISSING,
                "the network is encrypted, but the kernel has no nftables, so the agent cannot \
                 prevent local processes from injecting packets"
                    .into(),
                "load the kernel module nf_tables, and restart the agent",
            );
        }
        if network.replicate {
            let targets = self.flood_targets(network.vni);
            if targets.len() > abi::network::FLOOD_TARGETS_MAX as usize {
                open = false;
                close(
                    ProblemCode::NETWORK_FLOOD_LIMIT,
                    format!(
                        "the network replicates broadcasts to {} targets, but the limit is {}",
                        targets.len(),
                        abi::network::FLOOD_TARGETS_MAX
                    ),
                    "set replicate = false, or split the network",
                );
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
            close(
                ProblemCode::NETWORK_XFRM_CONFLICT,
                "the network is encrypted, but XFRM policies of other software would let its \
                 traffic leave the host unencrypted"
                    .into(),
                "remove those policies (each is listed as a separate problem)",
            );
        }
        match mtu {
            Ok(Some(mtu)) => {
                if open {
                    self.open_networks.insert(network.vni, mtu);
                }
            }
            Ok(None) => close(
                ProblemCode::NETWORK_MTU_INVALID,
                "the network's MTU cannot be determined, because there is no path to a peer and \
                 no device has a VTEP address of this node"
                    .into(),
                "set node.vteps to an address of an underlay device",
            ),
            Err(error @ MtuError::ManualTooLarge { .. }) => close(
                ProblemCode::NETWORK_MTU_INVALID,
                error.to_string(),
                "omit mtu so that it is calculated automatically, lower it, or raise the MTU of \
                 the underlay",
            ),
            Err(error @ MtuError::ManualTooSmall { .. }) => {
                close(
                    ProblemCode::NETWORK_MTU_INVALID,
                    error.to_string(),
                    "omit mtu so that it is calculated automatically, or raise it",
                );
            }
            Err(error @ MtuError::PathTooSmall { .. }) => {
                close(
                    ProblemCode::NETWORK_MTU_INVALID,
                    error.to_string(),
                    "raise the MTU of the underlay",
                );
            }
        }
    }

    /// Returns the host routes that overlap the subnets of the local endpoints in network `vni`.
    fn route_conflicts(&self, vni: Vni) -> impl Iterator<Item = &RouteConflict> {
        let is_in_network = move |conflict: &&RouteConflict| {
            let local = self.desired.local_endpoints.iter();
            let mut local = local.filter(|endpoint| endpoint.vni == vni);
            local.any(|endpoint| endpoint.subnets().any(|subnet| subnet == conflict.subnet))
        };
        self.underlay.route_conflicts.iter().filter(is_in_network)
    }

    /// Returns the firewall settings for sharing the UDP port with VXLAN devices of other software,
    /// or `None` if the port is not shared.
    pub fn shared_firewall(&self) -> Option<SharedFirewall> {
        self.underlay.shared_port.as_ref()?;
        let mark = &self.desired.settings.mark;
        Some(SharedFirewall {
            mark: PacketMark {
                value: mark.value,
                mask: mark.fixed_mask(),
            },
            encrypted: self.encrypted_desired,
        })
    }

    /// Computes the network's MTU from the routes to all peers that share the network. If there is
    /// no such route, uses the MTUs of the devices that hold the local VTEPs.
    fn network_mtu(
        &self,
        network: &DesiredNetwork,
        shared: &BTreeMap<PeerIndex, BTreeSet<Vni>>,
        manual: Option<u32>,
    ) -> Result<Option<u32>, MtuError> {
        let paths: Vec<Path<'_>> = self
            .peers
            .iter()
            .filter(|(index, _)| {
                shared
                    .get(index)
                    .is_some_and(|vnis| vnis.contains(&network.vni))
            })
            .filter_map(|(_, plan)| {
                Some(Path {
                    to: &plan.peer.name,
                    family: mtu::family(plan.peer.vtep),
                    outer_mtu: plan.route(network.encrypted)?.mtu,
                })
            })
            .collect();
        let devices = self.desired.node.vteps.iter().filter_map(|vtep| {
            let device = self.underlay.vteps.get(vtep)?;
            Some(Path {
                to: &device.device,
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

    /// Whether the underlay can carry the endpoint's network to the peer that hosts the endpoint.
    pub fn can_reach(&self, endpoint: &RemoteEndpoint) -> bool {
        let network = &self.desired.networks[&endpoint.vni];
        let plan = self.peers.get(&endpoint.peer);
        network.encrypted || plan.is_none_or(|plan| plan.plain)
    }

    fn flood_targets(&self, vni: Vni) -> Vec<FloodDestination<'a>> {
        let local = self
            .desired
            .local_endpoints
            .iter()
            .filter(|endpoint| endpoint.vni == vni)
            .map(FloodDestination::Local);
        let peers: BTreeSet<PeerIndex> = self
            .desired
            .remote_endpoints
            .iter()
            .filter(|endpoint| endpoint.vni == vni && self.can_reach(endpoint))
            .map(|endpoint| endpoint.peer)
            .collect();
        local
            .chain(peers.into_iter().map(FloodDestination::Peer))
            .collect()
    }
}

/// Returns the networks that each peer shares: those in which it hosts endpoints, plus those listed
/// in [`Peer::networks`].
fn shared_networks(desired: &DataPlane) -> BTreeMap<PeerIndex, BTreeSet<Vni>> {
    let mut shared: BTreeMap<PeerIndex, BTreeSet<Vni>> = desired
        .peers
        .values()
        .map(|peer| (peer.index, peer.networks.clone()))
        .collect();
    for endpoint in desired.remote_endpoints.iter() {
        shared
            .entry(endpoint.peer)
            .or_default()
            .insert(endpoint.vni);
    }
    shared
}
