//! Shell completion for network, node, service and policy names, which are fetched from the agent. This
//! module also makes such name arguments reject empty values.

use std::{ffi::OsStr, path::PathBuf, time::Duration};

use clap::{Command, builder::NonEmptyStringValueParser};
use clap_complete::{ArgValueCompleter, CompletionCandidate};
use overlay_api::{
    SOCKET_NAME,
    client::{ApiClient, ClientError},
    policy::PolicyQuery,
};
use overlay_storage::DEFAULT_RUN_DIR;

/// Kept short, because the user's shell blocks while it waits for completions.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds completers and non-empty checks to the positional name arguments of `command` and all of
/// its subcommands.
pub fn add_completers(command: Command) -> Command {
    let command = command.mut_args(|argument| {
        if !argument.is_positional() {
            return argument;
        }
        let name = || NonEmptyStringValueParser::new();
        match argument.get_id().as_str() {
            "network" | "networks" => argument
                .value_parser(name())
                .add(ArgValueCompleter::new(complete_networks)),
            "node" | "nodes" => argument
                .value_parser(name())
                .add(ArgValueCompleter::new(complete_nodes)),
            "service" | "services" => argument
                .value_parser(name())
                .add(ArgValueCompleter::new(complete_services)),
            "policies" => argument
                .value_parser(name())
                .add(ArgValueCompleter::new(complete_policies)),
            "endpoint" | "endpoints" => argument.value_parser(name()),
            _ => argument,
        }
    });
    command.mut_subcommands(add_completers)
}

fn complete_networks(prefix: &OsStr) -> Vec<CompletionCandidate> {
    let names = async |client: ApiClient| {
        let networks = client.networks().await?;
        let networks = networks.into_iter();
        Ok(networks.map(|network| network.name.to_string()).collect())
    };
    query_candidates(prefix, names)
}

fn complete_services(prefix: &OsStr) -> Vec<CompletionCandidate> {
    let names = async |client: ApiClient| {
        let services = client.services().await?.into_iter();
        Ok(services.map(|service| service.name).collect())
    };
    query_candidates(prefix, names)
}

fn complete_policies(prefix: &OsStr) -> Vec<CompletionCandidate> {
    let names = async |client: ApiClient| {
        let policies = client.policies(&PolicyQuery::default()).await?.into_iter();
        Ok(policies
            .map(|it| format!("{}/{}", it.namespace, it.name))
            .collect())
    };
    query_candidates(prefix, names)
}

fn complete_nodes(prefix: &OsStr) -> Vec<CompletionCandidate> {
    let names = async |client: ApiClient| {
        let nodes = client.nodes().await?;
        Ok(nodes
            .into_iter()
            .map(|node| node.name.to_string())
            .collect())
    };
    query_candidates(prefix, names)
}

/// Fetches names from the agent and returns those that start with `prefix`. Returns no candidates
/// if the agent is unavailable.
fn query_candidates<F>(
    prefix: &OsStr,
    names: impl FnOnce(ApiClient) -> F,
) -> Vec<CompletionCandidate>
where
    F: Future<Output = Result<Vec<String>, ClientError>>,
{
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let (Ok(runtime), Some(prefix)) = (runtime, prefix.to_str()) else {
        return Vec::new();
    };
    let env_path = |variable| std::env::var_os(variable).map(PathBuf::from);
    let run = env_path("OVERLAY_RUN_DIR").unwrap_or_else(|| DEFAULT_RUN_DIR.into());
    let socket = env_path("OVERLAY_SOCKET").unwrap_or_else(|| run.join(SOCKET_NAME));
    let names = runtime.block_on(names(ApiClient::new(socket).within(COMPLETION_TIMEOUT)));
    let names = names.unwrap_or_default().into_iter();
    names
        .filter(|name| name.starts_with(prefix))
        .map(CompletionCandidate::new)
        .collect()
}
