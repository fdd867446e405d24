//! Compares a cluster file with the cluster, and orders the requests that remove the differences.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{anyhow, bail, ensure};
use overlay_api::{
    network::{Network, NetworkCreate},
    node::{ManagerStatus, Node, NodeStatus, NodeUpdate},
    policy::{PolicyAction, PolicyApply, PolicyDetail, PolicyFile, PolicyRemove, PolicySource},
    service::{Service, ServiceCreate, ServiceUpdate},
};
use overlay_cluster::{identity::Role, names::Labels, network::connectivity::ConnectivityOptions};
use overlay_primitives::address::{
    family::nets_overlap,
    subnet::{Subnet, SubnetRequest},
};
use overlay_protocols::cluster_file::{ClusterFile, PolicyEntry, ServiceEntry, State};
use serde::Serialize;
use serde_json::{Value, json};

use super::super::listing::join_with_commas;

/// The current objects of the cluster.
#[derive(Debug, Default)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub networks: Vec<Network>,
    pub services: Vec<Service>,
    pub policies: Vec<PolicyDetail>,
}

/// The change of one object. `before` or `after` is null if the object does not exist then.
#[derive(Debug, Serialize)]
pub struct Change {
    pub kind: &'static str,
    pub name: String,
    pub action: PolicyAction,
    pub before: Value,
    pub after: Value,
}

impl Change {
    fn new(kind: &'static str, name: impl ToString, before: Value, after: Value) -> Self {
        let action = match (&before, &after) {
            (Value::Null, _) => PolicyAction::Created,
            (_, Value::Null) => PolicyAction::Removed,
            _ => PolicyAction::Configured,
        };
        Self {
            kind,
            name: name.to_string(),
            action,
            before,
            after,
        }
    }
}

/// An API call. Services are identified by their network and their name.
#[derive(Debug)]
pub enum Request {
    UpdateNode(String, NodeUpdate),
    DemoteNode(String, NodeUpdate),
    CreateNetwork(NetworkCreate),
    RemoveNetwork(String),
    CreateService(ServiceCreate),
    UpdateService(String, String, ServiceUpdate),
    RemoveService(String, String),
    ApplyPolicies(PolicyApply),
    RemovePolicies(PolicyRemove),
}

#[derive(Debug)]
pub struct Step {
    pub request: Request,
    pub changes: Vec<Change>,
}

impl Step {
    fn new(request: Request, change: Change) -> Self {
        let changes = vec![change];
        Self { request, changes }
    }

    pub fn describe_failure(&self) -> String {
        let objects = self.changes.iter();
        let objects = objects.map(|it| format!("{} {}", it.kind, it.name));
        format!("cannot change {}", join_with_commas(objects))
    }

    /// The position of the step in the plan.
    fn rank(&self, own_name: Option<&str>) -> u8 {
        match &self.request {
            Request::UpdateNode(..) => 0,
            // Removals free the ports and subnets that new objects may need.
            Request::RemoveService(..) => 1,
            Request::RemovePolicies(policies) if policies.network.is_some() => 2,
            Request::RemoveNetwork(_) => 3,
            Request::CreateNetwork(_) => 4,
            // Policies are in place before a service exposes their endpoints.
            Request::ApplyPolicies(_) => 5,
            Request::RemovePolicies(_) => 6,
            Request::UpdateService(..) => 7,
            Request::CreateService(_) => 8,
            // A manager cannot send further requests after its own demotion.
            Request::DemoteNode(name, _) => 9 + u8::from(Some(name.as_str()) == own_name),
        }
    }
}

/// Returns the steps that make `cluster` match `file`. Objects that the file omits are kept.
pub fn plan(file: &ClusterFile, cluster: &Cluster) -> anyhow::Result<Vec<Step>> {
    let mut steps = plan_nodes(file, &cluster.nodes)?;
    let networks = plan_networks(file, cluster, &mut steps)?;
    let check_network = |name: &str, user: String| match networks.contains(name) {
        true => Ok(()),
        false => Err(anyhow!(
            "{user} needs network {name}, which does not exist: add it to `networks`"
        )),
    };
    for service in &file.services {
        if service.state == State::Present {
            let user = format!("service {}", service.name);
            check_network(service.network.as_str(), user)?;
        }
        steps.extend(plan_service(service, &cluster.services)?);
    }
    for policy in &file.policies {
        if let (Some(network), State::Present) = (&policy.network, policy.state) {
            check_network(network, format!("policy {}", policy.name))?;
        }
    }
    steps.extend(plan_policies(&file.policies, &cluster.policies));
    let own = cluster.nodes.iter().find(|it| it.is_self);
    steps.sort_by_key(|step| step.rank(own.map(|it| it.name.as_str())));
    Ok(steps)
}

fn plan_nodes(file: &ClusterFile, nodes: &[Node]) -> anyhow::Result<Vec<Step>> {
    let by_name: BTreeMap<_, _> = nodes.iter().map(|it| (&it.name, it)).collect();
    let managers = by_name.iter().filter(|(_, it)| it.role == Role::Manager);
    let mut managers: BTreeMap<_, _> = managers.map(|(name, node)| (*name, *node)).collect();
    let (mut steps, mut changes_roles) = (Vec::new(), false);
    for entry in &file.nodes {
        let name = &entry.name;
        let Some(&node) = by_name.get(name) else {
            bail!("node {name} is not in the cluster: run `overlay join` on that host");
        };
        let role = entry.role.unwrap_or(node.role);
        let labels = entry.labels.as_ref().unwrap_or(&node.labels);
        if role == node.role && *labels == node.labels {
            continue;
        }
        let obsolete = node.labels.iter().map(|(key, _)| key);
        let obsolete = obsolete.filter(|key| labels.get(key).is_none());
        let update = NodeUpdate {
            role: (role != node.role).then_some(role),
            labels_add: labels.clone(),
            labels_remove: obsolete.map(str::to_owned).collect(),
            ..NodeUpdate::default()
        };
        changes_roles |= role != node.role;
        match role {
            Role::Manager => managers.insert(&node.name, node),
            Role::Worker => managers.remove(&node.name),
        };
        let request = match update.role {
            Some(Role::Worker) => Request::DemoteNode(name.to_string(), update),
            _ => Request::UpdateNode(name.to_string(), update),
        };
        let before = json!({"role": node.role, "labels": node.labels});
        let after = json!({"role": role, "labels": labels});
        steps.push(Step::new(request, Change::new("node", name, before, after)));
    }
    if changes_roles {
        ensure!(
            !managers.is_empty(),
            "the cluster would have no manager: give at least one node the role `manager`"
        );
        let down = managers.values().find(|it| {
            it.status != NodeStatus::Ready || it.manager_status == Some(ManagerStatus::Unreachable)
        });
        if let Some(down) = down {
            bail!(
                "changing the managers would risk the quorum, because {} is not reachable: start \
                 or remove that node first",
                down.name
            );
        }
    }
    Ok(steps)
}

/// Appends the steps for networks, and returns the names of the networks that exist afterwards.
fn plan_networks(
    file: &ClusterFile,
    cluster: &Cluster,
    steps: &mut Vec<Step>,
) -> anyhow::Result<BTreeSet<String>> {
    let mut subnets = BTreeMap::new();
    for network in &cluster.networks {
        let nets = Vec::from_iter(network.subnets.iter().map(|it| it.subnet));
        subnets.insert(network.name.to_string(), nets);
    }
    let mut created = Vec::new();
    for entry in &file.networks {
        let name = &entry.request.name;
        let existing = cluster.networks.iter().find(|it| it.name == *name);
        match (entry.state, existing) {
            (State::Present, Some(network)) => check_unchanged(&entry.request, network)?,
            (State::Present, None) => created.push(&entry.request),
            (State::Absent, Some(network)) => {
                subnets.remove(name.as_str());
                let change = Change::new("network", name, json!(network), Value::Null);
                steps.push(Step::new(Request::RemoveNetwork(name.to_string()), change));
            }
            (State::Absent, None) => {}
        }
    }
    // An allocated subnet must not take the range that a later network specifies.
    created.sort_by_key(|it| it.subnets.is_empty());
    for request in created {
        let name = &request.name;
        let nets = Vec::from_iter(request.subnets.iter().map(|it| it.subnet));
        for net in &nets {
            for (holder, others) in &subnets {
                if let Some(other) = others.iter().find(|other| nets_overlap(net, other)) {
                    bail!(
                        "subnet {net} of network {name} overlaps {other} of network {holder}: \
                         choose another subnet"
                    );
                }
            }
        }
        subnets.insert(name.to_string(), nets);
        let change = Change::new("network", name, Value::Null, json!(request));
        steps.push(Step::new(Request::CreateNetwork(request.clone()), change));
    }
    Ok(subnets.into_keys().collect())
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

fn plan_service(entry: &ServiceEntry, services: &[Service]) -> anyhow::Result<Option<Step>> {
    let (network, name) = (entry.network.to_string(), entry.name.clone());
    let existing = services
        .iter()
        .find(|it| it.name == name && it.network == network);
    let before = existing.map_or(Value::Null, |it| {
        json!({
            "ports": BTreeSet::from_iter(&it.ports), "selector": it.selector,
            "affinity": it.affinity, "published": BTreeSet::from_iter(&it.published),
            "publish_on": it.publish_on, "health": it.health, "prefer": it.prefer,
        })
    });
    let after = match entry.state {
        State::Absent => Value::Null,
        State::Present => json!({
            "ports": entry.ports, "selector": entry.selector,
            "affinity": entry.affinity, "published": entry.published,
            "publish_on": entry.publish_on, "health": entry.health, "prefer": entry.prefer,
        }),
    };
    let ports = Vec::from_iter(entry.ports.iter().copied());
    let published = Vec::from_iter(entry.published.iter().copied());
    let request = match (entry.state, existing) {
        (State::Absent, _) => Request::RemoveService(network, name),
        (State::Present, Some(service)) => {
            let mut addresses = entry.addresses.iter();
            ensure!(
                addresses.all(|it| service.addresses.contains(it)),
                "service {} exists with other addresses ({}), which cannot be changed: use those \
                 addresses, or remove the service first",
                entry.label(),
                join_with_commas(&service.addresses)
            );
            let update = ServiceUpdate {
                ports: Some(ports),
                selector: Some(entry.selector.clone()),
                affinity: Some(entry.affinity),
                prefer: Some(entry.prefer),
                published: Some(published),
                publish_on: Some(entry.publish_on.clone()),
                health: Some(entry.health.clone()),
                ..ServiceUpdate::default()
            };
            Request::UpdateService(network, name, update)
        }
        (State::Present, None) => Request::CreateService(ServiceCreate {
            name,
            network,
            addresses: entry.addresses.clone(),
            ports,
            selector: entry.selector.clone(),
            affinity: entry.affinity,
            prefer: entry.prefer,
            published,
            publish_on: entry.publish_on.clone(),
            health: entry.health.clone(),
        }),
    };
    if before == after {
        return Ok(None);
    }
    let change = Change::new("service", entry.label(), before, after);
    Ok(Some(Step::new(request, change)))
}

/// Returns one step for each network and state, because the agent commits such a group atomically.
fn plan_policies(entries: &[PolicyEntry], policies: &[PolicyDetail]) -> Vec<Step> {
    let stored = policies.iter();
    let stored: BTreeMap<_, _> = stored
        .filter(|it| it.source == PolicySource::Cluster)
        .map(|it| ((&it.namespace, &it.name, &it.network), &it.manifest))
        .collect();
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for entry in entries {
        let before = stored.get(&(&entry.namespace, &entry.name, &entry.network));
        let before = before.map_or(Value::Null, |it| Value::clone(it));
        let is_present = entry.state == State::Present;
        let after = match is_present {
            true => entry.manifest.clone(),
            false => Value::Null,
        };
        if before != after {
            let change = Change::new("policy", entry.label(), before, after);
            let group = groups.entry((entry.network.clone(), is_present));
            group.or_default().push((entry, change));
        }
    }
    let steps = groups.into_iter().map(|((network, is_present), group)| {
        let (entries, changes): (Vec<&PolicyEntry>, Vec<Change>) = group.into_iter().unzip();
        let file = |it: &PolicyEntry| PolicyFile {
            name: it.label(),
            text: it.manifest.to_string(),
        };
        let name = |it: &PolicyEntry| format!("{}/{}", it.namespace, it.name);
        let request = match is_present {
            true => Request::ApplyPolicies(PolicyApply {
                files: entries.into_iter().map(file).collect(),
                network,
                dry_run: false,
            }),
            false => Request::RemovePolicies(PolicyRemove {
                policies: entries.into_iter().map(name).collect(),
                network,
            }),
        };
        Step { request, changes }
    });
    steps.collect()
}
