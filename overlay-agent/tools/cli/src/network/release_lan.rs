//! `overlay network release-lan`: lets the traffic for a LAN without a router follow the default route.

use ipnet::IpNet;

use super::{CliError, Context, Outcome, values};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Network in which the LAN had a router
    network: String,
    /// The LAN's subnet, or a range that contains several such subnets
    #[arg(value_parser = values::parse_subnet)]
    subnet: IpNet,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let subnet = arguments.subnet.to_string();
    (context.client.release_lan(&arguments.network, &subnet)).await?;
    context.terminal.print_line(subnet)?;
    Ok(Outcome::Success)
}
