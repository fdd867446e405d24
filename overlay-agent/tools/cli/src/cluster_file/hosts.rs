//! The lists `hosts` and `relays` of a cluster file, and the steps that apply them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::{Result, bail, ensure};
use ipnet::IpNet;
use overlay_api::{dry_run::ChangeCall, host::AssignedHost, node::AllowedRelays};
use overlay_cluster::names::{Labels, NetworkName, NodeName};
use overlay_primitives::text::subnet;
use serde::Deserialize;
use serde_json::json;

use super::{
    format::{ClusterFile, State},
    plan::{Change, Cluster, Step},
};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostFields {
    node: NodeName,
    network: NetworkName,
    #[serde(default)]
    state: State,
    name: Option<String>,
    #[serde(default)]
    addresses: Vec<IpAddr>,
    #[serde(default, deserialize_with = "Labels::deserialize_new")]
    labels: Labels,
    #[serde(default, deserialize_with = "subnet::deserialize_list")]
    owns: Vec<IpNet>,
    #[serde(default)]
    no_snat: bool,
    router_rank: Option<u32>,
    accept_routes: Option<Ranges>,
    #[serde(default)]
    routes: Vec<String>,
    #[serde(default)]
    enforce_policies: bool,
    #[serde(default)]
    forward_bridges: bool,
    #[serde(default)]
    dns: bool,
    #[serde(default)]
    dns_search: bool,
}

#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct Ranges(#[serde(deserialize_with = "subnet::deserialize_list")] Vec<IpNet>);

#[derive(Debug)]
pub struct HostEntry {
    pub state: State,
    pub host: AssignedHost,
}

impl From<HostFields> for HostEntry {
    fn from(fields: HostFields) -> Self {
        let mut host = AssignedHost::default();
        (host.node, host.network) = (fields.node.to_string(), fields.network.to_string());
        (host.name, host.addresses) = (fields.name, fields.addresses);
        (host.no_snat, host.router_rank) = (fields.no_snat, fields.router_rank);
        host.forward_bridges = fields.forward_bridges;
        (host.labels, host.owns) = (fields.labels, fields.owns);
        (host.enforce_policies, host.dns) = (fields.enforce_policies, fields.dns);
        host.dns |= fields.dns_search;
        host.dns_search = fields.dns_search;
        host.accept_routes = fields.accept_routes.map(|it| it.0);
        host.routes = fields.routes;
        let state = fields.state;
        Self { state, host }
    }
}

impl HostEntry {
    pub fn label(&self) -> String {
        format!("{}/{}", self.host.network, self.host.node)
    }
}

pub fn plan(file: &ClusterFile, cluster: &Cluster) -> Result<Vec<Step>> {
    let nodes = BTreeSet::from_iter(cluster.nodes.iter().map(|it| it.name.as_str()));
    let check_member = |name: &str| {
        ensure!(
            nodes.contains(name),
            "node {name} is not in the cluster: run `overlay join` on that host"
        );
        Ok(())
    };
    let key = |it: &AssignedHost| (it.network.clone(), it.node.clone());
    let mut hosts = BTreeMap::from_iter(cluster.hosts.iter().map(|it| (key(it), it)));
    let mut steps = Vec::new();
    for entry in &file.hosts {
        let host = &entry.host;
        let (before, after, request) = match entry.state {
            State::Present => {
                check_member(&host.node)?;
                (
                    hosts.insert(key(host), host),
                    Some(host),
                    ChangeCall::AssignHost(host.clone()),
                )
            }
            State::Absent => {
                let request = ChangeCall::UnassignHost(host.node.clone(), host.network.clone());
                (hosts.remove(&key(host)), None, request)
            }
        };
        if before != after {
            steps.push(Step::new(
                request,
                Change::new("host", entry.label(), json!(before), json!(after)),
            ));
        }
    }
    check_unique_names(hosts.values().copied(), &cluster.hosts)?;
    check_unique_addresses(hosts.into_values())?;
    if let Some(relays) = &file.relays {
        let nodes = Vec::from_iter(relays.iter().map(NodeName::to_string));
        nodes.iter().try_for_each(|it| check_member(it))?;
        if nodes != cluster.relays {
            let change = Change::new(
                "relays",
                "of the cluster",
                json!(cluster.relays),
                json!(nodes),
            );
            steps.push(Step::new(
                ChangeCall::SetRelays(AllowedRelays::new(nodes)),
                change,
            ));
        }
    }
    Ok(steps)
}

/// Accepts the duplicates that the `stored` hosts already have, because release 0.7 allowed them.
fn check_unique_names<'a>(
    hosts: impl Iterator<Item = &'a AssignedHost>,
    stored: &[AssignedHost],
) -> Result<()> {
    let is_stored = |host: &AssignedHost| {
        (stored.iter())
            .any(|it| it.node == host.node && it.network == host.network && it.name == host.name)
    };
    let mut holders = BTreeMap::new();
    for host in hosts {
        let name = (host.name.clone()).unwrap_or_else(|| format!("host-{}", host.node));
        if let Some(other) = holders.insert((&host.network, name.to_ascii_lowercase()), host) {
            ensure!(
                is_stored(other) && is_stored(host),
                "the hosts {} and {} would both have the name {name} in network {}: change one of \
                 the names",
                other.node,
                host.node,
                host.network
            );
        }
    }
    Ok(())
}

fn check_unique_addresses<'a>(hosts: impl Iterator<Item = &'a AssignedHost>) -> Result<()> {
    let mut holders = BTreeMap::new();
    for host in hosts {
        for address in &host.addresses {
            if let Some(other) = holders.insert((&host.network, address), &host.node) {
                bail!(
                    "the hosts {other} and {} would both have the address {address} in network {}: \
                     change one of the addresses",
                    host.node,
                    host.network
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_host_name_is_refused_unless_it_is_already_stored() {
        let hosts = [("a", "blue", "db"), ("b", "blue", "DB"), ("c", "red", "db")];
        let hosts = hosts.map(|(node, network, name)| {
            let fields = json!({"node": node, "network": network, "name": name});
            serde_json::from_value::<AssignedHost>(fields).unwrap()
        });
        let error = check_unique_names(hosts.iter(), &hosts[..1]).unwrap_err();
        assert!(error.to_string().contains("hosts a and b"), "{error}");
        check_unique_names(hosts.iter(), &hosts[..2]).unwrap();
    }
}
