//! Plans the cluster networks of a swarm, and the reservations of the cluster's other subnets.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_core::{
    address::family::nets_overlap,
    cluster::names::{Labels, NetworkName},
    network::networks::ClusterNetwork,
};

use super::{Action, Snapshot, Step};
use crate::{
    api::{
        ApiError, Code,
        network::{NetworkCreate, SubnetSpec},
    },
    daemon::docker::{
        client::DockerNetwork,
        protocol::{SWARM_LABEL, is_unnamed},
        reservations::reserved_subnet,
        swarm::identity::{NETWORK_ID_LABEL, SWARM_ID_LABEL, parse_options},
        translate::{subnets_of, uses_overlay_driver},
    },
};

/// The option in which Docker lists the VNIs of one of its own overlay networks.
const DOCKER_VNI_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";

impl Snapshot {
    /// Returns the ID of the Swarm network of `network`, unless it belongs to no or another swarm.
    pub(super) fn own_id<'a>(&'a self, network: &'a ClusterNetwork) -> Option<&'a str> {
        let swarm = network.labels.get(SWARM_ID_LABEL);
        let owner = self
            .known
            .owners(network)
            .max_by_key(|id| self.is_listed(id));
        owner.filter(|_| swarm.is_none_or(|id| id == self.swarm.id))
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

pub fn creations(snapshot: &Snapshot) -> impl Iterator<Item = Step> {
    snapshot.swarm_networks.iter().filter_map(|network| {
        let is_new = || snapshot.known.by_id(network.id.as_str()).is_none();
        let action = if uses_overlay_driver(network) && is_new() {
            creation(snapshot, network).unwrap_or_else(Action::Refuse)
        } else if network.driver.is_empty()
            && reserved_subnet(network, &snapshot.cluster_id).is_none()
        {
            // Docker lists a driver only after the swarm has allocated the network's subnet.
            Action::Wait(ApiError::new(
                Code::Conflict,
                "Docker Swarm has not allocated it, probably because its subnet is in use",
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
    let labels = |mut labels: BTreeMap<String, String>| {
        // A user's label must not impersonate an option or another owner.
        labels.retain(|key, _| !key.starts_with("overlay."));
        let own = [
            (SWARM_LABEL, "true"),
            (NETWORK_ID_LABEL, network.id.as_str()),
            (SWARM_ID_LABEL, snapshot.swarm.id.as_str()),
        ];
        labels.extend(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let connectivity = options.connectivity(network.internal);
        options.label_services(connectivity.add_to_labels(Labels::new(labels)?)?)
    };
    // Docker accepts more and longer labels than the cluster does.
    let labels = labels(network.labels.clone()).or_else(|_| labels(BTreeMap::new()));
    let subnets = network.ipam.config.iter().filter_map(|config| {
        Some(SubnetSpec {
            subnet: config.subnet?.trunc(),
            gateway: config.gateway,
            ip_range: config.range,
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
    let name = NetworkName::new(network.name.clone());
    Ok(NetworkCreate {
        name: name.map_err(|error| ApiError::bad_request(&error))?,
        vni: options.vni,
        encrypted: options.encrypted,
        // Docker itself refuses standalone containers in a network that is not attachable.
        attachable: true,
        replicate: options.replicate,
        mtu: options.mtu,
        subnets,
        rules: Vec::new(),
        labels: labels.map_err(|error| ApiError::bad_request(&error))?,
    })
}

/// Reserves the subnets of the cluster's other networks that the swarm could allocate.
pub fn reservations(snapshot: &Snapshot) -> Vec<Step> {
    let default_pool = [IpNet::new_assert([10, 0, 0, 0].into(), 8)];
    let pools = match snapshot.swarm.default_addr_pool.as_slice() {
        [] => &default_pool,
        pools => pools,
    };
    let others = snapshot.known.networks.values();
    let mut needed: BTreeMap<_, _> = others
        .filter(|network| snapshot.own_id(network).is_none())
        .flat_map(|network| subnets_of(network).into_iter().map(move |it| (it, network)))
        .filter(|(subnet, _)| pools.iter().any(|pool| nets_overlap(pool, subnet)))
        .collect();
    let mut steps = Vec::new();
    for network in &snapshot.swarm_networks {
        if let Some(subnet) = reserved_subnet(network, &snapshot.cluster_id)
            && needed.remove(&subnet).is_none()
        {
            steps.push(Step {
                goal: format!("release subnet {subnet} in Docker Swarm"),
                network: network.name.clone(),
                action: Action::RemoveReservation(network.id.clone()),
            });
        }
    }
    needed.retain(|subnet, _| !snapshot.swarm_networks.iter().any(|it| it.overlaps(subnet)));
    steps.extend(needed.into_iter().map(|(subnet, network)| Step {
        goal: format!("reserve subnet {subnet} in Docker Swarm"),
        network: network.name.to_string(),
        action: Action::Reserve(subnet),
    }));
    steps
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
        .filter(|it| it.driver == "overlay" && reserved_subnet(it, &snapshot.cluster_id).is_none());
    let conflicts = own.filter(is_used).filter_map(|network| {
        let vnis = network.options.get(DOCKER_VNI_OPTION)?.split(',');
        let vnis: BTreeSet<u32> = vnis.filter_map(|vni| vni.parse().ok()).collect();
        let mut all = snapshot.known.networks.values();
        Some((network, all.find(|it| vnis.contains(&it.vni.get()))?))
    });
    conflicts.collect()
}
