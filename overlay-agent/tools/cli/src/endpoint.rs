//! `overlay endpoint`: attaches, detaches, lists and inspects endpoints.

use std::{net::IpAddr, path::PathBuf};

use anyhow::anyhow;
use clap::Subcommand;
use overlay_api::endpoint::{
    DEFAULT_INTERFACE, Endpoint, EndpointAttach, EndpointQuery, Netns, OwnedSpec, RouteSpec,
};
use overlay_api::host::HostUpdate;
use overlay_ebpf::abi::MacAddr;
use overlay_endpoint::route::{NO_ROUTE, ROUTE_LABEL};
use overlay_gossip::record::is_dns_label;
use overlay_primitives::{
    address::port::PublishedPort,
    text::{
        name_list::abbreviate,
        subnet::{self, SubnetParseError},
    },
};

use super::{
    CliError, Context, Format, Outcome, filter_keys, human,
    listing::{ListOptions, format_labels, join_with_commas, to_json},
    table, values,
};

#[derive(Debug, Subcommand)]
pub enum EndpointCommand {
    /// Attach a network namespace on this host to a network
    Attach(Box<AttachArguments>),
    /// Detach endpoints on this node from a network
    #[command(visible_alias = "rm")]
    Detach(DetachArguments),
    /// List endpoints
    #[command(visible_alias = "list")]
    Ls(LsArguments),
    /// Show detailed information about endpoints on this node
    Inspect(InspectArguments),
}

#[derive(Debug, clap::Args)]
#[group(id = "place", required = true, multiple = false)]
struct AttachTarget {
    /// Name of a network namespace in /run/netns, as created by `ip netns`
    #[arg(long, value_name = "NAME")]
    netns: Option<String>,
    /// Use the network namespace of the process with this ID
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pid: Option<u32>,
    /// Path of a network namespace, such as /var/run/docker/netns/…
    #[arg(long, value_name = "FILE")]
    path: Option<PathBuf>,
    /// Attach the host itself instead of a container, also after each reboot. If the host is
    /// already attached, change only the options that you specify
    #[arg(long, conflicts_with_all = ["mac", "interface", "publish"])]
    host: bool,
}

/// The options that only a host has.
#[derive(Debug, clap::Args)]
#[group(multiple = true, conflicts_with_all = ["netns", "pid", "path"])]
struct HostFlags {
    /// With --host: let the host resolve the network's names, such as db.blue.ovl.internal
    #[arg(long)]
    dns: bool,
    /// With --host: like --dns, and also resolve bare names, such as db
    #[arg(long)]
    dns_search: bool,
    /// With --host: apply network policies to the host's traffic in this network
    #[arg(long)]
    enforce_policies: bool,
    /// With --host: let the containers and VMs on the host's bridges use the host's address in this network
    #[arg(long)]
    forward_bridges: bool,
    /// With --host: keep the senders' overlay addresses when forwarding to the subnets of --owns. Their
    /// machines then need a route to the network
    #[arg(long)]
    no_snat: bool,
    /// With --host: route only the LANs of other hosts that lie within this subnet. Also takes
    /// `none`, or `all`, which is the default
    #[arg(long, value_name = "NET", value_parser = parse_accepted_routes)]
    accept_routes: Vec<AcceptedRoutes>,
    /// With --host: return the options that you omit to their defaults. The host keeps its address
    #[arg(long)]
    reset: bool,
}

/// The ranges that one value of `--accept-routes` stands for.
#[derive(Debug, Clone)]
struct AcceptedRoutes(Vec<ipnet::IpNet>);

fn parse_accepted_routes(text: &str) -> Result<AcceptedRoutes, String> {
    Ok(AcceptedRoutes(match text {
        "none" => Vec::new(),
        "all" => vec![
            ipnet::Ipv4Net::default().into(),
            ipnet::Ipv6Net::default().into(),
        ],
        _ => vec![values::parse_subnet(text)?],
    }))
}

#[derive(Debug, clap::Args)]
pub struct AttachArguments {
    /// Network to attach to
    network: String,
    #[command(flatten)]
    place: AttachTarget,
    #[command(flatten)]
    options: AttachOptions,
    #[command(flatten)]
    host: HostFlags,
    /// Attach on behalf of a container orchestrator. Required for networks created with
    /// `--attachable=false`
    #[arg(long)]
    managed: bool,
}

/// Endpoint options that `endpoint attach` and `network connect` share.
#[derive(Debug, clap::Args)]
pub struct AttachOptions {
    /// IP address of the endpoint. An address is allocated for each IP family that you do not
    /// specify
    #[arg(long, visible_alias = "ip6", value_name = "ADDR", value_parser = values::parse_address)]
    ip: Vec<IpAddr>,
    /// MAC address [default: derived from the IP address]
    #[arg(long, visible_alias = "mac-address", value_name = "MAC")]
    mac: Option<MacAddr>,
    /// Name of the interface in the network namespace
    #[arg(long, value_name = "NAME", default_value = DEFAULT_INTERFACE)]
    interface: String,
    /// Name of the endpoint, which must be a valid DNS label [default: the name of the network
    /// namespace, or host-NODE]
    #[arg(long)]
    name: Option<String>,
    /// Set a label on the endpoint. `network create --constraint` uses labels to limit who can attach.
    /// With --host: existing labels with different keys remain
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::parse_label)]
    labels: Vec<(String, String)>,
    /// Add a route in the network namespace that sends this subnet through the new interface.
    /// Routes to the network's own subnets are always added. With --host: send the host's own
    /// connections along the route with this name, or along `none`
    #[arg(long = "route", value_name = "NET[,via=ADDR]|NAME", value_parser = parse_route_option)]
    routes: Vec<RouteOption>,
    /// Publish a port of the endpoint on this host, such as 8080:80, or a range, such as
    /// 8000-8009:9000-9009. Requires a network with `--opt gateway`
    #[arg(short, long, value_name = "[ADDR:]HOST:ENDPOINT[/udp]")]
    publish: Vec<PublishedPort>,
    /// Route a subnet to the endpoint. The endpoint receives the packets for this subnet and may
    /// send from its addresses
    #[arg(long, value_name = "NET", value_parser = values::parse_subnet)]
    owns: Vec<ipnet::IpNet>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

/// One value of `--route`.
#[derive(Debug, Clone)]
enum RouteOption {
    Subnet(RouteSpec),
    /// A host's route, or the word `default` for a container.
    Name(String),
}

fn parse_route_option(text: &str) -> Result<RouteOption, String> {
    match crate::route::parse_name(text) {
        Ok(name) => Ok(RouteOption::Name(name)),
        Err(_) if text == NO_ROUTE => Ok(RouteOption::Name(text.to_owned())),
        Err(_) => parse_route(text).map(RouteOption::Subnet),
    }
}

fn container_routes(options: Vec<RouteOption>) -> Result<Vec<RouteSpec>, CliError> {
    let routes = options.into_iter().map(|option| match option {
        RouteOption::Subnet(route) => Ok(route),
        RouteOption::Name(name) => parse_route(&name).map_err(|error| {
            CliError::Input(anyhow!(
                "`{name}` is {error}; a container chooses a named route with `--label \
                 {ROUTE_LABEL}=NAME`"
            ))
        }),
    });
    routes.collect()
}

/// Returns `None` if the host keeps its routes.
fn host_routes(options: Vec<RouteOption>) -> Result<Option<Vec<String>>, CliError> {
    let mut names = Vec::new();
    for option in options {
        let RouteOption::Name(name) = option else {
            return Err(CliError::Input(anyhow!(
                "with --host, --route takes the name of a route: run `overlay route ls` to list them"
            )));
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    match (names.iter().any(|it| it == NO_ROUTE), names.len()) {
        (_, 0) => Ok(None),
        (false, _) => Ok(Some(names)),
        (true, 1) => Ok(Some(Vec::new())),
        (true, _) => Err(CliError::Input(anyhow!(
            "`--route {NO_ROUTE}` contradicts the other routes: specify it alone"
        ))),
    }
}

fn parse_route(text: &str) -> Result<RouteSpec, String> {
    let bad = || {
        "not a valid route: write NET or NET,via=ADDR, such as 10.1.0.0/16,via=10.0.9.1".to_owned()
    };
    let (to, via) = match text.split_once(',') {
        None => (text, None),
        Some((to, via)) => {
            let via = via.strip_prefix("via=").ok_or_else(bad)?;
            (to, Some(via.parse().map_err(|_| bad())?))
        }
    };
    let to = match to {
        "default" => match via {
            Some(IpAddr::V6(_)) => "::/0",
            _ => "0.0.0.0/0",
        },
        net => net,
    };
    Ok(RouteSpec {
        to: subnet::parse(to).map_err(|error| match error {
            SubnetParseError::Malformed => bad(),
            error => error.to_string(),
        })?,
        via,
    })
}

#[derive(Debug, clap::Args)]
pub struct DetachArguments {
    /// Network that the endpoints are attached to
    network: String,
    /// Names of the endpoints to detach
    #[arg(required = true)]
    endpoints: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct LsArguments {
    /// List only the endpoints in this network
    network: Option<String>,
    /// Include endpoints on other nodes
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    listing: ListOptions,
}

#[derive(Debug, clap::Args)]
pub struct InspectArguments {
    /// Network that the endpoints are attached to
    network: String,
    /// Names of the endpoints to inspect
    #[arg(required = true)]
    endpoints: Vec<String>,
}

pub async fn run(context: &mut Context, command: EndpointCommand) -> Result<Outcome, CliError> {
    match command {
        EndpointCommand::Attach(arguments) => {
            let (network, place, options) = (arguments.network, arguments.place, arguments.options);
            let netns = match (place.netns, place.pid, place.path) {
                (Some(name), ..) => Netns::Name(name),
                (_, Some(pid), _) => Netns::Pid(pid),
                (.., Some(path)) => Netns::Path(path),
                (None, None, None) => {
                    // The group requires one of its options.
                    debug_assert!(place.host);
                    return attach_host(context, &network, options, &arguments.host).await;
                }
            };
            attach(context, network, netns, options, arguments.managed).await
        }
        EndpointCommand::Detach(arguments) => {
            for name in &arguments.endpoints {
                context.client.detach(&arguments.network, name).await?;
                context.terminal.print_line(name)?;
            }
            Ok(Outcome::Success)
        }
        EndpointCommand::Ls(arguments) => ls(context, arguments).await,
        EndpointCommand::Inspect(arguments) => {
            let mut found = Vec::new();
            for name in &arguments.endpoints {
                found.push(context.client.endpoint(&arguments.network, name).await?);
            }
            context.terminal.print(to_json(&found)?)?;
            Ok(Outcome::Success)
        }
    }
}

async fn attach_host(
    context: &mut Context,
    network: &str,
    options: AttachOptions,
    flags: &HostFlags,
) -> Result<Outcome, CliError> {
    let labels = values::collect_labels(&options.labels)?;
    let mut update = HostUpdate::default();
    update.reset = flags.reset;
    update.name = options.name;
    update.routes = host_routes(options.routes)?;
    update.addresses = Some(options.ip).filter(|it| !it.is_empty());
    update.labels = Some(labels).filter(|it| !it.is_empty());
    update.owns = Some(options.owns).filter(|it| !it.is_empty());
    if !flags.accept_routes.is_empty() {
        let ranges = flags.accept_routes.iter().flat_map(|it| &it.0);
        update.accept_routes = Some(ranges.copied().collect());
    }
    update.enforce_policies = flags.enforce_policies.then_some(true);
    update.no_snat = flags.no_snat.then_some(true);
    update.forward_bridges = flags.forward_bridges.then_some(true);
    update.dns = (flags.dns || flags.dns_search).then_some(true);
    update.dns_search = flags.dns_search.then_some(true);
    // An agent of release 0.6 has only the first call.
    let gateway = match update == HostUpdate::default() {
        true => context.client.attach_host(network).await?,
        false => context.client.update_host(network, &update).await?,
    };
    print_attached(context, &gateway, options.format)
}

pub async fn attach(
    context: &mut Context,
    network: String,
    netns: Netns,
    options: AttachOptions,
    managed: bool,
) -> Result<Outcome, CliError> {
    let format = options.format;
    let request = EndpointAttach {
        network,
        name: options.name,
        // Make the path absolute, because the agent has a different working directory.
        netns: match netns {
            Netns::Path(path) => Netns::Path(std::path::absolute(path)?),
            netns => netns,
        },
        interface: Some(options.interface),
        mac: options.mac,
        addresses: options.ip,
        routes: container_routes(options.routes)?,
        labels: values::collect_labels(&options.labels)?,
        publish: options.publish,
        owns: options.owns.into_iter().map(OwnedSpec).collect(),
        managed,
    };
    // Reject an invalid request locally, before contacting the agent.
    let checked = request.clone().into_request().map_err(CliError::input)?;
    if request.name.is_none() && !is_dns_label(&checked.name, b"-") {
        return Err(CliError::Input(anyhow!(
            "the network namespace name `{}` is not a valid DNS label, so it cannot be the \
             endpoint name: specify a name with `--name`",
            checked.name
        )));
    }
    let endpoint = context.client.attach(&request).await?;
    print_attached(context, &endpoint, format)
}

/// Describes the published ports that stay with the host, if there are any.
pub(super) fn describe_kept_ports(endpoint: &Endpoint) -> Option<String> {
    const MAX_LISTED: usize = 16;
    let kept: Vec<_> = endpoint.kept_by_host.iter().map(String::as_str).collect();
    (!kept.is_empty()).then(|| {
        format!(
            "the host keeps the ports that it uses itself: {}",
            abbreviate(&kept, MAX_LISTED)
        )
    })
}

fn print_attached(
    context: &mut Context,
    endpoint: &Endpoint,
    format: Format,
) -> Result<Outcome, CliError> {
    context.print(format, endpoint, || {
        format!(
            "{}   {}   {}\n",
            endpoint.name,
            join_with_commas(&endpoint.addresses),
            endpoint.mac
        )
    })?;
    if let Some(kept) = describe_kept_ports(endpoint) {
        context.terminal.eprint_line(format!("overlay: {kept}"))?;
    }
    if let Some(problem) = &endpoint.problem {
        context
            .terminal
            .eprint_line(format!("overlay: {problem}"))?;
    }
    Ok(Outcome::success_if(endpoint.problem.is_none()))
}

async fn ls(context: &mut Context, arguments: LsArguments) -> Result<Outcome, CliError> {
    let filters = arguments.listing.filters.resolve(filter_keys::ENDPOINTS)?;
    let query = EndpointQuery {
        network: arguments.network,
        all: arguments.all,
    };
    let mut endpoints = context.client.endpoints(&query).await?;
    endpoints.retain(|endpoint| {
        filters.matches("name", |part| endpoint.name.contains(part))
            && filters.matches("node", |node| endpoint.node == node)
            && filters.matches("network", |network| endpoint.network == network)
            && filters.matches_labels(&endpoint.labels)
    });
    let outcome = arguments.listing.print(
        context,
        &endpoints,
        |endpoint| endpoint.name.clone(),
        [
            "NAME",
            "NETWORK",
            "ADDRESSES",
            "MAC",
            "NODE",
            "NAMESPACE",
            "STATE",
            "PORTS",
            "OWNS",
        ],
        |endpoint| {
            let is_open = endpoint.problem.is_none();
            [
                endpoint.name.clone(),
                endpoint.network.clone(),
                join_with_commas(&endpoint.addresses),
                endpoint.mac.to_string(),
                endpoint.node.clone(),
                match endpoint.gateway {
                    true => "(host)".into(),
                    false => table::or_dash(endpoint.netns.as_ref()),
                },
                if is_open { "open" } else { "closed" }.into(),
                join_with_commas(&endpoint.published),
                join_with_commas(&endpoint.owns),
            ]
        },
    )?;
    let closed: Vec<_> = endpoints
        .iter()
        .filter_map(|endpoint| Some((endpoint, endpoint.problem.as_ref()?)))
        .collect();
    if closed.is_empty() {
        return Ok(outcome);
    }
    let number = human::pluralize(closed.len(), "endpoint is", "endpoints are");
    context
        .terminal
        .eprint_line(format!("overlay: {number} closed (traffic is dropped):"))?;
    for (endpoint, problem) in closed {
        let labels = match endpoint.labels.is_empty() {
            true => String::new(),
            false => format!(" ({})", format_labels(&endpoint.labels)),
        };
        context
            .terminal
            .eprint_line(format!("  {}{labels}: {problem}", endpoint.name))?;
    }
    Ok(Outcome::Problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_option_is_a_name_for_a_host_and_a_subnet_for_a_container() {
        let options = |text: &str| {
            Vec::from_iter(
                text.split_whitespace()
                    .map(|it| parse_route_option(it).unwrap()),
            )
        };
        let host = |text: &str| host_routes(options(text)).ok();
        assert_eq!(host(""), Some(None));
        assert_eq!(host("b a b"), Some(Some(vec!["b".into(), "a".into()])));
        assert_eq!(host("none"), Some(Some(Vec::new())));
        assert_eq!((host("none a"), host("10.1.0.0/16")), (None, None));
        let container = |text: &str| container_routes(options(text)).ok().map(|it| it.len());
        assert_eq!(container("default 10.1.0.0/16"), Some(2));
        assert_eq!((container("exit"), container("10.1.0.0")), (None, None));
    }

    #[test]
    fn route_parses_with_optional_next_hop() {
        let spec = |text: &str| {
            let spec = parse_route(text)?;
            Ok::<_, String>((spec.to.to_string(), spec.via.map(|via| via.to_string())))
        };
        assert_eq!(spec("10.1.0.0/16"), Ok(("10.1.0.0/16".into(), None)));
        assert_eq!(
            spec("10.1.0.0/16,via=10.0.9.1"),
            Ok(("10.1.0.0/16".into(), Some("10.0.9.1".into())))
        );
        assert_eq!(
            spec("default,via=fd00::1"),
            Ok(("::/0".into(), Some("fd00::1".into())))
        );
        for bad in ["", "10.1.0.0", "10.1.0.0/16,10.0.9.1", "10.1.0.0/16,via=x"] {
            assert!(spec(bad).unwrap_err().contains("via=ADDR"), "{bad}");
        }
    }
}
