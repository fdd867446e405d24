//! `overlay network require-encryption`: shows or sets whether new networks must be encrypted.

use clap::ValueEnum;
use overlay_api::network_change::RequireEncryption;

use super::{CliError, Context, Outcome, join_with_commas};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Setting {
    /// Refuse new unencrypted networks, and list the remaining ones in `overlay status`
    On,
    /// Allow unencrypted networks
    Off,
}

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The new setting. Without it, the current setting is shown
    #[arg(value_enum)]
    setting: Option<Setting>,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let current = match arguments.setting {
        Some(setting) => {
            let update = RequireEncryption::new(setting == Setting::On);
            context.client.update_require_encryption(&update).await?
        }
        None => context.client.require_encryption().await?,
    };
    if !current.enabled {
        (context.terminal).print_line("The cluster allows unencrypted networks.")?;
        return Ok(Outcome::Success);
    }
    (context.terminal).print_line("The cluster refuses new unencrypted networks.")?;
    let mut networks = context.client.networks().await?;
    networks.retain(|it| !it.encrypted);
    if !networks.is_empty() {
        let names = join_with_commas(networks.iter().map(|it| &it.name));
        context.terminal.print_line(format!(
            "Encrypt the remaining ones with `overlay network update --encrypted`: {names}"
        ))?;
    }
    Ok(Outcome::Success)
}
