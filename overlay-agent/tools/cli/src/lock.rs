//! `overlay unlock`, `overlay unlock-key` and `overlay autolock`: manage the unlock key that
//! encrypts a manager's secrets on disk.

use std::{io::Write as _, path::PathBuf};

use anyhow::anyhow;
use overlay_api::cluster::{AutolockRequest, UnlockKey, UnlockRequest};
use overlay_cluster::identity::unlock;

use super::{CliError, Context, Outcome, membership::unlock_instructions, secret_file};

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
    if arguments.rotate {
        change_key(context, KeyChange::Rotate, arguments.quiet).await?;
        if !arguments.quiet {
            context
                .terminal
                .print_line("\nRotated this manager's unlock key.")?;
        }
        return Ok(Outcome::Success);
    }
    let key = context.client.unlock_key().await?;
    if key.key.is_none() {
        return Err(CliError::Runtime(anyhow!(if key.autolock {
            "autolock is on, but this manager does not store its unlock key: use your saved \
             copy, or run `overlay unlock-key --rotate` to generate a new key"
        } else {
            "autolock is off, so this manager has no unlock key: run `overlay autolock on` to \
             generate one"
        })));
    }
    print_key(context, &key, arguments.quiet)
}

pub async fn autolock(
    context: &mut Context,
    arguments: &AutolockArguments,
) -> Result<Outcome, CliError> {
    let on = arguments.autolock == Switch::On;
    if on {
        change_key(context, KeyChange::Enable, arguments.quiet).await?;
    } else {
        context
            .client
            .set_autolock(&AutolockRequest { enabled: false })
            .await?;
    }
    if !arguments.quiet {
        context.terminal.print_line(if on {
            "\nAutolock is on for this manager. Each manager has its own setting and its own key, so \
             run `overlay autolock on` on every manager."
        } else {
            "Autolock is off for this manager."
        })?;
    }
    Ok(Outcome::Success)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyChange {
    Enable,
    Rotate,
}

/// Prints a new unlock key, and only then locks the manager with it. A crash therefore cannot leave
/// the manager locked with a key that nobody has.
async fn change_key(context: &mut Context, change: KeyChange, quiet: bool) -> Result<(), CliError> {
    // Agents before release 0.6 lack this call. The next call reports any other failure.
    let prepared = context.client.prepare_unlock_key().await.ok();
    let prepared = prepared.filter(|it| it.autolock == (change == KeyChange::Rotate));
    if let Some(key) = &prepared {
        print_key(context, key, quiet)?;
        context.terminal.out.flush().map_err(anyhow::Error::from)?;
    }
    let changed = match change {
        KeyChange::Enable => {
            context
                .client
                .set_autolock(&AutolockRequest { enabled: true })
                .await
        }
        KeyChange::Rotate => context.client.rotate_unlock_key().await,
    };
    let printed = prepared.and_then(|it| it.key);
    if printed.is_some() && !changed.as_ref().is_ok_and(|it| it.key == printed) {
        context.terminal.eprint_line(
            "overlay: the manager has not confirmed the printed key: keep all of its unlock keys \
             until `overlay unlock-key --rotate` succeeds",
        )?;
    }
    let key = changed?;
    if key.key != printed {
        print_key(context, &key, quiet)?;
    }
    Ok(())
}

fn print_key(context: &mut Context, key: &UnlockKey, quiet: bool) -> Result<Outcome, CliError> {
    match &key.key {
        None => {}
        Some(key) if quiet => context.terminal.print_line(key.expose())?,
        Some(key) => context.terminal.print(unlock_instructions(key))?,
    }
    Ok(Outcome::Success)
}
