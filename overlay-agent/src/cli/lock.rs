//! `overlay unlock`, `overlay unlock-key` and `overlay autolock`: manage the unlock key that
//! encrypts a manager's secrets on disk.

use std::path::PathBuf;

use anyhow::anyhow;
use overlay_core::cluster::identity::unlock;

use super::{CliError, Context, Outcome, membership::unlock_instructions, secret_file};
use crate::api::cluster::{AutolockRequest, UnlockKey, UnlockRequest};

#[derive(Debug, clap::Args)]
pub struct UnlockArguments {
    /// File that contains the unlock key (mode 0600), or `-` for standard input
    #[arg(long, value_name = "FILE", default_value = "-")]
    key_file: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct UnlockKeyArguments {
    /// Generate a new unlock key for this manager. The old key stops working immediately
    #[arg(long)]
    rotate: bool,
    /// Print only the key
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, clap::Args)]
pub struct AutolockArguments {
    /// Whether to encrypt this manager's stored secrets, so that it must be unlocked with `overlay
    /// unlock` after a restart. Each manager has its own setting and its own key, so enable
    /// autolock on every manager
    #[arg(value_enum)]
    autolock: Switch,
    /// Print only the key
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Switch {
    On,
    Off,
}

pub async fn unlock(
    context: &mut Context,
    arguments: &UnlockArguments,
) -> Result<Outcome, CliError> {
    let key = secret_file::read(&arguments.key_file, "Unlock key", &mut context.terminal)?;
    key.parse::<unlock::UnlockKey>().map_err(CliError::input)?;
    let key = key.into();
    context.client.unlock(&UnlockRequest { key }).await?;
    context.terminal.print_line("Manager unlocked.")?;
    Ok(Outcome::Success)
}

pub async fn unlock_key(
    context: &mut Context,
    arguments: &UnlockKeyArguments,
) -> Result<Outcome, CliError> {
    let key = if arguments.rotate {
        context.client.rotate_unlock_key().await?
    } else {
        context.client.unlock_key().await?
    };
    if key.key.is_none() {
        return Err(CliError::Runtime(anyhow!(if key.autolock {
            "autolock is on, but this manager does not store its unlock key: use your saved \
             copy, or run `overlay unlock-key --rotate` to generate a new key"
        } else {
            "autolock is off, so this manager has no unlock key: run `overlay autolock on` to \
             generate one"
        })));
    }
    if arguments.rotate && !arguments.quiet {
        context
            .terminal
            .print_line("Rotated this manager's unlock key.\n")?;
    }
    print_key(context, &key, arguments.quiet)
}

pub async fn autolock(
    context: &mut Context,
    arguments: &AutolockArguments,
) -> Result<Outcome, CliError> {
    let on = arguments.autolock == Switch::On;
    let key = context
        .client
        .set_autolock(&AutolockRequest { enabled: on })
        .await?;
    if !arguments.quiet {
        context.terminal.print_line(if on {
            "Autolock is on for this manager. Each manager has its own setting and its own key, so \
             run `overlay autolock on` on every manager.\n"
        } else {
            "Autolock is off for this manager."
        })?;
    }
    print_key(context, &key, arguments.quiet)
}

fn print_key(context: &mut Context, key: &UnlockKey, quiet: bool) -> Result<Outcome, CliError> {
    match &key.key {
        None => {}
        Some(key) if quiet => context.terminal.print_line(key.expose())?,
        Some(key) => context.terminal.print(unlock_instructions(key))?,
    }
    Ok(Outcome::Success)
}
