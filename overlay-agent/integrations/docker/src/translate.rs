//! Converts between Docker networks and cluster networks, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_api::{
    ApiError, Code,
    network::{NetworkCreate, SubnetSpec},
    network_options::{NetworkOptions, label_link_mtu},
};
use overlay_cluster::{
    id::NodeId,
    names::{Labels, NetworkName, is_bidi_override},
    network::{
        connectivity::{ConnectivityOptions, LINK_MTU_LABEL},
        edit::ENCRYPTED_LATER_LABEL,
        egress_default::EgressSetting,
        networks::ClusterNetwork,
        origin::{ENGINE_ADDRESSES_LABEL, is_orchestrated},
    },
};
use overlay_control::prepare::placeholder::UNNAMED_LABEL;
use overlay_ebpf::abi::Vni;
use overlay_service::{declared::DeclaredPorts, row::INITIAL_SERVICES_LABEL};
use serde_json::{Value, json};

use crate::{
    client::DockerNetwork,
    options,
    protocol::{ADDRESS_SPACE, CreateNetwork, DRIVER, DockerId, PoolData, is_own_driver},
};

/// Label that Docker Compose sets on a project's networks.
const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
/// Driver option that the agent sets when it creates a Docker network for an existing cluster
/// network. The value is that network's VNI.
const VNI_OPTION: &str = "overlay.vni";

/// The parsed settings of a network that Docker asks the driver to create.
#[derive(Debug)]
pub struct DockerNetworkSpec {
    pub id: DockerId,
    options: NetworkOptions,
    option_names: Vec<String>,
    connectivity: ConnectivityOptions,
    pools: Vec<PoolData>,
    cluster_vni: Option<Vni>,
}

impl DockerNetworkSpec {
    pub fn from_request(create: &CreateNetwork) -> Result<Self, ApiError> {
        let mut given = create.options();
        let cluster_vni = given.remove(VNI_OPTION).and_then(|vni| vni.parse().ok());
        let options = options::parse(&given)?;
        Ok(Self {
            id: create.network.clone(),
            connectivity: options.connectivity(create.is_internal()),
            options,
            option_names: given.into_keys().collect(),
            pools: create.pools().cloned().collect(),
            cluster_vni: cluster_vni.and_then(|vni| Vni::new(vni).ok()),
        })
    }

    /// Finds the existing cluster network that this request refers to, by VNI or by subnets.
    /// Returns `None` if a new network must be created.
    pub fn find_existing(
        &self,
        networks: &BTreeMap<Vni, ClusterNetwork>,
        own: &NodeId,
        egress: EgressSetting,
    ) -> Result<Option<Vni>, ApiError> {
        if let Some(vni) = self.cluster_vni {
            return match networks.contains_key(&vni) {
                true => Ok(Some(vni)),
                // The cluster network was deleted after the agent asked Docker to create its
                // counterpart.
                false => Err(unknown_network(&self.id)),
            };
        }
        let subnets: BTreeSet<_> = self.pools.iter().map(|pool| pool.pool).collect();
        let found = networks
            .values()
            .find(|network| !is_orchestrated(network) && subnets_of(network) == subnets);
        match found {
            Some(network) => self
                .check_compatible(network, own, egress)
                .map(|()| Some(network.vni)),
            None => Ok(None),
        }
    }

    /// Checks that an existing cluster network with the same subnets also matches the requested
    /// options.
    fn check_compatible(
        &self,
        network: &ClusterNetwork,
        own: &NodeId,
        egress: EgressSetting,
    ) -> Result<(), ApiError> {
        let name = &network.name;
        let differs = |difference: &str| {
            ApiError::new(
                Code::Conflict,
                format!("cluster network {name} already has this subnet, but {difference}"),
                "remove that network with `overlay network rm` on a manager, or choose another \
                 subnet",
            )
        };
        let is_open = |connectivity: ConnectivityOptions| {
            connectivity.allows_engine_egress(egress.is_closed_by_default(network))
        };
        if self.options.encrypted && !network.encrypted {
            return Err(differs("it is not encrypted"));
        }
        if is_open(self.connectivity) != is_open(ConnectivityOptions::from_labels(&network.labels))
        {
            return Err(differs(
                "its egress setting differs (`--opt egress`, `--internal`)",
            ));
        }
        if self.options.gateway.is_some_and(|requested| {
            requested != ConnectivityOptions::from_labels(&network.labels).gateway
        }) {
            return Err(differs("its `--opt gateway` setting differs"));
        }
        let services = self.options.initial_services();
        if services.is_some_and(|names| network.labels.get(INITIAL_SERVICES_LABEL) != Some(&names))
        {
            return Err(differs("its `--opt service` setting differs"));
        }
        let mut published = self.options.published.to_labels();
        if published.any(|(key, value)| network.labels.get(&key) != Some(&value)) {
            return Err(differs(
                "its `--opt publish` or `--opt publish-on` setting differs",
            ));
        }
        if self.options.mtu.is_some_and(|mtu| network.mtu != Some(mtu))
            || self.options.vni.is_some_and(|vni| network.vni != vni)
        {
            return Err(differs("its MTU or VNI differs"));
        }
        let uses_docker_ipam = |pool: &PoolData| pool.address_space != ADDRESS_SPACE;
        // Docker's own IPAM is acceptable if this host created the network earlier, and
        // `docker network rm` then removed it from this Docker daemon only.
        let created_here = network.labels.get(ENGINE_ADDRESSES_LABEL) == Some(&own.to_string());
        if !created_here && self.pools.iter().any(uses_docker_ipam) {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "cluster network {name} already has this subnet, and this Docker daemon \
                     would assign addresses that other hosts use"
                ),
                format!(
                    "use network {name}, which appears in `docker network ls` within seconds, or add `--ipam-driver ovl`"
                ),
            ));
        }
        Ok(())
    }

    /// Builds the request that creates the cluster network under a placeholder name.
    pub fn into_unnamed_request(self) -> Result<NetworkCreate, ApiError> {
        let labels = BTreeMap::from([(UNNAMED_LABEL.to_owned(), self.id.as_str().to_owned())]);
        let labels = Labels::new(labels).and_then(|labels| self.connectivity.add_to_labels(labels));
        let names = self.option_names.iter().map(String::as_str);
        let labels = labels.and_then(|labels| label_link_mtu(names, labels));
        let labels = labels.and_then(|labels| self.options.label_services(labels)?.check_new());
        let name = NetworkName::new(format!("engine-{}", self.id.short()));
        let subnets = self.pools.into_iter().map(|pool| SubnetSpec {
            subnet: pool.pool,
            gateway: pool.gateway.map(|gateway| gateway.addr()),
            ip_range: None,
            block_prefix: None,
        });
        Ok(NetworkCreate {
            name: name.map_err(|error| ApiError::bad_request(&error))?,
            vni: self.options.vni,
            encrypted: self.options.encrypted,
            attachable: true,
            replicate: self.options.replicate,
            mtu: self.options.mtu,
            subnets: subnets.collect(),
            rules: Vec::new(),
            labels: labels.map_err(|error| ApiError::bad_request(&error))?,
        })
    }
}

/// Builds the error for a Docker network that has no corresponding cluster network.
pub fn unknown_network(id: &DockerId) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("Docker network {id} does not belong to the cluster"),
        "check `overlay status`, or remove the network from Docker with `docker network rm`",
    )
}

/// Returns whether the Docker daemon of node `own` created `network` for a Docker Compose project.
pub fn is_compose_network(network: &ClusterNetwork, own: &NodeId) -> bool {
    network.labels.get(COMPOSE_PROJECT_LABEL).is_some()
        && network.labels.get(ENGINE_ADDRESSES_LABEL) == Some(&own.to_string())
}

/// Returns whether a Docker network uses this driver, directly or through the managed plugin that
/// forwards calls to it.
pub fn uses_overlay_driver(network: &DockerNetwork) -> bool {
    is_own_driver(&network.driver)
}

/// Returns whether a Docker network has the same name and subnets as the cluster network.
pub fn matches_cluster_network(network: &DockerNetwork, cluster: &ClusterNetwork) -> bool {
    !is_orchestrated(cluster)
        && network.name == cluster.name.as_str()
        && network.subnets().collect::<BTreeSet<_>>() == subnets_of(cluster)
}

/// Returns the initial subnets, which are the only ones that Docker's copy of the network has.
pub fn subnets_of(network: &ClusterNetwork) -> BTreeSet<IpNet> {
    let subnets = network.subnets.values();
    subnets.map(|subnet| subnet.net()).collect()
}

/// Builds the body of the Docker API request that creates the counterpart of a cluster network.
pub fn docker_create_body(network: &ClusterNetwork) -> Value {
    let config = network.subnets.values().map(|subnet| {
        let mut config = json!({
            "Subnet": subnet.net().to_string(),
            "Gateway": subnet.gateway().to_string(),
        });
        if subnet.range() != subnet.net() {
            config["IPRange"] = subnet.range().to_string().into();
        }
        config
    });
    let connectivity = ConnectivityOptions::from_labels(&network.labels);
    let mut options = BTreeMap::from([(VNI_OPTION, network.vni.to_string())]);
    if let Some(egress) = connectivity.egress {
        options.insert("egress", egress.to_string());
    }
    if network.encrypted {
        options.insert("encrypted", "true".into());
    }
    let labels: BTreeMap<_, _> = user_labels(&network.labels).collect();
    let has = |ipv4: bool| {
        let mut subnets = network.subnets.values();
        subnets.any(|subnet| subnet.net().addr().is_ipv4() == ipv4)
    };
    json!({
        "Name": network.name.as_str(),
        "CheckDuplicate": true,
        "Driver": DRIVER,
        "Internal": connectivity.internal,
        "EnableIPv4": has(true),
        "EnableIPv6": has(false),
        "IPAM": {"Driver": DRIVER, "Config": config.collect::<Vec<_>>()},
        "Options": options,
        "Labels": labels,
    })
}

/// Returns the labels that users set, without the overlay's internal labels.
fn user_labels(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    labels.iter().filter(|(key, _)| {
        !ConnectivityOptions::is_option_label(key)
            && !overlay_cluster::network::growth::is_subnet_label(key)
            && !DeclaredPorts::LABELS.contains(key)
            && ![
                UNNAMED_LABEL,
                ENCRYPTED_LATER_LABEL,
                ENGINE_ADDRESSES_LABEL,
                INITIAL_SERVICES_LABEL,
                LINK_MTU_LABEL,
            ]
            .contains(key)
    })
}

/// Builds the request that recreates the placeholder network `unnamed` with the name and labels of
/// `docker_network`. `own` is the node whose Docker daemon created the network.
pub fn named_request(
    unnamed: &ClusterNetwork,
    docker_network: &DockerNetwork,
    own: &NodeId,
) -> Result<NetworkCreate, ApiError> {
    let mut labels = docker_network.labels.clone();
    // Docker has already accepted these labels, so omit the values that could mislead a reader.
    labels.retain(|_, value| !value.contains(|it: char| it.is_control() || is_bidi_override(it)));
    for key in [INITIAL_SERVICES_LABEL, LINK_MTU_LABEL]
        .into_iter()
        .chain(DeclaredPorts::LABELS)
    {
        labels.extend(
            unnamed
                .labels
                .get(key)
                .map(|value| (key.into(), value.into())),
        );
    }
    // Docker's built-in IPAM is unaware of other hosts. It assigns the lowest addresses first, so
    // the cluster allocates from the upper half for the other hosts.
    let uses_docker_ipam = docker_network.ipam.driver != DRIVER;
    if uses_docker_ipam {
        labels.insert(ENGINE_ADDRESSES_LABEL.into(), own.to_string());
    }
    let labels = Labels::new(labels).unwrap_or_else(|error| {
        tracing::warn!(network = %docker_network.name, %error, "cannot copy the Docker network's labels to the cluster network");
        Labels::default()
    });
    let labels = ConnectivityOptions::from_labels(&unnamed.labels).add_to_labels(labels);
    let subnets = unnamed.subnets.values().map(|subnet| {
        let mut configured = docker_network.ipam.config.iter();
        let docker_config = configured.find(|config| config.subnet == Some(subnet.net()));
        let range = docker_config.and_then(|config| config.range);
        SubnetSpec {
            subnet: subnet.net(),
            gateway: Some(subnet.gateway()),
            ip_range: match uses_docker_ipam {
                true => Some(upper_half(subnet.net(), range)),
                false => range,
            },
            block_prefix: None,
        }
    });
    let name = NetworkName::new(docker_network.name.clone());
    Ok(NetworkCreate {
        name: name.map_err(|error| ApiError::bad_request(&error))?,
        vni: Some(unnamed.vni),
        encrypted: unnamed.encrypted,
        attachable: true,
        replicate: unnamed.replicate,
        mtu: unnamed.mtu,
        subnets: subnets.collect(),
        rules: Vec::new(),
        labels: labels.map_err(|error| ApiError::bad_request(&error))?,
    })
}

/// Returns the upper half of `range`, or of `subnet` if there is no range. Docker's built-in IPAM
/// reaches these addresses last, because it assigns the lowest free address.
fn upper_half(subnet: IpNet, range: Option<IpNet>) -> IpNet {
    let all = range.unwrap_or(subnet);
    let halves = all.subnets(all.prefix_len() + 1);
    halves.ok().and_then(|halves| halves.last()).unwrap_or(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_hosts_get_the_upper_half_of_the_docker_ip_range() {
        for (subnet, range, others) in [
            ("10.0.9.0/24", None, "10.0.9.128/25"),
            ("10.0.9.0/24", Some("10.0.9.64/28"), "10.0.9.72/29"),
            ("10.0.9.0/24", Some("10.0.9.7/32"), "10.0.9.7/32"),
            ("fd00:9::/64", None, "fd00:9:0:0:8000::/65"),
        ] {
            let range = range.map(|range| range.parse().unwrap());
            let others: IpNet = others.parse().unwrap();
            assert_eq!(upper_half(subnet.parse().unwrap(), range), others);
        }
    }
}
