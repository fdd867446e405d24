//! `overlay node allow-relay`: shows or sets the nodes that may relay encrypted traffic.

use overlay_api::node::AllowedRelays;

use super::{CliError, Context, Outcome};

#[derive(Debug, clap::Args)]
#[group(id = "relays", multiple = false)]
pub struct Arguments {
    /// Allow only these nodes, which replace the current relays
    #[arg(value_name = "NODE", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Allow no relay
    #[arg(long)]
    none: bool,
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let Arguments { nodes, none } = arguments;
    let current = match none || !nodes.is_empty() {
        true => {
            context
                .client
                .set_allowed_relays(&AllowedRelays::new(nodes))
                .await?
        }
        false => context.client.allowed_relays().await?,
    };
    context
        .terminal
        .print_line(match current.nodes.as_slice() {
            [] => "No node may relay.".to_owned(),
            nodes => format!("These nodes may relay: {}", nodes.join(", ")),
        })?;
    Ok(Outcome::Success)
}
