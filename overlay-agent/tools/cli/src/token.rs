//! `overlay token`: shows and rotates the join tokens.

use std::time::Duration;

use clap::Subcommand;
use overlay_api::cluster::{JoinToken, RotateToken};
use overlay_cluster::identity::Role;

use super::{CliError, Context, Format, Outcome, human, membership::join_instructions, values};

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Show the join token and the command that adds a node
    Show(Arguments),
    /// Generate a new join token. The old token stops working
    Rotate(RotateArguments),
}

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Role of the nodes that join with this token
    #[arg(value_name = "ROLE", value_parser = values::role_parser())]
    role: Role,
    /// Print only the token
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub struct RotateArguments {
    #[command(flatten)]
    token: Arguments,
    /// Lifetime of the new token, such as 1h or 7d [default: never expires]
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    expires: Option<Duration>,
}

pub async fn run(context: &mut Context, token: &TokenCommand) -> Result<Outcome, CliError> {
    match token {
        TokenCommand::Show(arguments) => {
            let token = context.client.token(arguments.role).await?;
            print_token(context, arguments, &token, "")
        }
        TokenCommand::Rotate(rotate) => {
            let request = RotateToken {
                expires_in_seconds: rotate.expires.map(|expires| expires.as_secs()),
            };
            let role = rotate.token.role;
            let token = context.client.rotate_token(role, &request).await?;
            let prefix = format!("Rotated the {role} token.\n\n");
            print_token(context, &rotate.token, &token, &prefix)
        }
    }
}

fn print_token(
    context: &mut Context,
    arguments: &Arguments,
    token: &JoinToken,
    prefix: &str,
) -> Result<Outcome, CliError> {
    context.print(arguments.format, token, || {
        if arguments.quiet {
            return format!("{}\n", token.token.expose());
        }
        let instructions = join_instructions(token.role, &token.token, &token.managers);
        let expires = token.expires.map_or(String::new(), |expires| {
            let left = human::duration_lowercase(expires.until(overlay_environment::clock::now()));
            format!("The token expires in {left} ({expires}).\n")
        });
        format!("{prefix}{}\n{expires}", instructions.trim_end_matches('\n'))
    })?;
    Ok(Outcome::Success)
}
