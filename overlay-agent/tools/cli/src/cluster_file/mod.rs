//! `overlay apply`: makes the cluster match a cluster file.
//!
//! `plan` compares the parsed file with the cluster, and this module runs the steps.

#[cfg(test)]
mod dry_run_tests;
pub mod format;
mod hosts;
mod networks;
mod plan;
#[cfg(test)]
mod route_tests;
mod routes;
mod services;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod transitions;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use overlay_api::{Code, client::ApiClient, dry_run::ChangeCall, policy::PolicyQuery};
use overlay_cluster::identity::Role;
use overlay_environment::text_file::{self, FileSpec};
use overlay_manifests::MAX_FILE_BYTES;
use overlay_primitives::text::visible::escape_line;
use serde::Serialize;

use self::plan::{Change, Cluster, Step};
use super::{CliError, Context, Format, Outcome, Terminal, listing::to_json, network::progress};

const CLUSTER_FILE: FileSpec = FileSpec {
    name: "cluster file",
    max_bytes: MAX_FILE_BYTES as u64,
};
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of polls before a demotion, while new managers catch up on the Raft log.
const MAX_POLLS: u32 = 240;
/// How long the command waits for the change of a network, which a node that is down can delay.
const NETWORK_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Cluster file in YAML or JSON, or `-` for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show what would change, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt before the change of a network closes published ports
    #[arg(short, long)]
    yes: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    changes: Vec<Change>,
    warnings: Vec<String>,
}

pub(crate) async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let text = read(&mut context.terminal, &arguments.file).map_err(CliError::Input)?;
    let file = format::parse(&text).map_err(CliError::input)?;
    let client = &context.client;
    // An empty dry run shows whether this host can change the cluster.
    let (has_dry_run, refusal) = match client.dry_run(&plan::dry_run(&[])).await {
        Ok(_) => (true, None),
        // An agent of release 0.6 lacks the call.
        Err(error) if error.code() == Some(Code::NotFound) => (false, None),
        Err(error) if matches!(error.code(), Some(Code::NoQuorum | Code::Conflict)) => {
            return Err(error.into());
        }
        Err(error) => (false, Some(error)),
    };
    let cluster = Cluster {
        nodes: client.nodes().await?,
        networks: client.networks().await?,
        // An agent of release 0.6 lacks these two calls.
        hosts: match file.hosts.is_empty() {
            true => Vec::new(),
            false => client.assigned_hosts().await?,
        },
        relays: match file.relays {
            None => Vec::new(),
            Some(_) => client.allowed_relays().await?.nodes,
        },
        // An agent of release 0.7 lacks this call.
        routes: match file.routes.is_empty()
            && file.hosts.iter().all(|it| it.host.routes.is_empty())
        {
            true => Vec::new(),
            false => client.routes().await?,
        },
        services: client.services().await?,
        policies: client.policies(&PolicyQuery::default()).await?,
    };
    // A worker or a locked manager can only confirm that nothing has to change.
    if let Some(reason) = client.stale_reason().filter(|_| refusal.is_some()) {
        return Err(CliError::Runtime(anyhow!(
            "cannot compare the file with the cluster, because {reason}: check `overlay status`, \
             or run the command on a manager"
        )));
    }
    let mut steps = plan::plan(&file, &cluster)?;
    if let Some(error) = refusal.filter(|_| !steps.is_empty()) {
        return Err(error.into());
    }
    if has_dry_run {
        let outcome = client.dry_run(&plan::dry_run(&steps)).await?;
        plan::accept(&mut steps, outcome)?;
    }
    check_promotions(client, &steps).await?;
    let expected_warnings = check_policies(client, &cluster, &steps).await?;
    for step in &mut steps {
        if let ChangeCall::ChangeNetwork(network, request) = &mut step.request {
            let yes = arguments.yes || arguments.dry_run;
            progress::confirm(client, &mut context.terminal, network, request, yes).await?;
        }
    }
    let mut report = Report::default();
    if arguments.dry_run {
        report.warnings = expected_warnings;
        let unchecked = steps.iter().filter_map(|it| unchecked_change(&it.request));
        report.warnings.extend(unchecked);
    }
    if !has_dry_run && !steps.is_empty() {
        let warning = "the agent is older than this command, so it could not check the changes in \
                       advance: restart or upgrade the agent";
        report.warnings.push(warning.to_owned());
    }
    let mut result = Ok(Outcome::Success);
    for step in steps {
        if !arguments.dry_run {
            match send(client, &mut context.terminal, &step.request).await {
                Ok(warnings) => report.warnings.extend(warnings),
                Err(error) => {
                    result = Err(CliError::Runtime(error.context(step.describe_failure())));
                    break;
                }
            }
        }
        report.changes.extend(step.changes);
    }
    // The report is also printed after a failure, because the earlier changes remain.
    print(&mut context.terminal, &report, arguments)?;
    if result.is_ok() && report.changes.is_empty() && arguments.format != Format::Json {
        // Standard output stays empty, because scripts detect a change by its line.
        let line = "Nothing to change: the cluster already matches the file.";
        context.terminal.eprint_line(line)?;
    }
    result
}

fn read(terminal: &mut Terminal, path: &Path) -> anyhow::Result<String> {
    if path != Path::new("-") {
        return Ok(text_file::read(path, CLUSTER_FILE)?.as_str().to_owned());
    }
    crate::policy::files::read_standard_input(terminal, "the file")
}

/// Sends one request to the agent, and returns the agent's warnings.
async fn send(
    client: &ApiClient,
    terminal: &mut Terminal,
    request: &ChangeCall,
) -> anyhow::Result<Vec<String>> {
    match request {
        ChangeCall::UpdateNode(node, update) => {
            if update.role == Some(Role::Worker) {
                wait_for_voters(client).await?;
            }
            client.update_node(node, update).await?;
        }
        ChangeCall::CreateNetwork(network) => {
            client.create_network(network).await?;
        }
        ChangeCall::ChangeNetwork(network, request) => {
            let timeout = Some(NETWORK_CHANGE_TIMEOUT);
            let changed = progress::change(client, terminal, network, request, timeout).await;
            changed.map_err(CliError::into_inner)?;
        }
        ChangeCall::RemoveNetwork(network) => {
            client.remove_network(network).await?;
        }
        ChangeCall::CreateService(service) => {
            client.create_service(service).await?;
        }
        ChangeCall::UpdateService(network, name, update) => {
            client.update_service(network, name, update).await?;
        }
        ChangeCall::RemoveService(network, name) => {
            client.remove_service(network, name).await?;
        }
        ChangeCall::ApplyPolicies(policies) => {
            return Ok(client.apply_policies(policies).await?.warnings);
        }
        ChangeCall::RemovePolicies(policies) => {
            client.remove_policies(policies).await?;
        }
        ChangeCall::AssignHost(host) => {
            client.assign_host(host).await?;
        }
        ChangeCall::UnassignHost(node, network) => {
            client.unassign_host(node, network).await?;
        }
        ChangeCall::ApplyRoutes(changes) => {
            client.apply_routes(changes).await?;
        }
        ChangeCall::RemoveRoute(network, name) => {
            client.remove_route(network, name).await?;
        }
        ChangeCall::SetRelays(relays) => {
            client.set_allowed_relays(relays).await?;
        }
        other => bail!("this release cannot send {other:?}"),
    }
    Ok(Vec::new())
}

/// Returns a warning if the nodes could still reject `call`. A dry run omits their check, which
/// writes to the cluster state and installs SAs.
fn unchecked_change(call: &ChangeCall) -> Option<String> {
    let ChangeCall::ChangeNetwork(network, request) = call else {
        return None;
    };
    let enables = [request.encrypted, request.replicate, request.gateway].contains(&Some(true));
    (enables || request.mtu.is_some()).then(|| {
        format!(
            "the nodes have not checked the change of network {network}: run `overlay network \
             update --dry-run` with the new settings"
        )
    })
}

/// Has the agent connect to each new manager, because NAT may hide it.
async fn check_promotions(client: &ApiClient, steps: &[Step]) -> anyhow::Result<()> {
    for step in steps {
        if let ChangeCall::UpdateNode(node, update) = &step.request
            && update.role == Some(Role::Manager)
            && let Err(error) = client.check_promotion(node).await
            // An agent of release 0.5 lacks the call.
            && error.code() != Some(Code::NotFound)
        {
            return Err(error).context(step.describe_failure());
        }
    }
    Ok(())
}

/// Has the agent validate the policies, because only the agent knows their limits. Returns the
/// agent's warnings, except for the policies of a network that does not exist yet.
async fn check_policies(
    client: &ApiClient,
    cluster: &Cluster,
    steps: &[Step],
) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for step in steps {
        if let ChangeCall::ApplyPolicies(policies) = &step.request {
            let mut trial = policies.clone();
            trial.dry_run = true;
            // The policies of a new network are validated as policies for all networks.
            let exists = |name: &String| cluster.networks.iter().any(|it| it.name.as_str() == name);
            trial.network = trial.network.filter(exists);
            let checked = client.apply_policies(&trial).await;
            let checked = checked.with_context(|| step.describe_failure())?;
            if trial.network == policies.network {
                warnings.extend(checked.warnings);
            }
        }
    }
    Ok(warnings)
}

/// Waits until every manager votes, so that a demotion never relies on a manager that has not
/// received the Raft log.
async fn wait_for_voters(client: &ApiClient) -> anyhow::Result<()> {
    for _ in 0..MAX_POLLS {
        let managers = client.status().await?.managers;
        if managers.is_some_and(|it| it.voters.is_none_or(|voters| voters == it.total)) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!("a new manager has not received the Raft log yet: check `overlay status`, and try again")
}

fn print(terminal: &mut Terminal, report: &Report, arguments: &Arguments) -> Result<(), CliError> {
    if arguments.format == Format::Json {
        return Ok(terminal.print(to_json(report)?)?);
    }
    let suffix = if arguments.dry_run { " (dry run)" } else { "" };
    for change in &report.changes {
        let action = change.action.name();
        let line = format!("{} {} {action}{suffix}", change.kind, change.name);
        terminal.print_line(escape_line(&line))?;
    }
    for warning in &report.warnings {
        terminal.eprint_line(escape_line(&format!("warning: {warning}")))?;
    }
    Ok(())
}
