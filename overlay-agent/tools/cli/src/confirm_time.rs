//! `overlay confirm-time`: confirms that the clock is correct, so that the managers accept changes
//! again after a long cluster outage.

use super::{CliError, Context, Outcome};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    context.terminal.confirm(
        arguments.yes,
        &format!(
            "This host's clock reads {}. If that time is in the future, keys will not rotate \
             until it is reached.",
            overlay_environment::clock::now()
        ),
    )?;
    let confirmed = context.client.confirm_time().await?;
    context.terminal.print_line(format!(
        "Confirmed that the current time is {}. The previous change to the cluster state was at {}.",
        confirmed.time, confirmed.before
    ))?;
    Ok(Outcome::Success)
}
