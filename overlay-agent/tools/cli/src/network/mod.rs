//! `overlay network`: manages networks, with the same subcommands and flags as `docker network`.

mod create;
mod egress_default;
mod forget_encryption;
pub(crate) mod progress;
mod release_lan;
pub(crate) mod request;
mod require_encryption;
mod update;

use std::time::Duration;

use anyhow::anyhow;
use clap::Subcommand;
use overlay_api::{
    Code, Time,
    client::ClientError,
    endpoint::{Endpoint, EndpointQuery, Netns},
    network::{NetworkDetail, PruneRequest},
};

use super::{
    CliError, Context, Format, Outcome,
    endpoint::{self, AttachOptions},
    filter_keys, human,
    listing::{self, Filters, ListOptions, format_labels, join_with_commas},
    table, values,
};

#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network
    Create(Box<create::Arguments>),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListOptions),
    /// Show detailed information about networks
    Inspect(InspectArguments),
    /// Change the settings of a running network, or encrypt it
    Update(Box<update::Arguments>),
    /// Remove networks that have no endpoints
    #[command(visible_alias = "remove")]
    Rm(RmArguments),
    /// Connect a network namespace on this host to a network (same as `endpoint attach`)
    Connect(Box<ConnectArguments>),
    /// Disconnect a network namespace on this host from a network
    Disconnect(DisconnectArguments),
    /// Remove all networks that have had no endpoints for about a minute, except Swarm's networks
    Prune(PruneArguments),
    /// Show or set whether Docker containers in encrypted networks have egress by default
    EgressDefault(egress_default::Arguments),
    /// Show or set whether the cluster refuses new unencrypted networks
    RequireEncryption(require_encryption::Arguments),
    /// Let Docker create Swarm networks that you encrypted and removed without encryption again
    ForgetEncryption(forget_encryption::Arguments),
    /// Let the traffic for a LAN that has lost its last router follow the default route again
    ReleaseLan(release_lan::Arguments),
}

#[derive(Debug, clap::Args)]
pub struct InspectArguments {
    /// Network names or VXLAN IDs (VNIs)
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub struct RmArguments {
    /// Network names or VXLAN IDs (VNIs)
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
    /// Do not fail if a network does not exist
    #[arg(short, long)]
    force: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
pub struct ConnectArguments {
    #[command(flatten)]
    options: AttachOptions,
    /// Network to connect to
    network: String,
    /// Network namespace: a name in /run/netns, `pid:PID`, or a path
    #[arg(value_name = "CONTAINER", value_parser = parse_netns)]
    container: Netns,
    /// Additional name for the endpoint (not supported)
    #[arg(long, hide = true, value_parser = unsupported_alias)]
    alias: Option<String>,
    /// Link to another container (not supported)
    #[arg(long, hide = true, value_parser = unsupported_link)]
    link: Option<String>,
}

fn unsupported_alias(_: &str) -> Result<String, String> {
    Err("aliases are not supported because an endpoint has only one name: use --name".into())
}

fn unsupported_link(_: &str) -> Result<String, String> {
    Err("links are not supported: endpoints can already reach each other by name".into())
}

#[derive(Debug, clap::Args)]
pub struct DisconnectArguments {
    /// Network to disconnect from
    network: String,
    /// Endpoint name, or a network namespace in the same form as for `connect`
    container: String,
    /// Do not fail if the container is not connected
    #[arg(short, long)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub struct PruneArguments {
    /// Remove only networks that match: `until=24h` (created at least that long ago) or
    /// `label=KEY=VALUE`
    #[arg(long = "filter", value_name = "KEY=VALUE", value_parser = listing::parse_filter)]
    filters: Vec<(String, String)>,
    /// Do not prompt for confirmation
    #[arg(short, long, visible_alias = "force", visible_short_alias = 'f')]
    yes: bool,
}

/// Parses the `CONTAINER` argument, which identifies a network namespace by name, by `pid:PID` or
/// by path.
fn parse_netns(text: &str) -> Result<Netns, String> {
    if text.starts_with('/') || text.starts_with("./") {
        return Ok(Netns::Path(text.into()));
    }
    if let Some(pid) = text.strip_prefix("pid:") {
        return match pid.parse() {
            Ok(pid) if pid > 0 => Ok(Netns::Pid(pid)),
            _ => Err("not a valid process ID: write pid:NUMBER".into()),
        };
    }
    if text.is_empty() || text.contains('/') {
        return Err(
            "not a valid network namespace: write a name in /run/netns, pid:PID, or a path".into(),
        );
    }
    Ok(Netns::Name(text.to_owned()))
}

pub async fn run(context: &mut Context, command: NetworkCommand) -> Result<Outcome, CliError> {
    match command {
        NetworkCommand::Create(arguments) => create::run(context, *arguments).await,
        NetworkCommand::Ls(listing) => ls(context, &listing).await,
        NetworkCommand::Inspect(arguments) => inspect(context, &arguments).await,
        NetworkCommand::Update(arguments) => update::run(context, *arguments).await,
        NetworkCommand::Rm(arguments) => rm(context, &arguments).await,
        NetworkCommand::Connect(arguments) => {
            let (network, netns) = (arguments.network, arguments.container);
            endpoint::attach(context, network, netns, arguments.options, false).await
        }
        NetworkCommand::Disconnect(arguments) => disconnect(context, &arguments).await,
        NetworkCommand::Prune(arguments) => prune(context, &arguments).await,
        NetworkCommand::EgressDefault(arguments) => egress_default::run(context, &arguments).await,
        NetworkCommand::RequireEncryption(arguments) => {
            require_encryption::run(context, &arguments).await
        }
        NetworkCommand::ReleaseLan(arguments) => release_lan::run(context, &arguments).await,
        NetworkCommand::ForgetEncryption(arguments) => {
            forget_encryption::run(context, &arguments).await
        }
    }
}

async fn ls(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::NETWORKS)?;
    let mut networks = context.client.networks().await?;
    networks.retain(|network| {
        filters.matches("name", |part| network.name.as_str().contains(part))
            && filters.matches("id", |id| network.vni.to_string() == id)
            && filters.matches("driver", |driver| driver == DRIVER)
            && filters.matches("scope", |scope| scope == SCOPE)
            && filters.matches("encrypted", |it| it.parse() == Ok(network.encrypted))
            && filters.matches("attachable", |it| it.parse() == Ok(network.attachable))
            && filters.matches_labels(&network.labels)
    });
    listing.print(
        context,
        &networks,
        |network| network.name.to_string(),
        [
            "VNI",
            "NAME",
            "DRIVER",
            "SCOPE",
            "ENCRYPTED",
            "ATTACHABLE",
            "SUBNETS",
        ],
        |network| {
            [
                network.vni.to_string(),
                network.name.to_string(),
                DRIVER.into(),
                SCOPE.into(),
                network.encrypted.to_string(),
                network.attachable.to_string(),
                join_with_commas(network.subnets.iter().map(|subnet| subnet.subnet)),
            ]
        },
    )
}

/// The driver name shown for every network, because no other driver exists.
const DRIVER: &str = "overlay";
const SCOPE: &str = "cluster";

async fn inspect(context: &mut Context, arguments: &InspectArguments) -> Result<Outcome, CliError> {
    let mut networks = Vec::new();
    for network in &arguments.networks {
        networks.push(context.client.network(network).await?);
    }
    let now = overlay_environment::clock::now();
    context.print_each(arguments.format, &networks, |it| render_network(it, now))?;
    Ok(Outcome::Success)
}

fn render_network(detail: &NetworkDetail, now: Time) -> String {
    let network = &detail.network;
    let mut text = String::new();
    let mut row = |name, value: String| text += &table::render_field(14, name, value);
    row("Name", network.name.to_string());
    row("VNI", network.vni.to_string());
    if !detail.description.is_empty() {
        row("Description", detail.description.clone());
    }
    row("Encrypted", network.encrypted.to_string());
    row("Attachable", network.attachable.to_string());
    for subnet in &network.subnets {
        let (net, gateway, range) = (subnet.subnet, subnet.gateway, &subnet.ip_range);
        row("Subnet", format!("{net} gateway {gateway} range {range}"));
    }
    let mtu = network.mtu.map(|mtu| mtu.to_string());
    row("MTU", mtu.unwrap_or("derived from the underlay".into()));
    row("Constraints", join_with_commas(&network.rules));
    row("Labels", format_labels(&network.labels));
    let age = human::duration_lowercase(network.created.age(now));
    row("Created", format!("{age} ago"));
    let rows = detail.endpoints.iter().map(|endpoint| {
        [
            endpoint.name.clone(),
            endpoint.node.clone(),
            join_with_commas(&endpoint.addresses),
            endpoint.mac.to_string(),
        ]
    });
    text + "\n" + &table::render_columns(["ENDPOINT", "NODE", "ADDRESSES", "MAC"], rows)
}

async fn rm(context: &mut Context, arguments: &RmArguments) -> Result<Outcome, CliError> {
    context.terminal.confirm(
        arguments.yes,
        &format!("This will remove {}.", arguments.networks.join(", ")),
    )?;
    for network in &arguments.networks {
        match context.client.remove_network(network).await {
            Ok(_) => context.terminal.print_line(network)?,
            Err(error) if arguments.force && error.code() == Some(Code::NotFound) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Outcome::Success)
}

async fn disconnect(
    context: &mut Context,
    arguments: &DisconnectArguments,
) -> Result<Outcome, CliError> {
    let query = EndpointQuery {
        network: Some(arguments.network.clone()),
        all: false,
    };
    let endpoints = match context.client.endpoints(&query).await {
        Ok(endpoints) => endpoints,
        Err(ClientError::Refused(error)) if arguments.force && error.code == Code::NotFound => {
            return Ok(Outcome::Success);
        }
        Err(error) => return Err(error.into()),
    };
    let target_netns = parse_netns(&arguments.container).ok();
    let is_in_netns = |endpoint: &&Endpoint| {
        endpoint.local && endpoint.netns.is_some() && endpoint.netns == target_netns
    };
    let named = endpoints
        .iter()
        .find(|endpoint| endpoint.local && endpoint.name == arguments.container);
    let found: Vec<&Endpoint> = match named {
        Some(endpoint) => vec![endpoint],
        None => endpoints.iter().filter(is_in_netns).collect(),
    };
    if found.is_empty() && !arguments.force {
        return Err(CliError::Runtime(anyhow!(
            "{} is not connected to network {} on this node: run `overlay endpoint ls {}` to \
             list the connected endpoints",
            arguments.container,
            arguments.network,
            arguments.network
        )));
    }
    for endpoint in found {
        context
            .client
            .detach(&endpoint.network, &endpoint.name)
            .await?;
    }
    Ok(Outcome::Success)
}

async fn prune(context: &mut Context, arguments: &PruneArguments) -> Result<Outcome, CliError> {
    let filters = Filters::new(arguments.filters.clone()).resolve(filter_keys::PRUNE)?;
    let mut until = filters.values("until");
    let older: Option<Duration> = until
        .next()
        .map(values::parse_duration)
        .transpose()
        .map_err(|reason| CliError::Input(anyhow!("invalid filter `until`: {reason}")))?;
    if until.next().is_some() {
        return Err(CliError::Input(anyhow!(
            "filter `until` is specified more than once: specify it only once"
        )));
    }
    let label_filters: Vec<(String, String)> = filters
        .values("label")
        .map(|label| match label.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(CliError::Input(anyhow!(
                "filter `label={label}` has no value: write label=KEY=VALUE"
            ))),
        })
        .collect::<Result<_, _>>()?;
    let request = PruneRequest {
        older_than_seconds: older.map(|older| older.as_secs()),
        labels: values::collect_labels(&label_filters)?,
    };
    context.terminal.confirm(
        arguments.yes,
        "This will remove all networks that have no endpoints on any node.",
    )?;
    let pruned = context.client.prune_networks(&request).await?;
    if !pruned.networks.is_empty() {
        context.terminal.print_line("Deleted Networks:")?;
        for network in &pruned.networks {
            context.terminal.print_line(network)?;
        }
    }
    Ok(Outcome::Success)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_argument_parses_as_netns_name_pid_or_path() {
        assert_eq!(parse_netns("web-1"), Ok(Netns::Name("web-1".into())));
        assert_eq!(parse_netns("pid:7"), Ok(Netns::Pid(7)));
        assert_eq!(
            parse_netns("/proc/7/ns/net"),
            Ok(Netns::Path("/proc/7/ns/net".into()))
        );
        for bad in ["", "pid:", "pid:0", "pid:x", "a/b"] {
            assert!(parse_netns(bad).is_err(), "{bad}");
        }
    }
}
