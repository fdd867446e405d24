//! `overlay address`: reserves IP addresses on this node for containers that request them
//! explicitly.

use std::net::IpAddr;

use clap::Subcommand;
use overlay_api::address::{IpFamily, ReserveRequest};

use super::{
    CliError, Context, Format, Outcome, filter_keys, listing::ListOptions, table::or_dash, values,
};

#[derive(Debug, Subcommand)]
pub enum AddressCommand {
    /// Reserve an IP address on this node for containers that request it explicitly
    ///
    /// The reservation persists when containers are removed and when the host reboots.
    Reserve(ReserveArguments),
    /// List the addresses reserved on this node
    #[command(visible_alias = "list")]
    Ls(ListOptions),
    /// Release reserved addresses. An endpoint that is using one keeps it
    #[command(visible_alias = "rm")]
    Release(ReleaseArguments),
}

#[derive(Debug, clap::Args)]
pub struct ReserveArguments {
    /// Network in which to reserve the address
    network: String,
    /// Address to reserve [default: any free address]
    #[arg(long, visible_alias = "ip6", value_name = "ADDR", value_parser = values::parse_address)]
    ip: Option<IpAddr>,
    /// Allocate an IPv6 address
    #[arg(long, conflicts_with = "ip")]
    ipv6: bool,
    /// Free-form note that records who or what the address is reserved for
    #[arg(long, value_name = "TEXT")]
    owner: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub struct ReleaseArguments {
    /// Network in which the addresses are reserved
    network: String,
    /// Addresses to release
    #[arg(required = true, value_name = "ADDR", value_parser = values::parse_address)]
    addresses: Vec<IpAddr>,
}

pub async fn run(context: &mut Context, command: AddressCommand) -> Result<Outcome, CliError> {
    match command {
        AddressCommand::Reserve(arguments) => {
            let request = ReserveRequest {
                network: arguments.network,
                address: arguments.ip,
                family: arguments.ipv6.then_some(IpFamily::Ipv6),
                owner: arguments.owner.unwrap_or_default(),
            };
            // Reject an invalid request locally, before contacting the agent.
            request.clone().into_request().map_err(CliError::input)?;
            let reservation = context.client.reserve(&request).await?;
            context.print(arguments.format, &reservation, || {
                format!("{}\n", reservation.address)
            })?;
            Ok(Outcome::Success)
        }
        AddressCommand::Ls(listing) => ls(context, &listing).await,
        AddressCommand::Release(arguments) => {
            for address in &arguments.addresses {
                let network = &arguments.network;
                context.client.end_reservation(network, address).await?;
                context.terminal.print_line(address)?;
            }
            Ok(Outcome::Success)
        }
    }
}

async fn ls(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::ADDRESSES)?;
    let mut reservations = context.client.reservations().await?;
    reservations.retain(|it| {
        filters.matches("network", |network| it.network == network)
            && filters.matches("owner", |part| it.owner.contains(part))
    });
    listing.print(
        context,
        &reservations,
        |it| it.address.to_string(),
        ["ADDRESS", "NETWORK", "ENDPOINT", "OWNER"],
        |it| {
            [
                it.address.to_string(),
                it.network.clone(),
                or_dash(it.endpoint.as_ref()),
                it.owner.clone(),
            ]
        },
    )
}
