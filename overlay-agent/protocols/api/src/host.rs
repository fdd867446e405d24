//! API types for a host that is itself a member of a network.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_cluster::names::Labels;
use overlay_endpoint::host::{HostAssignment, HostOptions};
use serde::{Deserialize, Serialize};

/// Request body of `PATCH /v1/gateways/{network}`. An omitted field keeps its value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct HostUpdate {
    /// Whether the omitted fields return to their defaults. The host keeps its addresses.
    pub reset: bool,
    /// The name of the host's endpoint. The default is `host-NODE`.
    pub name: Option<String>,
    pub addresses: Option<Vec<IpAddr>>,
    /// The labels to add or change. The host keeps its other labels, unless `reset` is set.
    #[serde(deserialize_with = "Labels::deserialize_new")]
    pub labels: Option<Labels>,
    /// The subnets for which the host is the router.
    pub owns: Option<Vec<IpNet>>,
    /// Whether the machines in those subnets see a sender's overlay address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_snat: Option<bool>,
    /// The ranges that must contain another host's LAN for this host to route it. The default is all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept_routes: Option<Vec<IpNet>>,
    /// The names of the routes that the host's own connections use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub routes: Option<Vec<String>>,
    /// Whether network policies select the host by its labels.
    pub enforce_policies: Option<bool>,
    /// Whether the guests on the host's bridges reach the network under the host's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward_bridges: Option<bool>,
    /// Whether the host resolves the network's names.
    pub dns: Option<bool>,
    /// Whether those names also resolve without a domain. This needs `dns`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_search: Option<bool>,
}

impl HostUpdate {
    pub fn apply(self, current: HostOptions) -> HostOptions {
        let current = match self.reset {
            true => HostOptions::default(),
            false => current,
        };
        HostOptions {
            routes: self.routes.unwrap_or(current.routes),
            name: self.name.or(current.name),
            addresses: self.addresses.unwrap_or(current.addresses),
            labels: self.labels.unwrap_or(current.labels),
            owns: self.owns.unwrap_or(current.owns),
            no_snat: self.no_snat.unwrap_or(current.no_snat),
            router_rank: None,
            accept_routes: self.accept_routes.or(current.accept_routes),
            enforce_policies: self.enforce_policies.unwrap_or(current.enforce_policies),
            forward_bridges: self.forward_bridges.unwrap_or(current.forward_bridges),
            dns: self.dns.unwrap_or(current.dns),
            dns_search: self.dns_search.unwrap_or(current.dns_search),
            is_assigned: false,
        }
    }
}

/// A host that the managers attach to a network. [`HostUpdate`] describes the options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AssignedHost {
    pub node: String,
    pub network: String,
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    pub labels: Labels,
    #[serde(default)]
    pub owns: Vec<IpNet>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_snat: bool,
    /// The host's position among the routers of its subnets, lowest first. Hosts without a rank follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router_rank: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accept_routes: Option<Vec<IpNet>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<String>,
    #[serde(default)]
    pub enforce_policies: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forward_bridges: bool,
    #[serde(default)]
    pub dns: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dns_search: bool,
}

impl AssignedHost {
    pub fn new(node: &str, HostAssignment { network, options }: HostAssignment) -> Self {
        Self {
            node: node.to_owned(),
            network,
            name: options.name,
            addresses: options.addresses,
            labels: options.labels,
            owns: options.owns,
            no_snat: options.no_snat,
            router_rank: options.router_rank,
            accept_routes: options.accept_routes,
            routes: options.routes,
            enforce_policies: options.enforce_policies,
            forward_bridges: options.forward_bridges,
            dns: options.dns,
            dns_search: options.dns_search,
        }
    }

    pub fn into_assignment(self) -> HostAssignment {
        HostAssignment {
            network: self.network,
            options: HostOptions {
                routes: self.routes,
                name: self.name,
                addresses: self.addresses,
                labels: self.labels,
                owns: self.owns,
                no_snat: self.no_snat,
                router_rank: self.router_rank,
                accept_routes: self.accept_routes,
                enforce_policies: self.enforce_policies,
                forward_bridges: self.forward_bridges,
                dns: self.dns,
                dns_search: self.dns_search,
                is_assigned: true,
            },
        }
    }
}
