//! `overlay network forget-encryption`: lists or forgets the Swarm networks that stay encrypted when
//! Docker creates them again.

use super::{CliError, Context, Outcome, join_with_commas};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Network names. Without a name, the networks that stay encrypted are listed
    #[arg(value_name = "NETWORK")]
    networks: Vec<String>,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    if arguments.networks.is_empty() {
        let names = context.client.retained_encryption().await?.networks;
        context.terminal.print_line(match names.is_empty() {
            true => "The cluster retains the encryption of no Swarm network.".to_owned(),
            false => format!(
                "These Swarm networks stay encrypted when Docker creates them again: {}",
                join_with_commas(names.iter())
            ),
        })?;
    }
    for network in &arguments.networks {
        context.client.forget_encryption(network).await?;
        context.terminal.print_line(network)?;
    }
    Ok(Outcome::Success)
}
