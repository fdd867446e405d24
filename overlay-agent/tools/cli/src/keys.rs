//! `overlay keys`: shows the key status, starts a key rotation, and sets the rotation policy.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Subcommand;
use overlay_api::{
    Code, Time,
    keys::{ClusterKeys, KeysStatus, PeerKeys, Phase, PolicyRequest},
};

use super::{
    CliError, Context, FormatArguments, Outcome, human,
    table::{self, or_dash},
    values,
};

/// How often `keys rotate --wait` polls the progress of the rotation.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// Show which version of the encryption keys (epoch) is in use, the progress of a key rotation,
    /// any nodes that delay it, and the IPsec keys for each peer
    Status(FormatArguments),
    /// Rotate all keys now
    Rotate(RotateArguments),
    /// Set the key rotation interval and timeouts
    Policy(PolicyArguments),
}

#[derive(Debug, clap::Args)]
pub struct RotateArguments {
    /// Wait until the rotation is complete, which is when all reachable nodes have removed the old
    /// keys
    #[arg(short, long)]
    wait: bool,
    /// Stop waiting after this duration. The rotation itself continues
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = values::parse_duration)]
    timeout: Duration,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub struct PolicyArguments {
    /// Time between key rotations, from 10m to 7d
    #[arg(long, value_name = "DURATION", value_parser = values::parse_rotation_interval)]
    interval: Option<Duration>,
    /// How long a rotation waits for slow nodes before it continues without them
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    deadline: Option<Duration>,
    /// How long nodes still accept the old keys after all nodes have started sending with the new
    /// keys
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    grace: Option<Duration>,
}

pub async fn run(context: &mut Context, command: &KeysCommand) -> Result<Outcome, CliError> {
    match command {
        KeysCommand::Status(arguments) => status(context, arguments).await,
        KeysCommand::Rotate(arguments) => rotate(context, arguments).await,
        KeysCommand::Policy(arguments) => {
            let seconds = |duration: Option<Duration>| duration.map(|duration| duration.as_secs());
            let request = PolicyRequest {
                interval_seconds: seconds(arguments.interval),
                deadline_seconds: seconds(arguments.deadline),
                grace_seconds: seconds(arguments.grace),
            };
            let policy = context.client.set_key_policy(&request).await?;
            let format_seconds = |seconds| humantime::format_duration(Duration::from_secs(seconds));
            context.terminal.print_line(format!(
                "Keys rotate every {}. A rotation waits up to {} for slow nodes, and keeps the \
                 old keys for at least {}.",
                format_seconds(policy.interval_seconds),
                format_seconds(policy.deadline_seconds),
                format_seconds(policy.grace_seconds)
            ))?;
            Ok(Outcome::Success)
        }
    }
}

async fn status(context: &mut Context, arguments: &FormatArguments) -> Result<Outcome, CliError> {
    let keys = context.client.keys().await?;
    context.print(arguments.format, &keys, || {
        render(&keys, overlay_environment::clock::now())
    })?;
    let open = keys.peers.iter().all(|peer| peer.sends.is_some());
    Ok(Outcome::success_if(open && keys.cluster.is_some()))
}

fn render(keys: &KeysStatus, now: Time) -> String {
    let mut text = String::new();
    match &keys.cluster {
        Some(cluster) => text += &render_cluster(cluster, now),
        None if keys.peers.iter().any(|peer| peer.sends.is_some()) => {
            text += "No manager is reachable. Traffic continues with the current keys.\n";
        }
        None => text += "No manager is reachable, and this node has no keys for any peer.\n",
    }
    text.push('\n');
    let headers = [
        "PEER", "STATE", "EPOCH", "SLOT", "LANES", "AGE", "BYTES", "SEQUENCE",
    ];
    text += &table::render_columns(headers, keys.peers.iter().map(peer_row));
    for peer in &keys.peers {
        if let Some(lag) = &peer.lag {
            text += &format!("{} {lag}\n", peer.name);
        }
    }
    text
}

fn render_cluster(cluster: &ClusterKeys, now: Time) -> String {
    let mut text = format!(
        "Epoch:          {} (incarnation {}, {})\n",
        cluster.epoch.number, cluster.epoch.incarnation, cluster.epoch.hash
    );
    let name = cluster.phase.name();
    let since = cluster
        .since
        .map(|it| human::duration_lowercase(it.age(now)));
    let phase = match (&cluster.next, since) {
        (Some(next), Some(since)) => format!("{name} epoch {} for {since}", next.number),
        (None, Some(since)) => format!("{name} for {since}"),
        (_, None) if cluster.keepers > 0 => format!(
            "{name}: {} SAs of the previous epoch for late packets",
            human::pluralize(cluster.keepers, "node still holds", "nodes still hold")
        ),
        (_, None) => name.into(),
    };
    text += &format!("Phase:          {phase}\n");
    let age = Duration::from_secs(cluster.age_seconds);
    text += &format!("Age:            {}\n", human::duration_lowercase(age));
    text += &format!(
        "Next rotation:  in {} ({}), every {}\n",
        human::duration_lowercase(cluster.next_rotation.until(now)),
        cluster.next_rotation,
        humantime::format_duration(Duration::from_secs(cluster.interval_seconds))
    );
    text += &format!(
        "Ready:          {} of {} live nodes\n",
        cluster.staged, cluster.live
    );
    for laggard in &cluster.laggards {
        let blamed = match laggard.blamed_by {
            0 => String::new(),
            by => format!(
                " ({} for this node)",
                human::pluralize(by as usize, "node is waiting", "nodes are waiting")
            ),
        };
        text += &format!("  {}: {}{blamed}\n", laggard.name, laggard.reason);
    }
    text
}

fn peer_row(peer: &PeerKeys) -> [String; 8] {
    let sends = peer.sends.as_ref();
    let age = sends.map(|it| Duration::from_secs(it.age_seconds));
    [
        peer.name.clone(),
        if sends.is_some() { "open" } else { "closed" }.into(),
        or_dash(sends.map(|it| it.epoch)),
        or_dash(sends.map(|it| it.slot)),
        or_dash(sends.map(|it| it.lanes)),
        or_dash(age.map(human::duration_lowercase)),
        or_dash(sends.map(|it| human::bytes(it.bytes))),
        or_dash(sends.map(|it| human::percent(it.sequence_share))),
    ]
}

async fn rotate(context: &mut Context, arguments: &RotateArguments) -> Result<Outcome, CliError> {
    let since = Instant::now();
    let mut started = context.client.rotate_keys().await;
    let is_conflict = matches!(&started, Err(error) if error.code() == Some(Code::Conflict));
    // Rotations never overlap. The running rotation does not satisfy the request, because its keys
    // are older than the request.
    if arguments.wait && is_conflict {
        let cluster = context.client.keys().await?.cluster;
        if let Some(running) = cluster.as_ref().and_then(running_rotation) {
            context.terminal.print_line(format!(
                "Waiting for the key rotation to epoch {running}, which is already in progress."
            ))?;
            wait_until_timeout(context, arguments, running, since).await?;
            started = context.client.rotate_keys().await;
        }
    }
    let target = started?.epoch.number;
    if !arguments.wait {
        context.terminal.print_line(format!(
            "Key rotation to epoch {target} has started. Run `overlay keys status` to see its \
             progress."
        ))?;
        return Ok(Outcome::Success);
    }
    wait_until_timeout(context, arguments, target, since).await
}

/// Returns the target epoch of the rotation that prevents another one from starting.
fn running_rotation(cluster: &ClusterKeys) -> Option<u32> {
    let activated = (cluster.phase == Phase::Activated).then_some(&cluster.epoch);
    cluster.next.as_ref().or(activated).map(|it| it.number)
}

/// Waits for the rotation to epoch `target`. The command's timeout counts from `since`.
async fn wait_until_timeout(
    context: &mut Context,
    arguments: &RotateArguments,
    target: u32,
    since: Instant,
) -> Result<Outcome, CliError> {
    let remaining = arguments.timeout.saturating_sub(since.elapsed());
    match tokio::time::timeout(remaining, wait_for_rotation(context, target)).await {
        Ok(done) => done,
        Err(_) => Err(CliError::Runtime(anyhow!(
            "the key rotation to epoch {target} did not finish within {} and is still in \
             progress: run `overlay keys status` to see which nodes delay it",
            humantime::format_duration(arguments.timeout)
        ))),
    }
}

/// Prints each phase of the rotation to epoch `target`, and returns when the rotation is complete.
async fn wait_for_rotation(context: &mut Context, target: u32) -> Result<Outcome, CliError> {
    let mut reported_phase = None;
    loop {
        // The cluster's key status may be missing during a leader change. Keep polling in that
        // case.
        if let Some(cluster) = context.client.keys().await?.cluster {
            let epoch = cluster.epoch.number;
            if epoch > target || (epoch == target && cluster.phase == Phase::Stable) {
                // The laggards of a later rotation say nothing about this one.
                let laggards = cluster.laggards.iter().filter(|_| epoch == target);
                let names = Vec::from_iter(laggards.map(|it| it.name.as_str())).join(", ");
                context.terminal.print_line(match names.is_empty() {
                    true => format!("Epoch {target} is active and the old keys have been removed."),
                    false => format!(
                        "Epoch {target} is active. These nodes are not ready for it, so their \
                         traffic keeps the old keys: {names}."
                    ),
                })?;
                return Ok(Outcome::Success);
            }
            let phase = cluster.phase;
            if phase != Phase::Stable && reported_phase != Some(phase) {
                reported_phase = Some(phase);
                context.terminal.print_line(match phase {
                    Phase::Retiring => format!(
                        "retiring the previous epoch: {} its SAs for late packets",
                        human::pluralize(cluster.keepers, "node still holds", "nodes still hold")
                    ),
                    _ => format!(
                        "{} epoch {target}: {} of {} live nodes ready",
                        phase.name(),
                        cluster.staged,
                        cluster.live
                    ),
                })?;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
