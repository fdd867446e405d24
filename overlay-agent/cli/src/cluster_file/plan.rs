//! Compares a cluster file with the cluster, and orders the requests that remove the differences.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use overlay_api::{
    network::{Allocations, Network, NetworkCreate},
    node::{ManagerStatus, Node, NodeStatus, NodeUpdate},
    policy::{PolicyAction, PolicyApply, PolicyDetail, PolicyFile, PolicyRemove, PolicySource},
    service::{Service, ServiceCreate, ServiceUpdate},
};
use overlay_cluster::{
    identity::Role,
    network::{networks::AttachPolicyError, rules::RuleSubject},
    replicated::{command::Command, error::LogCommandError, row_error::RowWriteError},
    rows::log::MAX_ROWS,
};
use overlay_policy::retained::retained_name;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    super::listing::join_with_commas,
    format::{ClusterFile, PolicyEntry, State},
    networks, services,
};

/// Maximum total size of the manifests that one request applies or removes, in bytes. The request
/// must fit in one Raft command, which also holds the keys of the rows.
const MAX_POLICY_BATCH: usize = Command::MAX_LEN / 2;

/// The current objects of the cluster.
#[derive(Debug, Default)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub networks: Vec<Network>,
    pub services: Vec<Service>,
    pub policies: Vec<PolicyDetail>,
    /// Empty if the agent does not report them.
    pub allocations: Allocations,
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
    pub fn new(kind: &'static str, name: impl ToString, before: Value, after: Value) -> Self {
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
    /// Empty for a step that only frees published ports.
    pub changes: Vec<Change>,
}

impl Step {
    pub fn new(request: Request, change: Change) -> Self {
        let changes = vec![change];
        Self { request, changes }
    }

    pub fn describe_failure(&self) -> String {
        if let Request::UpdateService(network, name, _) = &self.request {
            return format!("cannot change service {network}/{name}");
        }
        let objects = self.changes.iter();
        let objects = objects.map(|it| format!("{} {}", it.kind, it.name));
        format!("cannot change {}", join_with_commas(objects))
    }

    /// The position of the step in the plan. Steps of the same rank keep their order. `is_kept`
    /// returns whether a network exists both before and after the plan.
    fn rank(&self, own_name: Option<&str>, is_kept: impl Fn(&str) -> bool) -> u8 {
        match &self.request {
            // Removals free the ports and subnets that new objects may need.
            Request::RemoveService(..) => 0,
            Request::RemovePolicies(PolicyRemove {
                network: Some(network),
                ..
            }) if !is_kept(network.as_str()) => 1,
            Request::RemoveNetwork(_) => 2,
            // The constraints of a removed network no longer restrict a node's labels.
            Request::UpdateNode(..) => 3,
            Request::CreateNetwork(_) => 4,
            // Policies are in place before a service exposes their endpoints.
            Request::ApplyPolicies(_) => 5,
            // An endpoint stays isolated while one policy replaces another.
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
    let subnets = networks::plan(file, cluster, &mut steps)?;
    check_constraints(file, cluster, &subnets)?;
    steps.extend(services::plan(file, cluster, &subnets)?);
    for policy in &file.policies {
        if let (Some(network), State::Present) = (&policy.network, policy.state) {
            ensure!(
                subnets.contains_key(network),
                "policy {} needs network {network}, which does not exist: add it to `networks`",
                policy.name
            );
        }
    }
    steps.extend(plan_policies(&file.policies, &cluster.policies));
    let own = cluster.nodes.iter().find(|it| it.is_self);
    let is_kept = |name: &str| {
        subnets.contains_key(name) && cluster.networks.iter().any(|it| it.name.as_str() == name)
    };
    steps.sort_by_cached_key(|step| step.rank(own.map(|it| it.name.as_str()), is_kept));
    check_row_count(&steps, &cluster.allocations)?;
    Ok(steps)
}

/// Fails if a step would exceed the cluster's limit of records. Each service and policy counts as one.
fn check_row_count(steps: &[Step], allocations: &Allocations) -> anyhow::Result<()> {
    let mut rows = allocations.rows;
    for step in steps {
        let count = |action| step.changes.iter().filter(|it| it.action == action).count();
        let (added, removed) = match &step.request {
            Request::CreateNetwork(_) => (0, 0),
            Request::RemoveNetwork(name) => {
                (0, allocations.networks.get(name).map_or(0, |it| it.rows))
            }
            _ => (count(PolicyAction::Created), count(PolicyAction::Removed)),
        };
        rows = (rows + added).saturating_sub(removed);
        if rows > MAX_ROWS {
            return Err(RowWriteError::Full).context(step.describe_failure());
        }
    }
    Ok(())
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

/// Rejects labels that would exclude a node from a remaining network in which it holds addresses.
fn check_constraints(
    file: &ClusterFile,
    cluster: &Cluster,
    remaining: &networks::Subnets,
) -> anyhow::Result<()> {
    let entries = file.nodes.iter();
    let desired: BTreeMap<_, _> = entries
        .filter_map(|it| Some((&it.name, it.labels.as_ref()?)))
        .collect();
    let changed = cluster.nodes.iter().filter_map(|node| {
        let labels = *desired.get(&node.name)?;
        (*labels != node.labels).then_some((node, labels))
    });
    for (node, labels) in changed {
        for network in &cluster.networks {
            let name = network.name.as_str();
            let used = cluster.allocations.networks.get(name);
            let mut rules = network.rules.iter();
            if let Some(rule) =
                rules.find(|it| it.subject() == RuleSubject::Node && !it.holds(labels))
                && remaining.contains_key(name)
                && used.is_some_and(|it| it.holders.contains(&node.id))
            {
                let (network, rule) = (network.name.clone(), rule.clone());
                let broken = AttachPolicyError::Rule { network, rule };
                let name = node.name.clone();
                return Err(LogCommandError::LabelsExclude { name, broken }.into());
            }
        }
    }
    Ok(())
}

/// Returns one step for each network and state, because the agent commits such a group atomically.
/// A group above [`MAX_POLICY_BATCH`] takes several steps.
fn plan_policies(entries: &[PolicyEntry], policies: &[PolicyDetail]) -> Vec<Step> {
    // The agent lists the policies of a removed network under its retained name.
    let scope = |network: Option<&str>| network.map(retained_name);
    let stored = policies.iter();
    let stored: BTreeMap<_, _> = stored
        .filter(|it| it.source == PolicySource::Cluster)
        .map(|it| {
            (
                (&it.namespace, &it.name, scope(it.network.as_deref())),
                &it.manifest,
            )
        })
        .collect();
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let mut batches = BTreeMap::<_, (usize, usize)>::new();
    for entry in entries {
        let before = stored.get(&(
            &entry.namespace,
            &entry.name,
            scope(entry.network.as_deref()),
        ));
        let before = before.map_or(Value::Null, |it| Value::clone(it));
        let is_present = entry.state == State::Present;
        let after = match is_present {
            true => entry.manifest.clone(),
            false => Value::Null,
        };
        if before != after {
            let manifest = if is_present { &after } else { &before };
            let len = manifest.to_string().len();
            let (batch, used) = batches.entry((&entry.network, is_present)).or_default();
            if *used + len > MAX_POLICY_BATCH {
                *batch += 1;
                *used = 0;
            }
            *used += len;
            let change = Change::new("policy", entry.label(), before, after);
            let group = groups.entry((entry.network.clone(), is_present, *batch));
            group.or_default().push((entry, change));
        }
    }
    let steps = groups.into_iter().map(|((network, is_present, _), group)| {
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
