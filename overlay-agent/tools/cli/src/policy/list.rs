//! `overlay policy ls` and `overlay policy inspect`.

use std::collections::BTreeSet;

use anyhow::anyhow;
use overlay_api::policy::{PolicyDetail, PolicyMode, PolicyQuery, PolicySource};
use overlay_cluster::names::SoftwareVersion;
use overlay_policy::{
    PolicyId,
    set::{full_policy_name, missing_policy_remedy, split_policy_name},
};
use overlay_primitives::text::{name_list::abbreviate, visible::escape_line};
use serde::Serialize;

use super::super::{
    CliError, Context, Format, Outcome, filter_keys,
    listing::{ListOptions, join_with_commas, to_json},
    table::{dash_if_empty, render_field},
};

#[derive(Debug, clap::Args)]
pub struct LsArguments {
    /// List only the policies that apply to the network with this name or VXLAN ID (VNI)
    #[arg(long)]
    network: Option<String>,
    #[command(flatten)]
    listing: ListOptions,
    /// Same as `--format json`
    #[arg(long, conflicts_with_all = ["format", "quiet"])]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub struct InspectArguments {
    /// Names of the policies. The namespace defaults to `default`. A ClusterNetworkPolicy is
    /// `cluster:NAME`
    #[arg(required = true, value_name = "[NAMESPACE/]NAME")]
    policies: Vec<String>,
    /// Show only the policies that apply to the network with this name or VXLAN ID (VNI)
    #[arg(long)]
    network: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
    /// Same as `--format json`
    #[arg(long, conflicts_with = "format")]
    json: bool,
}

/// A policy as the commands print it.
#[derive(Serialize)]
struct ListedPolicy {
    #[serde(flatten)]
    policy: PolicyDetail,
    /// Whether the policy's network was removed. It applies to the next network with that name.
    retained: bool,
    /// The nodes whose release ignores this ClusterNetworkPolicy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ignored_by: Vec<String>,
}

impl ListedPolicy {
    fn new(policy: PolicyDetail, networks: &BTreeSet<String>) -> Self {
        let retained = (policy.network.as_ref()).is_some_and(|it| !networks.contains(it));
        Self {
            policy,
            retained,
            ignored_by: Vec::new(),
        }
    }

    /// Returns the tier and the priority of a ClusterNetworkPolicy.
    fn placement(&self) -> Option<String> {
        let spec = &self.policy.manifest["spec"];
        Some(format!("{} {}", spec["tier"].as_str()?, spec["priority"]))
    }

    fn mode(&self) -> String {
        match self.ignored_by.is_empty() {
            true => mode(&self.policy),
            false => format!("ignored by {}", abbreviate(&self.ignored_by, 3)),
        }
    }

    fn network_name(&self) -> String {
        let suffix = if self.retained { " (removed)" } else { "" };
        format!(
            "{}{suffix}",
            self.policy.network.as_deref().unwrap_or("(all)")
        )
    }
}

async fn fetch(context: &Context, network: Option<String>) -> Result<Vec<ListedPolicy>, CliError> {
    let all = context.client.policies(&PolicyQuery { network }).await?;
    let mut networks = BTreeSet::new();
    if all.iter().any(|it| it.network.is_some()) {
        let existing = context.client.networks().await?;
        networks.extend(existing.iter().map(|it| it.name.to_string()));
    }
    let mut outdated = Vec::new();
    if all.iter().any(|it| it.namespace.is_empty()) {
        let is_outdated = |software: &str| {
            let release = software
                .parse::<SoftwareVersion>()
                .ok()
                .and_then(|it| it.release());
            release < Some(PolicyId::CLUSTER_WIDE_RELEASE)
        };
        let nodes = context.client.nodes().await?.into_iter();
        outdated.extend(
            nodes
                .filter(|it| is_outdated(&it.software))
                .map(|it| it.name.to_string()),
        );
    }
    let listed = all.into_iter().map(|policy| {
        let mut listed = ListedPolicy::new(policy, &networks);
        if listed.policy.namespace.is_empty() {
            listed.ignored_by.clone_from(&outdated);
        }
        listed
    });
    Ok(listed.collect())
}

pub async fn ls(context: &mut Context, arguments: LsArguments) -> Result<Outcome, CliError> {
    let (listing, network) = (arguments.listing, arguments.network);
    let filters = listing.filters.resolve(filter_keys::POLICIES)?;
    let mut all = fetch(context, network).await?;
    all.retain(|ListedPolicy { policy: it, .. }| {
        filters.matches("name", |part| {
            it.name.contains(part) || full_name(it) == part
        }) && filters.matches("namespace", |namespace| it.namespace == namespace)
            && filters.matches("source", |source| source_name(it) == source)
    });
    if arguments.json {
        context.terminal.print(to_json(&all)?)?;
        return Ok(Outcome::Success);
    }
    let headers = [
        "NAMESPACE",
        "NAME",
        "SOURCE",
        "NETWORK",
        "DIRECTIONS",
        "MODE",
        "ENDPOINTS",
    ];
    let name = |it: &ListedPolicy| full_name(&it.policy);
    listing.print(context, &all, name, headers, |listed| {
        let it = &listed.policy;
        [
            (listed.placement()).map_or_else(|| it.namespace.clone(), |it| format!("({it})")),
            match it.namespace.is_empty() {
                true => full_name(it),
                false => it.name.clone(),
            },
            source_name(it).to_owned(),
            listed.network_name(),
            directions(it),
            listed.mode(),
            it.endpoints.to_string(),
        ]
    })
}

pub async fn inspect(
    context: &mut Context,
    arguments: InspectArguments,
) -> Result<Outcome, CliError> {
    let all = fetch(context, arguments.network).await?;
    let mut found: Vec<&ListedPolicy> = Vec::new();
    for text in &arguments.policies {
        let ((namespace, name), known) = (split_policy_name(text), found.len());
        found.extend(
            (all.iter()).filter(|it| it.policy.namespace == namespace && it.policy.name == name),
        );
        if found.len() == known {
            let is_cluster_wide =
                |it: &ListedPolicy| it.policy.namespace.is_empty() && it.policy.name == *text;
            let remedy = missing_policy_remedy(all.iter().any(is_cluster_wide).then_some(name));
            return Err(CliError::Runtime(anyhow!(
                "policy {} does not exist: {remedy}",
                full_policy_name(namespace, name)
            )));
        }
    }
    let format = match arguments.json {
        true => Format::Json,
        false => arguments.format,
    };
    context.print_each(format, &found, |it| render(it))?;
    Ok(Outcome::Success)
}

fn full_name(policy: &PolicyDetail) -> String {
    full_policy_name(&policy.namespace, &policy.name)
}

const fn source_name(policy: &PolicyDetail) -> &'static str {
    match policy.source {
        PolicySource::Cluster => "cluster",
        PolicySource::Kubernetes => "kubernetes",
    }
}

fn directions(policy: &PolicyDetail) -> String {
    let ingress = policy.ingress.as_ref().map(|_| "ingress");
    let egress = policy.egress.as_ref().map(|_| "egress");
    let directions = join_with_commas(ingress.into_iter().chain(egress));
    match policy.undecodable {
        true => format!("{directions} (undecodable)"),
        false => dash_if_empty(directions),
    }
}

fn mode(policy: &PolicyDetail) -> String {
    match policy.mode {
        PolicyMode::Enforce if !policy.audit_networks.is_empty() => {
            format!(
                "enforce (audit in {})",
                join_with_commas(&policy.audit_networks)
            )
        }
        mode => mode.to_string(),
    }
}

fn render(listed: &ListedPolicy) -> String {
    let policy = &listed.policy;
    let selected = format!("{} (at present: {})", policy.selector, policy.endpoints);
    let mut text = String::new();
    let mut field = |name, value: &str| text += &render_field(14, name, escape_line(value));
    field("Name", &full_name(policy));
    if let Some(placement) = listed.placement() {
        field("Tier", &placement.replace(' ', ", priority "));
    }
    field("Source", source_name(policy));
    field("Network", &listed.network_name());
    field("Mode", &listed.mode());
    field("Directions", &directions(policy));
    field("Selects", &selected);
    for (title, rules) in [("Ingress", &policy.ingress), ("Egress", &policy.egress)] {
        let (without_rules, verb) = match policy.namespace.is_empty() {
            true => ("no rules", ""),
            false => ("not isolated", "allows "),
        };
        match rules.as_deref() {
            None => field(title, without_rules),
            Some([]) => field(title, "allows nothing"),
            Some(rules) => {
                for (at, rule) in rules.iter().enumerate() {
                    field(title, &format!("rule {} {verb}{rule}", at + 1));
                }
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn retained_policy_is_marked_in_json_and_in_tables() {
        for (network, retained) in [(None, false), (Some("lab"), false), (Some("old"), true)] {
            let policy = json!({
                "namespace": "default", "name": "db", "source": "cluster", "network": network,
                "mode": "enforce", "audit_networks": [], "endpoints": 0, "selector": "",
                "ingress": [], "egress": null, "undecodable": false, "manifest": {},
            });
            let policy = serde_json::from_value(policy).unwrap();
            let listed = ListedPolicy::new(policy, &BTreeSet::from(["lab".to_owned()]));
            let printed = serde_json::to_value(&listed).unwrap();
            assert_eq!(printed["name"], "db");
            assert_eq!(printed["retained"], retained);
            assert_eq!(render(&listed).contains("(removed)"), retained);
        }
    }
}
