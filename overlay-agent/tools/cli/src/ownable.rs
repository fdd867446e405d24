//! `overlay node allow-owns`: shows or restricts the subnets that endpoints on workers may own.

use ipnet::IpNet;
use overlay_api::node::OwnableSubnets;

use super::{CliError, Context, Outcome, listing::join, values};

#[derive(Debug, clap::Args)]
#[group(id = "allowed", multiple = false)]
pub struct Arguments {
    /// Allow only subnets within these ranges, which replace the current ranges
    #[arg(value_name = "RANGE", value_delimiter = ',', value_parser = values::parse_subnet)]
    ranges: Vec<IpNet>,
    /// Allow no subnet
    #[arg(long)]
    none: bool,
    /// Remove the restriction
    #[arg(long)]
    any: bool,
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let Arguments { ranges, none, any } = arguments;
    let current = if none || any || !ranges.is_empty() {
        let allowed = (!any).then_some(ranges);
        context
            .client
            .set_ownable_subnets(&OwnableSubnets { allowed })
            .await?
    } else {
        context.client.ownable_subnets().await?
    };
    let subnets = match current.allowed.as_deref() {
        None => "any subnet that no other node reaches directly".to_owned(),
        Some([]) => "no subnet".to_owned(),
        Some(ranges) => format!("subnets within {}", join(ranges, ", ")),
    };
    context
        .terminal
        .print_line(format!("Workers may own {subnets}."))?;
    Ok(Outcome::Success)
}
