//! This node's endpoints: validates attach requests and allocates addresses.
//!
//! Addresses come from blocks that the managers have leased to the node, so an attach rarely needs
//! to contact a manager. See [`leases`].

mod container_ports;
pub mod exposed;
pub mod leases;
pub mod reservation;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use overlay_cluster::{
    member::Availability,
    names::Labels,
    network::{
        floating::floating_by_address,
        networks::{AttachPolicyError, ClusterNetwork},
        pool::{AddressPool, PoolError},
    },
    replicated::{command::Command, view::ClusterView},
};
use overlay_dataplane::{
    desired::{Exposure, LocalEndpoint, NetnsRef, Route},
    validate::{self, ValidationError},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::{MAX_ADDRESSES, MAX_NAME_LEN, is_dns_label};
use overlay_policy::{EndpointIdentity, Identity};
use overlay_primitives::{address::family::Family, diagnostic::REMEDY, time::Instant};
use overlay_service::index::ServiceIndex;

use reservation::Reservation;

use crate::assigned::network_of_assigned;

/// How long a released address is withheld from allocation, so that the old endpoint's clients
/// notice its removal. The address is reused earlier if no other address is free.
pub const ADDRESS_QUARANTINE: Duration = Duration::from_secs(60);

/// A request to attach an endpoint to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointRequest {
    /// The name of the network to attach to.
    pub network: String,
    /// The endpoint's name. It must be a DNS label that is unique among this node's endpoints in
    /// the network.
    pub name: String,
    pub netns: NetnsRef,
    /// Name of the container's interface.
    pub interface: String,
    /// The MAC address. If `None`, it is `02:42:` followed by the IPv4 address or, for an IPv6-only
    /// endpoint, the last four bytes of the IPv6 address.
    pub mac: Option<MacAddr>,
    /// The requested addresses. An address is allocated for each other IP family of the network,
    /// unless `all_addresses` is set.
    pub addresses: Vec<IpAddr>,
    /// Whether `addresses` is complete, so that no address of another IP family is allocated.
    pub all_addresses: bool,
    pub routes: Vec<Route>,
    pub labels: Labels,
    pub exposed: Exposure,
    /// Whether the request comes from an orchestrator, which may also attach to networks that are
    /// not attachable.
    pub managed: bool,
}

/// The addresses that an attach may use in addition to the free addresses of this node's blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocation {
    Free,
    /// A recently released address, if no other address is free.
    Quarantined,
    /// The requested addresses even without a lease, if they are [assigned](crate::assigned).
    Unleased,
}

impl Allocation {
    pub const fn leased(reuse_quarantined: bool) -> Self {
        match reuse_quarantined {
            true => Self::Quarantined,
            false => Self::Free,
        }
    }
}

/// Why an endpoint cannot be attached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The cluster has no such network, or this node may not host it.
    #[error(
        "network {0} does not exist, or this node is not allowed to host it{REMEDY}list the \
         networks with `overlay network ls`"
    )]
    UnknownNetwork(String),
    /// The node is drained, so it accepts no new endpoints.
    #[error(
        "this node is drained and does not accept new endpoints{REMEDY}run `overlay node update \
         --availability active`, or attach the endpoint on another node"
    )]
    Drained,
    /// The member list does not contain this node.
    #[error(
        "this node was removed from the cluster and cannot attach endpoints{REMEDY}run `overlay \
         leave --force`, and join the cluster again"
    )]
    NodeRemoved,
    /// The requested interface name, addresses or routes are invalid or conflict with those of
    /// another endpoint.
    #[error(transparent)]
    Invalid(ValidationError),
    /// The network's attachment policy does not allow the endpoint.
    #[error(transparent)]
    NotAllowed(#[from] AttachPolicyError),
    #[error(transparent)]
    Exposed(#[from] exposed::ExposureError),
    /// The name is not a DNS label.
    #[error(
        "endpoint name `{0}` is not a valid DNS label{REMEDY}use 1 to {MAX_NAME_LEN} letters, digits \
         and hyphens, with no hyphen at either end"
    )]
    InvalidName(String),
    /// Another endpoint on this node has the same name in the network.
    #[error(
        "this node already has an endpoint {name} in network {network}{REMEDY}choose another \
         name, or detach the existing endpoint"
    )]
    NameTaken { name: String, network: String },
    #[error(
        "this container is already attached to network {network} as endpoint {name}{REMEDY}to \
         change its settings, detach it first"
    )]
    AlreadyAttached { name: String, network: String },
    /// Another endpoint on this node has the same MAC address in the network.
    #[error(
        "endpoint {holder} on this node already has MAC address {mac} in network \
         {network}{REMEDY}choose another MAC address"
    )]
    MacTaken {
        mac: MacAddr,
        network: String,
        holder: String,
    },
    /// The MAC address is multicast, all zeros, or reserved for services or for the gateway.
    #[error(
        "{0} is not a valid MAC address for an endpoint (it is multicast, all zeros, or reserved \
         for services or for the gateway){REMEDY}choose another MAC address"
    )]
    BadMac(MacAddr),
    /// The address is reserved for another owner.
    #[error(
        "{address} is reserved for {owner}{REMEDY}choose another address, or release the \
         reservation"
    )]
    Reserved { address: IpAddr, owner: String },
    #[error("{address} is the address of service {service}{REMEDY}choose another address")]
    Service { address: IpAddr, service: String },
    #[error(
        "{address} is the floating address {name}{REMEDY}choose another address, and add the \
         floating address inside the container"
    )]
    Floating { address: IpAddr, name: String },
    /// The network has no subnet of the requested IP family.
    #[error(
        "network {0} has no subnet of the requested IP family{REMEDY}request an address of the \
         other family"
    )]
    NoFamily(String),
    /// Two requested addresses have the same IP family, or the network has no subnet in the family
    /// of an address.
    #[error(
        "cannot assign {address}: an endpoint of network {network} gets at most one address per \
         IP family, and only in families for which the network has a subnet"
    )]
    Family { address: IpAddr, network: String },
    /// The request has more addresses than fit in a gossip record.
    #[error("{0} addresses were requested, but the limit is {MAX_ADDRESSES}")]
    TooMany(usize),
    /// The requested address is not available.
    #[error(transparent)]
    Address(PoolError),
    /// The node must first lease another address block, or the requested address. The caller should
    /// propose `command` to the managers and then retry.
    #[error("{reason}")]
    LeaseNeeded {
        reason: PoolError,
        command: Box<Command>,
    },
}

/// The node has no endpoint of this name in the network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node has no endpoint {name} in network {network}{REMEDY}list the endpoints with \
     `overlay endpoint ls`"
)]
pub struct EndpointNotFound {
    pub name: String,
    pub network: String,
}

/// The endpoints of this node, and the pools from which they get their addresses.
#[derive(Debug, Default)]
pub struct LocalEndpoints {
    pools: BTreeMap<(Vni, Family), AddressPool>,
    endpoints: BTreeMap<(Vni, String), LocalEndpoint>,
    reservations: BTreeMap<(Vni, IpAddr), Reservation>,
    /// The index of a recent view's services. It only saves the work of decoding every service.
    services: ServiceIndex,
}

impl LocalEndpoints {
    pub fn set_service_index(&mut self, services: &ServiceIndex) {
        self.services = services.clone();
    }

    pub fn iter(&self) -> impl Iterator<Item = &LocalEndpoint> {
        self.endpoints.values()
    }

    /// Returns the index of the services in `view`.
    pub fn service_index(&self, view: &ClusterView) -> ServiceIndex {
        self.services.for_rows(&view.rows)
    }

    pub fn to_vec(&self) -> Vec<LocalEndpoint> {
        self.iter().cloned().collect()
    }

    /// Takes over the endpoints that the previous agent process attached.
    ///
    /// An earlier release may have accepted endpoints that this release considers invalid. These
    /// are skipped and returned, because a single invalid endpoint would prevent the whole data
    /// plane from being applied.
    pub fn adopt(
        &mut self,
        view: &ClusterView,
        mut endpoints: Vec<LocalEndpoint>,
        now: Instant,
    ) -> Vec<(LocalEndpoint, ValidationError)> {
        let mut invalid = Vec::new();
        if !validate::validate_local_endpoints(&endpoints).is_empty() {
            let mut valid = Vec::new();
            for endpoint in endpoints {
                valid.push(endpoint);
                if let Some(error) = validate::validate_local_endpoints(&valid).pop() {
                    invalid.extend(valid.pop().map(|endpoint| (endpoint, error)));
                }
            }
            endpoints = valid;
        }
        for endpoint in endpoints {
            let key = (endpoint.vni, endpoint.name.clone());
            self.endpoints.insert(key, endpoint);
        }
        self.sync_with_view(view, now);
        invalid
    }

    /// Updates the address pools to match the networks and this node's leased blocks in `view`.
    pub fn sync_with_view(&mut self, view: &ClusterView, now: Instant) {
        let blocks = view.blocks();
        let known: BTreeSet<_> = view
            .networks
            .values()
            .flat_map(|network| network.subnets.keys().map(|family| (network.vni, *family)))
            .collect();
        self.pools.retain(|key, _| known.contains(key));
        for network in view.networks.values() {
            for subnets in network.families() {
                let pool = self
                    .pools
                    .entry((network.vni, subnets.family()))
                    .or_insert_with(|| AddressPool::new(subnets.clone(), ADDRESS_QUARANTINE));
                pool.set_subnets(subnets);
                let held = blocks.get(&network.vni).into_iter().flatten();
                pool.set_blocks(held.copied(), now);
            }
        }
        for endpoint in self.endpoints.values() {
            for (address, _) in &endpoint.addresses {
                if let Some(pool) = self
                    .pools
                    .get_mut(&(endpoint.vni, Family::from_address(*address)))
                {
                    pool.adopt(*address);
                }
            }
        }
        // Drop the reservations of deleted networks. A later network with the same VNI may have
        // different subnets.
        let networks = &view.networks;
        self.reservations
            .retain(|(vni, _), _| networks.contains_key(vni));
        for (vni, address) in self.reservations.keys() {
            if let Some(pool) = self.pools.get_mut(&(*vni, Family::from_address(*address))) {
                pool.adopt_reserved(*address);
            }
        }
    }

    /// Attaches an endpoint and allocates its addresses. A rejected request allocates nothing. If
    /// `reuse_quarantined` is set, a recently released address is reused when no other address is
    /// free.
    pub fn attach(
        &mut self,
        view: &ClusterView,
        request: EndpointRequest,
        reuse_quarantined: bool,
        now: Instant,
    ) -> Result<&LocalEndpoint, EndpointError> {
        self.attach_with(view, request, Allocation::leased(reuse_quarantined), now)
    }

    /// Like [`Self::attach`], for any kind of allocation.
    ///
    /// A gateway replaces the network's earlier gateway in one step, so that the interface and
    /// its connections remain.
    pub fn attach_with(
        &mut self,
        view: &ClusterView,
        request: EndpointRequest,
        allocation: Allocation,
        now: Instant,
    ) -> Result<&LocalEndpoint, EndpointError> {
        let is_replaced = |it: &&LocalEndpoint| {
            it.is_gateway() && (&it.netns, &it.interface) == (&request.netns, &request.interface)
        };
        let replaced = self
            .iter()
            .find(is_replaced)
            .map(|it| (it.vni, it.name.clone()));
        let replaced = replaced.and_then(|key| self.endpoints.remove_entry(&key));
        if let Some((_, old)) = &replaced {
            self.release_addresses(old.vni, &old.addresses, now);
        }
        let endpoint = self
            .new_endpoint(view, request, allocation, now)
            .inspect_err(|_| {
                if replaced.is_some() {
                    self.endpoints.extend(replaced);
                    self.sync_with_view(view, now);
                }
            })?;
        let key = (endpoint.vni, endpoint.name.clone());
        Ok(self.endpoints.entry(key).or_insert(endpoint))
    }

    /// Validates `request` and allocates its addresses.
    fn new_endpoint(
        &mut self,
        view: &ClusterView,
        mut request: EndpointRequest,
        allocation: Allocation,
        now: Instant,
    ) -> Result<LocalEndpoint, EndpointError> {
        let own = view.peers.get(&view.node);
        let own = own.ok_or(EndpointError::NodeRemoved)?;
        let network = view
            .networks
            .values()
            .find(|network| network.name.as_str() == request.network)
            .ok_or_else(|| EndpointError::UnknownNetwork(request.network.clone()))?;
        // A drained node stays part of the routing mesh, and its host stays attached after a reboot.
        let is_kept = request.netns == NetnsRef::Host
            && (request.all_addresses || self.host_options(network.vni).is_some());
        if own.availability == Availability::Drain && !is_kept {
            return Err(EndpointError::Drained);
        }
        // Gateways skip the attachment policy: a network is in the node's view only if the node may
        // host it.
        if request.netns != NetnsRef::Host {
            network.may_attach(request.managed, &view.labels, &request.labels)?;
        }
        self.check_request(network, &request)?;
        // Network policies exempt the packets that have the MAC address of this host's gateway.
        let is_gateways = |mac: &MacAddr| super::gateway::is_gateway_of(view, &view.node, *mac);
        if let Some(mac) = request.mac.filter(is_gateways)
            && request.netns != NetnsRef::Host
        {
            return Err(EndpointError::BadMac(mac));
        }
        self.select_container_ports(network, &mut request);
        self.check_ports(network, &request)?;
        exposed::check_service_ports(view, &self.services, &request.exposed.ports)?;
        self.check_owned(network, &request)?;
        let mut allocated = Vec::new();
        let options = (&request, allocation);
        let mac = self
            .allocate_addresses(view, network, options, now, &mut allocated)
            .and_then(|()| {
                let mac = request
                    .mac
                    .unwrap_or_else(|| default_mac(allocated.first().map(|(address, _)| *address)));
                self.check_mac(network, mac).map(|()| mac)
            });
        let mac = match mac {
            Ok(mac) => mac,
            Err(error) => {
                self.release_addresses(network.vni, &allocated, now);
                return Err(error);
            }
        };
        let endpoint = LocalEndpoint {
            vni: network.vni,
            name: request.name,
            netns: request.netns,
            interface: request.interface,
            mac,
            routes: with_routes_to_next_hops(network, &allocated, request.routes),
            addresses: allocated,
            labels: request.labels,
            exposed: request.exposed,
        };
        if let Some(fault) = self.validation_error(&endpoint) {
            self.release_addresses(network.vni, &endpoint.addresses, now);
            return Err(EndpointError::Invalid(fault));
        }
        Ok(endpoint)
    }

    /// Updates an endpoint's namespace reference and interface name. Returns whether the endpoint
    /// exists.
    pub fn set_netns(&mut self, vni: Vni, name: &str, netns: NetnsRef, interface: String) -> bool {
        let Some(endpoint) = self.endpoints.get_mut(&(vni, name.to_owned())) else {
            return false;
        };
        endpoint.netns = netns;
        endpoint.interface = interface;
        true
    }

    /// Stores the MAC of an endpoint that has not been announced yet.
    pub fn set_mac(&mut self, endpoint: &LocalEndpoint) {
        let key = (endpoint.vni, endpoint.name.clone());
        if let Some(stored) = self.endpoints.get_mut(&key) {
            stored.mac = endpoint.mac;
        }
    }

    /// Renames an endpoint. Returns `None` if the endpoint does not exist, or if `to` is taken or
    /// is not a DNS label.
    pub fn rename(&mut self, vni: Vni, from: &str, to: &str) -> Option<&LocalEndpoint> {
        let key = (vni, to.to_owned());
        if !is_dns_label(to, b"-") || self.endpoints.contains_key(&key) {
            return None;
        }
        let mut endpoint = self.endpoints.remove(&(vni, from.to_owned()))?;
        to.clone_into(&mut endpoint.name);
        Some(self.endpoints.entry(key).or_insert(endpoint))
    }

    pub fn relabel(&mut self, vni: Vni, name: &str, labels: Labels) -> Option<&LocalEndpoint> {
        let endpoint = self.endpoints.get_mut(&(vni, name.to_owned()))?;
        endpoint.labels = labels;
        Some(endpoint)
    }

    /// Sets an endpoint's identity. Returns `None` if the endpoint already has it, does not exist,
    /// or is a gateway.
    pub fn set_identity(
        &mut self,
        vni: Vni,
        name: &str,
        identity: Identity,
    ) -> Option<&LocalEndpoint> {
        let endpoint = self.endpoints.get_mut(&(vni, name.to_owned()))?;
        let identity = EndpointIdentity::Known(identity);
        if endpoint.is_gateway() || endpoint.exposed.identity == identity {
            return None;
        }
        endpoint.exposed.identity = identity;
        Some(endpoint)
    }

    /// Validates a new endpoint, both on its own and against the other endpoints in its network
    /// namespace.
    fn validation_error(&self, new: &LocalEndpoint) -> Option<ValidationError> {
        let same_netns = self.iter().filter(|endpoint| endpoint.netns == new.netns);
        let all: Vec<_> = same_netns.chain([new]).cloned().collect();
        validate::validate_local_endpoints(&all).pop()
    }

    /// Detaches an endpoint. Its addresses are quarantined for [`ADDRESS_QUARANTINE`].
    pub fn detach(
        &mut self,
        view: &ClusterView,
        network: &str,
        name: &str,
        now: Instant,
    ) -> Result<LocalEndpoint, EndpointNotFound> {
        let vni = view
            .networks
            .values()
            .find(|known| known.name.as_str() == network)
            .map(|network| network.vni)
            // A deleted network has no name in the view, so the caller can identify it by its VNI.
            .or_else(|| Vni::new(network.parse().ok()?).ok());
        let endpoint = vni.and_then(|vni| self.endpoints.remove(&(vni, name.to_owned())));
        let endpoint = endpoint.ok_or_else(|| EndpointNotFound {
            name: name.to_owned(),
            network: network.to_owned(),
        })?;
        self.release_addresses(endpoint.vni, &endpoint.addresses, now);
        self.pass_on_ports(view, &endpoint);
        Ok(endpoint)
    }

    fn check_request(
        &self,
        network: &ClusterNetwork,
        request: &EndpointRequest,
    ) -> Result<(), EndpointError> {
        if !is_dns_label(&request.name, b"-") {
            return Err(EndpointError::InvalidName(request.name.clone()));
        }
        let existing = self.endpoints.get(&(network.vni, request.name.clone()));
        if let Some(existing) = existing {
            let (name, network) = (request.name.clone(), request.network.clone());
            return Err(match existing.netns == request.netns {
                true => EndpointError::AlreadyAttached { name, network },
                false => EndpointError::NameTaken { name, network },
            });
        }
        if let Some(mac) = request.mac {
            self.check_mac(network, mac)?;
        }
        if request.addresses.len() > MAX_ADDRESSES {
            return Err(EndpointError::TooMany(request.addresses.len()));
        }
        let mut families = BTreeSet::new();
        for address in &request.addresses {
            let family = Family::from_address(*address);
            if !network.subnets.contains_key(&family) || !families.insert(family) {
                return Err(EndpointError::Family {
                    address: *address,
                    network: request.network.clone(),
                });
            }
        }
        Ok(())
    }

    fn check_mac(&self, network: &ClusterNetwork, mac: MacAddr) -> Result<(), EndpointError> {
        if !mac.is_for_endpoints() {
            return Err(EndpointError::BadMac(mac));
        }
        let holder = self
            .iter()
            .find(|endpoint| (endpoint.vni, endpoint.mac) == (network.vni, mac));
        match holder {
            None => Ok(()),
            Some(holder) => Err(EndpointError::MacTaken {
                mac,
                network: network.name.to_string(),
                holder: holder.name.clone(),
            }),
        }
    }

    /// Allocates one address for each of the endpoint's IP families, IPv4 first. Each address is
    /// appended to `allocated` with the prefix length of its subnet.
    fn allocate_addresses(
        &mut self,
        view: &ClusterView,
        network: &ClusterNetwork,
        (request, allocation): (&EndpointRequest, Allocation),
        now: Instant,
        allocated: &mut Vec<(IpAddr, u8)>,
    ) -> Result<(), EndpointError> {
        let skips_lease =
            allocation == Allocation::Unleased && network_of_assigned(view, request).is_some();
        for subnets in network.families() {
            let family = subnets.family();
            let mut candidates = request.addresses.iter();
            let requested = candidates.find(|ip| Family::from_address(**ip) == family);
            if requested.is_none() && request.all_addresses {
                continue;
            }
            let pool = self
                .pools
                .entry((network.vni, family))
                .or_insert_with(|| AddressPool::new(subnets.clone(), ADDRESS_QUARANTINE));
            let address = match requested {
                Some(address) => pool.allocate_specific(*address).map(|()| *address),
                None if allocation == Allocation::Quarantined => pool.allocate_or_reuse(now),
                None => pool.allocate(now),
            };
            let address = address
                .map_err(|reason| to_endpoint_error(view, &self.services, network, family, reason));
            let address = match (address, requested) {
                (Err(EndpointError::LeaseNeeded { .. }), Some(&address)) if skips_lease => {
                    if pool.unleased().any(|it| it == address) {
                        return Err(EndpointError::Address(PoolError::InUse { address }));
                    }
                    pool.adopt(address);
                    address
                }
                (address, _) => address?,
            };
            allocated.push((address, subnets.for_address(address).net().prefix_len()));
        }
        Ok(())
    }

    fn release_addresses(&mut self, vni: Vni, addresses: &[(IpAddr, u8)], now: Instant) {
        for (address, _) in addresses {
            if let Some(pool) = self.pools.get_mut(&(vni, Family::from_address(*address))) {
                pool.release(*address, now);
            }
        }
    }
}

/// Adds an on-link route for each next hop that is in another of the network's subnets.
fn with_routes_to_next_hops(
    network: &ClusterNetwork,
    addresses: &[(IpAddr, u8)],
    mut routes: Vec<Route>,
) -> Vec<Route> {
    for via in Vec::from_iter(routes.iter().filter_map(|it| it.via)) {
        let subnet = network.subnet_of(via);
        let is_own = addresses.iter().any(|it| network.subnet_of(it.0) == subnet);
        let to = (via, Family::from_address(via).bits());
        if subnet.is_some() && !is_own && routes.iter().all(|it| it.to != to) {
            routes.push(Route::unicast(to, None));
        }
    }
    routes
}

/// Converts a container name to a DNS label by replacing invalid characters with hyphens and
/// truncating it to 63 characters.
pub fn to_dns_label(container: &str) -> String {
    let letters = container
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' });
    let label: String = letters.take(63).collect();
    label.trim_matches('-').to_owned()
}

/// Converts a pool error to an [`EndpointError`]. If a new lease would resolve the error, the
/// result includes the command that requests it.
fn to_endpoint_error(
    view: &ClusterView,
    services: &ServiceIndex,
    network: &ClusterNetwork,
    family: Family,
    reason: PoolError,
) -> EndpointError {
    let command = match &reason {
        PoolError::Empty { .. } => lease_block_command(view, network.vni, family),
        PoolError::NotLeased { address, .. } if network.is_usable(*address) => {
            let address = *address;
            let services = services.for_rows(&view.rows);
            if let Some(service) = services.at((network.vni, address)).next() {
                let service = service.name.clone();
                return EndpointError::Service { address, service };
            }
            if let Some(name) = floating_by_address(&view.rows, network.vni, address) {
                return EndpointError::Floating { address, name };
            }
            Command::claim_address(network.vni, view.node, address)
        }
        _ => return EndpointError::Address(reason),
    };
    EndpointError::LeaseNeeded {
        reason,
        command: Box::new(command),
    }
}

/// The command that leases one more block to this node.
fn lease_block_command(view: &ClusterView, vni: Vni, family: Family) -> Command {
    let known = view.blocks().get(&vni).map_or(0, |blocks| {
        let of_family = |block: &&ipnet::IpNet| Family::from_address(block.addr()) == family;
        blocks.iter().filter(of_family).count()
    });
    Command::LeaseBlock {
        network: vni,
        node: view.node,
        family,
        known: u32::try_from(known).unwrap_or(u32::MAX),
    }
}

/// Returns the default MAC address of an endpoint: `02:42:` followed by the last four bytes of its
/// first IP address.
pub fn default_mac(first: Option<IpAddr>) -> MacAddr {
    let last = |bytes: &[u8]| {
        let mut four = [0; 4];
        four.copy_from_slice(&bytes[bytes.len() - 4..]);
        four
    };
    let first = first.map(|address| match address {
        IpAddr::V4(v4) => v4.octets(),
        IpAddr::V6(v6) => last(&v6.octets()),
    });
    MacAddr::from_ipv4(first.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, ip, view, vni};
    use overlay_primitives::address::subnet::{Subnet, SubnetRequest};

    use super::*;

    const NOW: Instant = Instant::from_start(Duration::from_secs(1));

    pub(crate) fn request(name: &str) -> EndpointRequest {
        EndpointRequest {
            network: "net-4096".into(),
            name: name.into(),
            netns: NetnsRef::Name(name.into()),
            interface: "eth0".into(),
            mac: None,
            addresses: Vec::new(),
            all_addresses: false,
            routes: Vec::new(),
            labels: Labels::default(),
            managed: false,
            exposed: Default::default(),
        }
    }

    fn endpoints(view: &ClusterView) -> LocalEndpoints {
        let mut endpoints = LocalEndpoints::default();
        endpoints.sync_with_view(view, NOW);
        endpoints
    }

    /// Returns the test view with an added IPv6 subnet, in which this node has no block.
    fn dual_stack_view() -> ClusterView {
        let mut view = view();
        let subnet = SubnetRequest {
            net: "fd00:9::/64".parse().unwrap(),
            gateway: None,
            range: None,
            block_prefix: None,
        };
        let network = view.networks.get_mut(&vni(BLUE)).unwrap();
        let subnet = Subnet::new(&subnet).unwrap();
        network.subnets.insert(Family::V6, subnet);
        view
    }

    #[test]
    fn container_cannot_take_the_mac_of_the_hosts_gateway() {
        let view = view();
        let mut all = endpoints(&view);
        let gateway = all.gateway_request(&view, &view.networks[&vni(BLUE)]);
        let mac = gateway.unwrap().mac;
        let impostor = EndpointRequest {
            mac,
            ..request("web")
        };
        let result = all.attach(&view, impostor, false, NOW);
        assert_eq!(result.err(), mac.map(EndpointError::BadMac));
    }

    #[test]
    fn endpoint_gets_leased_address_and_derived_mac() {
        let view = view();
        let mut all = endpoints(&view);
        let first = all
            .attach(&view, request("web-1"), false, NOW)
            .unwrap()
            .clone();
        let second = all
            .attach(&view, request("web-2"), false, NOW)
            .unwrap()
            .clone();
        let (address, length) = first.addresses[0];
        assert!(view.is_leased_to(&view.node, vni(BLUE), address));
        assert_eq!(length, 16);
        assert_ne!(first.addresses, second.addresses);
        match address {
            IpAddr::V4(v4) => assert_eq!(first.mac, MacAddr::from_ipv4(v4.octets())),
            IpAddr::V6(_) => panic!("{address}"),
        }
    }

    #[test]
    fn requested_address_is_assigned_or_rejected_with_reason() {
        let view = view();
        let mut all = endpoints(&view);
        let with = |addresses: &[IpAddr]| EndpointRequest {
            addresses: addresses.to_vec(),
            ..request("web-1")
        };
        let own = ip(BLUE, 1, 77);
        let error =
            |all: &mut LocalEndpoints, request| all.attach(&view, request, false, NOW).unwrap_err();
        // An address in another node's block must be claimed through the managers, which know the
        // block's holder.
        let foreign = ip(BLUE, 2, 77);
        let EndpointError::LeaseNeeded { command, .. } = error(&mut all, with(&[foreign])) else {
            panic!("expected LeaseNeeded");
        };
        assert_eq!(
            *command,
            Command::claim_address(vni(BLUE), view.node, foreign)
        );
        let gateway = [10, 0, 0, 1].into();
        assert!(matches!(
            error(&mut all, with(&[gateway])),
            EndpointError::Address(PoolError::NotUsable { .. } | PoolError::Outside { .. })
        ));
        for wrong in [vec![own, ip(BLUE, 1, 78)], vec!["fd00::1".parse().unwrap()]] {
            assert!(matches!(
                error(&mut all, with(&wrong)),
                EndpointError::Family { .. }
            ));
        }
        let attached = all.attach(&view, with(&[own]), false, NOW).unwrap();
        assert_eq!(attached.addresses, [(own, 16)]);
        let again = EndpointRequest {
            name: "web-2".into(),
            ..with(&[own])
        };
        assert_eq!(
            error(&mut all, again),
            EndpointError::Address(PoolError::InUse { address: own })
        );
    }

    #[test]
    fn names_and_macs_must_be_valid_and_unique_per_network() {
        let view = view();
        let mut all = endpoints(&view);
        let mac = MacAddr([2, 0, 0, 0, 0, 9]);
        let with_mac = |name: &str, mac| EndpointRequest {
            mac: Some(mac),
            ..request(name)
        };
        all.attach(&view, with_mac("a", mac), false, NOW).unwrap();
        let message = |all: &mut LocalEndpoints, request| {
            let error = all.attach(&view, request, false, NOW).unwrap_err();
            error.to_string()
        };
        assert!(
            message(&mut all, request("a"))
                .contains("this container is already attached to network")
        );
        let other = EndpointRequest {
            netns: NetnsRef::Name("other".into()),
            ..request("a")
        };
        assert!(message(&mut all, other).contains("choose another name"));
        assert!(message(&mut all, with_mac("b", mac)).contains("endpoint a on this node"));
        let group = MacAddr([1, 0, 0, 0, 0, 9]);
        assert!(
            message(&mut all, with_mac("b", group))
                .contains("not a valid MAC address for an endpoint")
        );
        for name in ["", "-a", "a-", "a.b", "ä", &"a".repeat(64)] {
            assert!(
                message(&mut all, request(name)).contains("DNS label"),
                "{name}"
            );
        }
        let mut elsewhere = with_mac("a", mac);
        elsewhere.network = "net-4097".into();
        assert!(message(&mut all, elsewhere.clone()).contains("both use the interface name eth0"));
        elsewhere.interface = "eth1".into();
        all.attach(&view, elsewhere, false, NOW).unwrap();
        let mut unknown = request("b");
        unknown.network = "net-9".into();
        assert!(message(&mut all, unknown).contains("network net-9 does not exist"));
    }

    #[test]
    fn non_attachable_network_accepts_only_orchestrator_requests() {
        let mut view = view();
        view.networks.get_mut(&vni(BLUE)).unwrap().attachable = false;
        let mut all = endpoints(&view);
        let error = all.attach(&view, request("a"), false, NOW).unwrap_err();
        assert!(error.to_string().contains("--attachable"), "{error}");
        let managed = EndpointRequest {
            managed: true,
            ..request("a")
        };
        all.attach(&view, managed, false, NOW).unwrap();
    }

    /// Docker requests only an IPv4 address if a sysctl disables IPv6 in the container.
    #[test]
    fn request_with_complete_address_list_gets_no_address_of_other_family() {
        let view = dual_stack_view();
        let mut all = endpoints(&view);
        let own = ip(BLUE, 1, 77);
        let ipv4_alone = EndpointRequest {
            addresses: vec![own],
            all_addresses: true,
            ..request("a")
        };
        let attached = all.attach(&view, ipv4_alone, false, NOW).unwrap();
        assert_eq!(attached.addresses, [(own, 16)]);
    }

    #[test]
    fn attach_without_block_for_an_ip_family_needs_lease_and_allocates_nothing() {
        let view = dual_stack_view();
        let mut all = endpoints(&view);
        let EndpointError::LeaseNeeded { command, .. } =
            all.attach(&view, request("a"), false, NOW).unwrap_err()
        else {
            panic!("expected LeaseNeeded");
        };
        let expected = Command::LeaseBlock {
            network: vni(BLUE),
            node: view.node,
            family: Family::V6,
            known: 0,
        };
        assert_eq!(*command, expected);
        assert_eq!(all.pools[&(vni(BLUE), Family::V4)].used_count(), 0);
    }

    #[test]
    fn detach_quarantines_address_and_frees_name() {
        let view = view();
        let mut all = endpoints(&view);
        let first = all.attach(&view, request("a"), false, NOW).unwrap().clone();
        assert_eq!(all.detach(&view, "net-4096", "a", NOW), Ok(first.clone()));
        assert!(all.detach(&view, "net-4096", "a", NOW).is_err());
        let second = all.attach(&view, request("a"), false, NOW).unwrap();
        assert_ne!(second.addresses, first.addresses);
    }

    #[test]
    fn endpoints_of_previous_agent_keep_their_addresses() {
        let view = view();
        let mut before = endpoints(&view);
        let existing = before
            .attach(&view, request("a"), false, NOW)
            .unwrap()
            .clone();
        let mut after = LocalEndpoints::default();
        assert!(after.adopt(&view, vec![existing.clone()], NOW).is_empty());
        assert_eq!(after.iter().collect::<Vec<_>>(), [&existing]);
        let next = after.attach(&view, request("b"), false, NOW).unwrap();
        assert_ne!(next.addresses, existing.addresses);
    }
}
