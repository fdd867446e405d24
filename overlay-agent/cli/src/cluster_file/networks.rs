//! Plans the removal and creation of networks.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use overlay_api::{
    dry_run::ChangeCall,
    network::{Network, NetworkCreate},
};
use overlay_cluster::{names::Labels, network::connectivity::ConnectivityOptions};
use overlay_primitives::address::subnet::{Subnet, SubnetRequest};
use serde_json::{Value, json};

use super::{
    super::listing::join_with_commas,
    format::{ClusterFile, State},
    plan::{Change, Cluster, Step},
};

/// Appends the steps for networks, and returns the names of the networks that exist afterwards.
pub fn plan<'a>(
    file: &'a ClusterFile,
    cluster: &'a Cluster,
    steps: &mut Vec<Step>,
) -> anyhow::Result<BTreeSet<&'a str>> {
    let mut kept: BTreeMap<_, _> = cluster.networks.iter().map(|it| (&it.name, it)).collect();
    let mut created = Vec::new();
    for entry in &file.networks {
        let name = &entry.request.name;
        match (entry.state, kept.get(name).copied()) {
            (State::Present, Some(network)) => check_unchanged(&entry.request, network)?,
            (State::Present, None) => created.push(&entry.request),
            (State::Absent, Some(network)) => {
                kept.remove(name);
                let change = Change::new("network", name, json!(network), Value::Null);
                steps.push(Step::new(
                    ChangeCall::RemoveNetwork(name.to_string()),
                    change,
                ));
            }
            (State::Absent, None) => {}
        }
    }
    // An allocated VNI must not be one that a later network specifies. The dry run protects the
    // subnets.
    created.sort_by_key(|it| (it.vni.is_none(), it.subnets.is_empty()));
    for &request in &created {
        let change = Change::new("network", &request.name, Value::Null, json!(request));
        steps.push(Step::new(
            ChangeCall::CreateNetwork(request.clone()),
            change,
        ));
    }
    let names = kept.into_keys().chain(created.iter().map(|it| &it.name));
    Ok(names.map(|it| it.as_str()).collect())
}

/// Fails if the network differs from the request, because a network cannot be changed.
fn check_unchanged(request: &NetworkCreate, network: &Network) -> anyhow::Result<()> {
    let mut requested = BTreeSet::new();
    for spec in &request.subnets {
        let subnet = Subnet::new(&SubnetRequest::from(spec.clone()))?;
        requested.insert((subnet.net(), subnet.gateway(), subnet.range()));
    }
    let existing = network.subnets.iter();
    let existing = BTreeSet::from_iter(existing.map(|it| (it.subnet, it.gateway, it.ip_range)));
    let options = ConnectivityOptions::from_labels;
    let differences = [
        ("encrypted", request.encrypted != network.encrypted),
        ("attachable", request.attachable != network.attachable),
        ("subnets", !requested.is_empty() && requested != existing),
        ("constraints", request.rules != network.rules),
        (
            "labels",
            user_labels(&request.labels) != user_labels(&network.labels),
        ),
        (
            "options",
            options(&request.labels) != options(&network.labels)
                || (request.replicate, request.mtu) != (network.replicate, network.mtu)
                || request.vni.is_some_and(|vni| vni != network.vni),
        ),
    ];
    let fields = differences.iter().filter(|(_, differs)| *differs);
    let fields = join_with_commas(fields.map(|(field, _)| field));
    ensure!(
        fields.is_empty(),
        "network {} exists with other settings ({fields}), and a network cannot be changed: use \
         the settings from `overlay network inspect`, or remove the network first",
        network.name
    );
    Ok(())
}

/// Omits the labels in which the overlay stores a network's options and origin.
fn user_labels(labels: &Labels) -> Vec<(&str, &str)> {
    let labels = labels.iter();
    Vec::from_iter(labels.filter(|(key, _)| !key.starts_with("overlay.")))
}
