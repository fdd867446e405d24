//! `overlay route`: manages routes, which send selected traffic through one of several routers.

use anyhow::anyhow;
use clap::{ArgGroup, Subcommand};
use ipnet::IpNet;
use overlay_api::routing::{
    RouteDefinition, RouteDetail, RouteKind, RouteUpdate, RouterDetail, RouterSpec, RouterState,
};
use overlay_endpoint::route::{ROUTE_LABEL, admission};

use super::{
    CliError, Context, Format, Outcome, by_name, filter_keys,
    listing::{ListOptions, format_labels, join_with_commas},
    table::{self, dash_if_empty, render_field},
    values,
};

#[derive(Debug, Subcommand)]
pub enum RouteCommand {
    /// Create a route, for an exit node or a fixed egress address
    ///
    /// Each sender uses the first router that responds. While none responds, the traffic is dropped.
    Create(CreateArguments),
    /// Change a route. Each option replaces its whole list
    Update(UpdateArguments),
    /// List the routes and the LANs, with the router that this node uses
    #[command(visible_alias = "list")]
    Ls(ListOptions),
    /// Show routes, and the state of their routers
    Inspect(InspectArguments),
    /// Remove routes. The hosts and containers that chose them stay blocked
    #[command(visible_alias = "remove")]
    Rm(RmArguments),
}

/// The settings that `create` and `update` share.
#[derive(Debug, clap::Args)]
struct Settings {
    /// A router, in the order of preference. ADDR is the source address that the destinations see
    #[arg(long, value_name = "NODE[=ADDR[,ADDR]]", value_parser = parse_router)]
    via: Vec<RouterSpec>,
    /// A destination. A new route without one leads to all addresses
    #[arg(long, value_name = "NET", value_parser = values::parse_subnet)]
    to: Vec<IpNet>,
    /// A part of the destinations to which the route does not lead
    #[arg(long, value_name = "NET", value_parser = values::parse_subnet)]
    except: Vec<IpNet>,
    /// Route the containers that have all specified labels. Without a selector, a container chooses
    /// the route with the label overlay.route=NAME
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_label)]
    selector: Vec<(String, String)>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(mut_arg("via", |it| it.required(true)))]
pub struct CreateArguments {
    /// Name of the route
    #[arg(value_parser = parse_name)]
    name: String,
    /// Network name or VXLAN ID (VNI)
    #[arg(long)]
    network: String,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("changes").required(true).multiple(true)
    .args(["via", "to", "except", "selector", "no_except", "no_selector"]))]
pub struct UpdateArguments {
    /// Name of the route
    route: String,
    /// Network name. Required if several networks have a route with this name
    #[arg(long)]
    network: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// Remove all exceptions
    #[arg(long, conflicts_with = "except")]
    no_except: bool,
    /// Remove the selector
    #[arg(long, conflicts_with = "selector")]
    no_selector: bool,
}

#[derive(Debug, clap::Args)]
struct Selection {
    /// Names of the routes
    #[arg(required = true, value_name = "ROUTE")]
    route_names: Vec<String>,
    /// Network name. Required if several networks have a route with this name
    #[arg(long)]
    network: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct InspectArguments {
    #[command(flatten)]
    selection: Selection,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub struct RmArguments {
    #[command(flatten)]
    selection: Selection,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    admission::check_name(text).map_err(|error| error.to_string())?;
    Ok(text.to_owned())
}

/// Parses `NODE[=ADDR[,ADDR]]`.
pub(crate) fn parse_router(text: &str) -> Result<RouterSpec, String> {
    let (node, addresses) = match text.split_once('=') {
        Some((node, addresses)) => (node, Vec::from_iter(addresses.split(','))),
        None => (text, Vec::new()),
    };
    if node.is_empty() || node.contains(',') {
        let error = "not a valid router: write NODE or NODE=ADDR, and list each router separately";
        return Err(error.to_owned());
    }
    let addresses = addresses.into_iter().map(values::parse_address);
    Ok(RouterSpec::new(node, addresses.collect::<Result<_, _>>()?))
}

pub async fn run(context: &mut Context, command: RouteCommand) -> Result<Outcome, CliError> {
    match command {
        RouteCommand::Create(arguments) => create(context, arguments).await?,
        RouteCommand::Update(arguments) => update(context, arguments).await?,
        RouteCommand::Ls(listing) => return ls(context, &listing).await,
        RouteCommand::Inspect(arguments) => {
            let found = find(context, &arguments.selection).await?;
            context.print_each(arguments.format, &found, render)?;
        }
        RouteCommand::Rm(arguments) => rm(context, &arguments).await?,
    }
    Ok(Outcome::Success)
}

async fn create(context: &mut Context, arguments: CreateArguments) -> Result<(), CliError> {
    let settings = arguments.settings;
    let mut request = RouteDefinition::default();
    (request.name, request.network) = (arguments.name, arguments.network);
    request.selector = values::collect_labels(&settings.selector)?;
    (request.via, request.to, request.except) = (settings.via, settings.to, settings.except);
    let created = context.client.create_route(&request).await?;
    context.print(settings.format, &created, || format!("{}\n", created.name))?;
    Ok(())
}

async fn update(context: &mut Context, arguments: UpdateArguments) -> Result<(), CliError> {
    let settings = arguments.settings;
    let selector = values::collect_labels(&settings.selector)?;
    let mut update = RouteUpdate::default();
    update.via = Some(settings.via).filter(|it| !it.is_empty());
    update.to = Some(settings.to).filter(|it| !it.is_empty());
    update.except = Some(settings.except).filter(|it| !it.is_empty() || arguments.no_except);
    update.selector = Some(selector).filter(|it| !it.is_empty() || arguments.no_selector);
    let selection = Selection {
        route_names: vec![arguments.route],
        network: arguments.network,
    };
    for route in find_changeable(context, &selection).await? {
        let client = &context.client;
        let updated = client.update_route(&route.network, &route.name, &update);
        let updated = updated.await?;
        context.print(settings.format, &updated, || format!("{}\n", updated.name))?;
    }
    Ok(())
}

async fn rm(context: &mut Context, arguments: &RmArguments) -> Result<(), CliError> {
    const EFFECT: &str = "The hosts and containers that chose a removed route stay blocked until they \
                          choose another route or none. The containers of its selector use their \
                          default route again.";
    let found = find_changeable(context, &arguments.selection).await?;
    let names = arguments.selection.route_names.join(", ");
    let warning = format!("This will remove {names}. {EFFECT}");
    context.terminal.confirm(arguments.yes, &warning)?;
    for it in found {
        context.client.remove_route(&it.network, &it.name).await?;
        context.terminal.print_line(it.name)?;
    }
    if arguments.yes {
        context.terminal.eprint_line(format!("note: {EFFECT}"))?;
    }
    Ok(())
}

/// Looks up routes and LANs by name, skipping duplicates.
async fn find(context: &Context, selection: &Selection) -> Result<Vec<RouteDetail>, CliError> {
    let mut all = context.client.routes().await?;
    if let Some(network) = &selection.network {
        all.retain(|it| it.network == *network);
    }
    let mut found: Vec<RouteDetail> = Vec::new();
    for name in &selection.route_names {
        let hint = "run `overlay route ls` to list the routes";
        let one = by_name::select(&all, name, |it| (&it.name, &it.network), "route", hint)?;
        if !found.contains(one) {
            found.push(one.clone());
        }
    }
    Ok(found)
}

async fn find_changeable(
    context: &Context,
    selection: &Selection,
) -> Result<Vec<RouteDetail>, CliError> {
    let found = find(context, selection).await?;
    match found.iter().find(|it| it.kind == RouteKind::Lan) {
        Some(lan) => Err(CliError::Runtime(anyhow!(
            "{} is a LAN that hosts own: change it with `overlay endpoint attach --host` on its \
             routers",
            lan.name
        ))),
        None => Ok(found),
    }
}

async fn ls(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::ROUTES)?;
    let mut all = context.client.routes().await?;
    all.retain(|it| {
        filters.matches("name", |part| it.name.contains(part))
            && filters.matches("network", |network| it.network == network)
            && filters.matches("kind", |kind| it.kind.name() == kind)
    });
    listing.print(
        context,
        &all,
        |it| it.name.clone(),
        ["NAME", "NETWORK", "TO", "ROUTERS", "IN USE"],
        |it| {
            [
                it.name.clone(),
                describe_network(it),
                describe_destinations(it),
                dash_if_empty(join_with_commas(it.routers.iter().map(describe_router))),
                describe_use(it),
            ]
        },
    )
}

fn describe_network(route: &RouteDetail) -> String {
    let suffix = if route.retained { " (removed)" } else { "" };
    format!("{}{suffix}", route.network)
}

fn describe_destinations(route: &RouteDetail) -> String {
    let to = join_with_commas(&route.to);
    match route.except.is_empty() {
        true => to,
        false => format!("{to} except {}", join_with_commas(&route.except)),
    }
}

fn describe_router(router: &RouterDetail) -> String {
    match router.state {
        RouterState::Up | RouterState::Unprobed => router.node.clone(),
        state => format!("{}({})", router.node, state.name()),
    }
}

fn describe_use(route: &RouteDetail) -> String {
    match (&route.in_use, route.used) {
        (Some(node), _) => node.clone(),
        (None, true) => "none (dropped)".to_owned(),
        (None, false) => "-".to_owned(),
    }
}

/// Describes a route that this node uses, or for which it is a router.
pub(super) fn status_line(route: &RouteDetail) -> String {
    let state = match (&route.in_use, route.used) {
        (Some(node), _) => format!("through {node}"),
        (None, true) => "NO ROUTER, so the traffic is dropped".to_owned(),
        (None, false) => "this node is a router".to_owned(),
    };
    format!("{} in {}: {state}", route.name, route.network)
}

fn render(route: &RouteDetail) -> String {
    let users = match route.kind {
        RouteKind::Lan => "all members".to_owned(),
        _ if route.orchestrated => "the pods that Kubernetes selects".to_owned(),
        _ if route.selector.is_empty() => format!("{ROUTE_LABEL}={}", route.name),
        _ => format_labels(&route.selector),
    };
    let mut text = String::new();
    let mut field = |name, value: String| text += &render_field(14, name, value);
    field("Name", route.name.clone());
    field("Network", describe_network(route));
    field("Destinations", describe_destinations(route));
    field("Containers", users);
    field("In use", describe_use(route));
    let rows = route.routers.iter().map(|it| {
        [
            it.node.clone(),
            dash_if_empty(join_with_commas(&it.addresses)),
            it.state.name().to_owned(),
        ]
    });
    text + "\n" + &table::render_columns(["ROUTER", "ADDRESSES", "STATE"], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_parses_with_optional_addresses() {
        assert_eq!(parse_router("a"), Ok(RouterSpec::new("a", Vec::new())));
        let router = parse_router("a=2001:db8::7,192.0.2.7").unwrap();
        assert_eq!(join_with_commas(&router.addresses), "192.0.2.7,2001:db8::7");
        for bad in [
            "",
            "=192.0.2.7",
            "a,b",
            "a=",
            "a=192.0.2.7,",
            "a=192.0.2.0/24",
        ] {
            assert!(parse_router(bad).is_err(), "{bad}");
        }
    }
}
