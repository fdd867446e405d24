//! What is desired beyond frames between endpoints: gateways, published ports, subnets behind endpoints, and services.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::{MacAddr, Vni};
use serde::{Deserialize, Serialize};

use super::copy_on_write::CopyOnWrite;
use crate::address::{family::Family, port::PublishedPort, service_port::ServicePort};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routing {
    /// Those of this host.
    pub gateways: Vec<Gateway>,
    /// Subnets that this host reaches by a gateway or not at all.
    #[serde(rename = "enclosed")]
    pub gateway_subnets: BTreeSet<IpNet>,
    /// Subnets of all networks: no gateway leads there. Empty without gateways.
    #[serde(rename = "inside")]
    pub cluster_subnets: BTreeSet<IpNet>,
    pub owned: Vec<OwnedSubnet>,
    #[serde(default)]
    pub services: CopyOnWrite<Vec<DesiredService>>,
    #[serde(default)]
    #[serde(rename = "orchestration")]
    pub kubernetes: Option<KubernetesState>,
}

/// What Kubernetes adds to one network. Each node hears it from there, and nobody passes it on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesState {
    #[serde(rename = "passage")]
    pub cluster_ip_rules: ClusterIpRules,
    /// Their addresses are outside the network's subnets. The host gets what is for another port of theirs, and for
    /// those that the maps have no room for.
    pub services: CopyOnWrite<Vec<DesiredService>>,
}

/// A gateway behind which others translate addresses, too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIpRules {
    pub vni: Vni,
    /// What is for them and was not translated does not take the way out.
    pub service_subnets: BTreeSet<IpNet>,
    /// Stands in for a Service CIDR that is not known. It can be too wide, so it does not restrict the host's own traffic.
    #[serde(default)]
    pub estimated_service_subnets: BTreeSet<IpNet>,
    /// Of containers in another network of the host, which reach endpoints under the host's address.
    pub former_subnets: BTreeSet<IpNet>,
}

/// A service of a network in which this node has endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredService {
    pub vni: Vni,
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// Without any, each port leads to the same one of the backends.
    pub ports: Vec<ServicePort>,
    /// For how many seconds after its last one a client's connections stay together; 0 if they do not.
    #[serde(default)]
    pub affinity_seconds: u32,
    /// The addresses, of both families, that get new connections.
    pub backends: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    pub vni: Vni,
    pub mac: MacAddr,
    /// At which endpoints find their own host: the same on all.
    pub addresses: Vec<IpAddr>,
    /// Whether it is a way out.
    pub egress: bool,
    /// Each with an address of its endpoint.
    pub ports: Vec<(PublishedPort, IpAddr)>,
    /// Subnets behind endpoints of any network, whether those are there or not: it does not lead there.
    pub granted: BTreeSet<IpNet>,
}

/// A subnet behind an endpoint that is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedSubnet {
    pub vni: Vni,
    pub subnet: IpNet,
    pub mac: MacAddr,
    /// The endpoint's address.
    pub via: IpAddr,
}

impl Routing {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn cluster_ip_services(&self) -> &[DesiredService] {
        self.kubernetes.as_ref().map_or(&[], |it| &it.services)
    }

    pub fn gateway(&self, vni: Vni) -> Option<&Gateway> {
        self.gateways.iter().find(|gateway| gateway.vni == vni)
    }

    /// The families in which the host passes packets on.
    pub fn forwarded_families(&self) -> BTreeSet<Family> {
        let gateways = self.gateways.iter().filter(|gateway| gateway.forwards());
        gateways
            .flat_map(|gateway| &gateway.addresses)
            .copied()
            .map(Family::from_address)
            .collect()
    }
}

impl Gateway {
    /// Whether others than the host speak through it.
    pub const fn forwards(&self) -> bool {
        self.egress || !self.ports.is_empty()
    }
}
