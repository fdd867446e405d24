//! `overlay store`: shows where the managers store the cluster state, moves the state between the
//! built-in Raft log and etcd, and maintains the state in etcd.

use clap::Subcommand;
use overlay_api::{
    SecretText,
    cluster::{Store, StoreMoveRequest, StoreMoved},
};
use overlay_cluster::replicated::store::EtcdLocation;

use super::{
    CliError, Context, Format, FormatArguments, Outcome, store_options::StoreOptions,
    table::render_field,
};

#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// Show whether the cluster state is in the built-in Raft log or in etcd
    Show(FormatArguments),
    /// Move the cluster state to etcd or to the built-in Raft log, or change the etcd settings
    ///
    /// Traffic is not interrupted. Every manager must be running and able to reach the target. A
    /// move from the Raft log to etcd prints a new cluster key. The command does not delete the old
    /// keys from etcd. If the old etcd is gone, the target must already hold the current state.
    Move(MoveArguments),
    /// Write this manager's cluster state to an etcd that was restored, emptied or modified
    ///
    /// Run this command when `overlay status` reports that the store was rolled back. The state is
    /// in the manager's memory, so do not restart the agent first.
    Repair(FormatArguments),
    /// Replace the cluster key, which is needed to restore the cluster from etcd
    ///
    /// Existing backups of etcd still need the old key.
    RotateKey(RotateKeyArguments),
}

#[derive(Debug, clap::Args)]
pub struct MoveArguments {
    /// Client URLs of etcd, separated by commas, or `raft` for the built-in Raft log
    #[arg(required = true, value_name = "TARGET", value_delimiter = ',')]
    target: Vec<String>,
    #[command(flatten)]
    options: StoreOptions,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub struct RotateKeyArguments {
    /// Print only the key
    #[arg(short, long, conflicts_with = "format")]
    quiet: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

pub async fn run(context: &mut Context, command: &StoreCommand) -> Result<Outcome, CliError> {
    match command {
        StoreCommand::Show(arguments) => {
            let store = context.client.store().await?;
            context.print(arguments.format, &store, || render_store(&store))?;
        }
        StoreCommand::Move(arguments) => {
            let urls: &[String] = match arguments.target.as_slice() {
                [word] if word.trim().eq_ignore_ascii_case(Store::RAFT) => &[],
                urls => urls,
            };
            let etcd = arguments.options.resolve(urls)?;
            let request = StoreMoveRequest { etcd };
            let moved = context.client.move_store(&request).await?;
            context.print(arguments.format, &moved, || render_move(&moved))?;
        }
        StoreCommand::Repair(arguments) => {
            let store = context.client.repair_store().await?;
            context.print(arguments.format, &store, || {
                format!(
                    "Wrote this manager's cluster state to {}.\n",
                    describe(&store)
                )
            })?;
        }
        StoreCommand::RotateKey(arguments) => {
            let rotated = context.client.rotate_cluster_key().await?;
            context.print(arguments.format, &rotated, || match arguments.quiet {
                true => format!("{}\n", rotated.cluster_key.expose()),
                false => format!(
                    "Rotated the cluster key. Existing backups of etcd still need the old \
                     key.\n\n{}",
                    cluster_key_instructions(&rotated.cluster_key)
                ),
            })?;
        }
    }
    Ok(Outcome::Success)
}

pub fn cluster_key_instructions(key: &SecretText) -> String {
    format!(
        "To restore this cluster from etcd, run `overlay restore --store` and provide the \
         following\ncluster key:\n\n    {}\n\nStore this key in a password manager. It is shown \
         only once. Without it, you cannot restore the\ncluster from etcd or from a backup of \
         etcd.\n",
        key.expose()
    )
}

fn describe(store: &Store) -> String {
    match &store.etcd {
        Some(etcd) => EtcdLocation::from(etcd.clone()).to_string(),
        None => "the built-in Raft log".to_owned(),
    }
}

fn render_store(store: &Store) -> String {
    let line = |name: &str, value: &str| render_field(14, name, value);
    let mut text = line("Store", &store.kind);
    if let Some(etcd) = &store.etcd {
        text += &line("Endpoints", &etcd.endpoints.join(","));
        text += &line("Prefix", &etcd.prefix);
        for (name, path) in [
            ("CA", &etcd.ca_file),
            ("Certificate", &etcd.cert_file),
            ("Key", &etcd.key_file),
        ] {
            if let Some(path) = path {
                text += &line(name, path);
            }
        }
    }
    text
}

fn render_move(moved: &StoreMoved) -> String {
    let store = describe(&moved.store);
    if !moved.changed {
        return format!("The cluster state is already in {store}. Nothing was changed.\n");
    }
    let mut text = format!("The cluster state is now in {store}.\n");
    if moved.store.etcd.is_none() {
        text += "The cluster no longer uses its keys in etcd. You can delete them.\n";
    }
    if let Some(key) = &moved.cluster_key {
        text += "\n";
        text += &cluster_key_instructions(key);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_store_is_shown_without_etcd_settings() {
        assert_eq!(render_store(&Store::new(None)), "Store:        raft\n");
    }
}
