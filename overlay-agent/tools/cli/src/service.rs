//! `overlay service`: manages services, which load-balance a virtual IP address and DNS name across
//! endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::anyhow;
use clap::{ArgGroup, Subcommand, ValueEnum};
use overlay_api::{
    client::ClientError,
    service::{Service, ServiceCreate, ServiceUpdate},
};
use overlay_dataplane::cluster_ips::DelegatedPort;
use overlay_primitives::address::{port::PublishedPort, service_port::ServicePort};
use overlay_service::{
    admission,
    backends::BackendState,
    http_check::HealthCheck,
    row::{Affinity, Preference, ServiceAttributes},
};

use super::{
    CliError, Context, Format, Outcome, by_name, filter_keys,
    listing::{ListOptions, format_labels, join, join_lines, join_with_commas},
    table, values,
};

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service that load-balances one address across endpoints selected by name or by
    /// labels
    Create(CreateArguments),
    /// List services, including the ClusterIPs of Kubernetes Services
    #[command(visible_alias = "list")]
    Ls(ListOptions),
    /// Show services, their backends, and the number of connections from this node to each backend
    Inspect(InspectArguments),
    /// Update a service. Established TCP connections are not affected
    Update(UpdateArguments),
    /// Stop sending new connections to backends. Their TCP connections and UDP flows continue
    Drain(BackendArguments),
    /// Allow drained backends to receive new connections again
    #[command(visible_alias = "undrain")]
    Activate(BackendArguments),
    /// Remove services and terminate their connections
    #[command(visible_alias = "remove")]
    Rm(RmArguments),
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum AffinityArgument {
    /// Choose a backend separately for each connection
    None,
    /// Send all connections from one client address to the same backend
    Client,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum PreferenceArgument {
    /// Use all ready backends
    Any,
    /// Use the backends in the client's site, and the others only if none of those is ready
    Site,
}

#[derive(Debug, clap::Args)]
struct ServiceOptions {
    /// Service port, and the backend port to which it is forwarded. Both can be ranges, as in
    /// 100-109:200-209 [default: forward every port to the same port on the backends]
    #[arg(short, long = "port", value_name = "PORT[:TARGET][/udp]")]
    ports: Vec<ServicePort>,
    /// Select backends by label. Backends must have all specified labels [default: select the
    /// endpoints that have the same name as the service]
    #[arg(long = "selector", value_name = "KEY=VALUE", value_parser = values::parse_label)]
    selector: Vec<(String, String)>,
    /// Whether connections from the same client always go to the same backend (session affinity)
    /// [default: none]
    #[arg(long, value_enum)]
    affinity: Option<AffinityArgument>,
    /// Backends to prefer for new connections. A node's site is the value of its label `site`
    /// [default: any]
    #[arg(long, value_enum)]
    prefer: Option<PreferenceArgument>,
    /// Open a port on every node, and forward it to a service port (routing mesh). The backends see
    /// the client's address. Both ports can be ranges, such as 8000-8009:80-89
    #[arg(long = "publish", value_name = "[ADDR:]HOST_PORT:PORT[/udp]")]
    published: Vec<PublishedPort>,
    /// Open the published ports only on the nodes that have all specified labels [default: all
    /// nodes]
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_label)]
    publish_on: Vec<(String, String)>,
    /// HTTP request that a backend must answer with a status from 200 to 399 to be ready, such as
    /// http:/healthz, or `none`. PORT defaults to the backend port of the lowest TCP port, or to 80
    /// [default: none]
    #[arg(long, value_name = "http:[PORT]/PATH")]
    health: Option<HealthCheck>,
}

#[derive(Debug, clap::Args)]
pub struct CreateArguments {
    /// Name of the service. The network's DNS resolver resolves it to the service address
    #[arg(value_parser = admission::normalize_name)]
    name: String,
    /// Network name or VXLAN ID (VNI). Required if the cluster has several networks
    #[arg(long)]
    network: Option<String>,
    /// Service address: one address, or one IPv4 and one IPv6 address [default: any free address]
    #[arg(long = "ip", visible_alias = "ip6", value_name = "ADDR", value_parser = values::parse_address)]
    addresses: Vec<IpAddr>,
    #[command(flatten)]
    choices: ServiceOptions,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
struct NetworkSelector {
    /// Network name or VXLAN ID (VNI). Required if several networks have a service with this name
    #[arg(long)]
    network: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct InspectArguments {
    /// Names of the services to inspect. Write NAMESPACE/NAME for a Kubernetes Service
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    place: NetworkSelector,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true)
    .args(["ports", "selector", "affinity", "all_ports", "by_name", "published", "publish_add",
        "publish_rm", "no_publish", "publish_on", "publish_on_all", "health", "prefer"]))]
pub struct UpdateArguments {
    /// Name of the service. Each option that you pass replaces all current values of that option
    service: String,
    #[command(flatten)]
    place: NetworkSelector,
    #[command(flatten)]
    choices: ServiceOptions,
    /// Forward every port to the same port on the backends
    #[arg(long, conflicts_with = "ports")]
    all_ports: bool,
    /// Select the endpoints that have the same name as the service, instead of selecting by label
    #[arg(long, conflicts_with = "selector")]
    by_name: bool,
    /// Add a published port, and keep the others
    #[arg(
        long,
        value_name = "[ADDR:]HOST_PORT:PORT[/udp]",
        conflicts_with = "published"
    )]
    publish_add: Vec<PublishedPort>,
    /// Remove a published port, and terminate its connections
    #[arg(
        long,
        value_name = "[ADDR:]HOST_PORT:PORT[/udp]",
        conflicts_with = "published"
    )]
    publish_rm: Vec<PublishedPort>,
    /// Remove all published ports, and terminate their connections
    #[arg(long, conflicts_with_all = ["published", "publish_add", "publish_rm"])]
    no_publish: bool,
    /// Open the published ports on all nodes, regardless of their labels
    #[arg(long, conflicts_with = "publish_on")]
    publish_on_all: bool,
}

#[derive(Debug, clap::Args)]
pub struct BackendArguments {
    /// Name of the service
    service: String,
    /// Endpoint names or addresses of the backends
    #[arg(required = true, value_name = "BACKEND")]
    endpoints: Vec<String>,
    #[command(flatten)]
    place: NetworkSelector,
}

#[derive(Debug, clap::Args)]
pub struct RmArguments {
    /// Names of the services to remove
    #[arg(required = true, value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    place: NetworkSelector,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl ServiceOptions {
    /// Converts the options that the user specified into an update, and validates them without
    /// contacting the agent.
    fn to_update(&self) -> Result<ServiceUpdate, CliError> {
        let spec = ServiceAttributes {
            ports: self.ports.iter().copied().collect(),
            published: self.published.iter().copied().collect(),
            ..ServiceAttributes::default()
        };
        spec.check_ports().map_err(CliError::input)?;
        spec.check_published().map_err(CliError::input)?;
        Ok(ServiceUpdate {
            published: Some(self.published.clone()).filter(|ports| !ports.is_empty()),
            publish_on: Some(values::collect_labels(&self.publish_on)?)
                .filter(|labels| !labels.is_empty()),
            ports: Some(self.ports.clone()).filter(|ports| !ports.is_empty()),
            selector: Some(values::collect_labels(&self.selector)?)
                .filter(|labels| !labels.is_empty()),
            affinity: self.affinity.map(|affinity| match affinity {
                AffinityArgument::None => Affinity::None,
                AffinityArgument::Client => Affinity::Client,
            }),
            prefer: self.prefer.map(|prefer| match prefer {
                PreferenceArgument::Any => Preference::Any,
                PreferenceArgument::Site => Preference::Site,
            }),
            health: self.health.clone(),
            ..ServiceUpdate::default()
        })
    }
}

pub async fn run(context: &mut Context, command: ServiceCommand) -> Result<Outcome, CliError> {
    match command {
        ServiceCommand::Create(arguments) => create(context, arguments).await?,
        ServiceCommand::Ls(listing) => return ls(context, &listing).await,
        ServiceCommand::Inspect(arguments) => {
            let found = find_services(context, &arguments.services, &arguments.place).await?;
            context.print_each(arguments.format, &found, render_service)?;
        }
        ServiceCommand::Update(arguments) => {
            let mut update = arguments.choices.to_update()?;
            update.ports = update.ports.or(arguments.all_ports.then(Vec::new));
            update.selector = update.selector.or(arguments.by_name.then(Default::default));
            update.published = update.published.or(arguments.no_publish.then(Vec::new));
            update.publish_on = update
                .publish_on
                .or(arguments.publish_on_all.then(Default::default));
            update.publish_add = arguments.publish_add;
            update.publish_remove = arguments.publish_rm;
            for it in find_writable(context, &[arguments.service], &arguments.place).await? {
                let client = &context.client;
                let updated = client
                    .update_service(&it.network, &it.name, &update)
                    .await?;
                if updated.selector != it.selector && updated.backends.is_empty() {
                    context.terminal.eprint_line(format!(
                        "overlay: warning: this node knows no endpoint that service {} now \
                         selects: compare the selector with the labels in `overlay endpoint ls --all`",
                        it.name
                    ))?;
                }
                context.terminal.print_line(it.name)?;
            }
        }
        ServiceCommand::Drain(arguments) => set_drained(context, arguments, true).await?,
        ServiceCommand::Activate(arguments) => set_drained(context, arguments, false).await?,
        ServiceCommand::Rm(arguments) => {
            let found = find_writable(context, &arguments.services, &arguments.place).await?;
            let names = arguments.services.join(", ");
            let warning =
                format!("This will remove {names} and terminate the existing connections.");
            context.terminal.confirm(arguments.yes, &warning)?;
            for it in found {
                context.client.remove_service(&it.network, &it.name).await?;
                context.terminal.print_line(it.name)?;
            }
        }
    }
    Ok(Outcome::Success)
}

async fn create(context: &mut Context, arguments: CreateArguments) -> Result<(), CliError> {
    let options = arguments.choices.to_update()?;
    if options.publish_on.is_some() && options.published.is_none() {
        return Err(CliError::Input(anyhow!(
            "--publish-on selects the nodes for published ports, but there are none: add --publish"
        )));
    }
    let network = match arguments.network {
        Some(network) => network,
        None => only_network(context).await?,
    };
    let request = ServiceCreate {
        name: arguments.name,
        network,
        published: options.published.unwrap_or_default(),
        publish_on: options.publish_on.unwrap_or_default(),
        addresses: arguments.addresses,
        ports: options.ports.unwrap_or_default(),
        selector: options.selector.unwrap_or_default(),
        affinity: options.affinity.unwrap_or_default(),
        prefer: options.prefer.unwrap_or_default(),
        health: options.health.unwrap_or_default(),
    };
    let created = context.client.create_service(&request).await?;
    context.print(arguments.format, &created, || {
        join_lines(&created.addresses)
    })
}

/// Returns the name of the cluster's network. Fails unless there is exactly one.
async fn only_network(context: &Context) -> Result<String, CliError> {
    match &context.client.networks().await?[..] {
        [network] => Ok(network.name.to_string()),
        [] => Err(CliError::Runtime(anyhow!(
            "the cluster has no network for the service: create one with `overlay network create`"
        ))),
        several => Err(CliError::Input(anyhow!(
            "the cluster has several networks ({}): select one with --network",
            join_with_commas(several.iter().map(|it| &it.name))
        ))),
    }
}

async fn set_drained(
    context: &mut Context,
    arguments: BackendArguments,
    is_drained: bool,
) -> Result<(), CliError> {
    let mut update = ServiceUpdate::default();
    match is_drained {
        true => update.drain.clone_from(&arguments.endpoints),
        false => update.activate.clone_from(&arguments.endpoints),
    }
    for it in find_writable(context, &[arguments.service], &arguments.place).await? {
        let client = &context.client;
        client
            .update_service(&it.network, &it.name, &update)
            .await?;
    }
    for backend in arguments.endpoints {
        context.terminal.print_line(backend)?;
    }
    Ok(())
}

/// Like [`find_services`], but fails if Kubernetes manages one of the services. The command then
/// changes none of them, and a worker reports this cause instead of its role.
async fn find_writable(
    context: &Context,
    names: &[String],
    selector: &NetworkSelector,
) -> Result<Vec<Service>, CliError> {
    let found = find_services(context, names, selector).await?;
    match found.iter().find_map(|it| it.kubernetes.as_ref()) {
        Some(service) => Err(ClientError::Refused(service.read_only_error()).into()),
        None => Ok(found),
    }
}

/// Looks up services by name, skipping duplicates. Fails if a name is unknown, or if it exists in
/// several networks and `selector` specifies none.
async fn find_services(
    context: &Context,
    names: &[String],
    selector: &NetworkSelector,
) -> Result<Vec<Service>, CliError> {
    let all = match selector.network {
        Some(_) => Vec::new(),
        None => context.client.services().await?,
    };
    let mut found: Vec<Service> = Vec::new();
    for name in names {
        let service = match &selector.network {
            Some(network) => context.client.service(network, name).await?,
            None => by_name::select(
                &all,
                name,
                |it| (&it.name, &it.network),
                "service",
                "run `overlay service ls` to list the services",
            )?
            .clone(),
        };
        if !found.iter().any(|it| it.name == service.name) {
            found.push(service);
        }
    }
    Ok(found)
}

async fn ls(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::SERVICES)?;
    let mut services = context.client.services().await?;
    services.retain(|it| {
        filters.matches("name", |part| it.name.contains(part))
            && filters.matches("network", |network| it.network == network)
    });
    let name = |it: &Service| it.name.clone();
    let headers = [
        "NAME",
        "NETWORK",
        "ADDRESSES",
        "PORTS",
        "READY",
        "PUBLISHED",
        "NOT READY",
    ];
    if services.iter().all(|it| it.kubernetes.is_none()) {
        return listing.print(context, &services, name, headers, list_row);
    }
    let row = |it: &Service| with_handler_column(list_row(it), format_handlers(it));
    let headers = with_handler_column(headers, "HANDLED BY");
    listing.print(context, &services, name, headers, row)
}

fn list_row(service: &Service) -> [String; 7] {
    let backends = &service.backends;
    let ready = backends.iter().filter(|it| it.state == BackendState::Ready);
    [
        service.name.clone(),
        service.network.clone(),
        join_with_commas(&service.addresses),
        format_ports(service),
        format!("{}/{}", ready.count(), backends.len()),
        format_published(service),
        summarize_reasons(service),
    ]
}

/// Inserts `handler` before the last column, which is often empty.
fn with_handler_column<T>(row: [T; 7], handler: T) -> [T; 8] {
    let [name, network, addresses, ports, ready, published, not_ready] = row;
    [
        name, network, addresses, ports, ready, published, handler, not_ready,
    ]
}

fn delegated_ports(service: &Service) -> &[DelegatedPort] {
    service
        .kubernetes
        .as_ref()
        .map_or(&[], |it| &it.delegated_ports)
}

/// Names the software that load-balances the service, as in `overlay; 9:9/sctp: kube-proxy (SCTP)`.
fn format_handlers(service: &Service) -> String {
    let delegated = delegated_ports(service);
    let mut by_reason = BTreeMap::<_, BTreeSet<String>>::new();
    for port in delegated {
        by_reason
            .entry(port.reason)
            .or_default()
            .insert(port.to_string());
    }
    let is_delegated = |address: &IpAddr, port: &ServicePort| {
        let mut same_port = delegated.iter().filter(|it| it.port == port.port);
        same_port.any(|it| {
            it.address == *address
                && it
                    .to_service_port()
                    .is_some_and(|it| it.protocol == port.protocol)
        })
    };
    let uses_overlay = delegated.is_empty()
        || (service.addresses.iter()).any(|address| {
            service
                .ports
                .iter()
                .any(|port| !is_delegated(address, port))
        });
    let is_mixed = usize::from(uses_overlay) + by_reason.len() > 1;
    let others = by_reason.iter().map(|(reason, ports)| match is_mixed {
        true => format!("{}: {reason}", join_with_commas(ports)),
        false => reason.to_string(),
    });
    let overlay = uses_overlay.then(|| "overlay".to_owned());
    join(overlay.into_iter().chain(others), "; ")
}

/// Counts the backends that are not ready by their reason, as in `1 drained, 2 not listening`.
fn summarize_reasons(service: &Service) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    for reason in service.backends.iter().filter_map(|it| it.reason) {
        *counts.entry(reason.name().replace('_', " ")).or_default() += 1;
    }
    let describe = |(reason, count)| format!("{count} {reason}");
    join(counts.into_iter().map(describe), ", ")
}

fn format_ports(service: &Service) -> String {
    if service.kubernetes.is_none() && service.ports.is_empty() {
        return "all".into();
    }
    let sctp = delegated_ports(service).iter();
    let sctp = sctp.filter(|it| it.to_service_port().is_none());
    let sctp: BTreeSet<_> = sctp.map(ToString::to_string).collect();
    join_with_commas(service.ports.iter().map(ToString::to_string).chain(sctp))
}

fn format_published(service: &Service) -> String {
    let ports = join_with_commas(&service.published);
    match (service.published.is_empty(), service.publish_on.is_empty()) {
        (true, _) => "none".into(),
        (false, true) => ports,
        (false, false) => format!("{ports} on {}", format_labels(&service.publish_on)),
    }
}

fn render_service(service: &Service) -> String {
    let backends = match service.selector.is_empty() {
        _ if service.kubernetes.is_some() => "the Kubernetes Service's endpoints".into(),
        true => format!("endpoints named {}", service.name),
        false => format!("endpoints with labels {}", format_labels(&service.selector)),
    };
    let affinity = match service.affinity {
        Affinity::None => "none",
        Affinity::Client => "client",
    };
    let prefer = match service.prefer {
        Preference::Any => "any",
        Preference::Site => "site",
    };
    let mut text = String::new();
    let mut field = |name, value: &str| text += &table::render_field(14, name, value);
    field("Name", &service.name);
    field("Network", &service.network);
    field("Addresses", &join_with_commas(&service.addresses));
    field("Ports", &format_ports(service));
    field("Published", &format_published(service));
    field("Backends", &backends);
    field("Affinity", affinity);
    field("Prefer", prefer);
    field("Health check", &service.health.to_string());
    if service.kubernetes.is_some() {
        field("Handled by", &format_handlers(service));
    }
    let rows = service.backends.iter().map(|it| {
        [
            it.endpoint.clone(),
            it.node.clone(),
            join_with_commas(&it.addresses),
            it.state.name().into(),
            it.connections.open.to_string(),
            it.connections.total.to_string(),
            it.message.clone().unwrap_or_default(),
        ]
    });
    let titles = [
        "ENDPOINT",
        "NODE",
        "ADDRESSES",
        "STATE",
        "OPEN",
        "TOTAL",
        "REASON",
    ];
    text + "\n" + &table::render_columns(titles, rows)
}
