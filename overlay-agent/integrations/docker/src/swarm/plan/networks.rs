//! Plans the cluster networks of a swarm.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_api::{
    ApiError, Code,
    network::{NetworkCreate, SubnetSpec},
    network_options::{DOCKER_VNI_OPTION, label_link_mtu},
};
use overlay_cluster::{
    encryption::EncryptionStage,
    names::{Labels, NetworkName},
    network::{
        connectivity::LINK_MTU_LABEL, edit::ENCRYPTED_LATER_LABEL, networks::ClusterNetwork,
        origin::SWARM_LABEL, retained_encryption::RetainedEncryption,
    },
};
use overlay_control::prepare::placeholder::is_unnamed;
use overlay_primitives::address::family::nets_overlap;

use super::{Action, Snapshot, Step};
use crate::{
    client::{DockerNetwork, ownership::any_reserved_subnet},
    protocol::is_own_driver,
    swarm::identity::{NETWORK_ID_LABEL, SWARM_ID_LABEL, parse_options},
    translate::uses_overlay_driver,
};

impl Snapshot {
    /// Returns the ID of the Swarm network of `network`, unless it belongs to no or another swarm.
    /// A former swarm of the cluster counts as this swarm.
    pub(super) fn own_id<'a>(&'a self, network: &'a ClusterNetwork) -> Option<&'a str> {
        let swarm = network.labels.get(SWARM_ID_LABEL);
        let owner = self
            .known
            .owners(network)
            .max_by_key(|id| self.is_listed(id));
        owner.filter(|_| {
            swarm.is_none_or(|id| id == self.swarm.id || self.former_swarms.contains(id))
        })
    }

    fn is_listed(&self, id: &str) -> bool {
        self.swarm_networks.iter().any(|it| it.id.as_str() == id)
    }
}

pub fn removals(snapshot: &Snapshot) -> impl Iterator<Item = Step> {
    snapshot.known.networks.values().filter_map(|network| {
        let id = snapshot
            .own_id(network)
            .filter(|id| !snapshot.is_listed(id))?;
        Some(Step {
            goal: format!("remove the former Swarm network {}", network.name),
            network: network.name.to_string(),
            action: Action::RemoveNetwork(id.to_owned()),
        })
    })
}

/// Stores the rows while their networks exist, because a manager of release 0.7 may remove those.
pub fn retentions(snapshot: &Snapshot) -> impl Iterator<Item = Step> {
    snapshot.swarm_networks.iter().filter_map(|listed| {
        let network = snapshot.known.by_id(listed.id.as_str())?;
        let mut row = RetainedEncryption::of(network, EncryptionStage::Off)?;
        row.docker_mtu = Some(parse_options(&listed.options).ok()?.mtu.unwrap_or(0));
        (snapshot.retained_encryption.get(&listed.name) != Some(&row)).then(|| Step {
            goal: format!("retain the encryption of Swarm network {}", listed.name),
            network: listed.name.clone(),
            action: Action::RetainEncryption(row),
        })
    })
}

/// Docker lists a driver only after the swarm has allocated the network's subnet.
pub fn awaits_allocation(network: &DockerNetwork) -> bool {
    network.driver.is_empty() && any_reserved_subnet(network).is_none()
}

pub fn creations(snapshot: &Snapshot) -> impl Iterator<Item = Step> {
    snapshot.swarm_networks.iter().filter_map(|network| {
        let is_new = || snapshot.known.by_id(network.id.as_str()).is_none();
        let action = if uses_overlay_driver(network) && is_new() {
            creation(snapshot, network).unwrap_or_else(Action::Refuse)
        } else if awaits_allocation(network) {
            Action::Wait(ApiError::new(
                Code::Conflict,
                "Docker Swarm has not allocated it, probably because its subnet is in use or is \
                 an IPv6 subnet",
                "see the log of the Docker daemon on the swarm's leader, and create the network \
                 with another subnet",
            ))
        } else {
            return None;
        };
        Some(Step {
            goal: format!("create Swarm network {}", network.name),
            network: network.name.clone(),
            action,
        })
    })
}

fn creation(snapshot: &Snapshot, network: &DockerNetwork) -> Result<Action, ApiError> {
    let (known, request) = (&snapshot.known, create_request(snapshot, network)?);
    let subnets = network.subnets().collect();
    if let Some(earlier) = known.unowned(&subnets, request.encrypted)
        && earlier.name == request.name
    {
        return Ok(Action::BindNetwork(network.id.clone(), earlier.vni));
    }
    let mut routes = snapshot.host_routes.iter();
    if let Some(route) = routes.find(|route| network.overlaps(route)) {
        return Err(ApiError::new(
            Code::Conflict,
            format!("its subnet overlaps this host's route to {route}"),
            "create the network again with a free subnet (`--subnet`), or create the swarm with \
             another `--default-addr-pool`",
        ));
    }
    let mut all = known.networks.values();
    let same_name = all.find(|it| it.name == request.name).map(|other| {
        let error = ApiError::new(
            Code::Conflict,
            "the cluster has another network with that name",
            format!(
                "use another name, or remove that network with `overlay network rm {}`",
                other.name
            ),
        );
        (other, error)
    });
    match same_name.or_else(|| known.overlapping(&subnets)) {
        None => Ok(Action::CreateNetwork(network.id.clone(), request)),
        // Names and subnets are unique within a swarm, so the swarm has removed the other network.
        // Docker still lists a removed network while it has tasks on this host.
        Some((other, _)) if snapshot.own_id(other).is_some() || is_unnamed(other) => {
            Ok(Action::Wait(ApiError::new(
                Code::Conflict,
                format!(
                    "the former network {} still has its name or subnet",
                    other.name
                ),
                "wait until the tasks in that network have stopped",
            )))
        }
        Some((_, error)) => Err(error),
    }
}

fn create_request(snapshot: &Snapshot, network: &DockerNetwork) -> Result<NetworkCreate, ApiError> {
    let options = parse_options(&network.options)?;
    let retained = snapshot.retained_encryption.get(&network.name);
    let retained = retained.filter(|_| !options.encrypted);
    let labels = |mut labels: BTreeMap<String, String>| {
        // A user's label must not impersonate an option or another owner.
        labels.retain(|key, _| !key.starts_with("overlay."));
        let own = [
            (SWARM_LABEL, "true"),
            (NETWORK_ID_LABEL, network.id.as_str()),
            (SWARM_ID_LABEL, snapshot.swarm.id.as_str()),
        ];
        labels.extend(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
        // The tasks keep the egress that they had in the former network.
        labels.extend(retained.map(|_| (ENCRYPTED_LATER_LABEL.to_owned(), "true".to_owned())));
        let connectivity = options.connectivity(network.internal);
        let labels = connectivity.add_to_labels(Labels::new(labels)?)?;
        let labels = label_link_mtu(network.options.keys().map(String::as_str), labels)?;
        options.label_services(labels)?.check_new()
    };
    // Docker accepts more and longer labels than the cluster does.
    let labels = labels(network.labels.clone()).or_else(|_| labels(BTreeMap::new()));
    let has_own_ipam = is_own_driver(&network.ipam.driver);
    let subnets = network.ipam.config.iter().filter_map(|config| {
        let subnet = config.subnet?.trunc();
        Some(SubnetSpec {
            subnet,
            gateway: config.gateway,
            ip_range: match has_own_ipam {
                true => config.range,
                false => config.range.and_then(|range| other_half(subnet, range)),
            },
            block_prefix: None,
        })
    });
    let subnets: Vec<_> = subnets.collect();
    if subnets.is_empty() {
        return Err(ApiError::new(
            Code::BadRequest,
            "Docker lists no subnet for it",
            "create the network with Docker's default IPAM driver",
        ));
    }
    let labels = labels.map_err(|error| ApiError::bad_request(&error))?;
    // The nodes themselves make room for ESP in an MTU that may describe the underlay.
    let mtu = match retained.filter(|_| labels.get(LINK_MTU_LABEL).is_none()) {
        Some(retained) => retained.limit_mtu(options.mtu),
        None => options.mtu,
    };
    let name = NetworkName::new(network.name.clone());
    Ok(NetworkCreate {
        name: name.map_err(|error| ApiError::bad_request(&error))?,
        vni: options.vni,
        encrypted: options.encrypted || retained.is_some(),
        // Docker itself refuses standalone containers in a network that is not attachable.
        attachable: true,
        replicate: options.replicate,
        mtu,
        subnets,
        rules: Vec::new(),
        labels,
    })
}

/// Returns the half of `subnet` that the swarm's address range `range` leaves to the cluster.
fn other_half(subnet: IpNet, range: IpNet) -> Option<IpNet> {
    let mut halves = subnet.subnets(subnet.prefix_len() + 1).ok()?;
    halves.find(|half| !nets_overlap(half, &range))
}

/// Returns the networks that users have created with Docker's own overlay driver.
pub fn builtin_networks(snapshot: &Snapshot) -> impl Iterator<Item = &DockerNetwork> {
    let all = snapshot.swarm_networks.iter();
    all.filter(|it| it.driver == "overlay" && !it.ingress && any_reserved_subnet(it).is_none())
}

/// Returns Docker's own overlay networks that carry traffic and have the VNI of a cluster network.
pub fn vni_conflicts(snapshot: &Snapshot) -> Vec<(&DockerNetwork, &ClusterNetwork)> {
    let is_used = |network: &&DockerNetwork| {
        // The routing mesh replaces the ingress network for the services in cluster networks.
        !network.ingress
            || snapshot.swarm_services.iter().any(|service| {
                let mut networks = service.endpoint.virtual_ips.iter();
                !service.ingress_ports().is_empty()
                    && !networks.any(|it| snapshot.known.by_id(&it.network).is_some())
            })
    };
    let own = snapshot
        .swarm_networks
        .iter()
        .filter(|it| it.driver == "overlay" && any_reserved_subnet(it).is_none());
    let conflicts = own.filter(is_used).filter_map(|network| {
        let vnis = network.options.get(DOCKER_VNI_OPTION)?.split(',');
        let vnis: BTreeSet<u32> = vnis.filter_map(|vni| vni.parse().ok()).collect();
        let mut all = snapshot.known.networks.values();
        Some((network, all.find(|it| vnis.contains(&it.vni.get()))?))
    });
    conflicts.collect()
}
