//! Plans the removal, creation and change of networks.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use overlay_api::{
    dry_run::ChangeCall,
    network::{Network, NetworkCreate, SubnetSpec},
    network_change::NetworkChangeRequest,
};
use overlay_cluster::{
    names::Labels,
    network::{
        connectivity::{ConnectivityOptions, LINK_MTU_LABEL},
        growth,
    },
};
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
            (State::Present, Some(network)) => steps.extend(plan_change(&entry.request, network)?),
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

/// Returns the step that gives `network` the settings of `request`, unless it has them.
fn plan_change(request: &NetworkCreate, network: &Network) -> anyhow::Result<Option<Step>> {
    let subnets_add = added_subnets(request, network)?;
    check_fixed_settings(request, network)?;
    let [old, new] = [&network.labels, &request.labels].map(ConnectivityOptions::from_labels);
    let changed = |old: bool, new: bool| (old != new).then_some(new);
    let mut change = NetworkChangeRequest::default();
    change.subnets_add = subnets_add;
    change.encrypted = changed(network.encrypted, request.encrypted);
    change.attachable = changed(network.attachable, request.attachable);
    change.replicate = changed(network.replicate, request.replicate);
    if (old.egress, old.gateway) != (new.egress, new.gateway) {
        (change.egress, change.gateway) = (Some(new.egress.into()), Some(new.gateway));
    }
    if request.mtu != network.mtu {
        change.mtu = Some(request.mtu.unwrap_or(0));
        change.link_mtu = request.labels.get(LINK_MTU_LABEL).is_some();
    }
    let added = user_labels(&request.labels).filter(|it| network.labels.get(it.0) != Some(it.1));
    change.labels_add = Labels::new(added.map(|it| (it.0.into(), it.1.into())).collect())?;
    let removed = user_labels(&network.labels).filter(|it| request.labels.get(it.0).is_none());
    change.labels_remove = removed.map(|it| it.0.to_owned()).collect();
    if change == NetworkChangeRequest::default() {
        return Ok(None);
    }
    let settings = |encrypted, attachable, replicate, mtu, labels: &Labels| {
        let options = ConnectivityOptions::from_labels(labels);
        json!({
            "encrypted": encrypted, "attachable": attachable, "replicate": replicate, "mtu": mtu,
            "egress": options.egress, "gateway": options.gateway,
            "labels": BTreeMap::from_iter(user_labels(labels)),
        })
    };
    let (n, r) = (network, request);
    let mut before = settings(n.encrypted, n.attachable, n.replicate, n.mtu, &n.labels);
    let mut after = settings(r.encrypted, r.attachable, r.replicate, r.mtu, &r.labels);
    if !change.subnets_add.is_empty() {
        before["subnets"] = json!(Vec::from_iter(n.subnets.iter().map(|it| it.subnet)));
        after["subnets"] = json!(Vec::from_iter(r.subnets.iter().map(|it| it.subnet)));
    }
    let call = ChangeCall::ChangeNetwork(network.name.to_string(), change);
    let change = Change::new("network", &network.name, before, after);
    Ok(Some(Step::new(call, change)))
}

/// Returns the subnets of `request` that `network` lacks. Fails unless the network only has to grow.
fn added_subnets(request: &NetworkCreate, network: &Network) -> anyhow::Result<Vec<SubnetSpec>> {
    if request.subnets.is_empty() {
        return Ok(Vec::new());
    }
    let current = Vec::from_iter(network.subnets.iter().map(|it| it.subnet));
    let desired = Vec::from_iter(request.subnets.iter().map(|it| it.subnet));
    let Some(added) = growth::additions(&current, &desired) else {
        bail!(
            "network {} exists with other settings (subnets), and can neither shrink nor gain an IP \
             family: keep or widen {} in the file, or remove the network first",
            network.name,
            join_with_commas(&current)
        );
    };
    let specs = request.subnets.iter();
    Ok(specs
        .filter(|it| added.contains(&it.subnet))
        .cloned()
        .collect())
}

/// Fails if the network differs from the request in a setting that cannot change.
fn check_fixed_settings(request: &NetworkCreate, network: &Network) -> anyhow::Result<()> {
    ensure!(
        request.encrypted || !network.encrypted,
        "network {} is encrypted, and encryption can never be turned off: remove `encrypted: \
         false` from the file",
        network.name
    );
    let mut has_other_subnet = false;
    for spec in &request.subnets {
        let range = Subnet::new(&SubnetRequest::from(spec.clone()))?.range();
        // A widened subnet keeps its gateway, so an omitted gateway matches any.
        let mut existing = network.subnets.iter().filter(|it| it.subnet == spec.subnet);
        has_other_subnet |= existing
            .any(|it| it.ip_range != range || spec.gateway.is_some_and(|ip| ip != it.gateway));
    }
    let [old, new] = [&network.labels, &request.labels].map(ConnectivityOptions::from_labels);
    let differences = [
        ("subnets", has_other_subnet),
        ("constraints", request.rules != network.rules),
        ("vni", request.vni.is_some_and(|vni| vni != network.vni)),
        ("dns", old.without_dns != new.without_dns),
        ("internal", old.internal != new.internal),
    ];
    let fields = differences.iter().filter(|(_, differs)| *differs);
    let fields = join_with_commas(fields.map(|(field, _)| field));
    ensure!(
        fields.is_empty(),
        "network {} exists with other settings ({fields}), which cannot be changed: use \
         the settings from `overlay network inspect`, or remove the network first",
        network.name
    );
    Ok(())
}

/// Omits the labels in which the overlay stores a network's options and origin.
fn user_labels(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    let labels = labels.iter();
    labels.filter(|(key, _)| !key.starts_with("overlay."))
}
