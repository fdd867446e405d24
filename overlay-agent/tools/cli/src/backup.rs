//! `overlay backup` and `overlay restore`, which save and restore the cluster state as an encrypted
//! file, and `overlay ca`, which rotates the root certificate.

use std::{
    io::Read as _,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use clap::Subcommand;
use overlay_api::{cluster::RestoreRequest, node::NodeStatus, secret::Blob};
use overlay_cluster::{
    identity::Role,
    names::{NodeName, SoftwareVersion},
};

use super::{
    CliError, Context, Outcome,
    advertise::warn_about_tunnels,
    backup_warnings::{warn_before_restore, warn_if_unconfirmed},
    membership::manager_arguments,
    secret_file::{self, PendingFile},
    store_options::StoreOptions,
    values,
};

/// The largest backup file that still fits the agent's request size limit after base64 encoding.
const MAX_BACKUP_BYTES: u64 = 70 * 1024 * 1024;

const EVICTION_WARNING: &str =
    "Nodes that were evicted after the backup was taken must be evicted again.";

#[derive(Debug, clap::Args)]
pub struct BackupArguments {
    /// File to create for the encrypted backup
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// File to create for the key that decrypts the backup. Store it separately from the backup
    #[arg(long, value_name = "FILE")]
    key_out: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct RestoreArguments {
    /// Backup file to restore from, as written by `overlay backup`. If the other managers are
    /// permanently lost, omit the file to restore from this manager's own copy of the cluster state
    #[arg(group = "source", requires = "key_file")]
    file: Option<PathBuf>,
    /// File that contains the backup key or, with `--store`, the cluster key (mode 0600), or `-`
    /// for standard input
    #[arg(long, value_name = "FILE", requires = "source")]
    key_file: Option<PathBuf>,
    /// Restore from the etcd at these client URLs instead of a backup file. The cluster state stays
    /// in that etcd
    #[arg(
        long,
        value_name = "URL[,URL]",
        value_delimiter = ',',
        group = "source",
        requires = "key_file"
    )]
    store: Vec<String>,
    #[command(flatten)]
    store_options: StoreOptions,
    /// Addresses at which other nodes can reach this node [default: the addresses in the backup]
    #[arg(
        long,
        visible_alias = "advertise-addr",
        value_name = "ADDR[,ADDR]",
        value_delimiter = ',',
        value_parser = values::parse_address
    )]
    advertise: Vec<IpAddr>,
    /// Address on which the agent listens for connections from other nodes
    #[arg(long, visible_alias = "listen-addr", value_name = "ADDR[:PORT]", value_parser = values::parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Node name for this host, if the host is new to the cluster [default: the hostname]
    #[arg(long)]
    name: Option<NodeName>,
    /// Restore even if another manager still responds. That manager accepts changes
    /// until it learns of the restore, and those changes are lost
    #[arg(short, long)]
    force: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

#[derive(Debug, Subcommand)]
pub enum CaCommand {
    /// Rotate the root certificate of the cluster
    ///
    /// Nodes receive new certificates, and the join tokens change. The leader completes the rotation
    /// even if this command is interrupted. A node that is down catches up when it starts.
    Rotate,
}

pub async fn backup(
    context: &mut Context,
    arguments: &BackupArguments,
) -> Result<Outcome, CliError> {
    let out = PendingFile::create(&arguments.out)?;
    let key_out = PendingFile::create(&arguments.key_out)?;
    let created = context.client.backup().await?;
    // Write the key first, because a backup without its key is useless.
    key_out.finish(format!("{}\n", created.key.expose()).as_bytes())?;
    out.finish(&created.backup.0)?;
    context.terminal.print_line(format!(
        "{}: encrypted backup of the cluster state\n{}: backup key; store it separately from the \
         backup",
        arguments.out.display(),
        arguments.key_out.display()
    ))?;
    warn_if_unconfirmed(context, &created.backup.0)?;
    Ok(Outcome::Success)
}

pub async fn restore(
    context: &mut Context,
    arguments: RestoreArguments,
) -> Result<Outcome, CliError> {
    values::validate_node_addresses(&arguments.advertise, arguments.listen)?;
    warn_about_tunnels(context, &arguments.advertise).await?;
    let store = arguments.store_options.resolve(&arguments.store)?;
    let from_etcd = store.is_some();
    let (backup, key) = match (&arguments.file, &arguments.key_file) {
        (Some(file), Some(key_file)) => {
            let backup = read_backup(file)?;
            let key = secret_file::read(key_file, "Backup key", &mut context.terminal)?;
            (Blob(backup), key.into())
        }
        (None, Some(key_file)) => {
            let key = secret_file::read(key_file, "Cluster key", &mut context.terminal)?;
            (Blob::default(), key.into())
        }
        (_, None) => {
            let created = context.client.backup().await?;
            (created.backup, created.key)
        }
    };
    let request = RestoreRequest {
        backup,
        key,
        advertise: arguments.advertise,
        listen: arguments.listen,
        name: arguments.name,
        force: arguments.force,
        store,
    };
    warn_before_restore(context, &request, arguments.file.is_some()).await?;
    let source = match &arguments.file {
        _ if from_etcd => "etcd",
        Some(_) => "the backup",
        None => "this manager's own copy of the state",
    };
    context.terminal.confirm(
        arguments.yes,
        &format!(
            "This node will become the only manager of the cluster in {source}, and the other \
             managers will become workers. {EVICTION_WARNING}"
        ),
    )?;
    let restored = context.client.restore(&request).await?;
    let node = &restored.membership;
    context.terminal.print_line(format!(
        "Cluster {} restored: current node {} ({}) is now its manager.",
        node.cluster, node.name, node.node
    ))?;
    if from_etcd {
        context.terminal.print_line(format!(
            "If etcd was restored from a backup, check `overlay node ls`. {EVICTION_WARNING}"
        ))?;
    }
    if restored.nodes_join_again {
        let worker = context.client.token(Role::Worker).await?;
        context.terminal.print(format!(
            "\nThe running nodes do not know this manager. To move them to this manager, run the \
             following command on each\nnode and provide the token on standard input. The nodes \
             keep their endpoints.\n\n    overlay join --token-file -{}\n\n    {}\n",
            manager_arguments(&worker.managers),
            worker.token.expose()
        ))?;
        context.terminal.eprint_line(
            "Then remove the lost nodes, which `overlay node ls` shows as down, with `overlay node \
             rm`. A lost node that had this host's name or address is listed with another one.",
        )?;
    }
    Ok(Outcome::Success)
}

fn read_backup(path: &Path) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_BACKUP_BYTES + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read the backup {}", path.display()))
        .map_err(CliError::Input)?;
    if bytes.len() as u64 > MAX_BACKUP_BYTES {
        return Err(CliError::Input(anyhow!(
            "{} is too large to be a backup: check the file name",
            path.display()
        )));
    }
    Ok(bytes)
}

/// Whether a node of this release reaches its managers after it has missed a change of root.
fn accepts_unknown_roots(software: &str) -> bool {
    SoftwareVersion::new(software).is_ok_and(|it| it.release() >= Some((0, 7)))
}

pub async fn ca(context: &mut Context, CaCommand::Rotate: &CaCommand) -> Result<Outcome, CliError> {
    let nodes = context.client.nodes().await?;
    let down = nodes.iter().filter(|it| it.status == NodeStatus::Down);
    for node in down.filter(|it| !accepts_unknown_roots(&it.software)) {
        context.terminal.eprint_line(format!(
            "warning: node {} is down and runs release {}, so it must be upgraded or join \
             again after this rotation",
            node.name, node.software
        ))?;
    }
    context
        .terminal
        .eprint_line("Waiting until all running nodes trust the new root certificate.")?;
    let rotation = context.client.rotate_ca().await?;
    let until = rotation.old_until.map_or(String::new(), |until| {
        format!("\nThe old root certificate is trusted until {until}.")
    });
    context.terminal.print_line(format!(
        "Rotated the cluster's root certificate to {}.{until}\nExisting join tokens are \
         no longer valid. Run `overlay token show` to print the new ones.",
        rotation.root
    ))?;
    Ok(Outcome::Success)
}
