//! `overlay floating`: manages floating addresses, which move between the endpoints of a set.

use std::{collections::BTreeSet, net::IpAddr};

use clap::{ArgGroup, Subcommand};
use overlay_api::floating::{FloatingAddress, FloatingCreate};
use overlay_cluster::network::floating::FloatingAttributes;
use overlay_endpoint::floating::admission;

use super::{
    CliError, Context, Format, Outcome, by_name, filter_keys,
    listing::{ListOptions, format_labels, join_lines, join_with_commas},
    table::{self, dash_if_empty, render_field},
    values,
};

#[derive(Debug, Subcommand)]
pub enum FloatingCommand {
    /// Create a floating address, and choose the endpoints that may take it
    ///
    /// The address belongs to the allowed endpoint that most recently added it to its interface.
    Create(CreateArguments),
    /// List floating addresses and the endpoints that hold them
    #[command(visible_alias = "list")]
    Ls(ListOptions),
    /// Show floating addresses, and every allowed endpoint that has them on its interface
    Inspect(InspectArguments),
    /// Remove floating addresses. Endpoints cannot use them afterwards
    #[command(visible_alias = "remove")]
    Rm(RmArguments),
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("allowed").required(true).multiple(true).args(["names", "selector"]))]
pub struct CreateArguments {
    /// Name of the floating address
    #[arg(value_parser = admission::normalize_name)]
    name: String,
    /// Network name or VXLAN ID (VNI)
    #[arg(long)]
    network: String,
    /// One address, or one IPv4 and one IPv6 address [default: any free address]
    #[arg(long = "ip", visible_alias = "ip6", value_name = "ADDR", value_parser = values::parse_address)]
    addresses: Vec<IpAddr>,
    /// Allow the endpoints with this name or alias to take the address
    #[arg(long = "endpoint", value_name = "NAME", value_delimiter = ',')]
    names: Vec<String>,
    /// Allow the endpoints that have all specified labels to take the address
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_label)]
    selector: Vec<(String, String)>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
struct Selection {
    /// Names of the floating addresses
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Network name or VXLAN ID (VNI). Required if several networks have a floating address with
    /// this name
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

pub async fn run(context: &mut Context, command: FloatingCommand) -> Result<Outcome, CliError> {
    match command {
        FloatingCommand::Create(arguments) => create(context, arguments).await?,
        FloatingCommand::Ls(listing) => return ls(context, &listing).await,
        FloatingCommand::Inspect(arguments) => {
            let found = find(context, &arguments.selection).await?;
            context.print_each(arguments.format, &found, render)?;
        }
        FloatingCommand::Rm(arguments) => {
            let found = find(context, &arguments.selection).await?;
            let names = arguments.selection.names.join(", ");
            let warning =
                format!("This will remove {names} and terminate the existing connections.");
            context.terminal.confirm(arguments.yes, &warning)?;
            for it in found {
                context
                    .client
                    .remove_floating_address(&it.network, &it.name)
                    .await?;
                context.terminal.print_line(it.name)?;
            }
        }
    }
    Ok(Outcome::Success)
}

async fn create(context: &mut Context, arguments: CreateArguments) -> Result<(), CliError> {
    let allowed = FloatingAttributes {
        addresses: Vec::new(),
        endpoints: arguments.names.iter().cloned().collect(),
        selector: values::collect_labels(&arguments.selector)?,
    };
    admission::check_endpoints(&allowed).map_err(CliError::input)?;
    let request = FloatingCreate {
        name: arguments.name,
        network: arguments.network,
        addresses: arguments.addresses,
        endpoints: arguments.names,
        selector: allowed.selector,
    };
    let created = context.client.create_floating_address(&request).await?;
    context.print(arguments.format, &created, || {
        join_lines(&created.addresses)
    })?;
    if !created.multicast {
        context
            .terminal
            .eprint_line(format!("note: {}", multicast_hint(&created)))?;
    }
    Ok(())
}

fn multicast_hint(floating: &FloatingAddress) -> String {
    format!(
        "network {} does not deliver multicast, so VRRP needs unicast peers (`unicast_peer` in \
         keepalived) or a network with `--opt replicate`",
        floating.network
    )
}

/// Looks up floating addresses by name, skipping duplicates.
async fn find(context: &Context, selection: &Selection) -> Result<Vec<FloatingAddress>, CliError> {
    let mut all = context.client.floating_addresses().await?;
    if let Some(network) = &selection.network {
        all.retain(|it| it.network == *network || it.vni.to_string() == *network);
    }
    let mut found: Vec<FloatingAddress> = Vec::new();
    for name in &selection.names {
        let one = by_name::select(
            &all,
            name,
            |it| (&it.name, &it.network),
            "floating address",
            "run `overlay floating ls` to list the floating addresses",
        )?;
        if !found.contains(one) {
            found.push(one.clone());
        }
    }
    Ok(found)
}

async fn ls(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::FLOATING)?;
    let mut all = context.client.floating_addresses().await?;
    all.retain(|it| {
        filters.matches("name", |part| it.name.contains(part))
            && filters.matches("network", |network| it.network == network)
    });
    let claimants = |it: &FloatingAddress, holder: bool| {
        let claims = it.claims.iter().filter(|claim| claim.holder == holder);
        let names = claims.map(|it| format!("{}@{}", it.endpoint, it.node));
        dash_if_empty(join_with_commas(BTreeSet::from_iter(names)))
    };
    listing.print(
        context,
        &all,
        |it| it.name.clone(),
        ["NAME", "NETWORK", "ADDRESSES", "HOLDER", "SUPERSEDED"],
        |it| {
            [
                it.name.clone(),
                it.network.clone(),
                join_with_commas(&it.addresses),
                claimants(it, true),
                claimants(it, false),
            ]
        },
    )
}

fn render(floating: &FloatingAddress) -> String {
    let mut text = String::new();
    let mut field = |name, value: String| text += &render_field(14, name, dash_if_empty(value));
    field("Name", floating.name.clone());
    field("Network", floating.network.clone());
    field("Addresses", join_with_commas(&floating.addresses));
    field("Endpoints", join_with_commas(&floating.endpoints));
    field("Selector", format_labels(&floating.selector));
    if !floating.multicast {
        field("Note", multicast_hint(floating));
    }
    let rows = floating.claims.iter().map(|it| {
        let state = if it.holder { "holder" } else { "superseded" };
        [
            it.address.to_string(),
            it.endpoint.clone(),
            it.node.clone(),
            state.into(),
        ]
    });
    let titles = ["ADDRESS", "ENDPOINT", "NODE", "STATE"];
    text + "\n" + &table::render_columns(titles, rows)
}
