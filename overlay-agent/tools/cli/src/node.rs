//! `overlay node`: lists, inspects, updates and removes the nodes of the cluster.

use std::net::IpAddr;

use clap::Subcommand;
use overlay_api::node::{Availability, Node, NodeUpdate, RemoveQuery};
use overlay_cluster::{identity::Role, names::NodeName};

use super::{
    CliError, Context, Format, Outcome,
    advertise::warn_about_tunnels,
    eviction::warn_about_uninformed_hosts,
    filter_keys,
    listing::{ListOptions, format_labels, join_with_commas},
    ownable, relays,
    table::render_field,
    values,
};

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "list")]
    Ls(ListOptions),
    /// Show detailed information about nodes
    Inspect(InspectArguments),
    /// Promote workers to managers
    Promote(NodesArguments),
    /// Demote managers to workers
    Demote(NodesArguments),
    /// Stop nodes from accepting new endpoints. Existing endpoints are not affected
    Drain(NodesArguments),
    /// Allow drained nodes to accept new endpoints again
    Activate(NodesArguments),
    /// Remove nodes that have left or are down. With --force, evict nodes in any state
    #[command(visible_alias = "remove")]
    Rm(RmArguments),
    /// Update a node
    Update(UpdateArguments),
    /// Show or restrict the subnets that endpoints on workers may own
    AllowOwns(ownable::Arguments),
    /// Show or set the nodes that may relay the encrypted traffic of pairs without a direct path
    AllowRelay(relays::Arguments),
}

#[derive(Debug, clap::Args)]
pub struct NodesArguments {
    /// Node names or IDs, or `self` for this node
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub struct InspectArguments {
    /// Node names or IDs, or `self` for this node
    #[arg(value_name = "NODE", default_value = "self")]
    nodes: Vec<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
    /// Print human-readable output (same as --format table)
    #[arg(long)]
    pretty: bool,
}

#[derive(Debug, clap::Args)]
pub struct RmArguments {
    #[command(flatten)]
    nodes: NodesArguments,
    /// Evict the nodes, for example if they are compromised: permanently revoke their access and
    /// immediately rotate all encryption keys of the cluster
    #[arg(short, long)]
    force: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
#[group(id = "change", required = true, multiple = true)]
pub struct NodeChangeArguments {
    /// New name of the node
    #[arg(long)]
    name: Option<NodeName>,
    /// Add a label, or change its value
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_label)]
    label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Whether the node accepts new endpoints (`pause` is the same as `drain`)
    #[arg(long, value_parser = ["active", "drain", "pause"])]
    availability: Option<String>,
    /// New role of the node
    #[arg(long, value_parser = values::role_parser())]
    role: Option<Role>,
    /// New addresses at which other nodes can reach the node: one address, or one IPv4 and one IPv6
    /// address
    #[arg(
        long,
        visible_alias = "advertise-addr",
        value_name = "ADDR[,ADDR]",
        value_delimiter = ',',
        value_parser = values::parse_address
    )]
    advertise: Vec<IpAddr>,
}

#[derive(Debug, clap::Args)]
pub struct UpdateArguments {
    #[command(flatten)]
    change: NodeChangeArguments,
    /// Node name or ID, or `self` for this node
    node: String,
}

pub async fn run(context: &mut Context, command: NodeCommand) -> Result<Outcome, CliError> {
    match command {
        NodeCommand::Ls(listing) => ls(context, &listing).await,
        NodeCommand::Inspect(arguments) => inspect(context, &arguments).await,
        NodeCommand::AllowRelay(arguments) => relays::run(context, arguments).await,
        NodeCommand::AllowOwns(arguments) => ownable::run(context, arguments).await,
        NodeCommand::Promote(nodes) => {
            let message = "is now a manager of the cluster";
            update_nodes(context, &nodes, &role_update(Role::Manager), message).await
        }
        NodeCommand::Demote(nodes) => {
            let message = "is now a worker of the cluster";
            update_nodes(context, &nodes, &role_update(Role::Worker), message).await
        }
        NodeCommand::Drain(nodes) => {
            let message = "is drained and accepts no new endpoints";
            let update = availability_update(Availability::Drain);
            update_nodes(context, &nodes, &update, message).await
        }
        NodeCommand::Activate(nodes) => {
            let update = availability_update(Availability::Active);
            update_nodes(context, &nodes, &update, "is active").await
        }
        NodeCommand::Rm(arguments) => rm(context, &arguments).await,
        NodeCommand::Update(arguments) => {
            let update = build_update(&arguments.change)?;
            warn_about_tunnels(context, &update.advertise).await?;
            let node = context.client.update_node(&arguments.node, &update).await?;
            context.terminal.print_line(node.name)?;
            Ok(Outcome::Success)
        }
    }
}

fn role_update(role: Role) -> NodeUpdate {
    NodeUpdate {
        role: Some(role),
        ..NodeUpdate::default()
    }
}

fn availability_update(availability: Availability) -> NodeUpdate {
    NodeUpdate {
        availability: Some(availability),
        ..NodeUpdate::default()
    }
}

fn build_update(change: &NodeChangeArguments) -> Result<NodeUpdate, CliError> {
    let availability = match change.availability.as_deref() {
        None => None,
        Some("active") => Some(Availability::Active),
        Some(_) => Some(Availability::Drain),
    };
    if let Some((key, _)) = change
        .label_add
        .iter()
        .find(|(key, _)| change.label_rm.contains(key))
    {
        return Err(CliError::Input(anyhow::anyhow!(
            "label `{key}` cannot be both added and removed: use either --label-add or --label-rm"
        )));
    }
    Ok(NodeUpdate {
        name: change.name.clone(),
        role: change.role,
        availability,
        labels_add: values::collect_labels(&change.label_add)?,
        labels_remove: change.label_rm.clone(),
        advertise: change.advertise.clone(),
    })
}

async fn update_nodes(
    context: &mut Context,
    nodes: &NodesArguments,
    update: &NodeUpdate,
    message: &str,
) -> Result<Outcome, CliError> {
    for node in &nodes.nodes {
        let node = context.client.update_node(node, update).await?;
        context
            .terminal
            .print_line(format!("Node {} {message}.", node.name))?;
    }
    Ok(Outcome::Success)
}

async fn rm(context: &mut Context, arguments: &RmArguments) -> Result<Outcome, CliError> {
    let names = arguments.nodes.nodes.join(", ");
    let warning = if arguments.force {
        format!(
            "This will evict {names}. The keys and certificates of evicted nodes are revoked \
             permanently. The join tokens and all cluster keys are rotated immediately."
        )
    } else {
        format!("This will remove {names} from the cluster.")
    };
    context.terminal.confirm(arguments.yes, &warning)?;
    let mut last_evicted = None;
    for node in &arguments.nodes.nodes {
        let force = arguments.force;
        let query = RemoveQuery { force };
        let removed = context.client.remove_node(node, &query).await?;
        context.terminal.print_line(&removed.name)?;
        if let Some(until) = removed.no_joins_until {
            context.terminal.eprint_line(format!(
                "The evicted manager knew the key of the cluster's root certificate, which is \
                 being rotated. Do not join any hosts before {until}. After that, use a new join \
                 token (`overlay token show`)."
            ))?;
        }
        last_evicted = removed.evicted.then_some(removed.name);
    }
    if let Some(name) = last_evicted {
        warn_about_uninformed_hosts(context, name.as_str()).await?;
    }
    Ok(Outcome::Success)
}

async fn ls(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::NODES)?;
    let mut nodes = context.client.nodes().await?;
    nodes.retain(|node| {
        filters.matches("id", |id| node.id.to_string().starts_with(id))
            && filters.matches("name", |part| node.name.as_str().contains(part))
            && filters.matches("role", |role| node.role.name() == role)
            && filters.matches_labels(&node.labels)
    });
    listing.print(
        context,
        &nodes,
        |node| node.name.to_string(),
        [
            "ID",
            "NAME",
            "STATUS",
            "AVAILABILITY",
            "MANAGER STATUS",
            "ADDRESSES",
            "VERSION",
        ],
        |node| {
            let mut id = node.id.to_string();
            id.truncate(12);
            if node.is_self {
                id += " *";
            }
            [
                id,
                node.name.to_string(),
                node.status.name().into(),
                node.availability.name().into(),
                node.manager_status
                    .map_or(String::new(), |status| status.name().into()),
                join_with_commas(&node.vteps),
                node.software.clone(),
            ]
        },
    )?;
    for node in &nodes {
        if let Some(reason) = &node.reason {
            context
                .terminal
                .eprint_line(format!("overlay: {} {reason}", node.name))?;
        }
    }
    Ok(Outcome::Success)
}

async fn inspect(context: &mut Context, arguments: &InspectArguments) -> Result<Outcome, CliError> {
    let mut nodes = Vec::new();
    for node in &arguments.nodes {
        nodes.push(context.client.node(node).await?);
    }
    let format = match arguments.pretty {
        true => Format::Table,
        false => arguments.format,
    };
    context.print_each(format, &nodes, render_node)?;
    Ok(Outcome::Success)
}

fn render_node(node: &Node) -> String {
    let mut text = String::new();
    let mut field = |name, value: String| text += &render_field(18, name, value);
    field("ID", node.id.to_string());
    field("Name", node.name.to_string());
    field("Index", node.index.to_string());
    field("Role", node.role.to_string());
    match &node.reason {
        Some(reason) => field("Status", format!("{}: {reason}", node.status.name())),
        None => field("Status", node.status.name().to_owned()),
    }
    field("Availability", node.availability.name().to_owned());
    if let Some(status) = node.manager_status {
        field("Manager status", status.name().to_owned());
    }
    field("Tunnel addresses", join_with_commas(&node.vteps));
    field("Control address", node.control.to_string());
    field("Labels", format_labels(&node.labels));
    field("Joined", node.joined.to_string());
    field("Version", node.software.clone());
    text
}
