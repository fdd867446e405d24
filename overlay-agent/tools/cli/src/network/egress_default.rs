//! `overlay network egress-default`: shows or sets the default egress of encrypted networks.

use clap::ValueEnum;
use overlay_api::network::EgressDefault;

use super::{CliError, Context, Outcome};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Setting {
    /// An encrypted network has egress unless it is internal, as with Docker's own driver
    On,
    /// An encrypted network has egress only with `--opt egress`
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
            let update = EgressDefault::new(setting == Setting::On);
            context.client.update_egress_default(&update).await?
        }
        None => context.client.egress_default().await?,
    };
    context.terminal.print_line(match current.enabled {
        true => {
            "Docker containers in encrypted networks have egress by default. Egress is not \
             encrypted."
        }
        false => "Docker containers in encrypted networks have egress only with `--opt egress`.",
    })?;
    if arguments.setting.is_some() {
        let note = "A running container follows the setting when it restarts.";
        context.terminal.print_line(note)?;
    }
    Ok(Outcome::Success)
}
